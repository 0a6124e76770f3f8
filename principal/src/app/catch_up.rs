//! Makes a connecting agent wait until this principal's watches have caught up.
//!
//! An agent may come from another principal that has seen newer changes. If this one sent it older states, it would
//! bring back deleted Applications on the agent's cluster.

mod application_versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tiphys_core::security::token::Subject;
use tiphys_kube::informer::current_resource_version;
use tiphys_kube::kinds;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object};
use tokio::time::{Instant, sleep};
use tonic::Status;

pub(super) use self::application_versions::ApplicationVersions;
use self::application_versions::Versions;
use super::control_plane::ControlPlane;

/// How long a connecting agent waits for this principal to read the newest changes, before it is refused.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// How often that wait checks whether the principal has caught up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// How long the watch gets to catch up by itself. Then the resources are listed again, because the watch may be broken,
/// or may have nothing to report.
const WATCH_TIME: Duration = Duration::from_millis(500);

impl ControlPlane {
    /// Waits until this principal has seen all changes that the agent was told of, perhaps by another principal. If a managed
    /// agent does not say which those are, its Applications are compared with the API server, unless only this principal has
    /// served it.
    ///
    /// # Errors
    /// Returns `Unavailable` if that takes too long. The agent should try again, perhaps at another principal.
    pub async fn catch_up(&self, agent: &Subject, claims: Option<&ClusterClaims>) -> Result<(), Status> {
        self.reach_newest(claims).await?;
        let names_newest = claims.is_some_and(|claims| claims.newest_change(Kind::Application).is_some());
        if agent.mode == Mode::Autonomous || names_newest || self.agents.was_only_here(&agent.agent) {
            return Ok(());
        }
        self.check_applications(&agent.agent).await
    }

    /// Returns a kind of which the agent knows newer changes than this principal, and the resource version that the
    /// agent knows. Applications are checked first, so another kind is returned only if they are up to date.
    fn outdated_kind(&self, claims: Option<&ClusterClaims>) -> Option<(Kind, u64)> {
        Kind::of_argocd().rev().find_map(|kind| {
            let newest = claims?.newest_change(kind)?;
            let store = self.inventory.store(kind);
            (!store.is_current() || store.reached() < newest).then_some((kind, newest))
        })
    }

    /// Waits until the stores have reached the resource versions that the agent claims to know.
    ///
    /// If the watch of a kind is slow, this asks the API server for its present version, once early and once at the
    /// deadline. The wait ends if the agent's version is higher than that, as after a restore of the control plane. At
    /// the deadline it also ends if a kind other than Applications cannot be read at all. Otherwise the agent is then
    /// refused.
    async fn reach_newest(&self, claims: Option<&ClusterClaims>) -> Result<(), Status> {
        let began = Instant::now();
        let deadline = began + CATCH_UP_TIME;
        let mut asked_kinds = BTreeSet::new();
        while let Some((kind, claimed)) = self.outdated_kind(claims) {
            let is_late = Instant::now() >= deadline;
            let is_first_question = began.elapsed() > WATCH_TIME && !asked_kinds.contains(&kind);
            if is_late || is_first_question {
                asked_kinds.insert(kind);
                let store = self.inventory.store(kind);
                let namespace =
                    (kind != Kind::Application).then_some(self.inventory.mapping().namespace.as_str());
                match current_resource_version(&kinds::api(&self.client, kind, namespace)).await {
                    // The control plane was restored from an older state, or replaced, so that version will not come.
                    Ok(present) if claimed > present && (is_late || store.is_current()) => return Ok(()),
                    Ok(_) => store.request_list(),
                    Err(error) if is_late && kind != Kind::Application => {
                        tracing::warn!(%kind, %error, "an agent may get older resources of this kind: it cannot be read");
                        return Ok(());
                    }
                    Err(_) => {}
                }
            }
            if is_late {
                return Err(is_behind(kind));
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the store has the present state of each Application that the agent would be sent, by comparing the
    /// store with a fresh list from the API server.
    ///
    /// This is for agents that do not say which changes they know, such as argocd-agent and agents that have just
    /// restarted.
    async fn check_applications(&self, agent: &AgentName) -> Result<(), Status> {
        let began = Instant::now();
        let stored = || self.inventory.originals_of_kind(Kind::Application, agent);

        let mut listed = BTreeMap::new();
        for application in stored() {
            let namespace = application.namespace();
            if !listed.contains_key(namespace) {
                listed.insert(namespace.to_owned(), self.list_versions(namespace, began).await?);
            }
        }

        let is_outdated = |application: &Arc<Object>| {
            let versions = listed.get(application.namespace());
            versions.is_some_and(|versions| versions.is_outdated(application))
        };
        let mut has_requested_list = false;
        while stored().iter().any(is_outdated) {
            if began.elapsed() > CATCH_UP_TIME {
                return Err(is_behind(Kind::Application));
            }
            if began.elapsed() > WATCH_TIME && !has_requested_list {
                has_requested_list = true;
                self.inventory.application_store().request_list();
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
        Ok(())
    }

    /// Lists the resource versions of the Applications in a namespace. Failures are retried until [`CATCH_UP_TIME`]
    /// after `began`, because a refused argocd-agent would connect again at once.
    async fn list_versions(&self, namespace: &str, began: Instant) -> Result<Arc<Versions>, Status> {
        loop {
            match self.application_versions.list(&self.client, namespace).await {
                Ok(versions) => return Ok(versions),
                Err(_) if began.elapsed() < CATCH_UP_TIME => sleep(WATCH_TIME).await,
                Err(error) => {
                    let message = format!("cannot read the Applications in namespace {namespace}: {error}");
                    return Err(Status::unavailable(message));
                }
            }
        }
    }
}

fn is_behind(kind: Kind) -> Status {
    Status::unavailable(format!("this principal has not read the newest changes of kind {kind} yet"))
}
