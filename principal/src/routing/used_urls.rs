//! The repositories that the Applications of each cluster use. They decide which agents get credentials without a project.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

use super::repositories::{RepositorySecret, source_urls};

/// The normalised URLs of the repositories that each Application uses. Clones share them.
///
/// Applications are grouped by the text that names their cluster: their namespace, or their destination's name or URL.
#[derive(Clone, Debug, Default)]
pub struct UsedUrls(Arc<RwLock<UrlTable>>);

#[derive(Debug, Default)]
struct UrlTable {
    by_cluster: BTreeMap<String, ByApplication>,
    /// See [`UsedUrls::revision`].
    revision: u64,
}

type ByApplication = BTreeMap<ResourceKey, BTreeSet<String>>;

impl UsedUrls {
    pub(super) fn remove(&self, cluster: &str, application: &Object) {
        let mut table = self.0.write();
        table.revision += 1;
        let Some(applications) = table.by_cluster.get_mut(cluster) else { return };
        applications.remove(&application.key(Kind::Application));
        if applications.is_empty() {
            table.by_cluster.remove(cluster);
        }
    }

    /// Stores the URLs of an Application, and returns those that no Application of its cluster used before.
    pub(super) fn insert(&self, cluster: &str, application: &Object) -> BTreeSet<String> {
        let urls = source_urls(application);
        let mut table = self.0.write();
        let applications = table.by_cluster.entry(cluster.to_owned()).or_default();
        let is_new = |url: &&String| applications.values().all(|others| !others.contains(*url));
        let new = urls.iter().filter(is_new).cloned().collect();
        let key = application.key(Kind::Application);
        if applications.get(&key) != Some(&urls) {
            applications.insert(key, urls);
            table.revision += 1;
        }
        new
    }

    /// Returns a number that grows whenever an Application is added or removed, or gets other URLs.
    pub(crate) fn revision(&self) -> u64 {
        self.0.read().revision
    }

    /// Returns true if an Application of this cluster uses the Secret of a repository without a project.
    pub(super) fn uses(&self, cluster: &str, repository: &Object) -> bool {
        self.0
            .read()
            .by_cluster
            .get(cluster)
            .is_some_and(|applications| is_for_any(repository, applications.values().flatten()))
    }
}

/// Returns true if a repository's Secret has no project, and Argo CD would use it for one of these normalised URLs.
pub(crate) fn is_for_any<'a>(repository: &Object, mut urls: impl Iterator<Item = &'a String>) -> bool {
    RepositorySecret::read(repository)
        .is_some_and(|secret| secret.project.is_none() && urls.any(|url| secret.is_for(url)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn application(url: &str, path: &str) -> Object {
        let spec = json!({"source": {"repoURL": url, "path": path}});
        serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": spec})).unwrap()
    }

    #[test]
    fn revision_grows_only_with_changed_urls() {
        let used = UsedUrls::default();
        used.insert("edge", &application("https://git/a", "one"));
        used.insert("edge", &application("https://git/a", "two"));
        assert_eq!(used.revision(), 1);
        used.insert("edge", &application("https://git/b", "two"));
        assert_eq!(used.revision(), 2);
        used.remove("edge", &application("https://git/b", "two"));
        assert_eq!(used.revision(), 3);
    }
}
