//! Lists the replicas of the principal, from their Leases.

use axum::Json;
use axum::extract::State;
use k8s_openapi::api::coordination::v1::Lease;
use kube::api::ListParams;
use tiphys_admin::principal_lease::{LABEL, Principal};
use tiphys_core::process::clock;

use crate::endpoint::row::Row;
use crate::endpoint::{FLEET, Parts, Refused};

async fn list(State(parts): State<Parts>) -> Result<Json<Vec<Principal>>, Refused> {
    // A principal that runs alone has no Lease, and no permission to list them.
    if parts.principal.agents.own_address().is_none() {
        return Ok(Json(Vec::new()));
    }
    let leases = parts.api::<Lease>().list(&ListParams::default().labels(LABEL)).await?;
    Ok(Json(leases.iter().map(|lease| Principal::new(lease, clock::now())).collect()))
}

/// Returns the row that lists the principal's replicas.
pub(crate) fn rows() -> Vec<Row> {
    vec![Row::get("/api/principals", FLEET, "The principal replicas that have a peer address", list)]
}
