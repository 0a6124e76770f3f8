//! The context of a command that reaches runners: the options that lead to them, and the user's signals.

use std::time::Duration;

use clap::Args;
use tiphys_model::AgentName;
use tiphys_runs::runner::SOCKET;
use tokio_util::sync::CancellationToken;

use super::requests::local_agent;
use crate::failure::Failure;
use crate::operator::client::{ApiClient, Route};
use crate::operator::standby::check_role;
use crate::operator::targets::Targets;
use crate::runtime;

/// The options that say how a command reaches runners, through a principal or at the local socket, and the token that SIGINT,
/// SIGTERM or SIGHUP cancels.
pub(crate) struct Remote {
    route: Route,
    targets: Targets,
    pub(super) stop: CancellationToken,
}

// The option of commands about one runner. No doc comment here: clap would use it as their description.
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

    /// Returns a client for the web port of a principal that answers, or with `--local` for this host's runner. If none
    /// answers, it fails without a retry.
    pub(crate) async fn connect(&self) -> Result<ApiClient, Failure> {
        let api = ApiClient::of_route(&self.route, &self.targets).await?;
        let connected = api.connect().await;
        if let (Err(_), Some(site)) = (&connected, api.site()) {
            // The principals of a standby have no web port. If that is the cause, say so instead.
            check_role(site).await?;
        }
        connected.map(|()| api)
    }

    /// Returns the agent whose runner a command is about, or with `--local` the stand-in name `local`. Fails unless exactly one
    /// of `--agent` and `--local` is given.
    pub(crate) fn agent(&self, given: OneAgent) -> Result<AgentName, Failure> {
        match (given.agent, self.is_local()) {
            (Some(agent), false) => Ok(agent),
            (None, true) => local_agent(),
            _ => Err(Failure::usage("this command is about one runner")
                .remedy("give either --agent NAME or --local")),
        }
    }

    /// Runs `work`, and fails with an interruption if a signal arrives first.
    pub(crate) async fn until_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(Failure::interrupted()))
    }

    /// Returns true if this process has got a signal, or gets one within 50 ms. Call it when the other end of a pipe has gone,
    /// because the signal that killed that process may reach this one a little later.
    pub(super) async fn is_signalled(&self) -> bool {
        tokio::time::timeout(Duration::from_millis(50), self.stop.cancelled()).await.is_ok()
            || runtime::is_interrupted()
    }

    /// Returns the `tiphys runs` command line that reaches the same runs, for use in hints to the user.
    pub(crate) fn runs_command(&self) -> String {
        match &self.route.local {
            None => "tiphys runs".to_owned(),
            Some(path) if path.as_os_str() == SOCKET => "tiphys runs --local".to_owned(),
            Some(path) => format!("tiphys runs --local={}", path.display()),
        }
    }
}
