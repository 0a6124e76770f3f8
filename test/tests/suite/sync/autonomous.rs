//! Autonomous mode from end to end: the cluster owns the resources, and the control plane has copies of them.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, ListParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::Kind;

use crate::harness::fleet::{Fleet, application, delete, merge, revision, source_uid};

mod faults;
mod hostile;

const NAME: &str = "guestbook";

async fn fleet() -> Fleet {
    Fleet::autonomous(&["edge"]).await
}

fn at_cluster(fleet: &Fleet) -> Api<DynamicObject> {
    fleet.at_cluster(Kind::Application, "edge")
}

fn shown(fleet: &Fleet) -> Api<DynamicObject> {
    fleet.at_control(Kind::Application, "edge")
}

/// Creates an Application on the cluster, and waits for its copy at the control plane.
async fn create(fleet: &Fleet) -> DynamicObject {
    let original =
        at_cluster(fleet).create(&PostParams::default(), &application(NAME, "main")).await.unwrap();
    Fleet::until_is(&shown(fleet), NAME, "it to be shown", |_| true).await;
    original
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_name_of_a_cluster_is_known_without_a_reconnect() {
    let fleet = fleet().await;
    create(&fleet).await;
    let until = async |name: &str| {
        let is_named = |copy: &DynamicObject| copy.data["spec"]["destination"]["name"] == name;
        Fleet::until_is(&shown(&fleet), NAME, name, is_named).await;
    };
    until("edge/somewhere").await;
    let secrets: Api<Secret> = Api::namespaced(fleet.cluster("edge").client(), fleet.namespace());
    let data = [("name", "somewhere"), ("server", "https://kubernetes.default.svc")];
    let data: BTreeMap<_, _> = data.map(|(key, text)| (key, ByteString(text.into()))).into();
    let metadata = json!({"name": "own", "labels": {"argocd.argoproj.io/secret-type": "cluster"}});
    let secret = json!({"metadata": metadata, "data": data});
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    until("edge").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_known_by_the_url_in_its_own_secret() {
    const URL: &str = "https://edge.example.com";
    let fleet = fleet().await;
    create(&fleet).await;
    merge(&at_cluster(&fleet), NAME, json!({"spec": {"destination": {"name": null, "server": URL}}})).await;
    let until = async |name: &str| {
        let is_named = |copy: &DynamicObject| copy.data["spec"]["destination"]["name"] == name;
        Fleet::until_is(&shown(&fleet), NAME, name, is_named).await;
    };
    until(&format!("edge/{URL}")).await;
    let (client, params) = (fleet.cluster("edge").client(), PostParams::default());
    let metadata = json!({"name": "own", "labels": {"argocd.argoproj.io/secret-type": "cluster"}});
    let secret = json!({"metadata": metadata, "stringData": {"name": "edge", "server": URL}});
    let secrets: Api<Secret> = Api::namespaced(client.clone(), fleet.namespace());
    secrets.create(&params, &serde_json::from_value(secret).unwrap()).await.unwrap();
    let settings = json!({"metadata": {"name": "argocd-cm"}, "data": {"cluster.inClusterEnabled": "false"}});
    let maps: Api<ConfigMap> = Api::namespaced(client, fleet.namespace());
    maps.create(&params, &serde_json::from_value(settings).unwrap()).await.unwrap();
    until("edge").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_of_one_child_names_its_real_namespace() {
    let fleet = fleet().await;
    create(&fleet).await;
    let child = |namespace| json!([{"group": "argoproj.io", "kind": "Application", "name": "a", "namespace": namespace}]);
    merge(&at_cluster(&fleet), NAME, json!({"status": {"resources": child("argocd")}})).await;
    Fleet::until_is(&shown(&fleet), NAME, "the child", |app| {
        app.data["status"]["resources"] == child("edge")
    })
    .await;
    merge(&shown(&fleet), NAME, json!({"operation": {"sync": {"resources": child("edge")}}})).await;
    let syncing =
        Fleet::until_is(&at_cluster(&fleet), NAME, "the sync", |app| app.data["operation"].is_object()).await;
    assert_eq!(syncing.data["operation"]["sync"]["resources"], child("argocd"));

    let twins = json!([child("prod")[0], child("staging")[0]]);
    merge(&at_cluster(&fleet), NAME, json!({"operation": null, "status": {"resources": twins}})).await;
    Fleet::until_is(&shown(&fleet), NAME, "the end", |app| app.data["operation"].is_null()).await;
    merge(&shown(&fleet), NAME, json!({"operation": {"sync": {"resources": child("edge")}}})).await;
    Fleet::until_is(&shown(&fleet), NAME, "the failure", |app| {
        app.data["status"]["operationState"]["message"].to_string().contains("several children")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_is_shown_in_namespace_of_agent() {
    let fleet = fleet().await;
    let here = at_cluster(&fleet);
    let mut original = application(NAME, "main");
    original.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".to_owned()]);
    let original = here.create(&PostParams::default(), &original).await.unwrap();
    let status = json!({"health": {"status": "Healthy"}, "resources": [
        {"group": "argoproj.io", "kind": "Application", "namespace": fleet.namespace, "name": "child"}]});
    merge(&here, NAME, json!({"status": status})).await;
    let copy = Fleet::until_is(&shown(&fleet), NAME, "the status", |app| {
        app.data["status"]["health"]["status"] == "Healthy"
    })
    .await;
    assert_eq!(copy.data["spec"]["destination"], json!({"name": "edge/somewhere", "namespace": "guests"}));
    assert_eq!(copy.data["spec"]["project"], "edge-default");
    assert_eq!(copy.data["status"]["resources"][0]["namespace"], "edge");
    assert_eq!(source_uid(&copy), original.uid().unwrap());
    assert!(copy.finalizers().is_empty());

    merge(&here, NAME, json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    Fleet::until_is(&shown(&fleet), NAME, "the change", |app| revision(app) == "v2").await;
    merge(&here, NAME, json!({"metadata": {"finalizers": null}})).await;
    delete(&here, NAME).await;
    Fleet::until_gone(&shown(&fleet), NAME).await;
    fleet.until_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_is_shown_with_agent_prefix() {
    let fleet = fleet().await;
    let project: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {
            "destinations": [{"server": "https://kubernetes.default.svc", "namespace": "guests"}],
            "sourceNamespaces": ["x"], "sourceRepos": ["*"],
            "roles": [{"name": "r", "policies": ["p, proj:shop:r, applications, get, shop/*, allow"]}],
        },
    }))
    .unwrap();
    fleet.at_cluster(Kind::AppProject, "edge").create(&PostParams::default(), &project).await.unwrap();
    let copy =
        Fleet::until_is(&fleet.at_control(Kind::AppProject, "edge"), "edge-shop", "the project", |_| true)
            .await;
    assert_eq!(copy.data["spec"]["destinations"], json!([{"name": "edge", "namespace": "guests"}]));
    assert_eq!(copy.data["spec"]["sourceNamespaces"], json!(["edge"]));
    assert_eq!(
        copy.data["spec"]["roles"][0]["policies"][0],
        "p, proj:edge-shop:r, applications, get, edge-shop/edge/*, allow"
    );
    delete(&fleet.at_cluster(Kind::AppProject, "edge"), "shop").await;
    Fleet::until_gone(&fleet.at_control(Kind::AppProject, "edge"), "edge-shop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_at_control_plane_are_reverted() {
    let mut fleet = fleet().await;
    let original = create(&fleet).await;
    let there = shown(&fleet);
    // First with a connected agent, then without.
    for round in 0..2 {
        merge(
            &there,
            NAME,
            json!({
                "spec": {"source": {"targetRevision": "evil"}},
                "metadata": {"labels": {"team": "red"}, "finalizers": ["example.com/mine"]},
                "status": {"health": {"status": "Forged"}},
            }),
        )
        .await;
        Fleet::until_is(&there, NAME, "the edit undone", |app| {
            revision(app) == "main"
                && app.labels()["team"] == "blue"
                && app.finalizers().is_empty()
                && app.data["status"].is_null()
        })
        .await;
        let before = there.get(NAME).await.unwrap();
        delete(&there, NAME).await;
        let again = Fleet::until_is(&there, NAME, "it back", |app| app.uid() != before.uid()).await;
        assert_eq!(source_uid(&again), original.uid().unwrap());
        // The annotation with the source's UID is restored, too.
        merge(&there, NAME, json!({"metadata": {"annotations": null}})).await;
        Fleet::until_is(&there, NAME, "the source", |app| source_uid(app) == original.uid().unwrap()).await;
        if round == 0 {
            fleet.kill_agent("edge");
        }
    }
    assert_eq!(revision(&at_cluster(&fleet).get(NAME).await.unwrap()), "main", "the original was touched");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_sync_and_terminate_reach_cluster() {
    let fleet = fleet().await;
    create(&fleet).await;
    let (here, there) = (at_cluster(&fleet), shown(&fleet));
    merge(&there, NAME, json!({"metadata": {"annotations": {"argocd.argoproj.io/refresh": "hard"}}})).await;
    let asked = |app: &DynamicObject| app.annotations().contains_key("argocd.argoproj.io/refresh");
    Fleet::until_is(&here, NAME, "the wish", asked).await;
    // Argo CD on the cluster has finished the refresh.
    merge(&here, NAME, json!({"metadata": {"annotations": {"argocd.argoproj.io/refresh": null}}})).await;
    Fleet::until_is(&there, NAME, "the wish taken off", |app| !asked(app)).await;

    merge(&there, NAME, json!({"operation": {"sync": {"revision": "abc"}}})).await;
    Fleet::until_is(&here, NAME, "the operation", |app| app.data["operation"]["sync"]["revision"] == "abc")
        .await;
    Fleet::operate(&here, NAME, "Running").await;
    Fleet::until_is(&there, NAME, "the running operation", |app| {
        !app.data["operation"].is_null() && app.data["status"]["operationState"]["phase"] == "Running"
    })
    .await;
    merge(&there, NAME, json!({"status": {"operationState": {"phase": "Terminating"}}})).await;
    Fleet::until_is(&here, NAME, "the termination", |app| {
        app.data["status"]["operationState"]["phase"] == "Terminating"
    })
    .await;
    Fleet::operate(&here, NAME, "Failed").await;
    Fleet::until_is(&there, NAME, "the operation taken off", |app| app.data["operation"].is_null()).await;
    fleet.until_quiet().await;
    assert!(here.get(NAME).await.unwrap().data.get("operation").is_none_or(Value::is_null), "it ran twice");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_operation_keeps_last_one_in_report() {
    let mut fleet = fleet().await;
    create(&fleet).await;
    let (here, there) = (at_cluster(&fleet), shown(&fleet));
    fleet.kill_agent("edge");
    delete(&here, NAME).await;
    here.create(&PostParams::default(), &application(NAME, "main")).await.unwrap();
    let last = json!({"phase": "Succeeded", "operation": {"sync": {"revision": "last"}}});
    merge(&here, NAME, json!({"status": {"operationState": last}})).await;
    // For the Application that was replaced.
    let requested = json!({"operation": {"sync": {"revision": "late"}}, "status": {"operationState": null}});
    merge(&there, NAME, requested).await;
    fleet.start_agent("edge");
    Fleet::until_is(&there, NAME, "the last operation", |app| {
        let state = &app.data["status"]["operationState"];
        app.data["operation"].is_null()
            && state["phase"] == "Error"
            && state["syncResult"].to_string().contains("Succeeded")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_ignored_original_stays_unchanged() {
    let fleet = fleet().await;
    create(&fleet).await;
    let here = at_cluster(&fleet);
    let ignore =
        |value: Value| json!({"metadata": {"labels": {"argocd-agent.argoproj-labs.io/ignore-sync": value}}});
    merge(&here, NAME, ignore(json!("true"))).await;
    merge(&here, NAME, json!({"metadata": {"annotations": {"note": "new"}}})).await;
    // A resync finds the difference, and must not repair it.
    let rounds = fleet.figure("tiphys_principal_resync_rounds_total");
    Fleet::until("two comparisons", async || {
        (fleet.figure("tiphys_principal_resync_rounds_total") >= rounds + 2).then_some(())
    })
    .await;
    fleet.until_quiet().await;
    let there = shown(&fleet).get(NAME).await.unwrap();
    assert!(!there.annotations().contains_key("note") && there.metadata.deletion_timestamp.is_none());
    merge(&here, NAME, ignore(Value::Null)).await;
    Fleet::until_is(&shown(&fleet), NAME, "the change", |app| app.annotations().contains_key("note")).await;
    let secrets = fleet.at_cluster(Kind::Repository, "edge");
    let secret: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "repo", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"project": "default", "password": "x"},
    }))
    .unwrap();
    secrets.create(&PostParams::default(), &secret).await.unwrap();
    fleet.until_quiet().await;
    let there = fleet.at_control(Kind::Repository, "edge").list(&ListParams::default()).await.unwrap();
    assert!(there.items.iter().all(|secret| secret.name_any() != "repo"), "a secret left its cluster");
}
