//! Pauses of the whole fleet.

mod connecting;
mod on_cluster;

use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::pause_log;
use tiphys_agent::delivery::pause::PauseSettings;
use tiphys_core::process::clock;
use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::token::Subject;
use tiphys_model::{AgentName, Kind, Mode};
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::transport::Peer;
use tiphys_principal::{ControlPlane, ControlPlaneConfig};
use tiphys_rules::pause::{Command, Record, Schedule};
use tiphys_test::installation::figure;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::harness::fleet::{Cluster, Fleet, merge, revision};
use crate::proxies::resource::client_of;

/// Adds a command to the fleet's log.
async fn issue(fleet: &Fleet, record: Record) -> Record {
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    pause_log::append(&maps, record, pause_log::Position::End).await.unwrap()
}

pub(crate) async fn command(fleet: &Fleet, command: Command) -> Record {
    let record = Record {
        reason: "bad images".to_owned(),
        updated_by: "alice".to_owned(),
        ..Record::new(command, clock::now())
    };
    issue(fleet, record).await
}

/// Waits until this number of agents is in a state.
pub(crate) async fn until_agents(fleet: &Fleet, state: &str, number: i64) {
    Fleet::until(state, async || {
        let families = fleet.figures.gather();
        let family = families.iter().find(|family| family.name() == "tiphys_fleet_agents")?;
        let is_state = |metric: &&prometheus::proto::Metric| metric.get_label()[0].value() == state;
        let known = family.get_metric().iter().find(is_state)?.get_gauge().get_value();
        (known as i64 == number).then_some(())
    })
    .await;
}

async fn create_project(fleet: &Fleet) -> Api<DynamicObject> {
    let project: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"destinations": [{"name": "*", "namespace": "*"}], "sourceNamespaces": ["*"], "sourceRepos": ["*"]},
    }))
    .unwrap();
    let projects = fleet.at_control(Kind::AppProject, "agent");
    projects.create(&PostParams::default(), &project).await.unwrap();
    projects
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_holds_changes_and_closes_sync_windows() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let (there, here) =
        (fleet.at_control(Kind::Application, "agent"), fleet.at_cluster(Kind::Application, "agent"));
    let projects = (create_project(&fleet).await, fleet.at_cluster(Kind::AppProject, "agent"));
    fleet.create("agent", "guestbook").await;
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    Fleet::until_is(&projects.1, "shop", "the project", |_| true).await;

    assert_eq!(command(&fleet, Command::Pause).await.version, 1);
    Fleet::until_is(&projects.1, "shop", "the closed window", |project| {
        project.data["spec"]["syncWindows"][0]["kind"] == "deny"
    })
    .await;
    until_agents(&fleet, "paused", 1).await;
    merge(&there, "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    // A change to a project still arrives, so the held change would have, too.
    merge(&projects.0, "shop", json!({"spec": {"description": "changed"}})).await;
    Fleet::until_is(&projects.1, "shop", "the changed project", |project| {
        project.data["spec"]["description"] == "changed" && !project.data["spec"]["syncWindows"].is_null()
    })
    .await;
    assert_eq!(revision(&here.get("guestbook").await.unwrap()), "main");
    let original = projects.0.get("shop").await.unwrap();
    assert!(original.data["spec"]["syncWindows"].is_null(), "the original was changed");

    assert_eq!(command(&fleet, Command::Running).await.version, 2);
    Fleet::until_is(&here, "guestbook", "the held change", |app| revision(app) == "v2").await;
    Fleet::until_is(&projects.1, "shop", "the open window", |project| {
        project.data["spec"]["syncWindows"].is_null()
    })
    .await;
    until_agents(&fleet, "running", 1).await;
    fleet.until_quiet().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn out_of_sync_application_is_refreshed_after_pause() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    create_project(&fleet).await;
    let projects = fleet.at_cluster(Kind::AppProject, "agent");
    fleet.create("agent", "guestbook").await;
    let there = fleet.at_control(Kind::Application, "agent");
    merge(
        &there,
        "guestbook",
        json!({"spec": {"project": "shop", "syncPolicy": {"automated": {"prune": true}}}}),
    )
    .await;
    Fleet::until_is(&here, "guestbook", "the copy", |app| app.data["spec"]["project"] == "shop").await;
    // The watch can report the agent's own write before or after the response.
    for _ in 0..4 {
        command(&fleet, Command::Pause).await;
        Fleet::until_is(&projects, "shop", "the closed window", |it| {
            !it.data["spec"]["syncWindows"].is_null()
        })
        .await;
        command(&fleet, Command::Running).await;
        Fleet::until_is(&projects, "shop", "no window", |it| it.data["spec"]["syncWindows"].is_null()).await;
        // A comparison that began during the pause ends only now.
        merge(&here, "guestbook", json!({"status": {"sync": {"status": "OutOfSync"}}})).await;
        let is_requested = |app: &DynamicObject| app.annotations().contains_key("argocd.argoproj.io/refresh");
        Fleet::until_is(&here, "guestbook", "the comparison", is_requested).await;
        let answer = json!({
            "metadata": {"annotations": {"argocd.argoproj.io/refresh": null}},
            "status": {"sync": {"status": "Synced"}},
        });
        merge(&here, "guestbook", answer).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_survives_restarts_and_keeps_local_edits() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let original_projects = create_project(&fleet).await;
    let projects = fleet.at_cluster(Kind::AppProject, "agent");
    Fleet::until_is(&projects, "shop", "the project", |_| true).await;
    fleet.create("agent", "guestbook").await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    merge(&here, "guestbook", json!({"spec": {"source": {"targetRevision": "by hand"}}})).await;
    fleet.kill_principal();
    fleet.kill_agent("agent");
    fleet.start_principal().await;
    fleet.start_agent("agent");
    until_agents(&fleet, "paused", 1).await;
    // A resync would find the edit. Its repair would pass the principal's outbox before the later change to a project.
    fleet.until_counted_twice("agent", "tiphys_agent_resync_rounds_total").await;
    merge(&original_projects, "shop", json!({"spec": {"description": "changed"}})).await;
    let is_changed = |project: &DynamicObject| project.data["spec"]["description"] == "changed";
    Fleet::until_is(&projects, "shop", "the changed project", is_changed).await;
    assert_eq!(revision(&here.get("guestbook").await.unwrap()), "by hand");
    command(&fleet, Command::Running).await;
    Fleet::until_is(&here, "guestbook", "the edit undone", |app| revision(app) == "main").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_commands_get_consecutive_versions() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let commands = (0..50).map(|_| command(&fleet, Command::Pause));
    let mut versions: Vec<u64> =
        futures::future::join_all(commands).await.into_iter().map(|record| record.version).collect();
    versions.sort_unstable();
    assert_eq!(versions, (1..=50).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn exempt_application_passes_during_pause() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let (there, here) =
        (fleet.at_control(Kind::Application, "agent"), fleet.at_cluster(Kind::Application, "agent"));
    for name in ["urgent", "other"] {
        fleet.create("agent", name).await;
        Fleet::until_is(&here, name, "the copy", |_| true).await;
    }
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    for name in ["other", "urgent"] {
        merge(&there, name, json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    }
    let pass = Record {
        application: format!("{}/urgent", there.get("urgent").await.unwrap().metadata.namespace.unwrap()),
        until: Some(clock::now() + std::time::Duration::from_secs(600)),
        ..Record::new(Command::Pass, clock::now())
    };
    issue(&fleet, pass).await;
    Fleet::until_is(&here, "urgent", "the change that passes", |app| revision(app) == "v2").await;
    assert_eq!(revision(&here.get("other").await.unwrap()), "main");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn strict_pause_refuses_proxy_writes_and_manual_syncs() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let projects = (create_project(&fleet).await, fleet.at_cluster(Kind::AppProject, "agent"));
    let client = client_of(&fleet, "agent").await;
    let maps: Api<ConfigMap> = Api::namespaced(client, fleet.namespace());
    let create = async |name: &str| {
        let map = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        maps.create(&PostParams::default(), &map).await
    };
    create("before").await.unwrap();
    // Every minute for an hour: in force at any time.
    let schedule = Schedule::new("* * * * *", std::time::Duration::from_secs(3600), "Europe/Berlin").unwrap();
    let pause =
        Record { strict: true, schedule: Some(schedule), ..Record::new(Command::Pause, clock::now()) };
    issue(&fleet, pause).await;
    until_agents(&fleet, "paused", 1).await;
    let refused = create("during").await.unwrap_err();
    assert!(refused.to_string().contains("the fleet is paused"), "{refused}");
    maps.get("before").await.unwrap();
    Fleet::until_is(&projects.1, "shop", "the closed window", |project| {
        let window = &project.data["spec"]["syncWindows"][0];
        window["schedule"] == "* * * * *"
            && window["timeZone"] == "Europe/Berlin"
            && window["manualSync"] == false
    })
    .await;
    command(&fleet, Command::Running).await;
    until_agents(&fleet, "running", 1).await;
    create("after").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agents_can_poll_for_pauses_or_opt_out() {
    let mut fleet = Fleet::embedded(&["asks", "free"]).await;
    let asks = PauseSettings { polling: Some(std::time::Duration::from_secs(1)), ..PauseSettings::default() };
    let free = PauseSettings { is_enabled: false, ..PauseSettings::default() };
    for (name, settings) in [("asks", asks), ("free", free)] {
        fleet.kill_agent(name);
        fleet.taking_part.insert(name.to_owned(), settings);
        fleet.start_agent(name);
    }
    until_agents(&fleet, "opted-out", 1).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    fleet.create("asks", "waits").await;
    fleet.create("free", "arrives").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "free"), "arrives", "the copy", |_| true).await;
    let paused = fleet.at_cluster(Kind::Application, "asks");
    assert!(paused.get_opt("waits").await.unwrap().is_none());
    command(&fleet, Command::Running).await;
    Fleet::until_is(&paused, "waits", "the copy", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agent_is_dormant_for_all_principals_while_it_waits() {
    let clusters = [("agent".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.has_peers = true;
    command(&fleet, Command::Shutdown).await;
    fleet.start_principal().await;
    fleet.start_agent("agent");
    until_agents(&fleet, "dormant", 1).await;
    let _first = fleet.start_next_principal().await;
    until_agents(&fleet, "dormant", 1).await;
    fleet.kill_agent("agent");
    until_agents(&fleet, "dormant", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shutdown_closes_sync_windows_before_agents_end() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let projects = (create_project(&fleet).await, fleet.at_cluster(Kind::AppProject, "agent"));
    Fleet::until_is(&projects.1, "shop", "the project", |_| true).await;
    // The gauge is sampled, and may be from before the agent's connection.
    until_agents(&fleet, "running", 1).await;
    command(&fleet, Command::Shutdown).await;
    until_agents(&fleet, "away", 1).await;
    let project = projects.1.get("shop").await.unwrap();
    assert_eq!(project.data["spec"]["syncWindows"][0]["kind"], "deny");
    // This one does not know that the windows are closed.
    let _other = fleet.start_next_principal().await;
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    until_agents(&fleet, "dormant", 1).await;
    command(&fleet, Command::Running).await;
    until_agents(&fleet, "dormant", 0).await;
    // The process would start the agent again by itself.
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    Fleet::until_is(&projects.1, "shop", "the open window", |project| {
        project.data["spec"]["syncWindows"].is_null()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn preview_includes_changes_held_by_other_principals() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.has_peers = true;
    let _alone = fleet.start_next_principal().await;
    fleet.kill_agent("agent");
    fleet.start_agent("agent");
    fleet.create("agent", "guestbook").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), "guestbook", "the copy", |_| true).await;
    command(&fleet, Command::Pause).await;
    until_agents(&fleet, "paused", 1).await;
    fleet.at_control(Kind::Application, "agent").delete("guestbook", &DeleteParams::default()).await.unwrap();
    let _with_agent = fleet.start_next_principal().await;
    Fleet::until("the deletion that waits at the other principal", async || {
        let here = Some(([127, 0, 0, 1], 1).into());
        let peer = Peer { address: here, connected_to: here, ..Peer::default() };
        let request = Request::get("/api/cluster/preview").extension(peer).body(Body::empty()).unwrap();
        let answer = fleet.principal().operator_api(TrustedClients::Pod).oneshot(request).await.unwrap();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        let preview: Value = serde_json::from_slice(&body).unwrap();
        (preview["deletions"] == 1 && preview["agents"] == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pause_of_one_agent_survives_restarts() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let (there, here) =
        (fleet.at_control(Kind::Application, "agent"), fleet.at_cluster(Kind::Application, "agent"));
    fleet.create("agent", "guestbook").await;
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let map = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause", "reason": "disk"}});
    maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    until_agents(&fleet, "paused", 1).await;
    merge(&there, "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    fleet.kill_principal();
    fleet.kill_agent("agent");
    fleet.start_principal().await;
    fleet.start_agent("agent");
    until_agents(&fleet, "paused", 1).await;
    fleet.kill_principal();
    fleet.start_principal().await;
    until_agents(&fleet, "paused", 1).await;
    assert_eq!(revision(&here.get("guestbook").await.unwrap()), "main");
    maps.delete("tiphys-control", &DeleteParams::default()).await.unwrap();
    Fleet::until_is(&here, "guestbook", "the held change", |app| revision(app) == "v2").await;
}

#[tokio::test]
async fn command_from_clock_ahead_gets_time_of_server() {
    let maps: Api<ConfigMap> = Api::namespaced(Cluster::embedded().client(), "default");
    let (day, hour) = (std::time::Duration::from_hours(24), std::time::Duration::from_hours(1));
    let ahead = clock::now() + day;
    let pause = Record { until: Some(ahead + hour), ..Record::new(Command::Pause, ahead) };
    pause_log::append(&maps, pause, pause_log::Position::End).await.unwrap();
    let read = pause_log::list(&maps).await.unwrap().remove(0);
    assert!(read.is_paused(clock::now()) && !read.is_paused(clock::now() + 2 * hour), "{read:?}");
}

/// In virtual time, which passes only when nothing else is left to do.
#[tokio::test(start_paused = true)]
async fn newly_labelled_cluster_is_paused_without_timer() {
    let client = Cluster::embedded().client();
    let config = ControlPlaneConfig::new(client.clone(), "default");
    let (figures, stop) = (config.registry.clone(), CancellationToken::new());
    let pause = Record { selector: "env=prod".to_owned(), ..Record::new(Command::Pause, clock::now()) };
    pause_log::append(&Api::namespaced(client.clone(), "default"), pause, pause_log::Position::End)
        .await
        .unwrap();
    let plane = ControlPlane::start(config, Tasks::default(), stop).await.unwrap().unwrap();
    let subject = Subject { agent: AgentName::new("edge").unwrap(), mode: Mode::Managed };
    let _stream = plane.connect(&subject, None, None, futures::stream::pending()).unwrap();
    let secrets: Api<Secret> = Api::namespaced(client, "default");
    for (env, paused) in [("test", 0.0), ("prod", 1.0), ("test", 0.0)] {
        let labels = json!({
            "argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": "edge", "env": env,
        });
        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "edge", "labels": labels}});
        secrets.patch("edge", &PatchParams::apply("test"), &Patch::Apply(secret)).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert_eq!(
            figure(&figures, "tiphys_principal_agent_state", &[("command", "pause")]),
            paused,
            "{env}"
        );
    }
}
