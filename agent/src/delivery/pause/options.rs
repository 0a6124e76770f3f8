//! Options for pauses of the fleet.

use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use tiphys_core::process::options;

use super::PauseSettings;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Fleet control")]
pub(crate) struct PauseOptions {
    /// Obey fleet-wide pauses and shutdowns
    #[arg(long, env = "ENABLE_DISTRIBUTED_CONTROL", action = ArgAction::Set, default_value = "true")]
    distributed_control: bool,
    /// Effect of a pause on an autonomous cluster
    #[arg(long, env = "TIPHYS_AGENT_FLEET_CONTROL", value_name = "EFFECT", default_value = "advisory")]
    fleet_control: Effect,
    /// Receive pauses on the event stream; otherwise poll for them
    #[arg(long, env = "ENABLE_CHANGE_STREAMS", action = ArgAction::Set, default_value = "true")]
    change_streams: bool,
    /// Polling interval for pauses without --change-streams
    #[arg(long, env = "CONTROL_POLLING_INTERVAL", value_name = "DURATION", default_value = "10s", value_parser = options::duration)]
    control_polling_interval: Duration,
    /// Fail the readiness check during pauses
    #[arg(long, env = "TIPHYS_AGENT_UNREADY_WHEN_PAUSED", action = ArgAction::Set, default_value = "true")]
    unready_when_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Effect {
    /// Only requests from the control plane wait
    Advisory,
    /// The agent also stops Argo CD, by sync windows in the cluster's AppProjects
    Freeze,
}

impl PauseOptions {
    pub(crate) fn settings(&self) -> PauseSettings {
        PauseSettings {
            is_enabled: self.distributed_control,
            polling: (!self.change_streams).then_some(self.control_polling_interval),
            fails_readiness: self.unready_when_paused,
            freezes: self.fleet_control == Effect::Freeze,
        }
    }
}
