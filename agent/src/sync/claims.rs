//! Describes this cluster to the principal.
//!
//! An autonomous agent also reports the names and URLs of the cluster in its own Argo CD, so that the control plane can tell
//! Applications on this cluster from those that Argo CD deploys to other clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use tiphys_core::model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, annotation, label};
use tiphys_core::model::cluster_claims::{ClusterClaims, SAMPLE_SIZE};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode};
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_kube::client::is_transient;
use tiphys_kube::reflector::{Reflector, Select};

use super::outbound::Outbound;
use crate::component::{Component, WaitingFor};
use crate::sync::other_namespaces::OtherCopy;

const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(2));

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnNames {
    pub(crate) names: BTreeSet<String>,
    pub(crate) servers: BTreeSet<String>,
}

impl OwnNames {
    /// Finds the cluster Secrets that describe this cluster. `agent` is empty before the first connection. Where Argo CD refuses
    /// its own URL, the Secret has another one, and usually the name of the agent or `in-cluster`.
    fn find(secrets: &[Secret], agent: &str, refuses_own_url: bool) -> Self {
        let mut own = Self::default();
        for secret in secrets {
            let text = |key| std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok();
            let (name, server) = (text("name").unwrap_or_default(), text("server").unwrap_or_default());
            let server = server.trim_end_matches('/');
            let is_agent = |text: &str| !text.is_empty() && text == agent;
            if server == IN_CLUSTER_SERVER
                || secret.labels().get(label::AGENT_NAME).is_some_and(|label| is_agent(label))
                || (refuses_own_url && (name == IN_CLUSTER || is_agent(name)))
            {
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

pub(crate) struct ClusterDescriber {
    outbound: Arc<Outbound>,
    client: Client,
}

#[tonic::async_trait]
impl Component for ClusterDescriber {
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        if let Some(uid) = cluster_uid(&self.client, waiting_for).await {
            // Set only here.
            _ = self.outbound.principal.cluster.set(uid);
        }
    }
}

impl ClusterDescriber {
    pub(crate) fn new(outbound: Arc<Outbound>, client: Client) -> Self {
        Self { outbound, client }
    }

    /// Describes this cluster, so that the principal can detect a wrong agent name, mode or mapping.
    pub(crate) fn claims(&self, elsewhere: &[OtherCopy], own: OwnNames) -> ClusterClaims {
        // Only Applications count: copies of other kinds are the same for every agent.
        let applications = self.outbound.reconciler.stores.applications().all();
        let copies_of = applications.iter().filter_map(|copy| copy.annotation(annotation::AGENT));
        let mut control_planes = BTreeMap::new();
        for copy in applications.iter().filter(|copy| copy.source_uid().is_some()) {
            if let Some(uid) = copy.annotation(annotation::PRINCIPAL_UID) {
                *control_planes.entry(uid.to_owned()).or_default() += 1;
            }
        }
        let projects = self.outbound.reconciler.stores.of(Kind::AppProject).all();
        let elsewhere = if self.has_copies() { &[] } else { elsewhere };
        let claims = ClusterClaims {
            destination_based_mapping: self.outbound.principal.namespaces.keep_namespaces,
            copies: applications.iter().filter_map(|copy| copy.source_uid()).take(SAMPLE_SIZE).collect(),
            copies_of: copies_of
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .take(SAMPLE_SIZE)
                .collect(),
            control_planes,
            has_global_restrictions: projects
                .iter()
                .any(|it| it.annotation(annotation::GLOBAL_RESTRICTIONS).is_some()),
            namespaces_of: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), copy.key.namespace.clone()))
                .collect(),
            copies_elsewhere: elsewhere
                .iter()
                .map(|copy| (copy.agent.clone(), (copy.control_plane.clone(), copy.uid.clone())))
                .collect(),
            namespace: self.outbound.principal.namespaces.own.clone(),
            cluster: self.outbound.principal.cluster.get().cloned(),
            cluster_names: own.names,
            cluster_servers: own.servers,
            instance: Some(self.outbound.principal.instance.clone()),
            is_replaced: self.outbound.principal.is_replaced(),
            session: Some(self.outbound.principal.next_session()),
            ..ClusterClaims::default()
        };
        claims.with_newest_changes(&self.outbound.principal.newest_changes.lock())
    }

    fn has_copies(&self) -> bool {
        let has =
            |kind| self.outbound.reconciler.stores.of(kind).all().iter().any(|it| it.source_uid().is_some());
        Kind::of_argocd().any(has)
    }

    /// Returns none for a managed agent, or if this agent may not list Secrets.
    pub(crate) async fn cluster_names(&self) -> OwnNames {
        if self.outbound.principal.mode == Mode::Managed {
            return OwnNames::default();
        }
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.outbound.principal.namespaces.own);
        let clusters = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
        let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot list the cluster secrets of argocd; retrying");
        match retry_with(QUICK, FOREVER, is_transient, warn, || secrets.list(&clusters)).await {
            Ok(listed) => {
                let agent = self.outbound.principal.agent_name.get().unwrap_or_default();
                OwnNames::find(&listed.items, &agent, self.outbound.settings().refuses_own_url)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the cluster secrets of argocd, so only in-cluster names this cluster");
                OwnNames::default()
            }
        }
    }

    /// Returns when Argo CD has given this cluster other names than `reported`.
    pub(crate) async fn cluster_renamed(&self, reported: &OwnNames) {
        if self.outbound.principal.mode == Mode::Managed {
            return std::future::pending().await;
        }
        let secrets = Api::<Secret>::namespaced(self.client.clone(), &self.outbound.principal.namespaces.own);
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

/// The UID of the namespace `kube-system`, which identifies the cluster. `None` if this agent may not read it, as with a role
/// of an earlier release.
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
