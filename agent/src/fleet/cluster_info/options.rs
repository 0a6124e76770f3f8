//! Options for the reports about this cluster.

use std::time::Duration;

use clap::Args;
use tiphys_core::process::options::{self, Problem, non_zero};

// The controller works on Applications, so `--help` lists this option with theirs.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Applications")]
pub(crate) struct ControllerOptions {
    /// Report the application controller as stalled if it leaves a refresh or sync unanswered for this long; 0 turns this off
    ///
    /// A controller that still writes to any application is not stalled, and one that runs or is starting gets 8 minutes.
    #[arg(long, env = "TIPHYS_AGENT_CONTROLLER_TIMEOUT", value_name = "DURATION")]
    #[arg(default_value = "45s", value_parser = options::duration)]
    controller_timeout: Duration,
}

impl ControllerOptions {
    /// Returns how long a request may wait for the application controller, or `None` if the controller is not checked.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        non_zero(self.controller_timeout)
    }
}

// The statistics come from Redis, so `--help` lists this option with those of Redis.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Redis of Argo CD, for the control plane's view of this cluster")]
pub(crate) struct StatisticsOptions {
    /// How often to read Argo CD's statistics of this cluster; changes are sent to the control plane
    #[arg(long, env = "ARGOCD_AGENT_CACHE_REFRESH_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "10s", value_parser = options::duration)]
    cache_refresh_interval: Duration,
}

impl StatisticsOptions {
    /// Returns the time between two reads of the statistics, which must not be zero.
    pub(crate) fn interval(&self) -> Result<Duration, Problem> {
        if self.cache_refresh_interval.is_zero() {
            return Err(Problem::new(
                "--cache-refresh-interval must not be 0",
                "set a duration, such as 10s; to send no statistics, set --redis-addr none",
            ));
        }
        Ok(self.cache_refresh_interval)
    }
}
