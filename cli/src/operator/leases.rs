//! The principals of a control plane, as their Leases show them.

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::ListParams;
use tiphys_admin::principal_lease::{LABEL, Principal, RUNNING};
use tiphys_core::process::clock;

use super::site::Site;
use crate::failure::Failure;

/// Returns a row for the Lease of each principal, including those that no longer run. A principal without an address for others
/// has no Lease. If the user may not list Leases, a principal is asked for the rows.
pub(crate) async fn rows(site: &Site) -> Result<Vec<Principal>, Failure> {
    let leases = site.api::<Lease>().list(&ListParams::default().labels(LABEL)).await;
    let now = clock::now();
    let rows = leases.map(|leases| leases.iter().map(|lease| Principal::new(lease, now)).collect());
    site.or_ask(rows, &format!("cannot list leases in namespace {}", site.namespace), "/api/principals").await
}

/// Finds a running principal by the name or address in its Lease. Fails unless exactly one matches.
pub(crate) async fn find_running(site: &Site, wanted: &str) -> Result<Principal, Failure> {
    let mut running = rows(site).await?;
    running.retain(|row| row.state == RUNNING);
    let names: Vec<String> = running.iter().map(|row| format!("{} ({})", row.name, row.address)).collect();
    let names = names.join(", ");
    let namespace = &site.namespace;

    let mut found = running.into_iter().filter(|row| row.name == wanted || row.address == wanted);
    match (found.next(), found.next()) {
        (Some(row), None) => Ok(row),
        (Some(_), Some(_)) => Err(Failure::new(format!("several principals are named {wanted}"))
            .remedy("give the address instead, as `tiphys principals` shows it")),
        (None, _) if names.is_empty() => {
            Err(Failure::new(format!("no principal in namespace {namespace} has an address for others"))
                .remedy("a principal that runs alone needs none, several need --peer-host"))
        }
        (None, _) => Err(Failure::new(format!("no running principal is named {wanted}"))
            .remedy(format!("choose one of these: {names}"))),
    }
}
