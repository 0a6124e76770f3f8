//! The CRDs of Argo CD's kinds and of rollouts. When one is deleted, Kubernetes deletes all resources of its kind.

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, Client};
use tiphys_model::resource::{ApiNames, GROUP};

use crate::client::{is_forbidden, is_not_found};

/// Stands in for the UID in the result of [`present_state`] if RBAC forbids this process to read CRDs, but API discovery
/// shows that the kind exists.
pub const SERVED: &str = "served";
/// The result of [`present_state`] for a CRD that is missing or is being deleted.
pub const GONE: &str = "gone";

/// Like [`present_state_in`], for the CRD of `argoproj.io` with the plural name `name`.
///
/// # Errors
/// Fails if the API server is unavailable.
pub async fn present_state(client: &Client, name: &str) -> Result<(String, Option<Timestamp>), kube::Error> {
    present_state_in(client, GROUP, name).await
}

/// Looks up the CRD of `group` with the plural name `name`, which serves the version `v1alpha1`. Returns its UID and its
/// creation time. In the place of the UID, and without a time, it returns [`GONE`] if the CRD is missing or being deleted, and
/// [`SERVED`] if it exists but this process may not read CRDs.
///
/// # Errors
/// Fails if the API server is unavailable.
pub async fn present_state_in(
    client: &Client,
    group: &str,
    name: &str,
) -> Result<(String, Option<Timestamp>), kube::Error> {
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    match crds.get_metadata_opt(&format!("{name}.{group}")).await {
        Ok(Some(found)) if found.metadata.deletion_timestamp.is_none() => {
            let created = found.metadata.creation_timestamp.map(|time| time.0);
            return Ok((found.metadata.uid.unwrap_or_default(), created));
        }
        Ok(_) => return Ok((GONE.to_owned(), None)),
        Err(error) if is_forbidden(&error) => {}
        Err(error) => return Err(error),
    }

    // API discovery needs no permission. It is only the fallback, because it can still list a CRD whose resources are
    // already being deleted.
    let served = match client.list_api_group_resources(&format!("{group}/v1alpha1")).await {
        Err(error) if is_not_found(&error) => Vec::new(),
        served => served?.resources,
    };
    let accepts_new = |verbs: &[String]| verbs.iter().any(|verb| verb == "create");
    let is_served = served.iter().any(|resource| resource.name == name && accepts_new(&resource.verbs));
    let state = if is_served { SERVED } else { GONE };
    Ok((state.to_owned(), None))
}

/// Returns true if the API server serves all these kinds, which must have the same group and version. It asks API
/// discovery, which normally needs no permission. If that is forbidden all the same, the result is false.
///
/// # Errors
/// Fails if the API server is unavailable.
pub async fn are_served(client: &Client, kinds: &[ApiNames]) -> Result<bool, kube::Error> {
    let Some((group, version, ..)) = kinds.first() else { return Ok(true) };
    let served = match client.list_api_group_resources(&format!("{group}/{version}")).await {
        Ok(served) => served.resources,
        Err(error) if is_forbidden(&error) || is_not_found(&error) => return Ok(false),
        Err(error) => return Err(error),
    };
    Ok(kinds.iter().all(|(.., plural)| served.iter().any(|resource| resource.name == *plural)))
}
