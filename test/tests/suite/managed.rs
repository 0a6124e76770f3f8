//! Managed mode from end to end.

use kube::ResourceExt as _;
use kube::api::{Api, ListParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_core::model::Kind;

use super::fleet::{Fleet, application, delete, merge, revision, source_uid};

#[cfg(not(feature = "full"))]
mod faults;
#[cfg(not(feature = "full"))]
mod hostile;
#[cfg(not(feature = "full"))]
mod login;
#[cfg(not(feature = "full"))]
mod projects;

/// The tests up to `everything` run with any API server.
pub(crate) async fn application_is_copied_and_status_returned(fleet: &Fleet, agent: &str) {
    let original = fleet.create(agent, "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, agent);
    let copy = Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    assert_eq!(
        copy.data["spec"]["destination"],
        json!({"server": "https://kubernetes.default.svc", "namespace": "guests"})
    );
    assert_eq!(source_uid(&copy), original.uid().unwrap());
    assert!(!copy.annotations()["argocd.argoproj.io/principal-uid"].is_empty());
    assert_eq!(copy.labels()["team"], "blue");

    let status = json!({"sync": {"status": "Synced"}, "health": {"status": "Healthy"}});
    merge(&here, "guestbook", json!({"status": status})).await;
    let there = fleet.at_control(Kind::Application, agent);
    let original =
        Fleet::until_is(&there, "guestbook", "the status", |app| app.data["status"] == status).await;
    assert_eq!(original.data["spec"]["destination"]["name"], "somewhere", "the original's spec was touched");

    merge(&there, "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    Fleet::until_is(&here, "guestbook", "the change", |app| revision(app) == "v2").await;
    fleet.until_quiet().await;
}

pub(crate) async fn changes_on_cluster_are_reverted(fleet: &Fleet, agent: &str) {
    fleet.create(agent, "kept").await;
    let here = fleet.at_cluster(Kind::Application, agent);
    let first = Fleet::until_is(&here, "kept", "the copy", |_| true).await;
    merge(
        &here,
        "kept",
        json!({"spec": {"source": {"targetRevision": "evil"}}, "metadata": {"labels": {"team": "red"}}}),
    )
    .await;
    Fleet::until_is(&here, "kept", "the edit undone", |app| {
        revision(app) == "main" && app.labels().get("team").is_some_and(|team| team == "blue")
    })
    .await;
    delete(&here, "kept").await;
    let again = Fleet::until_is(&here, "kept", "the copy back", |app| app.uid() != first.uid()).await;
    assert_eq!(source_uid(&again), source_uid(&first));
    assert!(fleet.at_control(Kind::Application, agent).get_opt("kept").await.unwrap().is_some());
}

pub(crate) async fn deletion_with_finalizer_ends_on_both_sides(fleet: &Fleet, agent: &str) {
    let there = fleet.at_control(Kind::Application, agent);
    let here = fleet.at_cluster(Kind::Application, agent);
    let mut doomed = application("doomed", "main");
    doomed.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".to_owned()]);
    there.create(&PostParams::default(), &doomed).await.unwrap();
    Fleet::until_is(&here, "doomed", "the copy with its finalizer", |app| !app.finalizers().is_empty()).await;
    delete(&there, "doomed").await;
    Fleet::until_is(&here, "doomed", "the deletion of the copy", |app| {
        app.metadata.deletion_timestamp.is_some()
    })
    .await;
    assert!(there.get_opt("doomed").await.unwrap().is_some(), "it was gone before the cluster had finished");
    // Argo CD on the cluster has deleted the application's resources.
    merge(&here, "doomed", json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_gone(&here, "doomed").await;
    Fleet::until_gone(&there, "doomed").await;
}

pub(crate) async fn recreated_application_gets_new_copy(fleet: &Fleet, agent: &str) {
    let there = fleet.at_control(Kind::Application, agent);
    let here = fleet.at_cluster(Kind::Application, agent);
    fleet.create(agent, "phoenix").await;
    let first = Fleet::until_is(&here, "phoenix", "the first life", |_| true).await;
    merge(&here, "phoenix", json!({"status": {"operationState": {"phase": "Failed"}}})).await;
    for life in 2..6 {
        delete(&there, "phoenix").await;
        let original = there
            .create(&PostParams::default(), &application("phoenix", &format!("life-{life}")))
            .await
            .unwrap();
        let uid = original.uid().unwrap();
        let copy = Fleet::until_is(&here, "phoenix", "the next life", |app| source_uid(app) == uid).await;
        assert_eq!(revision(&copy), format!("life-{life}"));
        assert_ne!(copy.uid(), first.uid());
        assert_eq!(copy.data["status"], Value::Null, "the new life has the old one's status");
    }
}

pub(crate) async fn projects_and_repositories_reach_matching_agents(fleet: &Fleet, agent: &str, other: &str) {
    let projects = fleet.at_control(Kind::AppProject, agent);
    let project: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {
            "destinations": [{"name": agent, "namespace": "*"}, {"name": "elsewhere", "namespace": "*"}],
            "sourceNamespaces": [agent], "sourceRepos": ["*"],
            "roles": [{"name": "reader", "policies": []}],
        },
    }))
    .unwrap();
    projects.create(&PostParams::default(), &project).await.unwrap();
    let secret: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "repo", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"project": "shop", "url": "https://git.example.com/shop.git", "password": "x"},
    }))
    .unwrap();
    fleet.at_control(Kind::Repository, agent).create(&PostParams::default(), &secret).await.unwrap();

    let here = fleet.at_cluster(Kind::AppProject, agent);
    let copy = Fleet::until_is(&here, "shop", "the project", |_| true).await;
    assert_eq!(
        copy.data["spec"]["destinations"],
        json!([{"name": "in-cluster", "server": "https://kubernetes.default.svc", "namespace": "*"}])
    );
    assert_eq!(copy.data["spec"].get("roles"), None);
    assert_eq!(copy.data["spec"].get("sourceNamespaces"), None);
    let repositories = fleet.at_cluster(Kind::Repository, agent);
    Fleet::until_is(&repositories, "repo", "the repository", |_| true).await;

    fleet.until_quiet().await;
    let elsewhere: Api<DynamicObject> = fleet.at_cluster(Kind::AppProject, other);
    assert!(
        elsewhere.list(&ListParams::default()).await.unwrap().items.is_empty(),
        "another agent's project leaked"
    );
    let secrets = fleet.at_cluster(Kind::Repository, other);
    assert!(secrets.get_opt("repo").await.unwrap().is_none(), "another agent's repository leaked");

    merge(&projects, "shop", json!({"spec": {"destinations": [{"name": "elsewhere", "namespace": "*"}]}}))
        .await;
    Fleet::until_gone(&here, "shop").await;
    Fleet::until_gone(&repositories, "repo").await;
}

pub(crate) async fn operation_reaches_cluster_and_ends_on_both_sides(fleet: &Fleet, agent: &str) {
    let there = fleet.at_control(Kind::Application, agent);
    let here = fleet.at_cluster(Kind::Application, agent);
    fleet.create(agent, "synced").await;
    Fleet::until_is(&here, "synced", "the copy", |_| true).await;
    merge(&there, "synced", json!({"operation": {"sync": {"revision": "abc"}}})).await;
    merge(&there, "synced", json!({"spec": {"source": {"targetRevision": "after"}}})).await;
    Fleet::until_is(&here, "synced", "the operation", |app| {
        app.data["operation"]["sync"]["revision"] == "abc"
    })
    .await;
    Fleet::operate(&here, "synced", "Running").await;
    Fleet::until_is(&there, "synced", "the running operation", |app| {
        !app.data["operation"].is_null() && app.data["status"]["operationState"]["phase"] == "Running"
    })
    .await;
    merge(&there, "synced", json!({"status": {"operationState": {"phase": "Terminating"}}})).await;
    Fleet::until_is(&here, "synced", "the termination", |app| {
        app.data["status"]["operationState"]["phase"] == "Terminating"
    })
    .await;
    Fleet::operate(&here, "synced", "Failed").await;
    Fleet::until_is(&there, "synced", "the operation taken off", |app| {
        app.data["operation"].is_null() && app.data["status"]["operationState"]["phase"] == "Failed"
    })
    .await;
}

/// Runs all tests above on one fleet.
pub(crate) async fn everything(fleet: &Fleet, agent: &str, other: &str) {
    application_is_copied_and_status_returned(fleet, agent).await;
    changes_on_cluster_are_reverted(fleet, agent).await;
    deletion_with_finalizer_ends_on_both_sides(fleet, agent).await;
    recreated_application_gets_new_copy(fleet, agent).await;
    projects_and_repositories_reach_matching_agents(fleet, agent, other).await;
    operation_reaches_cluster_and_ends_on_both_sides(fleet, agent).await;
}

/// Changes at the control plane while one side is dead arrive after its restart.
#[cfg(feature = "full")]
pub(crate) async fn what_happened_while_a_side_was_away_arrives(fleet: &mut Fleet, agent: &str) {
    let there = fleet.at_control(Kind::Application, agent);
    let here = fleet.at_cluster(Kind::Application, agent);
    for name in ["lost", "changed"] {
        let original = fleet.create(agent, name).await;
        Fleet::until_is(&here, name, "the copy", |_| true).await;
        fleet.until_recorded(&original).await;
    }
    let change = async |revision: &str| {
        merge(&there, "changed", json!({"spec": {"source": {"targetRevision": revision}}})).await;
    };
    fleet.kill_principal();
    change("while the principal was dead").await;
    delete(&there, "lost").await;
    fleet.start_principal().await;
    Fleet::until_is(&here, "changed", "the change", |app| revision(app) == "while the principal was dead")
        .await;
    Fleet::until_gone(&here, "lost").await;
    fleet.kill_agent(agent);
    change("while the agent was dead").await;
    fleet.start_agent(agent);
    Fleet::until_is(&here, "changed", "the change", |app| revision(app) == "while the agent was dead").await;
}

#[cfg(not(feature = "full"))]
mod embedded {
    use std::collections::BTreeMap;

    use tiphys_kube::kinds::{GPG_KEYS, api_resource};
    use tiphys_sync::protocol::ownership::AdoptionPolicy;

    use super::super::fleet::Cluster;
    use super::*;

    fn clusters() -> BTreeMap<String, Cluster> {
        [("agent".to_owned(), Cluster::embedded())].into()
    }

    macro_rules! promises {
        ($($name:ident),* $(,)?) => {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                let fleet = Fleet::embedded(&["agent"]).await;
                super::$name(&fleet, "agent").await;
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
        object.metadata.labels =
            Some([("argocd.argoproj.io/secret-type".into(), "repository".into())].into());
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
        let own =
            here.create(&params, &of_argocd(Kind::Repository, "repo", repository("ours"))).await.unwrap();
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
        super::projects_and_repositories_reach_matching_agents(&fleet, "agent", "other").await;
    }
}
