//! A copy that somebody deletes on a managed cluster is recreated in the same way by whichever write comes first: the revert
//! in the background, or the next change from the control plane.

use std::sync::Arc;

use k8s_openapi::api::events::v1::Event;
use kube::ResourceExt as _;
use kube::api::Api;
use serde_json::{Value, json};
use tiphys_kube::event_recorder::Limits;
use tiphys_kube::kinds;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::mirror::{Desired, Mirror};

use super::refusals::{Gate, reconciler};
use crate::harness::fleet::{Cluster, Fleet, delete, merge};
use crate::observability::events::until_told;

/// The operation of `--on-application-recreate resync`.
fn sync() -> Value {
    json!({"sync": {}})
}

fn target(revision: &str) -> Value {
    json!({"spec": {"source": {"targetRevision": revision}}})
}

/// Starts a fleet whose agent writes through `gate`, and waits for the copy of `app`, which must have no operation.
async fn fleet_with_copy(gate: &Gate) -> Fleet {
    let cluster = Cluster::embedded();
    let clusters = [("agent".to_owned(), cluster.clone())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.as_agents.insert("agent".to_owned(), gate.connect(&cluster));
    fleet.events = Some(Limits::default());
    fleet.on_recreate = Some(sync());
    fleet.start_all().await;

    fleet.create("agent", "app").await;
    let first =
        Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), "app", "the copy", |_| true).await;
    assert_eq!(first.data["operation"], Value::Null);
    fleet
}

/// Waits for the new copy of `app`, and checks its operation, its Event and the metric.
async fn assert_recreated(fleet: &Fleet) {
    let copy =
        Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), "app", "its return", |_| true).await;
    assert_eq!(copy.data["operation"], sync());

    let events: Api<Event> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let event = until_told(&events, copy.uid().as_deref(), "ChangeUndone", |_| true).await;
    assert!(event.note.unwrap().starts_with("recreated after a local deletion"));
    assert_eq!(fleet.agent_figure("agent", "tiphys_agent_reverted_total"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_deletion_starts_sync_and_is_reported() {
    let fleet = fleet_with_copy(&Gate::default()).await;
    delete(&fleet.at_cluster(Kind::Application, "agent"), "app").await;
    assert_recreated(&fleet).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_that_recreates_starts_sync_and_is_reported() {
    let gate = Gate::new(403, "denied by a policy");
    let fleet = fleet_with_copy(&gate).await;
    let originals = fleet.at_control(Kind::Application, "agent");

    // The cluster refuses this spec, so that only the next change can bring the copy back.
    merge(&originals, "app", target("refused")).await;
    Fleet::until("the refusal", async || (gate.refusals() > 0).then_some(())).await;
    delete(&fleet.at_cluster(Kind::Application, "agent"), "app").await;
    merge(&originals, "app", target("corrected")).await;

    assert_recreated(&fleet).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_that_recreates_starts_sync_and_is_reported() {
    let gate = Gate::new(403, "denied by a policy");
    let fleet = fleet_with_copy(&gate).await;
    let originals = fleet.at_control(Kind::Application, "agent");

    merge(&originals, "app", target("refused")).await;
    Fleet::until("the refusal", async || (gate.refusals() > 0).then_some(())).await;
    delete(&fleet.at_cluster(Kind::Application, "agent"), "app").await;
    // The retry of this change is queued after the deletion.
    let before = gate.refusals();
    merge(&originals, "app", json!({"spec": {"source": {"path": "elsewhere"}}})).await;
    Fleet::until("further refusals", async || (gate.refusals() >= before + 2).then_some(())).await;
    gate.open();

    assert_recreated(&fleet).await;
}

#[tokio::test]
async fn change_ahead_of_the_watch_starts_sync() {
    let cluster = Cluster::embedded();
    // No watch runs, so this reconciler never hears of the deletion.
    let mut reconciler = reconciler(cluster.client());
    reconciler.rules.on_recreate = Some(sync());
    let copies = kinds::api(&cluster.client(), Kind::Application, Some("default"));
    let key = ResourceKey::new(Kind::Application, "default", "app");
    let operation_after_accepting = async |original: &str| {
        let wanted: Object = serde_json::from_value(json!({
            "apiVersion": "argoproj.io/v1alpha1",
            "kind": "Application",
            "metadata": {"name": "app", "namespace": "default", "annotations": {"argocd.argoproj.io/source-uid": original}},
            "spec": {"project": "default", "destination": {}},
        }))
        .unwrap();
        let accept = |mirror: &mut Mirror| mirror.accept(key.clone(), Desired::Present(Arc::new(wanted)));
        reconciler.accept(&key, accept, |existing| reconciler.decide(&key, existing)).await.unwrap();
        copies.get("app").await.unwrap().data.get("operation").cloned()
    };

    assert_eq!(operation_after_accepting("first").await, None);
    copies.delete("app", &Default::default()).await.unwrap();
    assert_eq!(operation_after_accepting("first").await, Some(sync()));
    copies.delete("app", &Default::default()).await.unwrap();
    assert_eq!(operation_after_accepting("second").await, None, "a new original reverts nothing");
}
