//! The options of `demo --distributed`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, Problems};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Separate processes")]
pub(in crate::demo) struct DistributedOptions {
    /// Run two principals and four agents as separate processes, and restart those that end
    #[arg(long = "distributed", action = ArgAction::Set, default_value = "false")]
    pub(in crate::demo) is_on: bool,
    /// Directory for their logs, their pid files and the kubeconfig [default: logs]
    #[arg(long, value_name = "DIR")]
    pub(super) logs: Option<PathBuf>,
    /// NATS server without a login, through which the agents reach the principals
    #[arg(long, value_name = "URL")]
    pub(super) bus: Option<String>,
    /// Kafka brokers to which the principals publish events: HOST:PORT, separated by commas
    #[arg(long, value_name = "LIST")]
    pub(super) kafka_brokers: Option<String>,
    /// Redis in which the principals keep snapshots of the topology
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) redis_server_address: Option<String>,
    /// Time between the end of a process and its restart
    #[arg(long, hide = true, value_name = "DURATION", default_value = "10s", value_parser = options::duration)]
    pub(super) restart_delay: Duration,
}

impl DistributedOptions {
    /// Adds a problem for each of these flags that is given without `--distributed`.
    pub(in crate::demo) fn check(&self, problems: &mut Problems) {
        if self.is_on {
            return;
        }
        let flags = [
            ("--logs", self.logs.is_some()),
            ("--bus", self.bus.is_some()),
            ("--kafka-brokers", self.kafka_brokers.is_some()),
            ("--redis-server-address", self.redis_server_address.is_some()),
        ];
        for (flag, _) in flags.into_iter().filter(|(_, is_given)| *is_given) {
            problems.add(
                format!("{flag} has no effect without --distributed"),
                format!("add --distributed, or leave out {flag}"),
            );
        }
    }
}
