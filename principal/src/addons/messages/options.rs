//! Options for messages between clusters.

use clap::Args;

use super::MessageRules;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Messages between clusters")]
pub(crate) struct MessageOptions {
    /// Which agents may send messages to which, by name, glob or label selector, such as 'shop-* -> warehouse; hq -> role=shop';
    /// none if not given
    #[arg(long, env = "TIPHYS_PRINCIPAL_MESSAGE_RULES", value_name = "RULES")]
    pub(crate) message_rules: Option<MessageRules>,
}
