//! Destinations of Applications that lead to no agent, or to the cluster of somebody else.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::agent_registry;
use tiphys_admin::held_deletion::{KNOWN_ORIGINALS, Reason};
use tiphys_model::Kind;
use tiphys_test::installation::resources;

use super::argocd::CASCADE;
use super::stage::{AGENT, APPLICATIONS, OTHER, Stage, application_with};
use crate::harness::fleet::{Cluster, Fleet, create_namespace, delete, merge, revision};

const NAME: &str = "cascade";

fn secrets(stage: &Stage) -> Api<Secret> {
    Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace)
}

/// Registers a cluster with Argo CD at the control plane.
async fn register(stage: &Stage, agent: Option<&str>, name: &str, server: &str) {
    let mut labels = json!({"argocd.argoproj.io/secret-type": "cluster"});
    if let Some(agent) = agent {
        labels["argocd-agent.argoproj-labs.io/agent-name"] = json!(agent);
    }
    let secret = json!({
        "metadata": {"name": "another-cluster", "labels": labels},
        "stringData": {"name": name, "server": server},
    });
    secrets(stage).create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
}

/// Gives the agent a second cluster Secret, which counts while the agent lacks that of [`register`].
async fn register_own_name(stage: &Stage) {
    let labels = json!({"argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": AGENT});
    let secret = json!({"metadata": {"name": "own-name", "labels": labels}, "stringData": {"name": AGENT}});
    secrets(stage).create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
}

/// Does what `tiphys agent approve` does for an agent that has lost its cluster Secret.
async fn approve_without_secret(stage: &Stage) {
    let maps = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    let agent = AGENT.parse().unwrap();
    Fleet::until("the refusal", async || agent_registry::read(&maps, &agent).await.unwrap().refused).await;
    agent_registry::update(&maps, &agent, |entry| entry.registered = false).await.unwrap();
}

/// Changes the agent that the Secret of [`register`] names.
async fn label(stage: &Stage, agent: Value) {
    let labels = json!({"metadata": {"labels": {"argocd-agent.argoproj-labs.io/agent-name": agent}}});
    secrets(stage).patch("another-cluster", &PatchParams::default(), &Patch::Merge(labels)).await.unwrap();
}

/// Makes the project name the agent's cluster only as its new Secret does. Secrets and projects have separate watches, and a
/// project that arrived before the Secret would exclude the cluster.
async fn name_in_project(stage: &Stage, name: &str) {
    let (there, here) =
        (stage.fleet.at_control(Kind::AppProject, AGENT), stage.fleet.at_cluster(Kind::AppProject, AGENT));
    let is_marked = |copy: &DynamicObject| copy.data["spec"].to_string().contains("marker");
    let both = json!([{"name": AGENT, "namespace": "*"}, {"name": name, "namespace": "marker"}]);
    merge(&there, "shop", json!({"spec": {"destinations": both}})).await;
    Fleet::until_is(&here, "shop", "the destination by the new name", is_marked).await;
    merge(&there, "shop", json!({"spec": {"destinations": [{"name": name, "namespace": "*"}]}})).await;
    Fleet::until_is(&here, "shop", "the last destination", |copy| !is_marked(copy)).await;
}

async fn rename(stage: &Stage, name: &str) {
    let name = Patch::Merge(json!({"stringData": {"name": name}}));
    secrets(stage).patch("another-cluster", &PatchParams::default(), &name).await.unwrap();
}

async fn lead_to(stage: &Stage, destination: Value) {
    merge(&stage.originals(), NAME, json!({"spec": {"destination": destination}})).await;
}

async fn until_invalid(stage: &Stage, why: &str) {
    Fleet::until_is(&stage.originals(), NAME, "the condition", |app| {
        let condition = &app.data["status"]["conditions"][0];
        condition["type"] == "InvalidSpecError"
            && condition["message"].as_str().is_some_and(|it| it.contains(why))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistyped_destination_keeps_copy_until_corrected() {
    let stage = Stage::by_destination().await;
    lead_to(&stage, json!({"name": "tema-edge"})).await;
    until_invalid(&stage, "there are no clusters with this name: tema-edge").await;
    stage.until_held(1, Reason::NotServed).await;
    register(&stage, Some(AGENT), "Team Edge", "https://proxy:9090?agentName=team-edge").await;
    lead_to(&stage, json!({"name": null, "server": "https://proxy:9090?agentName=team-edge"})).await;
    stage.until_held(0, Reason::NotServed).await;
    stage.until_followed().await;
    stage.assert_cluster_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reported_destination_hides_credentials_in_its_url() {
    let stage = Stage::by_destination().await;
    lead_to(&stage, json!({"name": null, "server": "https://ada:hunter2@edge.example.com"})).await;
    until_invalid(&stage, "https://***@edge.example.com").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_secret_of_another_agent_moves_no_copy() {
    let mut stage = Stage::by_destination().await;
    register(&stage, Some(AGENT), "Team Edge", "https://edge.example.com").await;
    name_in_project(&stage, "Team Edge").await;
    for (name, _) in APPLICATIONS {
        merge(&stage.originals(), name, json!({"spec": {"destination": {"name": "Team Edge"}}})).await;
    }
    register_own_name(&stage).await;
    stage.remember().await;
    for agent in [json!("egde"), Value::Null] {
        label(&stage, agent).await;
        // The Applications, their project and its repository.
        stage.until_held(APPLICATIONS.len() + 2, Reason::NotServed).await;
        until_invalid(&stage, "has not seen a change of the destination").await;
        label(&stage, json!(AGENT)).await;
        stage.until_held(0, Reason::NotServed).await;
        stage.until_followed().await;
    }
    stage.assert_cluster_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_cluster_secret_withdraws_no_repository() {
    let mut stage = Stage::managed().await;
    register(&stage, Some(AGENT), "Team Edge", "https://edge.example.com").await;
    name_in_project(&stage, "Team Edge").await;
    stage.remember().await;
    // The project, which Applications use, and its repository.
    rename(&stage, "Office").await;
    stage.until_held(2, Reason::NotServed).await;
    stage.restart_principal(|_| ()).await;
    stage.until_followed().await;
    stage.until_held(2, Reason::NotServed).await;
    rename(&stage, "Team Edge").await;
    stage.until_held(0, Reason::NotServed).await;
    secrets(&stage).delete("another-cluster", &DeleteParams::default()).await.unwrap();
    approve_without_secret(&stage).await;
    stage.until_held(2, Reason::NotServed).await;
    stage.until_followed().await;
    stage.assert_cluster_unchanged().await;
    // Users exclude the cluster, by its present name only.
    let all_but_it =
        json!([{"name": "*", "namespace": "*"}, {"name": format!("!{AGENT}"), "namespace": "*"}]);
    let project = stage.fleet.at_control(Kind::AppProject, AGENT);
    merge(&project, "shop", json!({"spec": {"destinations": all_but_it}})).await;
    Fleet::until_gone(&stage.fleet.at_cluster(Kind::Repository, AGENT), "repo").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_name_is_recorded_before_its_copies_are_listed() {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    // A comparison finds the copies before the record is written for other reasons.
    fleet.resync_interval = Some(Duration::from_millis(50));
    let mut stage = Stage::start(fleet).await;
    let repository = stage.fleet.at_control(Kind::Repository, AGENT).get("repo").await.unwrap();
    stage.fleet.until_recorded(&repository).await;
    register(&stage, Some(AGENT), "Team Edge", "https://edge.example.com").await;
    name_in_project(&stage, "Team Edge").await;
    rename(&stage, "Office").await;
    Fleet::until("the list", async || (stage.held().await.total == 2).then_some(())).await;
    stage.fleet.kill_principal();
    let maps: Api<ConfigMap> = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    let record = json!(maps.get(KNOWN_ORIGINALS).await.unwrap().data).to_string();
    assert!(record.contains("Team Edge"), "the next principal would delete the repository: {record}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_cluster_secret_lifts_no_restriction() {
    let mut stage = Stage::managed().await;
    register(&stage, Some(AGENT), "prod", "https://edge.example.com").await;
    lead_to(&stage, json!({"name": "prod"})).await;
    let freeze = json!({"kind": "deny", "schedule": "* * * * *", "duration": "1h", "clusters": ["prod"]});
    let destinations =
        json!([{"name": "*", "namespace": "*"}, {"name": "prod", "namespace": "!kube-system"}]);
    let spec = json!({"syncWindows": [freeze], "destinations": destinations});
    let (there, here) =
        (stage.fleet.at_control(Kind::AppProject, AGENT), stage.fleet.at_cluster(Kind::AppProject, AGENT));
    merge(&there, "shop", json!({ "spec": spec })).await;
    let is_frozen = |copy: &DynamicObject| copy.data["spec"]["syncWindows"].is_array();
    Fleet::until_is(&here, "shop", "the freeze", is_frozen).await;
    let maps: Api<ConfigMap> = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    let is_recorded = |map: &ConfigMap| json!(map.data).to_string().contains("prod");
    Fleet::until("the record of the name", async || maps.get(KNOWN_ORIGINALS).await.ok().filter(is_recorded))
        .await;
    rename(&stage, "prd").await;
    for step in ["renamed", "restarted"] {
        merge(&there, "shop", json!({"spec": {"description": step}})).await;
        let copy =
            Fleet::until_is(&here, "shop", step, |copy| copy.data["spec"]["description"] == step).await;
        assert!(
            is_frozen(&copy) && copy.data["spec"].to_string().contains("!kube-system"),
            "{step}: {}",
            copy.data
        );
        stage.restart_principal(|_| ()).await;
    }
    // The new name is intended.
    lead_to(&stage, json!({"name": "prd"})).await;
    Fleet::until_is(&here, "shop", "no freeze", |copy| !is_frozen(copy)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_a_destination_of_the_project_it_names() {
    let stage = Stage::managed().await;
    register(&stage, Some(AGENT), "prod", "https://edge.example.com").await;
    let project = stage.fleet.at_control(Kind::AppProject, AGENT);
    merge(&project, "shop", json!({"spec": {"destinations": null}})).await;
    for (namespaces, expected) in [("", json!(["*"])), ("dev, test", json!(["dev", "test"]))] {
        let scope = Patch::Merge(json!({"stringData": {"project": "shop", "namespaces": namespaces}}));
        secrets(&stage).patch("another-cluster", &PatchParams::default(), &scope).await.unwrap();
        Fleet::until_is(&stage.fleet.at_cluster(Kind::AppProject, AGENT), "shop", namespaces, |copy| {
            let destinations = copy.data["spec"]["destinations"].as_array().into_iter().flatten();
            destinations.map(|it| it["namespace"].clone()).collect::<Value>() == expected
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_application_leaves_its_agent() {
    let mut stage = Stage::by_destination().await;
    register(&stage, None, "office", "https://office.example.com").await;
    let moved = json!({"destination": {"name": "office"}, "source": {"targetRevision": "next"}});
    merge(&stage.originals(), NAME, json!({ "spec": moved })).await;
    Fleet::until_gone(&stage.copies(), NAME).await;
    // The next principal does not know the former destination, but the copy shows it.
    stage.fleet.kill_principal();
    merge(&stage.originals(), "plain", json!({"spec": {"destination": {"name": "office"}}})).await;
    merge(&stage.originals(), "background", json!({ "spec": moved })).await;
    stage.fleet.start_principal().await;
    Fleet::until_gone(&stage.copies(), "plain").await;
    stage.until_listed(&[Reason::NotServed]).await;
    assert!(stage.copies().get_opt("background").await.unwrap().is_some(), "several changes are unclear");
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_mapping_keeps_what_leads_elsewhere() {
    let mut stage = Stage::managed().await;
    let spec = json!({"destination": {"name": "in-cluster"}, "source": {"targetRevision": "next"}});
    merge(&stage.originals(), NAME, json!({ "spec": spec })).await;
    let former = stage.copies();
    Fleet::until_is(&former, NAME, "the change", |app| revision(app) == "next").await;
    stage.restart_principal(|fleet| fleet.by_destination = true).await;
    Fleet::until_gone(&former, "plain").await;
    stage.until_listed(&[Reason::NotServed]).await;
    until_invalid(&stage, "in-cluster is a cluster without an agent").await;
    assert!(former.get_opt(NAME).await.unwrap().is_some(), "the copy");
    stage.restart_principal(|fleet| fleet.by_destination = false).await;
    stage.until_listed(&[]).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_mapping_shows_refused_destinations() {
    let mut stage = Stage::by_destination().await;
    register(&stage, Some(OTHER), "office", "https://office.example.com").await;
    // Secrets and Applications have separate watches. Only a start reads the Secrets first.
    stage.restart_principal(|_| {}).await;
    stage.until_followed().await;
    lead_to(&stage, json!({"name": "office"})).await;
    Fleet::until_gone(&stage.copies(), NAME).await;
    stage.restart_principal(|fleet| fleet.by_destination = false).await;
    until_invalid(&stage, "office is not the cluster of agent").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_without_valid_destination_ends() {
    let stage = without_comparisons().await;
    lead_to(&stage, json!({"name": "tema-edge"})).await;
    until_invalid(&stage, "tema-edge").await;
    stage.until_listed(&[Reason::NotServed]).await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.copies(), NAME).await;
    stage.until_listed(&[]).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_principal_reports_mistyped_destination() {
    let mut stage = Stage::by_destination().await;
    stage.fleet.kill_principal();
    lead_to(&stage, json!({"name": "tema-edge"})).await;
    stage.fleet.start_principal().await;
    until_invalid(&stage, "there are no clusters with this name: tema-edge").await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn application_of_a_removed_cluster_can_be_deleted() {
    let mut stage = Stage::by_destination().await;
    register(&stage, Some(AGENT), "Team Edge", "https://edge.example.com").await;
    lead_to(&stage, json!({"name": "Team Edge"})).await;
    stage.until_followed().await;
    secrets(&stage).delete("another-cluster", &DeleteParams::default()).await.unwrap();
    stage.fleet.kill_agent(AGENT);
    until_invalid(&stage, "there are no clusters with this name: Team Edge").await;
    lead_to(&stage, json!({"name": AGENT})).await;
    until_invalid(&stage, "there are no clusters with this name: team-edge").await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
}

/// Mapped by destination, and without comparisons, which would find what an event has missed.
async fn without_comparisons() -> Stage {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    (fleet.by_destination, fleet.resync_interval) = (true, None);
    Stage::start(fleet).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_reaches_a_removed_cluster_when_it_is_back() {
    let stage = without_comparisons().await;
    register(&stage, Some(AGENT), "Team Edge", "https://edge.example.com").await;
    lead_to(&stage, json!({"name": "Team Edge"})).await;
    stage.until_followed().await;
    secrets(&stage).delete("another-cluster", &DeleteParams::default()).await.unwrap();
    until_invalid(&stage, "there are no clusters with this name: Team Edge").await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
    register_own_name(&stage).await;
    Fleet::until_gone(&stage.copies(), NAME).await;
    assert_eq!(stage.controller.deleted_workloads(), [""; 0], "deleted workloads");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_without_valid_destination_fails() {
    let stage = without_comparisons().await;
    let patch = json!({"spec": {"destination": {"name": "tema-edge"}}, "operation": {"sync": {}}});
    merge(&stage.originals(), NAME, patch).await;
    let is_over = |app: &DynamicObject| app.data["operation"].is_null();
    let ended = Fleet::until_is(&stage.originals(), NAME, "the end of the sync", is_over).await;
    let state = &ended.data["status"]["operationState"];
    assert!(state["phase"] == "Error" && state["message"].to_string().contains("tema-edge"), "{state}");

    // Argo CD's server adds empty fields when it requests a sync.
    let empty = json!({"comparedTo": {"destination": {}, "source": {"repoURL": ""}}});
    merge(&stage.originals(), NAME, json!({"operation": {"sync": {}}, "status": {"sync": empty}})).await;
    Fleet::until_is(&stage.originals(), NAME, "the end of the second sync", is_over).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn termination_reaches_a_copy_without_destination() {
    let stage = without_comparisons().await;
    let (originals, copies) = (stage.originals(), stage.copies());
    let has_phase = |phase| move |app: &DynamicObject| app.data["status"]["operationState"]["phase"] == phase;
    merge(&originals, NAME, json!({"operation": {"sync": {}}})).await;
    Fleet::until_is(&copies, NAME, "the sync", |app| app.data["operation"].is_object()).await;
    Fleet::operate(&copies, NAME, "Running").await;
    Fleet::until_is(&originals, NAME, "its start", has_phase("Running")).await;
    lead_to(&stage, json!({"name": "tema-edge"})).await;
    stage.until_listed(&[Reason::NotServed]).await;
    merge(&originals, NAME, json!({"status": {"operationState": {"phase": "Terminating"}}})).await;
    Fleet::until_is(&copies, NAME, "the termination", has_phase("Terminating")).await;
}

/// Returns a stage whose principal knows the cluster `office`, which has no agent.
async fn with_office() -> Stage {
    let mut stage = Stage::managed().await;
    register(&stage, None, "office", "https://office.example.com").await;
    // Secrets and Applications have separate watches. Only a start reads the Secrets first.
    stage.restart_principal(|_| {}).await;
    stage.until_followed().await;
    stage
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_under_way_does_not_hide_a_refused_destination() {
    let stage = with_office().await;
    for round in 0..20 {
        let status = json!({"status": {"health": {"status": "Healthy", "message": round.to_string()}}});
        merge(&stage.copies(), NAME, status).await;
        // In some rounds, the edit comes between the status's arrival and its write.
        tokio::time::sleep(Duration::from_millis(round)).await;
        lead_to(&stage, json!({"name": "office"})).await;
        stage.fleet.until_quiet().await;
        until_invalid(&stage, "office is not the cluster of agent").await;
        lead_to(&stage, json!({"name": AGENT})).await;
        stage.until_followed().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_right_after_refused_destination_cascades() {
    let stage = with_office().await;
    lead_to(&stage, json!({"name": "office"})).await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
    assert_eq!(stage.controller.deleted_workloads(), [NAME]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destination_of_another_agent_is_refused() {
    let stage = with_office().await;
    lead_to(&stage, json!({"name": "office"})).await;
    until_invalid(&stage, "office is not the cluster of agent").await;
    stage.until_held(1, Reason::NotServed).await;
    delete(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.originals(), NAME).await;
    Fleet::until_gone(&stage.copies(), NAME).await;
    assert_eq!(
        stage.controller.deleted_workloads().len(),
        1,
        "the namespace's agent deletes what it has deployed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_of_refused_application_ends() {
    let stage = Stage::by_destination().await;
    let client = stage.fleet.control.client();
    create_namespace(&client, "shop").await;
    let refused: Api<DynamicObject> = resources(&client, Kind::Application, Some("shop"));
    refused.create(&PostParams::default(), &application_with("refused", &[CASCADE])).await.unwrap();
    stage.fleet.until_quiet().await;
    delete(&refused, "refused").await;
    Fleet::until_gone(&refused, "refused").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_copy_has_history_of_its_original() {
    let stage = Stage::managed().await;
    let history = json!([{"id": 3, "revision": "abc", "deployedAt": "2026-01-01T00:00:00Z"}]);
    for (name, refresh) in [("moved", None), ("refreshed", Some("normal"))] {
        let mut moved = application_with(name, &[]);
        let refresh = refresh.map(|word| ("argocd.argoproj.io/refresh".to_owned(), word.to_owned()));
        moved.metadata.annotations.get_or_insert_default().extend(refresh);
        moved.data["status"] = json!({"sync": {"status": "Synced"}, "history": history});
        stage.originals().create(&PostParams::default(), &moved).await.unwrap();
        let copy = Fleet::until_is(&stage.copies(), name, "the copy", |_| true).await;
        assert_eq!(copy.data["status"], json!({ "history": history }), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_agent_follows_principal_to_other_namespace() {
    let clusters = [(AGENT.to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.by_destination = true;
    fleet.start_all().await;
    fleet.until_quiet().await;
    let copies = fleet.at_cluster(Kind::Application, AGENT);
    fleet.kill_principal();
    fleet.namespace = "gitops".to_owned();
    create_namespace(&fleet.control.client(), "gitops").await;
    fleet.start_principal().await;
    let originals: Api<DynamicObject> = resources(&fleet.control.client(), Kind::Application, Some("gitops"));
    originals.create(&PostParams::default(), &application_with(NAME, &[])).await.unwrap();
    Fleet::until_is(&copies, NAME, "the copy in the agent's namespace", |_| true).await;
}
