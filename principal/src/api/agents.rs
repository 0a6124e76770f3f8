//! Lists the agents that are registered with Argo CD, from their cluster Secrets.

use axum::extract::{Query, State};
use axum::{Extension, Json};
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;
use tiphys_kube::cluster_secret::{Summary, selection};

use crate::endpoint::access::Credentials;
use crate::endpoint::{Parts, Refused};

/// The query parameters of the request. `selector` is a label selector for the cluster Secrets, and is empty for all.
#[derive(Debug, Deserialize)]
pub(super) struct Selection {
    #[serde(default)]
    selector: String,
}

pub(super) async fn list(
    State(parts): State<Parts>,
    Extension(credentials): Extension<Credentials>,
    Query(Selection { selector }): Query<Selection>,
) -> Result<Json<Vec<Summary>>, Refused> {
    let selector = credentials.own_agents(&parts, &selector).await?.unwrap_or(selector);
    let secrets = parts.api::<Secret>().list(&selection(&selector)).await?;
    let clusters = &parts.principal.applications.mapping.clusters;
    Ok(Json(secrets.iter().filter(|secret| !clusters.ignores(secret)).map(Summary::new).collect()))
}
