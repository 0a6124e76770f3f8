//! Keeps a principal whose watch is behind from sending an agent older states than another principal has sent. It would
//! restore deleted Applications on the agent's cluster.

mod application_versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object};
use tiphys_core::security::token::Subject;
use tiphys_kube::informer::current_resource_version;
use tiphys_kube::kinds;
use tokio::time::{Instant, sleep};
use tonic::Status;

pub(super) use self::application_versions::ApplicationVersions;
use super::control_plane::ControlPlane;

/// How long an agent waits for this principal to read the newest changes, and how often that is checked.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// After this time, the resources are read again, because a watch may be broken or report nothing.
const WATCH_TIME: Duration = Duration::from_millis(500);

impl ControlPlane {
    /// Waits until this principal has seen all changes that the agent was told of.
    ///
    /// # Errors
    /// If it takes long. The agent should try again, perhaps at another principal.
    pub async fn catch_up(&self, agent: &Subject, claims: Option<&ClusterClaims>) -> Result<(), Status> {
        self.reach_newest(claims).await?;
        let names_newest = claims.is_some_and(|claims| claims.newest_change(Kind::Application).is_some());
        if agent.mode == Mode::Autonomous || names_newest || self.agents.was_only_here(&agent.agent) {
            return Ok(());
        }
        self.check_applications(&agent.agent).await
    }

    /// A kind whose newest changes the agent knows, and this principal does not. Also returns their resource version.
    /// Another kind than Applications is returned only if those are up to date.
    fn outdated_kind(&self, claims: Option<&ClusterClaims>) -> Option<(Kind, u64)> {
        Kind::of_argocd().rev().find_map(|kind| {
            let newest = claims?.newest_change(kind)?;
            let store = self.inventory.stores.of(kind);
            (!store.is_current() || store.reached() < newest).then_some((kind, newest))
        })
    }

    /// Waits for the changes that the agent names, unless the control plane was restored from an older state. It does not
    /// wait for long for another kind than Applications that cannot be read at all.
    async fn reach_newest(&self, claims: Option<&ClusterClaims>) -> Result<(), Status> {
        let began = Instant::now();
        let deadline = began + CATCH_UP_TIME;
        let mut requested = BTreeSet::new();
        while let Some((kind, newest)) = self.outdated_kind(claims) {
            let is_late = Instant::now() >= deadline;
            if is_late || (began.elapsed() > WATCH_TIME && requested.insert(kind)) {
                let store = self.inventory.stores.of(kind);
                let namespace =
                    (kind != Kind::Application).then_some(self.inventory.mapping.namespace.as_str());
                match current_resource_version(&kinds::api(&self.client, kind, namespace)).await {
                    // The control plane was restored from an older state, or replaced.
                    Ok(present) if newest > present && (is_late || store.is_current()) => return Ok(()),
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

    /// Waits until this principal knows the present state of the Applications that it would send. For agents that do not
    /// name the newest change, such as argocd-agent and restarted agents, and may come from another principal.
    async fn check_applications(&self, agent: &AgentName) -> Result<(), Status> {
        let began = Instant::now();
        let known = || self.inventory.originals_of_kind(Kind::Application, agent);
        let mut present = BTreeMap::new();
        for application in known() {
            let namespace = application.namespace();
            while !present.contains_key(namespace) {
                match self.application_versions.list(&self.client, namespace).await {
                    Ok(versions) => _ = present.insert(namespace.to_owned(), versions),
                    // argocd-agent would try again at once.
                    Err(_) if began.elapsed() < CATCH_UP_TIME => sleep(WATCH_TIME).await,
                    Err(error) => {
                        let message =
                            format!("cannot read the Applications in namespace {namespace}: {error}");
                        return Err(Status::unavailable(message));
                    }
                }
            }
        }
        let is_outdated = |application: &Arc<Object>| {
            let versions = present.get(application.namespace());
            versions.is_some_and(|versions| versions.is_outdated(application))
        };
        let mut is_requested = false;
        while known().iter().any(is_outdated) {
            if began.elapsed() > CATCH_UP_TIME {
                return Err(is_behind(Kind::Application));
            }
            if began.elapsed() > WATCH_TIME && !std::mem::replace(&mut is_requested, true) {
                self.inventory.stores.applications().request_list();
            }
            sleep(CATCH_UP_INTERVAL).await;
        }
        Ok(())
    }
}

fn is_behind(kind: Kind) -> Status {
    Status::unavailable(format!("this principal has not read the newest changes of kind {kind} yet"))
}
