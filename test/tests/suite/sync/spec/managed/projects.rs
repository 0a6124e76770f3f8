//! AppProjects restrict deployments on clusters as they would at the control plane.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_kube::kinds;
use tiphys_model::Kind;
use tiphys_rules::sync::resync::digest::{self, Scope};

use crate::harness::fleet::{Fleet, application, delete, merge};

const AGENT: &str = "edge";

async fn create_project(fleet: &Fleet, name: &str, labels: Value, spec: Value) {
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": name, "labels": labels},
        "spec": spec,
    });
    let project: DynamicObject = serde_json::from_value(project).unwrap();
    fleet.at_control(Kind::AppProject, AGENT).create(&PostParams::default(), &project).await.unwrap();
}

async fn set_global_projects(fleet: &Fleet, setting: &str) {
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let map = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-cm"}, "data": {"globalProjects": setting},
    });
    maps.patch("argocd-cm", &PatchParams::apply("test").force(), &Patch::Apply(map)).await.unwrap();
}

fn freeze(duration: &str) -> Value {
    json!([{"kind": "deny", "schedule": "* * * * *", "duration": duration, "applications": ["*"]}])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_project_restricts_selected_projects() {
    let fleet = Fleet::embedded(&[AGENT]).await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, AGENT), fleet.at_cluster(Kind::AppProject, AGENT));
    let until = async |what: &str, is_so: &dyn Fn(&Value) -> bool| {
        Fleet::until_is(&here, "shop", what, |copy| is_so(&copy.data["spec"])).await;
    };
    let destinations = json!([{"name": AGENT, "namespace": "*"}]);
    create_project(
        &fleet,
        "freeze",
        json!({}),
        json!({"syncWindows": freeze("1h"), "destinations": destinations}),
    )
    .await;
    // It has no destinations of its own.
    create_project(&fleet, "shop", json!({"tier": "prod"}), json!({"sourceNamespaces": [AGENT]})).await;
    set_global_projects(&fleet, "[{projectName: freeze, labelSelector: {matchLabels: {tier: prod}}}]").await;
    until("the restrictions", &|spec| spec["syncWindows"] == freeze("1h")).await;
    merge(&there, "freeze", json!({"spec": {"syncWindows": freeze("2h")}})).await;
    until("a change of the global project", &|spec| spec["syncWindows"] == freeze("2h")).await;
    set_global_projects(&fleet, "[").await;
    merge(&there, "shop", json!({"spec": {"description": "next"}})).await;
    until("the restrictions despite an invalid setting", &|spec| {
        spec["description"] == "next" && spec["syncWindows"] == freeze("2h")
    })
    .await;
    set_global_projects(&fleet, "").await;
    Fleet::until_gone(&here, "shop").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_setting_keeps_restrictions_after_restart() {
    let mut fleet = Fleet::embedded(&[AGENT]).await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, AGENT), fleet.at_cluster(Kind::AppProject, AGENT));
    create_project(&fleet, "freeze", json!({}), json!({"syncWindows": freeze("1h")})).await;
    let destinations = json!([{"name": AGENT, "namespace": "*"}]);
    create_project(
        &fleet,
        "shop",
        json!({}),
        json!({"sourceNamespaces": [AGENT], "destinations": destinations}),
    )
    .await;
    set_global_projects(&fleet, "[{projectName: freeze}]").await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    Fleet::until("the record of the setting", async || maps.get("tiphys-global-projects").await.ok()).await;
    for state in ["invalid", "missing"] {
        fleet.kill_principal();
        match state {
            "invalid" => set_global_projects(&fleet, "[").await,
            _ => _ = maps.delete("argocd-cm", &DeleteParams::default()).await.unwrap(),
        }
        merge(&there, "shop", json!({"spec": {"description": state}})).await;
        fleet.start_principal().await;
        let copy =
            Fleet::until_is(&here, "shop", state, |copy| copy.data["spec"]["description"] == state).await;
        assert_eq!(copy.data["spec"]["syncWindows"], freeze("1h"), "{state}");
    }

    // Only the cluster knows of the restrictions.
    fleet.kill_agent(AGENT);
    fleet.kill_principal();
    maps.delete("tiphys-global-projects", &DeleteParams::default()).await.unwrap();
    fleet.start_principal().await;
    fleet.start_agent(AGENT);
    assert!(fleet.refusal(AGENT).await.is_some_and(|reason| reason.contains("argocd-cm is missing")));
    assert_eq!(here.get("shop").await.unwrap().data["spec"]["syncWindows"], freeze("1h"));
    set_global_projects(&fleet, "").await;
    Fleet::until_is(&here, "shop", "no restrictions", |copy| copy.data["spec"]["syncWindows"].is_null())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deleted_project_in_use_stays_closed_without_global_one() {
    let fleet = Fleet::embedded(&[AGENT]).await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, AGENT), fleet.at_cluster(Kind::AppProject, AGENT));
    set_global_projects(&fleet, "[{projectName: freeze}]").await;
    create_project(&fleet, "freeze", json!({}), json!({"syncWindows": freeze("1h")})).await;
    let is_frozen = |copy: &DynamicObject| copy.data["spec"]["syncWindows"] == freeze("1h");
    for name in ["deleted", "left"] {
        let spec = json!({"sourceNamespaces": [AGENT], "destinations": [{"name": AGENT, "namespace": "*"}]});
        create_project(&fleet, name, json!({}), spec).await;
        Fleet::until_is(&here, name, "the freeze", is_frozen).await;
    }
    let mut application = application("guestbook", "main");
    application.data["spec"]["project"] = "deleted".into();
    fleet.at_control(Kind::Application, AGENT).create(&PostParams::default(), &application).await.unwrap();
    delete(&there, "freeze").await;
    fleet.until_quiet().await;
    delete(&there, "deleted").await;
    Fleet::until_is(&here, "left", "no freeze, as in Argo CD", |copy| !is_frozen(copy)).await;
    assert_eq!(here.get("deleted").await.unwrap().data["spec"]["sourceRepos"], json!(["!**"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_for_in_cluster_stays_with_a_held_copy() {
    let mut fleet = Fleet::embedded(&[AGENT]).await;
    fleet.kill_principal();
    fleet.deletion_limit = Some(0);
    fleet.start_principal().await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, AGENT), fleet.at_cluster(Kind::AppProject, AGENT));
    let window =
        json!({"kind": "deny", "schedule": "* * * * *", "duration": "1h", "clusters": ["in-cluster"]});
    let destinations = json!([{"name": AGENT, "namespace": "*"}]);
    let spec = json!({"sourceNamespaces": [AGENT], "destinations": destinations, "syncWindows": [window]});
    create_project(&fleet, "shop", json!({}), spec).await;
    let mut application = application("guestbook", "main");
    application.data["spec"]["project"] = "shop".into();
    application.data["spec"]["destination"]["name"] = "in-cluster".into();
    application.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".to_owned()]);
    let originals = fleet.at_control(Kind::Application, AGENT);
    originals.create(&PostParams::default(), &application).await.unwrap();
    Fleet::until_is(&fleet.at_cluster(Kind::Application, AGENT), "guestbook", "the copy", |_| true).await;
    delete(&originals, "guestbook").await;
    Fleet::until("a held copy", async || (fleet.gauge("tiphys_principal_held_deletions") == 1).then_some(()))
        .await;
    merge(&originals, "guestbook", json!({"metadata": {"finalizers": null}})).await;
    merge(&there, "shop", json!({"spec": {"description": "next"}})).await;
    let copy =
        Fleet::until_is(&here, "shop", "a change", |copy| copy.data["spec"]["description"] == "next").await;
    assert!(copy.data["spec"]["syncWindows"].is_array(), "{}", copy.data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluding_project_follows_its_applications() {
    let fleet = Fleet::embedded(&[AGENT]).await;
    let copies = fleet.at_cluster(Kind::AppProject, AGENT);
    let applications = fleet.at_control(Kind::Application, AGENT);
    let spec =
        json!({"sourceNamespaces": [AGENT], "destinations": [{"name": "elsewhere", "namespace": "*"}]});
    create_project(&fleet, "before", json!({}), spec.clone()).await;
    for name in ["before", "after"] {
        let mut application = application(name, "main");
        application.data["spec"]["project"] = name.into();
        applications.create(&PostParams::default(), &application).await.unwrap();
    }
    create_project(&fleet, "after", json!({}), spec).await;
    for name in ["before", "after"] {
        let is_closed = |copy: &DynamicObject| copy.data["spec"]["destinations"] == json!([]);
        Fleet::until_is(&copies, name, "a project without destinations", is_closed).await;
        delete(&applications, name).await;
        Fleet::until_gone(&copies, name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_own_project_is_back_after_a_correction() {
    let mut fleet = Fleet::embedded(&[AGENT]).await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, AGENT), fleet.at_cluster(Kind::AppProject, AGENT));
    let until = async |what: &str| {
        Fleet::until_is(&here, "team", what, |project| project.data["spec"]["description"] == what).await;
    };
    let own = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "team"},
        "spec": {"description": "own", "destinations": [{"name": "in-cluster", "namespace": "*"}]},
    });
    here.create(&PostParams::default(), &serde_json::from_value(own).unwrap()).await.unwrap();
    let slip = json!([{"name": AGENT, "namespace": "*"}]);
    let spec = json!({"description": "slip", "sourceNamespaces": [AGENT], "destinations": slip});
    create_project(&fleet, "team", json!({}), spec).await;
    until("slip").await;
    let mut application = application("guestbook", "main");
    application.data["spec"]["project"] = "team".into();
    let originals = fleet.at_control(Kind::Application, AGENT);
    originals.create(&PostParams::default(), &application).await.unwrap();
    let copies = fleet.at_cluster(Kind::Application, AGENT);
    Fleet::until_is(&copies, "guestbook", "the copy", |_| true).await;
    for (is_running, before, after) in [(true, "own", "edited"), (false, "edited", "edited again")] {
        if !is_running {
            fleet.kill_agent(AGENT);
        }
        merge(&there, "team", json!({"spec": {"destinations": [{"name": "elsewhere", "namespace": "*"}]}}))
            .await;
        if !is_running {
            fleet.start_agent(AGENT);
        }
        until(before).await;
        merge(&here, "team", json!({"spec": {"description": after}})).await;
        fleet.until_quiet().await;
        until(after).await;
        merge(&there, "team", json!({"spec": {"destinations": slip}})).await;
        until("slip").await;
    }
    delete(&there, "team").await;
    until("edited again").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_earlier_releases_are_updated_at_start() {
    let mut fleet = Fleet::embedded(&[AGENT]).await;
    let window = json!([{"kind": "deny", "schedule": "* * * * *", "duration": "1h", "clusters": [AGENT]}]);
    let destinations = json!([{"name": AGENT, "namespace": "*"}]);
    let spec = json!({"sourceNamespaces": [AGENT], "destinations": destinations, "syncWindows": window});
    create_project(&fleet, "shop", json!({}), spec).await;
    fleet.create(AGENT, "guestbook").await;
    let copies = [(Kind::AppProject, "shop"), (Kind::Application, "guestbook")];
    let mut present = Vec::new();
    for (kind, name) in copies {
        let copy = Fleet::until_is(&fleet.at_cluster(kind, AGENT), name, "the copy", |_| true).await;
        present.push(copy.data["spec"].clone());
    }
    fleet.until_quiet().await;
    fleet.kill_agent(AGENT);
    for (kind, name) in copies {
        let api = kinds::api(&fleet.cluster(AGENT).client(), kind, Some(&fleet.namespace));
        let mut copy = api.get(name).await.unwrap();
        let owner = digest::original_digest(kind, Scope::Spec, &copy).unwrap();
        if kind == Kind::AppProject {
            // The checksums of earlier releases are invalid for AppProjects.
            copy.data["spec"]["syncWindows"][0]["clusters"] = json!(["in-cluster"]);
        } else {
            copy.data["spec"]["destination"] = json!({"name": "in-cluster", "namespace": "guests"});
            digest::write_checksums(kind, Scope::Spec, &mut copy, owner);
        }
        api.replace(name, &PostParams::default(), &copy).await.unwrap();
    }
    fleet.start_agent(AGENT);
    for ((kind, name), present) in copies.into_iter().zip(present) {
        Fleet::until_is(&fleet.at_cluster(kind, AGENT), name, "the present form", |copy| {
            copy.data["spec"] == present
        })
        .await;
    }
}

/// A cluster Secret `in-cluster` may have fewer rights than Argo CD.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_names_cluster_as_argocd_allows() {
    let fleet = Fleet::embedded(&[AGENT]).await;
    fleet.create(AGENT, "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, AGENT);
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster(AGENT).client(), fleet.namespace());
    let by_url = json!({"server": "https://kubernetes.default.svc", "namespace": "guests"});
    let by_name = json!({"name": "in-cluster", "namespace": "guests"});
    for (is_enabled, destination) in [("true", &by_url), ("false", &by_name), ("true", &by_url)] {
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-cm"},
            "data": {"cluster.inClusterEnabled": is_enabled},
        });
        maps.patch("argocd-cm", &PatchParams::apply("test").force(), &Patch::Apply(map)).await.unwrap();
        Fleet::until_is(&here, "guestbook", "the destination", |app| {
            app.data["spec"]["destination"] == *destination
        })
        .await;
    }
    fleet.until_quiet().await;
}
