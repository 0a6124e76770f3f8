//! Options for remote commands.

use clap::Args;

use crate::commands::RunnerAddress;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Remote commands")]
pub(super) struct RunnerOptions {
    /// The runner that starts remote commands: unix:PATH, or pod:NAMESPACE/LABELS; none if not given
    #[arg(long, env = "TIPHYS_AGENT_RUNNER", value_name = "ADDRESS")]
    pub(super) runner: Option<RunnerAddress>,
}
