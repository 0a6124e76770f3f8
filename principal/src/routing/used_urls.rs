//! The repositories that the Applications of each cluster use. They decide which agents get credentials without a project.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::Value;
use tiphys_core::model::argocd::{label, normalize_git_url};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};

use super::mapping::{project_of_repository, secret_text};

/// Normalised URLs by Application, by the text that names the Applications' cluster. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct UsedUrls(Arc<RwLock<BTreeMap<String, ByApplication>>>);

type ByApplication = BTreeMap<ResourceKey, BTreeSet<String>>;

impl UsedUrls {
    pub(super) fn remove(&self, cluster: &str, application: &Object) {
        let mut all = self.0.write();
        let Some(applications) = all.get_mut(cluster) else { return };
        applications.remove(&application.key(Kind::Application));
        if applications.is_empty() {
            all.remove(cluster);
        }
    }

    /// Returns the Application's URLs that the cluster did not use before.
    pub(super) fn insert(&self, cluster: &str, application: &Object) -> BTreeSet<String> {
        let spec = &application.data["spec"];
        let single =
            [&spec["source"], &spec["sourceHydrator"]["drySource"], &spec["sourceHydrator"]["syncSource"]];
        let sources = spec["sources"].as_array().into_iter().flatten().chain(single);
        let urls: BTreeSet<String> = sources
            .filter_map(|it| it.get("repoURL").and_then(Value::as_str))
            .map(normalize_git_url)
            .collect();
        let mut all = self.0.write();
        let applications = all.entry(cluster.to_owned()).or_default();
        let is_new = |url: &&String| applications.values().all(|others| !others.contains(*url));
        let new = urls.iter().filter(is_new).cloned().collect();
        applications.insert(application.key(Kind::Application), urls);
        new
    }

    pub(super) fn uses(&self, cluster: &str, repository: &Object) -> bool {
        self.0
            .read()
            .get(cluster)
            .is_some_and(|applications| is_for_any(repository, applications.values().flatten()))
    }
}

/// True for a Secret without a project that Argo CD would use for one of these normalised URLs.
pub(crate) fn is_for_any<'a>(repository: &Object, mut urls: impl Iterator<Item = &'a String>) -> bool {
    let Some(own) = secret_text(repository, "url").map(|url| normalize_git_url(&url)) else { return false };
    let is_prefix = repository.label(label::SECRET_TYPE) == Some("repo-creds");
    project_of_repository(repository).is_none()
        && urls.any(|url| if is_prefix { url.starts_with(&own) } else { *url == own })
}
