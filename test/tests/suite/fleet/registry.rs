//! Control planes, clusters and agents' processes that are taken for others. Each refusal names a remedy that works.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry, LEGACY_CLUSTERS};
use tiphys_agent::delivery::pause::PauseSettings;
use tiphys_core::process::clock;
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_principal::Access;
use tiphys_rules::pause::{Command, STORED_PAUSES};

use crate::api::ask;
use crate::delivery::pause;
use crate::harness::fleet::{Cluster, DAY, Fleet, delete, merge, revision};

const AGENT: &str = "edge";
/// An agent with the certificate of [`AGENT`].
const TWIN: &str = "twin";

/// Does what `tiphys agent approve` does, which the refusal must name.
pub(crate) async fn follow_remedy(fleet: &Fleet, agent: &str, refusal: &str) {
    assert!(refusal.contains(&format!("`tiphys agent approve {agent}`")), "{refusal}");
    let (maps, agent) = (Api::namespaced(fleet.control.client(), fleet.namespace()), agent.parse().unwrap());
    let stored = async || agent_registry::read(&maps, &agent).await.unwrap().refused?.other;
    let other = Fleet::until("the refusal in the registry", stored).await;
    agent_registry::update(&maps, &agent, |entry| _ = entry.approved.insert(other.clone())).await.unwrap();
}

/// A synchronised agent, and a second one with its certificate that is not started yet.
async fn with_twin(cluster: Cluster, twin: Cluster) -> Fleet {
    let clusters = BTreeMap::from([(AGENT.to_owned(), cluster), (TWIN.to_owned(), twin)]);
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.certificates.insert(TWIN.to_owned(), AGENT.to_owned());
    crate::harness::fleet::create_namespace(&fleet.control.client(), AGENT).await;
    fleet.start_principal().await;
    fleet.start_agent(AGENT);
    for name in ["kept", "deleted"] {
        fleet.create(AGENT, name).await;
        Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), name, "the copy", |_| true).await;
    }
    fleet
}

pub(crate) async fn until_known(fleet: &Fleet, agent: &str) {
    let (maps, agent) = (Api::namespaced(fleet.control.client(), fleet.namespace()), agent.parse().unwrap());
    Fleet::until("the cluster's entry", async || agent_registry::read(&maps, &agent).await.unwrap().cluster)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_cluster_with_known_name_needs_confirmation() {
    let mut fleet = with_twin(Cluster::embedded(), Cluster::embedded()).await;
    let copies = fleet.at_cluster(Kind::Application, TWIN);
    fleet.start_agent(TWIN);
    assert!(fleet.refusal(TWIN).await.is_some_and(|refusal| refusal.contains("another cluster")));
    // Another principal, and one that starts later, know the cluster as well.
    until_known(&fleet, AGENT).await;
    fleet.kill_agent(AGENT);
    fleet.kill_agent(TWIN);
    fleet.kill_principal();
    fleet.start_principal().await;
    fleet.start_agent(TWIN);
    let refusal = fleet.refusal(TWIN).await.expect("the other cluster is accepted after a restart");
    assert!(copies.list(&Default::default()).await.unwrap().items.is_empty());
    follow_remedy(&fleet, AGENT, &refusal).await;
    Fleet::until_is(&copies, "kept", "the copy on the new cluster", |_| true).await;
    fleet.start_agent(AGENT);
    assert!(fleet.refusal(AGENT).await.is_some(), "the former cluster is still accepted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaceable_name_passes_on_only_after_disconnection() {
    let mut fleet = with_twin(Cluster::embedded(), Cluster::embedded()).await;
    until_known(&fleet, AGENT).await;
    let labels =
        json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: AGENT, label::ALLOW_REPLACEMENT: "true"});
    let data = json!({"name": AGENT, "server": "https://proxy:9090?agentName=edge"});
    let secret = json!({"metadata": {"name": "cluster-edge", "labels": labels}, "stringData": data});
    let secrets: Api<Secret> = Api::namespaced(fleet.control.client(), fleet.namespace());
    secrets.create(&Default::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    // The principal annotates the Secret once it has read it.
    Fleet::until("the annotation", async || secrets.get("cluster-edge").await.ok()?.metadata.annotations)
        .await;

    fleet.start_agent(TWIN);
    assert!(fleet.refusal(TWIN).await.is_some_and(|refusal| refusal.contains("another cluster")));
    fleet.kill_agent(AGENT);
    Fleet::until_is(&fleet.at_cluster(Kind::Application, TWIN), "kept", "the new cluster's copy", |_| true)
        .await;

    fleet.kill_agent(TWIN);
    fleet.start_agent(AGENT);
    assert!(fleet.refusal(AGENT).await.is_some_and(|refusal| refusal.contains("has replaced this one")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn displaced_cluster_is_reported_refused_and_can_return() {
    let mut fleet = with_twin(Cluster::embedded(), Cluster::embedded()).await;
    until_known(&fleet, AGENT).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control.client(), fleet.namespace());
    // This is the effect of `tiphys agent add --replace`.
    let replace = |entry: &mut Entry| entry.replace_until = Some(clock::now() + DAY);
    agent_registry::update(&maps, &AGENT.parse().unwrap(), replace).await.unwrap();
    fleet.kill_principal();
    fleet.viewers = Some(Access::everybody());
    fleet.start_principal().await;
    let is_connected =
        |fleet: &Fleet| fleet.principal().agents().iter().any(|it| it.connected_since.is_some());
    Fleet::until("the first cluster", async || is_connected(&fleet).then_some(())).await;

    fleet.start_agent(TWIN);
    let refusal = Fleet::until("the refusal of the first cluster", async || {
        fleet.reasons(AGENT).into_iter().find(|reason| reason.contains("has replaced this one"))
    })
    .await;
    let errors = ask(&fleet, "GET", "/api/fleet", "").await.json()["problems"].take();
    let reported = errors.as_array().unwrap().iter().find(|error| error["needs_action"] == true).unwrap();
    assert!(reported["what"].as_str().unwrap().contains("tiphys agent approve edge"), "{reported}");
    assert!(reported["times"].as_u64() >= Some(2), "the displacement or the refusal is missing: {reported}");

    fleet.kill_agent(TWIN);
    follow_remedy(&fleet, AGENT, &refusal).await;
    fleet.create(AGENT, "back").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), "back", "the copy", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_of_older_principals_are_taken_over() {
    let mut fleet = with_twin(Cluster::embedded(), Cluster::embedded()).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control.client(), fleet.namespace());
    until_known(&fleet, AGENT).await;
    let agent = AGENT.parse().unwrap();
    let first = agent_registry::read(&maps, &agent).await.unwrap().cluster;
    fleet.kill_agent(AGENT);
    fleet.kill_principal();
    maps.delete(&agent_registry::shard_of(&agent), &Default::default()).await.unwrap();
    let legacy = json!({"metadata": {"name": LEGACY_CLUSTERS}, "data": {AGENT: first, "off": "its-uid"}});
    maps.create(&Default::default(), &serde_json::from_value(legacy).unwrap()).await.unwrap();
    fleet.start_principal().await;
    fleet.start_agent(TWIN);
    let refusal = fleet.refusal(TWIN).await.expect("the other cluster is accepted after the upgrade");
    follow_remedy(&fleet, AGENT, &refusal).await;
    Fleet::until("the new cluster in both", async || {
        (agent_registry::read(&maps, &agent).await.unwrap().cluster != first).then_some(())
    })
    .await;
    maps.delete(LEGACY_CLUSTERS, &Default::default()).await.unwrap();
    until_known(&fleet, "off").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replaced_replica_stores_pause_only_after_takeover() {
    let cluster = Cluster::embedded();
    let mut fleet = with_twin(cluster.clone(), cluster).await;
    // The first replica hears of pauses without a session. The second one ignores them, so all writes are those of the first.
    let polls = PauseSettings { polling: Some(Duration::from_secs(1)), ..PauseSettings::default() };
    let ignores = PauseSettings { is_enabled: false, ..PauseSettings::default() };
    fleet.taking_part.insert(AGENT.to_owned(), polls);
    fleet.taking_part.insert(TWIN.to_owned(), ignores);
    fleet.kill_agent(AGENT);
    fleet.start_agent(AGENT);
    assert_eq!(fleet.refusal(AGENT).await, None);
    fleet.start_agent(TWIN);
    let has_reason = |text: &str| fleet.reasons(AGENT).iter().any(|reason| reason.contains(text));
    Fleet::until("the replacement", async || fleet.is_replaced(AGENT).then_some(())).await;

    let copies = fleet.at_cluster(Kind::Application, AGENT);
    let halted = "Sync operation blocked by sync window";
    let state = json!({
        "phase": "Running", "message": halted, "startedAt": "2026-01-11T10:00:00Z", "operation": {"sync": {}},
    });
    merge(&copies, "kept", json!({"status": {"operationState": state}})).await;
    pause::command(&fleet, Command::Pause).await;
    Fleet::until("the pause at the first replica", async || has_reason("paused by").then_some(())).await;
    fleet.until_refused_again(AGENT).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster(AGENT).client(), fleet.namespace());
    assert_eq!(maps.get_opt(STORED_PAUSES).await.unwrap(), None);
    assert_eq!(copies.get("kept").await.unwrap().data["status"]["operationState"]["message"], halted);

    fleet.kill_agent(TWIN);
    Fleet::until("the stored pause", async || maps.get_opt(STORED_PAUSES).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_replica_waits_until_first_one_ends() {
    let cluster = Cluster::embedded();
    let mut fleet = with_twin(cluster.clone(), cluster).await;
    fleet.start_agent(TWIN);
    Fleet::until("the end of the first replica's session", async || fleet.is_replaced(AGENT).then_some(()))
        .await;
    let (originals, copies) =
        (fleet.at_control(Kind::Application, AGENT), fleet.at_cluster(Kind::Application, AGENT));
    let change = async |to: &str| {
        merge(&originals, "kept", json!({"spec": {"source": {"targetRevision": to}}})).await;
        Fleet::until_is(&copies, "kept", "a change", |copy| revision(copy) == to).await;
    };
    let reverts = || fleet.agent_figure(AGENT, "tiphys_agent_reverted_total");
    let reverts_before = reverts();
    delete(&originals, "deleted").await;
    Fleet::until_gone(&copies, "deleted").await;
    change("second").await;
    // The first replica would restore both as soon as its watch reports them.
    fleet.until_refused_again(AGENT).await;
    assert_eq!(reverts(), reverts_before, "the first replica has undone a write of the second");
    assert!(copies.get_opt("deleted").await.unwrap().is_none(), "a deleted Application is back");
    assert_eq!(revision(&copies.get("kept").await.unwrap()), "second");
    assert!(fleet.is_replaced(AGENT), "both replicas are connected");
    assert!(
        fleet.reasons(AGENT).is_empty(),
        "a rolling update would never end if this replica were its new pod"
    );

    fleet.kill_agent(TWIN);
    Fleet::until("the first replica's turn", async || (!fleet.is_replaced(AGENT)).then_some(())).await;
    change("third").await;
    assert!(copies.get_opt("deleted").await.unwrap().is_none(), "a deleted Application is back");
    merge(&copies, "kept", json!({"spec": {"source": {"targetRevision": "local"}}})).await;
    Fleet::until_is(&copies, "kept", "the revert of a local change", |copy| revision(copy) == "third").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_pod_that_cannot_connect_reverts_nothing() {
    let cluster = Cluster::embedded();
    let mut fleet = with_twin(cluster.clone(), cluster).await;
    let pods: Api<Pod> = Api::namespaced(fleet.cluster(AGENT).client(), fleet.namespace());
    let labels =
        json!({"app.kubernetes.io/name": "argocd-agent-agent", "app.kubernetes.io/component": "agent"});
    for name in ["old", "new"] {
        let spec = json!({"containers": [{"name": "agent", "image": "tiphys"}]});
        let pod = json!({"metadata": {"name": name, "labels": labels}, "spec": spec});
        pods.create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
    }
    let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    pods.patch_status("old", &PatchParams::default(), &Patch::Merge(ready)).await.unwrap();

    // The new pod has another mapping than the principal.
    fleet.pod_names.insert(TWIN.to_owned(), "new".to_owned());
    fleet.by_destination = true;
    fleet.start_agent(TWIN);
    fleet.by_destination = false;
    assert!(fleet.refusal(TWIN).await.is_some());

    let originals = fleet.at_control(Kind::Application, AGENT);
    let copies = fleet.at_cluster(Kind::Application, AGENT);
    delete(&originals, "deleted").await;
    Fleet::until_gone(&copies, "deleted").await;
    merge(&originals, "kept", json!({"spec": {"source": {"targetRevision": "rollback"}}})).await;
    Fleet::until_is(&copies, "kept", "the rollback", |copy| revision(copy) == "rollback").await;
    fleet.until_refused_again(TWIN).await;
    assert_eq!(fleet.agent_figure(TWIN, "tiphys_agent_reverted_total"), 0);

    // With the right options, the new pod takes over although the old one is ready.
    fleet.kill_agent(TWIN);
    fleet.start_agent(TWIN);
    assert_eq!(fleet.refusal(TWIN).await, None);
    fleet.kill_agent(AGENT);
    merge(&originals, "kept", json!({"spec": {"source": {"targetRevision": "fix"}}})).await;
    Fleet::until_is(&copies, "kept", "the fix", |copy| revision(copy) == "fix").await;
    merge(&copies, "kept", json!({"spec": {"source": {"targetRevision": "local"}}})).await;
    Fleet::until_is(&copies, "kept", "the revert of a local change", |copy| revision(copy) == "fix").await;
}
