//! The CRDs of Argo CD's kinds and of rollouts. When one is deleted, Kubernetes deletes all resources of its kind.

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, Client};
use tiphys_core::model::resource::{ApiNames, GROUP};

use crate::client::is_forbidden;

/// State of a CRD whose UID this process may not read.
pub const SERVED: &str = "served";
/// State of a CRD that is missing or is being deleted.
pub const GONE: &str = "gone";

/// The state of a CRD, and when it was created. The state is its UID, [`SERVED`] or [`GONE`].
///
/// # Errors
/// If the API server is unavailable.
pub async fn present_state(client: &Client, name: &str) -> Result<(String, Option<Timestamp>), kube::Error> {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    match definitions.get_metadata_opt(&format!("{name}.{GROUP}")).await {
        Ok(Some(found)) if found.metadata.deletion_timestamp.is_none() => {
            let created = found.metadata.creation_timestamp.map(|time| time.0);
            return Ok((found.metadata.uid.unwrap_or_default(), created));
        }
        Ok(_) => return Ok((GONE.to_owned(), None)),
        Err(error) if is_forbidden(&error) => {}
        Err(error) => return Err(error),
    }
    // Everybody may ask for the served resources, but that answer can lag behind the first deletions.
    let served = match client.list_api_group_resources(&format!("{GROUP}/v1alpha1")).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        served => served?.resources,
    };
    let accepts_new = |verbs: &[String]| verbs.iter().any(|verb| verb == "create");
    let is_served = served.iter().any(|resource| resource.name == name && accepts_new(&resource.verbs));
    Ok((if is_served { SERVED } else { GONE }.to_owned(), None))
}

/// True if the API server serves these kinds, which have one group and version. Everybody may ask that.
///
/// # Errors
/// If the API server is unavailable.
pub async fn are_served(client: &Client, kinds: &[ApiNames]) -> Result<bool, kube::Error> {
    let Some((group, version, ..)) = kinds.first() else { return Ok(true) };
    match client.list_api_group_resources(&format!("{group}/{version}")).await {
        Ok(served) => {
            Ok(kinds.iter().all(|(.., plural)| served.resources.iter().any(|it| it.name == *plural)))
        }
        Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Ok(false),
        Err(error) => Err(error),
    }
}
