//! Describes this cluster to the principal. The description is called the agent's claims, and is sent each time that it connects.
//!
//! An autonomous agent also reports the names and URLs of the cluster in its own Argo CD, so that the control plane can tell
//! Applications on this cluster from those that Argo CD deploys to other clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use parking_lot::Mutex;
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::clock;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_kube::client::is_transient;
use tiphys_kube::reflector::{Reflector, Select};
use tiphys_model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, annotation, label};
use tiphys_model::cluster_claims::{ClusterClaims, SAMPLE_SIZE};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode};

use super::outbound::Outbound;
use crate::component::{Component, WaitingFor};
use crate::sync::deletion::other_namespaces::OtherCopy;

/// The delays between attempts to read the cluster's identity at the start.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(2));

/// The names and server URLs that the cluster Secrets of an autonomous cluster's Argo CD give to that cluster itself. The
/// in-cluster URL and URLs with credentials are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct OwnNames {
    pub(super) names: BTreeSet<String>,
    pub(super) servers: BTreeSet<String>,
}

impl OwnNames {
    /// Collects the names and URLs of the cluster Secrets that describe this cluster.
    ///
    /// Such a Secret has the in-cluster URL, or a label with the name of this `agent`, which is empty before the first
    /// connection. If Argo CD refuses the in-cluster URL, a Secret named `in-cluster` or like the agent counts, too.
    fn find(secrets: &[Secret], agent: &str, refuses_own_url: bool) -> Self {
        let mut own = Self::default();
        let is_agent = |text: &str| !text.is_empty() && text == agent;
        for secret in secrets {
            let text = |key| std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok();
            let name = text("name").unwrap_or_default();
            let server = text("server").unwrap_or_default().trim_end_matches('/');
            let has_own_label = secret.labels().get(label::AGENT_NAME).is_some_and(|label| is_agent(label));
            let has_own_name = refuses_own_url && (name == IN_CLUSTER || is_agent(name));
            if server == IN_CLUSTER_SERVER || has_own_label || has_own_name {
                own.names.insert(name.to_owned());
                own.servers.insert(server.to_owned());
            }
        }
        own.names.retain(|name| !name.is_empty());
        // Credentials in a URL stay on the cluster.
        own.servers
            .retain(|server| !server.is_empty() && server != IN_CLUSTER_SERVER && !server.contains('@'));
        own
    }
}

/// The component that builds the description of this cluster, which the agent sends when it connects.
pub(super) struct ClusterDescriber {
    outbound: Arc<Outbound>,
    client: Client,
    /// The UID of the namespace `kube-system`, which identifies this cluster. It stays unset if that namespace is missing, or the
    /// API server refuses to let the agent read it.
    cluster: OnceLock<String>,
    /// A random ID of this process, by which the principal tells replicas of the agent apart.
    instance: String,
    /// For each kind, the resource version of the control plane's newest change, as the last event has named it. The agent
    /// reports these when it connects, so that a principal which lags behind can catch up first.
    newest_changes: Mutex<BTreeMap<Kind, u64>>,
    /// The number of the last session that this process has tried to open.
    last_session: Mutex<u64>,
}

#[tonic::async_trait]
impl Component for ClusterDescriber {
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        if let Some(uid) = cluster_uid(&self.client, waiting_for).await {
            // This cannot fail, because nothing else sets the cell.
            let _ = self.cluster.set(uid);
        }
    }
}

impl ClusterDescriber {
    pub(super) fn new(outbound: Arc<Outbound>, client: Client) -> Self {
        Self {
            outbound,
            client,
            cluster: OnceLock::new(),
            instance: uuid::Uuid::new_v4().to_string(),
            newest_changes: Mutex::default(),
            last_session: Mutex::default(),
        }
    }

    /// Records the resource version of the control plane's newest change of this kind. The agent reports it when it next
    /// connects.
    pub(super) fn set_newest_change(&self, kind: Kind, number: u64) {
        self.newest_changes.lock().insert(kind, number);
    }

    /// Returns the number for a new session. It follows the clock, so it is larger than all earlier ones, also across restarts.
    fn next_session(&self) -> u64 {
        let mut last = self.last_session.lock();
        *last = (*last + 1).max(clock::now().as_millisecond().unsigned_abs());
        *last
    }

    /// Describes this cluster, so that the principal can detect a wrong agent name, mode or mapping.
    ///
    /// `elsewhere` are the copies in other namespaces. They are reported only if the agent's own namespace has no copies. `own`
    /// has this cluster's names in its Argo CD. Each call takes a new session number.
    pub(super) fn claims(&self, elsewhere: &[OtherCopy], own: OwnNames) -> ClusterClaims {
        let principal = &self.outbound.principal;
        let stores = &self.outbound.reconciler.stores;

        // Only Applications count: copies of other kinds are the same for every agent.
        let applications = stores.applications().all();
        let agents: BTreeSet<&str> =
            applications.iter().filter_map(|copy| copy.annotation(annotation::AGENT)).collect();
        let mut control_planes = BTreeMap::new();
        for copy in applications.iter().filter(|copy| copy.source_uid().is_some()) {
            if let Some(uid) = copy.annotation(annotation::PRINCIPAL_UID) {
                *control_planes.entry(uid.to_owned()).or_default() += 1;
            }
        }

        let projects = stores.of(Kind::AppProject).all();
        let has_global_restrictions =
            projects.iter().any(|project| project.annotation(annotation::GLOBAL_RESTRICTIONS).is_some());
        let elsewhere = if self.has_copies() { &[] } else { elsewhere };
        let min_resync_seconds = principal.liveness().min_resync_interval().as_secs();

        let claims = ClusterClaims {
            destination_based_mapping: principal.namespaces().are_kept(),
            copies: applications.iter().filter_map(|copy| copy.source_uid()).take(SAMPLE_SIZE).collect(),
            copies_of: agents.into_iter().take(SAMPLE_SIZE).map(str::to_owned).collect(),
            control_planes,
            has_global_restrictions,
            namespaces_of: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), copy.key.namespace.clone()))
                .collect(),
            copies_elsewhere: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), (copy.control_plane.clone(), copy.uid.clone())))
                .collect(),
            namespace: principal.namespaces().own().to_owned(),
            cluster: self.cluster.get().cloned(),
            cluster_names: own.names,
            cluster_servers: own.servers,
            instance: Some(self.instance.clone()),
            is_replaced: principal.is_replaced(),
            session: Some(self.next_session()),
            min_resync_seconds: (min_resync_seconds > 0).then_some(min_resync_seconds),
            ..ClusterClaims::default()
        };
        claims.with_newest_changes(&self.newest_changes.lock())
    }

    /// Returns true if the agent's informers have any copy of one of Argo CD's core kinds, such as an Application or an
    /// AppProject. Copies of optional kinds, such as fleet-wide keys, do not count.
    fn has_copies(&self) -> bool {
        let stores = &self.outbound.reconciler.stores;
        Kind::of_argocd().any(|kind| stores.of(kind).all().iter().any(|object| object.source_uid().is_some()))
    }

    /// Reads this cluster's names and URLs from the cluster Secrets of its Argo CD. The result is empty for a managed agent, and
    /// for one that may not list Secrets.
    pub(super) async fn cluster_names(&self) -> OwnNames {
        if self.outbound.principal.mode() == Mode::Managed {
            return OwnNames::default();
        }
        let secrets =
            Api::<Secret>::namespaced(self.client.clone(), self.outbound.principal.namespaces().own());
        let clusters = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
        let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot list the cluster secrets of argocd; retrying");
        match retry_with(QUICK, FOREVER, is_transient, warn, || secrets.list(&clusters)).await {
            Ok(listed) => {
                let agent = self.outbound.principal.agent_name().unwrap_or_default();
                OwnNames::find(&listed.items, &agent, self.outbound.settings().refuses_own_url)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the cluster secrets of argocd, so only in-cluster names this cluster");
                OwnNames::default()
            }
        }
    }

    /// Watches Argo CD's cluster Secrets and settings, and returns when this cluster's names differ from `reported`. For a managed
    /// agent, it never returns.
    pub(super) async fn cluster_renamed(&self, reported: &OwnNames) {
        if self.outbound.principal.mode() == Mode::Managed {
            return std::future::pending().await;
        }
        let secrets =
            Api::<Secret>::namespaced(self.client.clone(), self.outbound.principal.namespaces().own());
        let labels = format!("{}=cluster", label::SECRET_TYPE);
        let mut secrets = Reflector::new(secrets, Select::Labels(&labels), |_| Some(()));
        let mut settings = self.outbound.settings.clone();
        loop {
            let may_have_changed = tokio::select! {
                biased;
                Ok(()) = settings.changed() => true,
                changes = secrets.changed() => changes.is_ok(),
            };
            if may_have_changed && self.cluster_names().await != *reported {
                return;
            }
        }
    }
}

/// Returns the UID of the namespace `kube-system`, which identifies the cluster, or `None` if this agent may not read it. Roles
/// of earlier releases lack that permission. Retries while the API server is unavailable, and tells `waiting_for` why.
async fn cluster_uid(client: &kube::Client, waiting_for: impl Fn(&str)) -> Option<String> {
    let namespaces: Api<Namespace> = Api::all(client.clone());
    let note =
        |error: &kube::Error, _| waiting_for(&format!("the namespace kube-system cannot be read: {error}"));
    let read = || namespaces.get_metadata_opt("kube-system");
    match retry_with(BACKOFF, FOREVER, is_transient, note, read).await {
        Ok(found) => found?.metadata.uid,
        Err(error) => {
            tracing::info!(%error, "the control plane will not notice another cluster that uses this agent's name");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::json;

    use super::*;

    #[test]
    fn own_secret_is_found_by_url_label_or_name() {
        const URL: &str = "https://edge.example.com";
        for (name, server, label, refuses_own_url, names, servers) in [
            ("prod", "https://kubernetes.default.svc/", "", false, &["prod"][..], &[][..]),
            ("prod", URL, "", true, &[], &[]),
            ("prod", URL, "other", true, &[], &[]),
            ("prod", URL, "edge", false, &["prod"], &[URL]),
            ("edge", URL, "", false, &[], &[]),
            ("edge", URL, "", true, &["edge"], &[URL]),
            ("in-cluster", URL, "", true, &["in-cluster"], &[URL]),
            ("edge", "https://ada:hunter2@edge.example.com", "", true, &["edge"], &[]),
        ] {
            let data = json!({"name": ByteString(name.into()), "server": ByteString(server.into())});
            let secret = json!({"metadata": {"labels": {label::AGENT_NAME: label}}, "data": data});
            let own = OwnNames::find(&[serde_json::from_value(secret).unwrap()], "edge", refuses_own_url);
            assert!(own.names.iter().eq(names) && own.servers.iter().eq(servers), "{name} {server}: {own:?}");
        }
    }
}
