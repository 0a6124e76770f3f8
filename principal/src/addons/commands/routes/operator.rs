//! Checks the permissions for remote commands. They depend on the command and the agents, so the handlers have to ask for them.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use tiphys_model::AgentName;
use tiphys_model::agent::some_of;
use tiphys_runs::Name;
use tiphys_runs::runner::Caller;

use crate::addons::commands::revocation::{self, Grant, Reviews};
use crate::endpoint::access::{self, Identity, Operator, RUN_URL};
use crate::endpoint::{FLEET, Refused};

/// How many permissions are checked with the API server at the same time.
const MAX_CONCURRENT_REVIEWS: usize = 16;

/// A permission for remote commands: RBAC has to allow `verb` on the non-resource URL `url`, followed by `/COMMAND/AGENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommandPermission {
    pub(super) verb: &'static str,
    pub(super) url: &'static str,
}

/// The permission to start and to cancel a command.
pub(super) const START: CommandPermission = CommandPermission { verb: "post", url: RUN_URL };
/// The permission to read a command's output. It has a verb of its own, because output can contain secrets, and generic
/// read-only roles allow `get` on all URLs. `get` counts too, but only from a role that does not cover all URLs.
pub(super) const READ: CommandPermission = CommandPermission { verb: "read-output", url: RUN_URL };
/// The permission to approve another user's run of a command.
pub(super) const APPROVE: CommandPermission = CommandPermission { verb: "post", url: "/tiphys/approve" };
/// A URL that no role would name. A user who may get it has a role for all URLs.
const ANY_URL: &str = "/not-tiphys";

impl Operator {
    /// Returns the user's name and groups in the form in which a runner is told about them.
    pub(super) fn caller(&self) -> Caller {
        let Identity { name, groups } = self.identity.clone();
        Caller { user: name, groups, ..Caller::default() }
    }

    /// Replaces an error with a generic 403 unless the user may see the fleet. Use this for steps that come before the check
    /// of a permission, because their errors reveal which agents and sessions exist.
    pub(super) async fn screen<T>(&self, answer: Result<T, Refused>) -> Result<T, Refused> {
        if answer.is_ok() || self.user.may("get", FLEET).await? {
            return answer;
        }
        let why = format!(
            "{} lacks a permission under /tiphys/run, or the target is not there; the reason needs get {FLEET}",
            self.name()
        );
        Err(Refused(StatusCode::FORBIDDEN, why))
    }

    /// Reviews the user's `permissions` for a command on an agent periodically, and returns when one has been denied twice in a
    /// row after it was allowed. Reviews that fail, or that have never allowed the permission, do not make it return.
    pub(super) async fn until_revoked(
        &self,
        permissions: &[CommandPermission],
        reviews: &Reviews,
        command: &Name,
        agent: &AgentName,
    ) {
        let mut grants = vec![Grant::default(); permissions.len()];
        loop {
            for (permission, grant) in permissions.iter().zip(&mut grants) {
                let is_lost = grant.record(self.review(*permission, reviews, command, agent).await);
                if is_lost {
                    tracing::info!(target: "audit", stage = "revoked", user = self.name(), %command, %agent);
                    return;
                }
            }
            tokio::time::sleep(revocation::INTERVAL).await;
        }
    }

    /// Answers the same question as [`Self::has`], but asks with the principal's credentials, because the user's token may
    /// have expired. Returns `None` if the API server does not tell.
    async fn review(
        &self,
        permission: CommandPermission,
        reviews: &Reviews,
        command: &Name,
        agent: &AgentName,
    ) -> Option<bool> {
        let Identity { name, groups } = &self.identity;
        let url = format!("{}/{command}/{agent}", permission.url);
        if reviews.may(name, groups, permission.verb, &url).await? {
            return Some(true);
        }
        if permission.verb != READ.verb {
            return Some(false);
        }
        Some(
            reviews.may(name, groups, "get", &url).await?
                && !reviews.may(name, groups, "get", ANY_URL).await?,
        )
    }

    /// Returns whether the user has a permission for a command on one agent, or on all if `agent` is `*`.
    async fn has(
        &self,
        permission: CommandPermission,
        command: &Name,
        agent: &str,
    ) -> Result<bool, access::Refused> {
        let url = format!("{}/{command}/{agent}", permission.url);
        if self.user.may(permission.verb, &url).await? {
            return Ok(true);
        }
        if permission.verb != READ.verb {
            return Ok(false);
        }
        // `get` allows reading output too, if it comes from a role that names these URLs.
        Ok(self.user.may("get", &url).await? && !self.user.may("get", ANY_URL).await?)
    }

    /// Fails with 403, and writes an audit entry, unless the user has the permission for the command on each of the agents.
    pub(super) async fn require(
        &self,
        permission: CommandPermission,
        command: &Name,
        agents: Vec<&AgentName>,
    ) -> Result<(), Refused> {
        if self.has(permission, command, "*").await? {
            return Ok(());
        }
        let reviews: Vec<_> =
            agents.iter().map(|agent| self.has(permission, command, agent.as_str())).collect();
        let answers: Vec<bool> = stream::iter(reviews).buffered(MAX_CONCURRENT_REVIEWS).try_collect().await?;
        let mut denied = Vec::new();
        for (agent, is_allowed) in agents.into_iter().zip(answers) {
            if !is_allowed {
                denied.push(agent);
            }
        }
        if denied.is_empty() {
            return Ok(());
        }

        let CommandPermission { verb, url } = permission;
        let user = self.name();
        let names = some_of(denied);
        tracing::info!(target: "audit", stage = "forbidden", user, %command, agents = names, verb, url);
        let message = format!(
            "{user} may not {verb} {url}/{command}/AGENT for {names}: a ClusterRole has to allow it under nonResourceURLs"
        );
        Err(Refused(StatusCode::FORBIDDEN, message))
    }
}
