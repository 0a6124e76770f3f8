//! Checks that a principal without `--peer-host` is the only one. Other principals could not forward requests to its
//! agents, and would show those as disconnected.

use std::sync::Arc;

use k8s_openapi::api::authorization::v1::{ResourceAttributes, SelfSubjectAccessReviewSpec};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, Client};
use tiphys_admin::principal_lease::{self, LABEL, RENEWAL, RUNNING};
use tiphys_core::process::clock;
use tiphys_core::process::readiness::Condition;
use tiphys_core::process::retry::{FOREVER, retry};
use tiphys_kube::client::is_transient;
use tiphys_kube::reflector::{Reflector, Select};
use tiphys_kube::self_review;

use crate::servers::Principal;

/// Runs at a principal without `--peer-host`, and keeps it unready while the Lease of another running principal exists. Only
/// principals with `--peer-host` have a Lease, so two without it do not notice each other. Returns at once if RBAC does not let
/// this principal watch Leases.
pub(crate) async fn watch_others(client: Client, principal: Arc<Principal>) {
    // The manifests grant this permission only if there are several replicas. Asking first keeps refusals out of the
    // audit log.
    if !may_watch(&client, &principal.namespace).await {
        return;
    }
    let mut leases =
        Reflector::new(Api::<Lease>::namespaced(client, &principal.namespace), Select::Labels(LABEL), Some);
    let mut condition: Option<Condition> = None;
    loop {
        // The Leases are checked after a timeout or an error, too, because one that is not renewed expires without any
        // event.
        let _ = tokio::time::timeout(RENEWAL, leases.changed()).await;
        let describe = |lease: &Lease| principal_lease::Principal::new(lease, clock::now());
        let Some(other) = leases.objects().values().map(describe).find(|other| other.state == RUNNING) else {
            if let Some(condition) = &condition {
                condition.ready();
            }
            continue;
        };
        let problem = format!(
            "the principal at {} serves this control plane, too, but this one has no --peer-host: set it, or stop one of them",
            other.address
        );
        if condition.as_ref().is_none_or(Condition::is_ready) {
            tracing::error!("{problem}");
            principal.agents.recent_errors.record(None, &problem);
        }
        condition
            .get_or_insert_with(|| principal.readiness.condition("other principals", &*problem))
            .not_ready(&*problem);
    }
}

/// Asks the API server whether this principal may watch the Leases in a namespace. An error that is not transient
/// counts as no.
async fn may_watch(client: &Client, namespace: &str) -> bool {
    let attributes = ResourceAttributes {
        group: Some("coordination.k8s.io".to_owned()),
        resource: Some("leases".to_owned()),
        verb: Some("watch".to_owned()),
        namespace: Some(namespace.to_owned()),
        ..ResourceAttributes::default()
    };
    let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
    let answer = retry(FOREVER, is_transient, || self_review::may(client, spec.clone())).await;
    answer
        .inspect_err(|error| tracing::debug!(%error, "other principals will not be noticed"))
        .unwrap_or(false)
}
