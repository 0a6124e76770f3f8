//! NATS between the agent and the principal.

use clap::Args;
use tiphys_core::process::options::Problem;
use tiphys_model::AgentName;
use tiphys_net::transport::bus::{Bus, BusOptions};

#[derive(Debug, Clone, Args)]
pub(super) struct AgentBusOptions {
    #[command(flatten)]
    broker: BusOptions,
    /// The agent's name in the subjects of NATS; by default the common name of its client certificate
    #[arg(long, env = "TIPHYS_BUS_NAME", value_name = "NAME", help_heading = "NATS")]
    bus_name: Option<AgentName>,
}

impl AgentBusOptions {
    /// Returns the NATS server through which the agent reaches the principal, or `None` without `--bus`.
    pub(super) fn check(&self, is_plaintext: bool, is_websocket: bool) -> Result<Option<Bus>, Problem> {
        match (self.broker.check(is_plaintext)?, &self.bus_name) {
            (Some(_), _) if is_websocket => Err(Problem::new(
                "--bus is set together with --enable-websocket",
                "leave out --enable-websocket: NATS carries HTTP/2",
            )),
            (Some(bus), Some(name)) => Ok(Some(bus.named(name.clone()))),
            (bus, _) => Ok(bus),
        }
    }
}
