//! Records of the principal that are lost while deletions wait, and resources that vanish with their definition.

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, DynamicObject, PostParams};
use kube::{Api, Resource as _, ResourceExt as _};
use serde_json::json;
use tiphys_admin::held_deletion::{CONFIG_MAP, HeldDeletion, KNOWN_ORIGINALS, Reason};
use tiphys_kube::kinds;
use tiphys_model::Kind;

use super::super::spec::refusals::Gate;
use super::argocd::{CASCADE, delete_application};
use super::stage::{AGENT, APPLICATIONS, Stage, application_with, create_resources, project};
use crate::harness::fleet::{Fleet, merge};

const LIMIT: usize = 6;

/// A fleet with a deletion limit and `count` more Applications, named by their numbers.
async fn limited(count: usize) -> Stage {
    let mut stage = Stage::managed().await;
    stage.restart_principal(|fleet| fleet.deletion_limit = Some(LIMIT)).await;
    for number in 0..count {
        let application = application_with(&number.to_string(), &[CASCADE]);
        stage.originals().create(&PostParams::default(), &application).await.unwrap();
    }
    for number in 0..count {
        Fleet::until_is(&stage.copies(), &number.to_string(), "the copy", |_| true).await;
    }
    stage.fleet.until_quiet().await;
    stage
}

async fn delete_all(stage: &Stage, numbers: std::ops::Range<usize>) {
    for number in numbers {
        delete_application(&stage.originals(), &number.to_string(), Some(CASCADE)).await;
    }
}

/// Waits until each of `count` deletions was carried out or is held, and returns the number of lost workloads.
async fn decided(stage: &Stage, count: usize) -> usize {
    Fleet::until("every deletion carried out or held", async || {
        let lost = stage.controller.deleted_workloads().len();
        (stage.held().await.total + lost == count).then_some(lost)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn held_deletions_survive_loss_of_records() {
    const MANY: usize = 12;
    let mut stage = limited(MANY).await;
    delete_all(&stage, 0..MANY).await;
    let lost = decided(&stage, MANY).await;
    assert!(lost <= LIMIT, "{lost}");
    let maps: Api<ConfigMap> = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    for names in [&[CONFIG_MAP][..], &[KNOWN_ORIGINALS], &[CONFIG_MAP, KNOWN_ORIGINALS]] {
        stage.fleet.kill_principal();
        for name in names {
            maps.delete(name, &DeleteParams::default()).await.unwrap();
        }
        stage.fleet.start_principal().await;
        assert_eq!(decided(&stage, MANY).await, lost, "after the loss of {names:?}");
        stage.fleet.until_quiet().await;
    }
    assert_eq!(stage.controller.deleted_workloads().len(), lost);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn start_waits_for_unavailable_term_and_held_list() {
    const FAILURES: usize = 3;
    let mut stage = Stage::managed().await;
    let maps: Api<ConfigMap> = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    let site = json!({"metadata": {"name": "tiphys-site"}, "data": {"role": "active", "term": "4"}});
    maps.create(&PostParams::default(), &serde_json::from_value(site).unwrap()).await.unwrap();

    for part in ["tiphys-site", "configmaps/tiphys-held-deletions"] {
        let gate = Gate::failing(part);
        stage.fleet.kill_principal();
        // The term is stored only together with other news, and a complete record would give the next principal none.
        maps.delete(KNOWN_ORIGINALS, &Default::default()).await.unwrap();
        stage.fleet.as_principal = Some(gate.connect(&stage.fleet.control));
        let start = async {
            stage.fleet.start_principal().await;
            gate.refusals()
        };
        let outage = async {
            Fleet::until("repeated reads", async || (gate.refusals() >= FAILURES).then_some(())).await;
            gate.open();
        };
        let (failures_until_ready, ()) = tokio::join!(start, outage);
        assert!(failures_until_ready >= FAILURES, "the principal has started without {part}");
        let stored_term = async || maps.get(KNOWN_ORIGINALS).await.unwrap().data?.remove("term");
        assert_eq!(Fleet::until("the term in the record", stored_term).await, "4");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_goes_on_if_term_or_held_list_is_forbidden() {
    let mut stage = Stage::managed().await;
    for part in ["tiphys-site", "tiphys-held-deletions"] {
        let connect = Gate::hiding(part).connect(&stage.fleet.control);
        stage.restart_principal(|fleet| fleet.as_principal = Some(connect)).await;
        stage.until_followed().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_limit_counts_across_restarts() {
    let mut stage = limited(3 * LIMIT).await;
    for lot in 0..3 {
        delete_all(&stage, lot * LIMIT..(lot + 1) * LIMIT).await;
        let lost = decided(&stage, (lot + 1) * LIMIT).await;
        assert!(lost <= LIMIT, "{lost} workloads after {lot} restarts");
        stage.restart_principal(|_| {}).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_limit_counts_for_absent_agents() {
    let mut stage = limited(2 * LIMIT).await;
    stage.fleet.kill_agent(AGENT);
    stage.fleet.kill_principal();
    // Not even the registry knows the agent.
    let maps: Api<ConfigMap> = Api::namespaced(stage.fleet.control.client(), &stage.fleet.namespace);
    let shard = tiphys_admin::agent_registry::shard_of(&AGENT.parse().unwrap());
    if maps.get_opt(&shard).await.unwrap().is_some() {
        maps.delete(&shard, &Default::default()).await.unwrap();
    }
    stage.fleet.start_principal().await;
    delete_all(&stage, 0..2 * LIMIT).await;
    // The first ones are released, and wait for the agent.
    Fleet::until("the held deletions", async || (stage.held().await.total >= LIMIT).then_some(())).await;
    stage.fleet.start_agent(AGENT);
    let lost = decided(&stage, 2 * LIMIT).await;
    assert!(lost <= LIMIT, "{lost}");
}

/// Installs a definition again after its deletion.
async fn install(definitions: &Api<CustomResourceDefinition>, mut definition: CustomResourceDefinition) {
    let name = definition.name_any();
    Fleet::until("the end of the definition", async || {
        definitions.get_opt(&name).await.unwrap().is_none().then_some(())
    })
    .await;
    definition.metadata.resource_version = None;
    definition.metadata.uid = None;
    definition.metadata.finalizers = None;
    definition.status = None;
    definitions.create(&PostParams::default(), &definition).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_of_vanished_sets_are_kept() {
    let stage = Stage::managed().await;
    let client = stage.fleet.control.client();
    let set = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": "set"},
        "spec": {"generators": [], "template": {"metadata": {"name": ""}, "spec": {"project": "", "destination": {}}}},
    });
    let set: DynamicObject = serde_json::from_value(set).unwrap();
    let resource = kinds::resource(("argoproj.io", "v1alpha1", "ApplicationSet", "applicationsets"));
    let sets: Api<DynamicObject> = Api::namespaced_with(client.clone(), AGENT, &resource);
    let owner = sets.create(&PostParams::default(), &set).await.unwrap().owner_ref(&resource).unwrap();
    for (name, _) in APPLICATIONS {
        merge(&stage.originals(), name, json!({"metadata": {"ownerReferences": [owner]}})).await;
    }
    stage.fleet.until_quiet().await;

    // As `kubectl replace --force` does.
    let definitions: Api<CustomResourceDefinition> = Api::all(client);
    const NAME: &str = "applicationsets.argoproj.io";
    let definition = definitions.get(NAME).await.unwrap();
    definitions.delete(NAME, &DeleteParams::default()).await.unwrap();
    install(&definitions, definition).await;
    // The garbage collector deletes what the sets owned.
    for (name, _) in APPLICATIONS {
        stage.originals().delete(name, &DeleteParams::default()).await.unwrap();
    }
    stage.until_held(APPLICATIONS.len(), Reason::DefinitionDeleted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_of_deleted_definition_are_kept() {
    let mut stage = Stage::managed().await;
    let definitions: Api<CustomResourceDefinition> = Api::all(stage.fleet.control.client());
    const NAME: &str = "applications.argoproj.io";
    let definition = definitions.get(NAME).await.unwrap();
    definitions.delete(NAME, &DeleteParams::default()).await.unwrap();
    stage.until_held(APPLICATIONS.len(), Reason::DefinitionDeleted).await;
    stage.restart_principal(|_| {}).await;
    stage.until_held(APPLICATIONS.len(), Reason::DefinitionDeleted).await;

    // People remove the finalizers, and install Argo CD again.
    for (name, finalizer) in APPLICATIONS {
        if finalizer.is_some() {
            merge(&stage.originals(), name, json!({"metadata": {"finalizers": null}})).await;
        }
    }
    install(&definitions, definition).await;
    stage.until_held(APPLICATIONS.len(), Reason::DefinitionDeleted).await;
    Fleet::until("the definition", async || {
        stage.originals().list(&Default::default()).await.is_ok().then_some(())
    })
    .await;
    create_resources(&stage.fleet.control, AGENT, &stage.fleet.namespace).await;
    stage.until_held(0, Reason::DefinitionDeleted).await;
    stage.until_followed().await;
    stage.assert_cluster_unchanged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_of_deleted_definition_stay_open() {
    let stage = Stage::managed().await;
    let copies = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    let before = copies.get("shop").await.unwrap().data["spec"].clone();
    let definitions: Api<CustomResourceDefinition> = Api::all(stage.fleet.control.client());
    definitions.delete("appprojects.argoproj.io", &DeleteParams::default()).await.unwrap();
    stage.until_listed(&[Reason::DefinitionDeleted, Reason::NoProject]).await;
    assert_eq!(copies.get("shop").await.unwrap().data["spec"], before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_default_project_closes_when_it_is_used() {
    let stage = Stage::managed().await;
    let definitions: Api<CustomResourceDefinition> = Api::all(stage.fleet.control.client());
    const NAME: &str = "appprojects.argoproj.io";
    let definition = definitions.get(NAME).await.unwrap();
    definitions.delete(NAME, &DeleteParams::default()).await.unwrap();
    install(&definitions, definition).await;

    let projects = stage.fleet.at_control(Kind::AppProject, AGENT);
    let copies = stage.fleet.at_cluster(Kind::AppProject, AGENT);
    let mut default = project();
    default.metadata.name = Some("default".to_owned());
    Fleet::until("the definition", async || projects.list(&Default::default()).await.ok()).await;
    projects.create(&PostParams::default(), &default).await.unwrap();
    Fleet::until_is(&copies, "default", "copied", |_| true).await;

    // So soon after the CRD has changed, the deletion of the withdrawn copy is held.
    let exclude = json!({"spec": {"destinations": [{"name": "elsewhere", "namespace": "*"}]}});
    merge(&projects, "default", exclude).await;
    let is_held = |held: &HeldDeletion| held.name == "default" && held.reason == Reason::DefinitionDeleted;
    Fleet::until("the hold", async || stage.held().await.held.into_iter().find(is_held)).await;
    // The first comparison after the hold asks about the copy again, and later ones do not.
    stage.fleet.until_counted_twice(AGENT, "tiphys_agent_resync_rounds_total").await;
    stage.fleet.until_quiet().await;

    merge(&stage.originals(), "plain", json!({"spec": {"project": "default"}})).await;
    let is_closed = |copy: &DynamicObject| copy.data["spec"]["destinations"] == json!([]);
    Fleet::until_is(&copies, "default", "without destinations", is_closed).await;
}
