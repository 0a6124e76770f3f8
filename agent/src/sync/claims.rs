//! The names and URLs of this cluster in its own Argo CD. An autonomous agent reports them, so that the control plane can tell
//! Applications on this cluster from those that Argo CD deploys to other clusters.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use tiphys_shared::kube::client::is_transient;
use tiphys_shared::kube::reflector::{Reflector, Select};
use tiphys_shared::model::Mode;
use tiphys_shared::model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, label};
use tiphys_shared::process::retry::{FOREVER, QUICK, retry_with};

use super::outbound::Outbound;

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

impl Outbound {
    /// Returns none for a managed agent, or if this agent may not list Secrets.
    pub(crate) async fn cluster_names(&self, client: &Client) -> OwnNames {
        if self.principal.mode == Mode::Managed {
            return OwnNames::default();
        }
        let secrets = Api::<Secret>::namespaced(client.clone(), &self.principal.namespaces.own);
        let clusters = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
        let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot list the cluster secrets of argocd; retrying");
        match retry_with(QUICK, FOREVER, is_transient, warn, || secrets.list(&clusters)).await {
            Ok(listed) => {
                let agent = self.principal.agent_name.get().unwrap_or_default();
                OwnNames::find(&listed.items, &agent, self.settings().refuses_own_url)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot list the cluster secrets of argocd, so only in-cluster names this cluster");
                OwnNames::default()
            }
        }
    }

    /// Returns when Argo CD has given this cluster other names than `reported`.
    pub(crate) async fn cluster_renamed(&self, client: &Client, reported: &OwnNames) {
        if self.principal.mode == Mode::Managed {
            return std::future::pending().await;
        }
        let secrets = Api::<Secret>::namespaced(client.clone(), &self.principal.namespaces.own);
        let labels = format!("{}=cluster", label::SECRET_TYPE);
        let mut secrets = Reflector::new(secrets, Select::Labels(&labels), |_| Some(()));
        let mut settings = self.settings.clone();
        loop {
            let may_have_changed = tokio::select! {
                biased;
                Ok(()) = settings.changed() => true,
                changes = secrets.changed() => changes.is_ok(),
            };
            if may_have_changed && self.cluster_names(client).await != *reported {
                return;
            }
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
