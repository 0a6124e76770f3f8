//! Options for remote commands.

use clap::Args;

use super::RunnerAddress;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Remote commands")]
pub(crate) struct RunnerOptions {
    /// The runner that starts remote commands: unix:PATH, or pod:NAMESPACE/LABELS; none if not given
    #[arg(long, env = "TIPHYS_AGENT_RUNNER", value_name = "ADDRESS")]
    pub(crate) runner: Option<RunnerAddress>,
}
