//! The agent's part in a pause: AppProjects that the principal does not send, and pauses that only the cluster knows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::core::{DynamicObject, Status};
use serde_json::{Value, json};
use tiphys_admin::agent_registry;
use tiphys_agent::delivery::pause::PauseSettings;
use tiphys_core::process::clock;
use tiphys_kube::informer::number;
use tiphys_model::Kind;
use tiphys_rules::pause::{Command, RELEASE_TIME, Record, STORED_PAUSES};
use tower::{BoxError, Service as _, service_fn};

use super::{command, create_project, issue, until_agents};
use crate::harness::fleet::{Fleet, merge, revision};

pub(super) fn is_closed(project: &DynamicObject) -> bool {
    project.data["spec"]["syncWindows"][0]["kind"] == "deny"
}

/// Creates an AppProject on the cluster.
pub(super) async fn own_project(fleet: &Fleet, name: &str) -> Api<DynamicObject> {
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": name},
        "spec": {"sourceRepos": ["*"]},
    });
    let projects = fleet.at_cluster(Kind::AppProject, "agent");
    projects.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
    projects
}

pub(super) async fn copy(fleet: &Fleet) -> Api<DynamicObject> {
    fleet.create("agent", "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    here
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_closes_projects_made_on_the_cluster() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    copy(&fleet).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    assert!(is_closed(&projects.get("default").await.unwrap()));
    own_project(&fleet, "later").await;
    Fleet::until_is(&projects, "later", "the window of a new project", is_closed).await;
    merge(&projects, "default", json!({"spec": {"syncWindows": null, "description": "edited"}})).await;
    Fleet::until_is(&projects, "default", "the window again", is_closed).await;

    command(&fleet, Command::Running).await;
    let open = Fleet::until_is(&projects, "default", "no window", |it| !is_closed(it)).await;
    assert_eq!(open.data["spec"], json!({"sourceRepos": ["*"], "description": "edited"}));
    fleet.until_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agent_in_wrong_mode_keeps_the_windows() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    create_project(&fleet).await;
    copy(&fleet).await;
    let projects = fleet.at_cluster(Kind::AppProject, "agent");
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    let closed = Fleet::until_is(&projects, "shop", "the window", is_closed).await;
    fleet.kill_agent("agent");
    fleet.autonomous.insert("agent".to_owned());
    fleet.start_agent("agent");
    assert!(fleet.refusal("agent").await.is_some());
    // The agent decides about the windows before it first connects, so their removal would be queued already.
    fleet.until_refused_again("agent").await;
    assert_eq!(projects.get("shop").await.unwrap(), closed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agent_is_pausing_until_its_syncs_halt() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    let here = copy(&fleet).await;
    let operation = json!({"initiatedBy": {"automated": true}, "sync": {}});
    let state = json!({"phase": "Running", "startedAt": "2026-01-11T10:00:00Z", "operation": operation});
    merge(&here, "guestbook", json!({"operation": operation, "status": {"operationState": state}})).await;
    command(&fleet, Command::Pause).await;
    let is_asked =
        |it: &DynamicObject| json!(it.metadata.annotations)["argocd.argoproj.io/refresh"].is_string();
    Fleet::until_is(&here, "guestbook", "a request to look at the sync", is_asked).await;
    until_agents(&fleet, "pausing", 1).await;
    let halted = json!({"message": "Sync operation blocked by sync window"});
    merge(&here, "guestbook", json!({"status": {"operationState": halted}})).await;
    until_agents(&fleet, "paused", 1).await;

    // The message stays during the sync's next step.
    command(&fleet, Command::Running).await;
    Fleet::until_is(&projects, "default", "no window", |it| !is_closed(it)).await;
    command(&fleet, Command::Pause).await;
    let is_doubted = |it: &DynamicObject| it.data["status"]["operationState"]["message"] != halted["message"];
    Fleet::until_is(&here, "guestbook", "another message", is_doubted).await;
    until_agents(&fleet, "pausing", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copy_deleted_in_pause_is_degraded_until_resume() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    let here = copy(&fleet).await;
    let there = fleet.at_control(Kind::Application, "agent");
    command(&fleet, Command::Pause).await;
    Fleet::until_is(&projects, "default", "the window", is_closed).await;

    here.delete("guestbook", &DeleteParams::default()).await.unwrap();
    let is_degraded = |it: &DynamicObject| it.data["status"]["health"]["status"] == "Degraded";
    Fleet::until_is(&there, "guestbook", "the failure", is_degraded).await;
    command(&fleet, Command::Running).await;
    Fleet::until_is(&there, "guestbook", "the new copy's status", |it| !is_degraded(it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn autonomous_cluster_freezes_if_it_agrees() {
    let mut fleet = Fleet::autonomous(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "advisory", 1).await;
    assert!(!is_closed(&projects.get("default").await.unwrap()));
    fleet.kill_agent("agent");
    fleet.taking_part.insert("agent".to_owned(), PauseSettings { freezes: true, ..PauseSettings::default() });
    fleet.start_agent("agent");
    until_agents(&fleet, "paused", 1).await;
    Fleet::until_is(&projects, "default", "the window", is_closed).await;
    command(&fleet, Command::Running).await;
    Fleet::until_is(&projects, "default", "no window", |it| it.data["spec"]["syncWindows"].is_null()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restart_without_principal_keeps_pause() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let (projects, here) = (own_project(&fleet, "default").await, copy(&fleet).await);
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    fleet.kill_principal();
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    own_project(&fleet, "later").await;
    Fleet::until_is(&projects, "later", "the window of the stored pause", is_closed).await;
    merge(&here, "guestbook", json!({"spec": {"source": {"targetRevision": "by hand"}}})).await;
    // The agent has handled a later change.
    merge(&projects, "default", json!({"spec": {"syncWindows": null}})).await;
    Fleet::until_is(&projects, "default", "the window again", is_closed).await;
    assert_eq!(revision(&here.get("guestbook").await.unwrap()), "by hand");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_outlasts_deletion_of_its_stored_state() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    Fleet::until_is(&projects, "default", "the window", is_closed).await;
    fleet.kill_principal();
    let deleted = maps.get(STORED_PAUSES).await.unwrap();
    maps.delete(STORED_PAUSES, &DeleteParams::default()).await.unwrap();
    let again =
        Fleet::until("the ConfigMap again", async || maps.get_opt(STORED_PAUSES).await.unwrap()).await;
    assert_eq!(again.data.unwrap()["pauses"], deleted.data.unwrap()["pauses"]);

    fleet.kill_agent("agent");
    maps.delete(STORED_PAUSES, &DeleteParams::default()).await.unwrap();
    let own = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause"}});
    maps.create(&PostParams::default(), &serde_json::from_value(own).unwrap()).await.unwrap();
    fleet.start_agent("agent");
    own_project(&fleet, "during").await;
    Fleet::until_is(&projects, "during", "a window", is_closed).await;
    maps.delete("tiphys-control", &DeleteParams::default()).await.unwrap();
    own_project(&fleet, "later").await;
    let is_of_fleet = |it: &DynamicObject| {
        it.data["spec"]["syncWindows"][0]["description"] == "fleet paused, version 1: bad images"
    };
    Fleet::until_is(&projects, "later", "the window of the fleet's pause", is_of_fleet).await;
    assert!(is_of_fleet(&projects.get("default").await.unwrap()));
    assert_eq!(maps.get_opt(STORED_PAUSES).await.unwrap(), None, "an unknown state was stored");

    command(&fleet, Command::Running).await;
    fleet.start_principal().await;
    Fleet::until_is(&projects, "default", "no window", |it| !is_closed(it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stored_pause_is_mended_after_refusal_and_old_copy() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let is_refused = Arc::new(AtomicBool::new(true));
    let (server, refuses) = (fleet.cluster("agent").embedded_server().unwrap(), Arc::clone(&is_refused));
    let service = service_fn(move |request: http::Request<kube::client::Body>| {
        let is_refused = refuses.load(Ordering::SeqCst) && request.uri().path().ends_with(STORED_PAUSES);
        let server = server.clone();
        async move {
            if is_refused {
                let status = Status { code: 403, ..Status::default() };
                return Err(BoxError::from(kube::Error::Api(Box::new(status))));
            }
            Ok(server.service().call(request).await?)
        }
    });
    fleet.kill_agent("agent");
    fleet
        .as_agents
        .insert("agent".to_owned(), Arc::new(move || kube::Client::new(service.clone(), "default")));
    fleet.start_agent("agent");
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let stored = async || {
        let map = maps.get_opt(STORED_PAUSES).await.unwrap();
        map.filter(|map| json!(map.data).to_string().contains("bad images"))
    };
    is_refused.store(false, Ordering::SeqCst);
    let mut map = Fleet::until("the pause after the refusal", &stored).await;
    map.data = Some([("pauses".to_owned(), "[]".to_owned())].into());
    maps.replace(STORED_PAUSES, &PostParams::default(), &map).await.unwrap();
    Fleet::until("the pause after the old copy", &stored).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_that_log_has_lost_holds_until_resume() {
    for polling in [None, Some(std::time::Duration::from_secs(1))] {
        let mut fleet = Fleet::embedded(&["agent"]).await;
        fleet.taking_part.insert("agent".to_owned(), PauseSettings { polling, ..PauseSettings::default() });
        let (originals, here) = (create_project(&fleet).await, copy(&fleet).await);
        command(&fleet, Command::Pause).await;
        until_agents(&fleet, "paused", 1).await;
        fleet.kill_principal();
        fleet.kill_agent("agent");
        let log: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
        log.delete("tiphys-fleet-0000000001", &DeleteParams::default()).await.unwrap();
        let there = fleet.at_control(Kind::Application, "agent");
        merge(&there, "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
        merge(&originals, "shop", json!({"spec": {"description": "changed"}})).await;
        fleet.start_principal().await;
        fleet.start_agent("agent");

        let projects = fleet.at_cluster(Kind::AppProject, "agent");
        let is_changed = |it: &DynamicObject| it.data["spec"]["description"] != Value::Null;
        assert!(is_closed(&Fleet::until_is(&projects, "shop", "the changed project", is_changed).await));
        until_agents(&fleet, "paused", 1).await;
        assert_eq!(revision(&here.get("guestbook").await.unwrap()), "main");
        command(&fleet, Command::Running).await;
        Fleet::until_is(&here, "guestbook", "the held change", |it| revision(it) == "v2").await;
        Fleet::until_is(&projects, "shop", "no window", |it| !is_closed(it)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn own_pause_ends_without_principal() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let (originals, projects) = (create_project(&fleet).await, fleet.at_cluster(Kind::AppProject, "agent"));
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let map = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    until_agents(&fleet, "paused", 1).await;
    merge(&originals, "shop", json!({"spec": {"description": "sent"}})).await;
    let sent =
        Fleet::until_is(&projects, "shop", "the change", |it| it.data["spec"]["description"] == "sent").await;
    assert!(is_closed(&sent));
    fleet.kill_principal();
    maps.delete("tiphys-control", &DeleteParams::default()).await.unwrap();
    Fleet::until_is(&projects, "shop", "no window", |it| !is_closed(it)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_that_ends_during_restart_leads_to_refresh() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    let here = copy(&fleet).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let map = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    Fleet::until_is(&projects, "default", "the window", is_closed).await;

    fleet.kill_agent("agent");
    let operation = json!({"initiatedBy": {"automated": true}, "sync": {}});
    let state = json!({
        "phase": "Running", "startedAt": "2026-01-11T10:00:00Z", "operation": operation,
        "message": "Sync operation blocked by sync window",
    });
    merge(&here, "guestbook", json!({"operation": operation, "status": {"operationState": state}})).await;
    maps.delete("tiphys-control", &DeleteParams::default()).await.unwrap();
    fleet.start_agent("agent");
    let is_asked =
        |it: &DynamicObject| json!(it.metadata.annotations)["argocd.argoproj.io/refresh"].is_string();
    Fleet::until_is(&here, "guestbook", "the refresh", is_asked).await;
    assert!(!is_closed(&projects.get("default").await.unwrap()), "the refresh came before the opening");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn selected_pause_outlasts_cluster_secret() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let secrets: Api<Secret> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let labels = json!({
        "argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": "agent", "env": "prod",
    });
    let secret = json!({
        "metadata": {"name": "cluster", "labels": labels},
        "stringData": {"name": "agent", "server": "https://proxy.example.com?agentName=agent", "config": "{}"},
    });
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    let selected = |command| Record { selector: "env=prod".to_owned(), ..Record::new(command, clock::now()) };
    issue(&fleet, selected(Command::Pause)).await;
    fleet.kill_principal();
    fleet.start_principal().await;
    until_agents(&fleet, "paused", 1).await;
    fleet.kill_principal();
    secrets.delete("cluster", &DeleteParams::default()).await.unwrap();
    // `tiphys agent approve` admits the agent without its Secret in this way.
    let maps = Api::namespaced(fleet.control_client(), fleet.namespace());
    agent_registry::update(&maps, &"agent".parse().unwrap(), |entry| entry.registered = false).await.unwrap();
    fleet.start_principal().await;
    until_agents(&fleet, "paused", 1).await;
    issue(&fleet, selected(Command::Running)).await;
    until_agents(&fleet, "running", 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn windows_open_after_held_changes() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let (projects, here) = (own_project(&fleet, "default").await, copy(&fleet).await);
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    for number in 0..60 {
        fleet.create("agent", &format!("held-{number}")).await;
    }
    Fleet::until("the held changes", async || (fleet.principal().agents()[0].outbox >= 60).then_some(()))
        .await;
    command(&fleet, Command::Running).await;
    let opened = Fleet::until_is(&projects, "default", "no window", |it| !is_closed(it)).await;
    let copies = here.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(copies.len(), 61);
    let version = |it: &DynamicObject| number(it.metadata.resource_version.as_deref().unwrap());
    assert!(copies.iter().all(|copy| version(copy) < version(&opened)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn sync_behind_a_halted_one_does_not_keep_windows_closed() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let projects = own_project(&fleet, "default").await;
    let here = copy(&fleet).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    let request = json!({"operation": {"sync": {"prune": true}}});
    merge(&fleet.at_control(Kind::Application, "agent"), "guestbook", request).await;
    let halted = json!({"initiatedBy": {"automated": true}, "sync": {}});
    let message = "Sync operation blocked by sync window";
    let state = json!({"phase": "Running", "message": message, "startedAt": "2026-01-11T10:00:00Z", "operation": halted});
    merge(&here, "guestbook", json!({"operation": halted, "status": {"operationState": state}})).await;

    command(&fleet, Command::Running).await;
    let opened = Fleet::until_is(&projects, "default", "no window", |it| !is_closed(it));
    tokio::time::timeout(RELEASE_TIME / 2, opened).await.expect("the windows wait for the sync");
    assert_eq!(here.get("guestbook").await.unwrap().data["operation"], halted);
}
