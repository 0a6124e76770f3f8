//! The surroundings of a command that reaches runners: the way there, and the user's signals.

use std::time::Duration;

use clap::Args;
use tiphys_core::model::AgentName;
use tiphys_runs::runner::SOCKET;
use tokio_util::sync::CancellationToken;

use super::requests::local_agent;
use crate::failure::Failure;
use crate::operator::Targets;
use crate::operator::api::{Api, Route};
use crate::operator::standby::check_role;
use crate::runtime;

pub(crate) struct Remote {
    route: Route,
    targets: Targets,
    pub(super) stop: CancellationToken,
}

// For commands about one runner.
#[derive(Debug, Args)]
pub(crate) struct OneAgent {
    /// Name of the agent
    #[arg(long, value_name = "NAME")]
    agent: Option<AgentName>,
}

impl OneAgent {
    pub(crate) fn is_given(&self) -> bool {
        self.agent.is_some()
    }
}

impl Remote {
    pub(crate) fn new(route: Route, targets: Targets, stop: CancellationToken) -> Self {
        Self { route, targets, stop }
    }

    pub(crate) fn is_local(&self) -> bool {
        self.route.local.is_some()
    }

    pub(crate) async fn connect(&self) -> Result<Api, Failure> {
        let api = Api::new(&self.route, &self.targets).await?;
        let connected = api.connect().await;
        if let (Err(_), Some(site)) = (&connected, api.site()) {
            // The principals of a standby have no web port.
            check_role(site).await?;
        }
        connected.map(|()| api)
    }

    pub(crate) fn agent(&self, given: OneAgent) -> Result<AgentName, Failure> {
        match (given.agent, self.is_local()) {
            (Some(agent), false) => Ok(agent),
            (None, true) => local_agent(),
            _ => Err(Failure::usage("this command is about one runner")
                .remedy("give either --agent NAME or --local")),
        }
    }

    pub(crate) async fn until_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(Failure::interrupted()))
    }

    /// For the moment at which the other end of a pipe has gone. The same signal may reach this process a little later.
    pub(super) async fn is_signalled(&self) -> bool {
        tokio::time::timeout(Duration::from_millis(50), self.stop.cancelled()).await.is_ok()
            || runtime::is_interrupted()
    }

    /// For hints.
    pub(crate) fn runs_command(&self) -> String {
        match &self.route.local {
            None => "tiphys runs".to_owned(),
            Some(path) if path.as_os_str() == SOCKET => "tiphys runs --local".to_owned(),
            Some(path) => format!("tiphys runs --local={}", path.display()),
        }
    }
}
