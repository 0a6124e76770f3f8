//! Reads from Argo CD's cache which manifests it has last rendered for an Application.

use tiphys_core::body::BoxError;
use tiphys_model::cache_key::managed_resources_keys;
use tiphys_model::candidate::ManifestDigests;
use tiphys_model::managed_resources::manifest_digests;

use super::Redis;

impl Redis {
    /// Returns the digests of an Application's manifests. `namespace` is `None` for Argo CD's own. The result is empty if they
    /// are not cached, and after an error, which is logged.
    pub async fn manifest_digests(&self, namespace: Option<&str>, name: &str) -> ManifestDigests {
        self.read_manifest_digests(namespace, name).await.unwrap_or_else(|error| {
            tracing::warn!(namespace, name, %error, "cannot read an application's manifests from redis");
            ManifestDigests::new()
        })
    }

    async fn read_manifest_digests(
        &self,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<ManifestDigests, BoxError> {
        for key in managed_resources_keys(namespace, name) {
            if let Some(entry) = self.get(&key).await? {
                return Ok(tokio::task::spawn_blocking(move || manifest_digests(&entry)).await??);
            }
        }
        Ok(ManifestDigests::new())
    }
}
