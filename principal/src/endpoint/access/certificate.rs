//! Checks a user's client certificate of the control plane, as an aggregated API server does: with the CAs that the API server
//! publishes, and with SubjectAccessReviews.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use tiphys_core::process::clock;
use tiphys_core::security::certificate_proof;
use tiphys_kube::client::{api_message, is_forbidden};
use tiphys_kube::self_review;

use super::Refused;
use super::token::{API_SERVER_TIMEOUT, Cache, Identity, cache_time};

/// The ConfigMap in `kube-system` with the CAs of the API server's clients.
const CLIENT_CAS: &str = "extension-apiserver-authentication";

/// A user who has proved to own a valid client certificate.
pub(super) struct Certified {
    pub(super) identity: Identity,
    fingerprint: String,
    /// The principal's own client.
    client: Client,
    cache: Cache,
}

impl Certified {
    pub(super) async fn verify(proof: &str, client: &Client, cache: &Cache) -> Result<Self, Refused> {
        let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
        let trusted =
            answer(maps.get_opt(CLIENT_CAS)).await?.and_then(|map| map.data?.remove("client-ca-file"));
        let refused = |why: &str| Refused::Certificate(why.to_owned());
        let trusted = trusted.ok_or_else(|| refused("the API server publishes no CA for clients"))?;
        let certificate = certificate_proof::verify(proof, trusted.as_bytes(), clock::now())
            .map_err(|error| refused(&error.to_string()))?;

        let name = certificate
            .common_name
            .filter(|name| !name.is_empty())
            .ok_or_else(|| refused("it has no common name"))?;
        let mut groups = certificate.organizations;
        groups.push("system:authenticated".to_owned());
        Ok(Self {
            identity: Identity { name, groups },
            fingerprint: certificate.fingerprint,
            client: client.clone(),
            cache: cache.clone(),
        })
    }

    pub(super) async fn may(&self, verb: &str, url: &str) -> Result<bool, Refused> {
        let Identity { name, groups } = &self.identity;
        let ask = async {
            let is_allowed = answer(self_review::may_user(&self.client, name, groups, verb, url)).await?;
            Ok((is_allowed == Some(true)).then(Identity::default))
        };
        // The question differs from those about tokens, so that no token can pass for a fingerprint.
        let question = format!("certificate {verb} {url}");
        Ok(self.cache.get_or([&question, &self.fingerprint], cache_time(url), ask).await?.is_some())
    }
}

async fn answer<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Result<T, Refused> {
    match tokio::time::timeout(API_SERVER_TIMEOUT, request).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) if is_forbidden(&error) => Err(Refused::Certificate(format!(
            "the principal's ClusterRole lacks a permission to check it: {}",
            api_message(&error)
        ))),
        Ok(Err(error)) => Err(Refused::ApiServerFailed(error.to_string())),
        Err(_) => Err(Refused::ApiServerFailed("it did not answer in time".to_owned())),
    }
}
