//! The control plane's Argo CD, as far as the agent's chart installs its like on a cluster.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};
use tiphys_model::argocd_settings::{Configuration, Place, Scope, Sources};
use tiphys_model::text::joined;

use super::helm_values::HelmValues;
use crate::failure::{Failure, OrFail as _};
use crate::operator::Site;
use crate::operator::argocd::{self, CONTROLLER, REDIS, REPO_SERVER};
use crate::operator::installation::workloads;
use crate::output;

pub(super) struct ControlArgoCd {
    /// The image of the controller or, if that is scaled to 0, of the repo-server. It is `None` if neither runs in a pod.
    pub(super) image: Option<String>,
    /// `None` unless the repo-server has an image of its own, as it does for additional tools.
    repo_server_image: Option<String>,
    /// `None` for an external or a highly available Redis. The chart's default then applies.
    redis_image: Option<String>,
    pub(super) pull_secrets: BTreeSet<String>,
    pub(super) configuration: Configuration,
}

impl ControlArgoCd {
    /// Reads the workloads and ConfigMaps of the control plane's Argo CD. Returns `None` if there is no `argocd-cm`.
    pub(super) async fn read(site: &Site) -> Result<Option<Self>, Failure> {
        let Some(cm) = config_map(site, Place::Cm.name()).await? else { return Ok(None) };
        let params = config_map(site, Place::Params.name()).await?;
        let components = argocd::components(&workloads(site).await?);
        let container = |name: &str| components.get(name).map(|component| &component.container);
        let image = |name: &str| container(name)?.image.clone();
        let used = [CONTROLLER, REPO_SERVER, REDIS].into_iter().filter_map(|name| components.get(name));
        let main_image = image(CONTROLLER).or_else(|| image(REPO_SERVER));
        Ok(Some(Self {
            repo_server_image: image(REPO_SERVER).filter(|own| Some(own) != main_image.as_ref()),
            image: main_image,
            redis_image: image(REDIS),
            pull_secrets: used.flat_map(|component| component.pull_secrets.clone()).collect(),
            configuration: Configuration::read(Sources {
                cm: Some(&cm),
                params: params.as_ref(),
                controller: container(CONTROLLER),
                repo_server: container(REPO_SERVER),
            }),
        }))
    }

    pub(super) fn fill_in_images(&self, values: &mut HelmValues) {
        for (path, image) in [("argocd.image", &self.image), ("argocd.redis.image", &self.redis_image)] {
            if let Some(image) = image {
                values.set(path, image.as_str());
            }
        }
        // An empty value removes the image that an earlier command has set.
        values.set("argocd.repoServer.image", self.repo_server_image.as_deref().unwrap_or_default());
        if !self.pull_secrets.is_empty() {
            values.set("argocd.imagePullSecrets", json!(self.pull_secrets));
        }
    }

    /// Sets the settings that the principal does not send. Each list is set even if it is empty, so that it replaces the one that
    /// the release has.
    pub(super) fn fill_in_settings(&self, values: &mut HelmValues, scope: Scope, are_settings_sent: bool) {
        let mut entries = self.configuration.to_install(scope, are_settings_sent);
        for (path, place) in
            [("argocd.cm", Place::Cm), ("argocd.params", Place::Params), ("argocd.env", Place::Env)]
        {
            values.set(path, json!(entries.remove(&place).unwrap_or_default()));
        }
        let unknown = self.configuration.unknown_keys();
        if !unknown.is_empty() {
            let keys = joined(unknown, "");
            output::say(&format!(
                "warning: Tiphys does not know these settings of Argo CD, and copies their values; leave out any that is confidential: {keys}"
            ));
        }
    }
}

/// Sets the SSH known hosts and the CAs of Git servers, which the principal sends only to managed agents.
pub(super) async fn fill_in_git_trust(site: &Site, values: &mut HelmValues) -> Result<(), Failure> {
    let known_hosts = data_of(site, "argocd-ssh-known-hosts-cm").await?.remove("ssh_known_hosts");
    values.set("argocd.knownHosts", known_hosts.unwrap_or_default());
    let certificates = data_of(site, "argocd-tls-certs-cm").await?.into_iter();
    let certificates: Vec<Value> =
        certificates.map(|(name, value)| json!({"name": name, "value": value})).collect();
    values.set("argocd.tlsCerts", certificates);
    Ok(())
}

async fn data_of(site: &Site, name: &str) -> Result<BTreeMap<String, String>, Failure> {
    Ok(config_map(site, name).await?.and_then(|map| map.data).unwrap_or_default())
}

async fn config_map(site: &Site, name: &str) -> Result<Option<ConfigMap>, Failure> {
    let found = site.api::<ConfigMap>().get_opt(name).await;
    found.or_fail(format!("cannot read ConfigMap {}/{name}", site.namespace))
}
