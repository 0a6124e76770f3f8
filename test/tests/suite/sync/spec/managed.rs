//! Managed mode from end to end.

mod duplicate_controller;
mod faults;
mod hostile;
mod login;
mod projects;

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use kube::api::PostParams;
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_kube::kinds::{GPG_KEYS, api_resource};
use tiphys_model::Kind;
use tiphys_model::pattern::NamePattern;
use tiphys_rules::sync::ownership::AdoptionPolicy;

use crate::harness::fleet::{Cluster, Fleet, application, delete, merge, revision, source_uid};
use crate::harness::managed_cases;

fn clusters() -> BTreeMap<String, Cluster> {
    [("agent".to_owned(), Cluster::embedded())].into()
}

macro_rules! promises {
    ($($name:ident),* $(,)?) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let fleet = Fleet::embedded(&["agent"]).await;
            managed_cases::$name(&fleet, "agent").await;
        }
    )*};
}

promises!(
    application_is_copied_and_status_returned,
    changes_on_cluster_are_reverted,
    deletion_with_finalizer_ends_on_both_sides,
    recreated_application_gets_new_copy,
    operation_reaches_cluster_and_ends_on_both_sides,
);

const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";

fn of_argocd(kind: Kind, name: &str, content: Value) -> DynamicObject {
    let mut object = DynamicObject::new(name, &api_resource(kind));
    object.metadata.labels = Some([("argocd.argoproj.io/secret-type".into(), "repository".into())].into());
    object.data = content;
    object
}

fn project(revision: &str) -> Value {
    json!({"spec": {
        "description": revision, "sourceRepos": ["*"], "sourceNamespaces": ["agent"],
        "destinations": [{"name": "agent", "namespace": "*"}],
    }})
}

fn repository(password: &str) -> Value {
    json!({"stringData": {"project": "shop", "url": "https://git.example.com/shop.git", "password": password}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preserved_annotation_outlasts_restart_and_update() {
    const OWNER: &str = "example.com/owner";
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters(), &[], 16 << 20).await;
    fleet.preserved.annotations = vec![NamePattern::for_keys("example.com/*").unwrap()];
    fleet.start_all().await;
    let originals = fleet.at_control(Kind::Application, "agent");
    let copies = fleet.at_cluster(Kind::Application, "agent");
    let annotate = |annotations: Value| json!({"metadata": {"annotations": annotations}});
    let lacks = |key: &'static str| move |copy: &DynamicObject| !copy.annotations().contains_key(key);
    let mut shop = application("shop", "main");
    shop.annotations_mut().insert("example.com/tier".to_owned(), "gold".to_owned());
    originals.create(&PostParams::default(), &shop).await.unwrap();
    Fleet::until_is(&copies, "shop", "the copy", |_| true).await;
    merge(&copies, "shop", annotate(json!({OWNER: "scanner", "drift": "yes"}))).await;
    let reverted = Fleet::until_is(&copies, "shop", "the revert", lacks("drift")).await;
    assert_eq!(reverted.annotations()[OWNER], "scanner");

    fleet.until_quiet().await;
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    fleet.until_counted_twice("agent", "tiphys_agent_resync_rounds_total").await;
    assert_eq!(copies.get("shop").await.unwrap().resource_version(), reverted.resource_version());

    merge(&originals, "shop", annotate(json!({"example.com/tier": null}))).await;
    let updated = Fleet::until_is(&copies, "shop", "the update", lacks("example.com/tier")).await;
    assert_eq!(updated.annotations()[OWNER], "scanner");
    assert!(!originals.get("shop").await.unwrap().annotations().contains_key(OWNER));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_child_is_shown_on_its_parent_until_it_heals() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let originals = fleet.at_control(Kind::Application, "agent");
    let on_cluster = fleet.at_cluster(Kind::Application, "agent");
    let health = |health: &str| json!({"status": {"health": {"status": health}}});
    fleet.create("agent", "root").await;
    Fleet::until_is(&on_cluster, "root", "the copy", |_| true).await;
    merge(&on_cluster, "root", health("Healthy")).await;
    let mut child = application("web", "main");
    let id = "root:argoproj.io/Application:argocd/web";
    child.annotations_mut().insert("argocd.argoproj.io/tracking-id".to_owned(), id.to_owned());
    on_cluster.create(&PostParams::default(), &child).await.unwrap();

    merge(&on_cluster, "web", health("Degraded")).await;
    let message = "child Applications with problems: web (Degraded)";
    let conditions = json!([{"type": "ChildApplicationWarning", "message": message}]);
    Fleet::until_is(&originals, "root", "the condition", |root| {
        root.data["status"]["conditions"] == conditions
    })
    .await;

    // A comparison that began before the condition was written may still repair it.
    fleet.until_counted_twice("agent", "tiphys_agent_resync_rounds_total").await;
    let repairs = || fleet.agent_figure("agent", "tiphys_agent_resync_repaired_total");
    let before = repairs();
    fleet.until_counted_twice("agent", "tiphys_agent_resync_rounds_total").await;
    assert_eq!(repairs(), before, "the status is sent again and again");

    merge(&on_cluster, "web", health("Healthy")).await;
    Fleet::until_is(&originals, "root", "its end", |root| root.data["status"]["conditions"].is_null()).await;
}

/// Waits for refusals, then for further comparisons, which must find nothing to repeat.
async fn until_refused(fleet: &Fleet, number: u64) {
    let refused = || fleet.figure("argocd_principal_event_writer_events_discarded_total");
    Fleet::until("the refusals", async || (refused() >= number).then_some(())).await;
    let figures = || (refused(), fleet.figure("tiphys_principal_resync_repaired_total"));
    let rounds = || fleet.figure("tiphys_principal_resync_rounds_total");
    // The first comparison may have begun before the refusals.
    let began = rounds();
    Fleet::until("a comparison", async || (rounds() > began + 1).then_some(())).await;
    let before = figures();
    Fleet::until("further comparisons", async || (rounds() > began + 3).then_some(())).await;
    assert_eq!((figures(), refused()), (before, number), "refused resources are sent again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn own_repository_is_refused_until_annotated() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let here = fleet.at_cluster(Kind::Repository, "agent");
    let params = PostParams::default();
    let own = here.create(&params, &of_argocd(Kind::Repository, "repo", repository("ours"))).await.unwrap();
    for (kind, name, content) in
        [(Kind::AppProject, "shop", project("")), (Kind::Repository, "repo", repository("theirs"))]
    {
        fleet.at_control(kind, "agent").create(&params, &of_argocd(kind, name, content)).await.unwrap();
    }
    until_refused(&fleet, 1).await;
    assert_eq!(here.get("repo").await.unwrap().resource_version(), own.resource_version());
    let allowed = json!({"metadata": {"annotations": {"argocd.argoproj.io/adoption-policy": "always"}}});
    merge(&here, "repo", allowed).await;
    Fleet::until_is(&here, "repo", "the adoption", |secret| {
        !source_uid(secret).is_empty() && secret.data["data"] != own.data["data"]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn adoption_policy_never_refuses_all_kinds_once() {
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters(), &[], 16 << 20).await;
    fleet.adoption = AdoptionPolicy::Never;
    let spec = |revision: &str| json!({"spec": application("", revision).data["spec"]});
    let all = |text: &str| {
        [
            of_argocd(Kind::GpgKey, GPG_KEYS, json!({"data": {"KEY": text}})),
            of_argocd(Kind::AppProject, "shop", project(text)),
            of_argocd(Kind::Repository, "repo", repository(text)),
            of_argocd(Kind::Application, "guestbook", spec(text)),
        ]
    };
    let params = PostParams::default();
    let mut own = Vec::new();
    for (kind, object) in Kind::ALL.into_iter().zip(all("ours")) {
        own.push(fleet.at_cluster(kind, "agent").create(&params, &object).await.unwrap());
    }
    fleet.start_all().await;
    for (kind, object) in Kind::ALL.into_iter().zip(all("theirs")) {
        fleet.at_control(kind, "agent").create(&params, &object).await.unwrap();
    }
    until_refused(&fleet, 4).await;
    for (kind, own) in Kind::ALL.into_iter().zip(own) {
        let now = fleet.at_cluster(kind, "agent").get(&own.name_any()).await.unwrap();
        assert_eq!(now.resource_version(), own.resource_version(), "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_application_is_restored_after_deletion() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    let there = fleet.at_control(Kind::Application, "agent");
    let with_finalizer = |revision: &str| {
        let mut application = application("guestbook", revision);
        application.metadata.finalizers = Some(vec![CASCADE.to_owned()]);
        application
    };
    let own = here.create(&PostParams::default(), &with_finalizer("ours")).await.unwrap();
    there.create(&PostParams::default(), &with_finalizer("theirs")).await.unwrap();
    Fleet::until_is(&here, "guestbook", "the adoption", |app| revision(app) == "theirs").await;
    fleet.kill_agent("agent");
    delete(&there, "guestbook").await;
    fleet.start_agent("agent");
    Fleet::until_gone(&there, "guestbook").await;
    let back = here.get("guestbook").await.unwrap();
    assert_eq!((back.uid(), &back.data["spec"]), (own.uid(), &own.data["spec"]));
    assert_eq!((back.finalizers(), back.annotations()), (own.finalizers(), own.annotations()));
    assert_eq!(back.metadata.deletion_timestamp, None);
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    fleet.until_quiet().await;
    assert_eq!(here.get("guestbook").await.unwrap().resource_version(), back.resource_version());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn used_project_and_gpg_keys_survive_deletion() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let mut own = application("own", "main");
    own.data["spec"]["project"] = json!("shop");
    fleet.at_cluster(Kind::Application, "agent").create(&PostParams::default(), &own).await.unwrap();
    for (kind, name, content) in [
        (Kind::AppProject, "shop", project("")),
        (Kind::AppProject, "unused", project("")),
        (Kind::GpgKey, GPG_KEYS, json!({"data": {"KEY": "key"}})),
    ] {
        let (here, there) = (fleet.at_cluster(kind, "agent"), fleet.at_control(kind, "agent"));
        there.create(&PostParams::default(), &of_argocd(kind, name, content)).await.unwrap();
        let copy = Fleet::until_is(&here, name, "the copy", |it| !source_uid(it).is_empty()).await;
        delete(&there, name).await;
        if name == "unused" {
            Fleet::until_gone(&here, name).await;
            continue;
        }
        let left = Fleet::until_is(&here, name, "its release", |it| source_uid(it).is_empty()).await;
        assert_eq!((left.uid(), left.data.get("data")), (copy.uid(), None), "{name}");
        assert_eq!(left.data["spec"], copy.data["spec"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_and_repositories_reach_matching_agents() {
    let fleet = Fleet::embedded(&["agent", "other"]).await;
    managed_cases::projects_and_repositories_reach_matching_agents(&fleet, "agent", "other").await;
}
