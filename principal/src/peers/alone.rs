//! A principal without `--peer-host` must run alone. The others could not forward requests to its agents, and would show them as
//! disconnected.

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

/// Keeps the principal unready while others renew their Leases.
pub(crate) async fn watch_others(client: Client, principal: Arc<Principal>) {
    // The manifests grant the permission only to several principals. Asking first keeps refusals out of the audit log.
    if !may_watch(&client, &principal.namespace).await {
        return;
    }
    let mut leases =
        Reflector::new(Api::<Lease>::namespaced(client, &principal.namespace), Select::Labels(LABEL), Some);
    let mut condition: Option<Condition> = None;
    loop {
        // Without a change, and while they cannot be read, Leases only grow older.
        _ = tokio::time::timeout(RENEWAL, leases.changed()).await;
        let describe = |lease: &Lease| principal_lease::Principal::new(lease, clock::now());
        let Some(other) = leases.objects().values().map(describe).find(|other| other.state == RUNNING) else {
            condition.iter().for_each(Condition::ready);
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

async fn may_watch(client: &Client, namespace: &str) -> bool {
    let [group, resource, verb, namespace] =
        ["coordination.k8s.io", "leases", "watch", namespace].map(|text| Some(text.to_owned()));
    let attributes = ResourceAttributes { group, resource, verb, namespace, ..ResourceAttributes::default() };
    let spec = SelfSubjectAccessReviewSpec { resource_attributes: Some(attributes), ..Default::default() };
    let answer = retry(FOREVER, is_transient, || self_review::may(client, spec.clone())).await;
    answer
        .inspect_err(|error| tracing::debug!(%error, "other principals will not be noticed"))
        .unwrap_or(false)
}
