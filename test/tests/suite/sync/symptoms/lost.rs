//! Changes that are lost, stuck or never sent.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::StreamExt as _;
use kube::ResourceExt as _;
use kube::api::{ListParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{EventKind, Kind, Mode, Target};
use tiphys_sync::session::codec;
use tiphys_sync::session::features::Features;
use tiphys_test::installation::Agent;
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Fleet, application, delete, merge, revision};
use crate::harness::raw_agent::Raw;

/// A connection that drops and acknowledges events about Applications while `lose` is true.
struct Lossy {
    inner: Grpc,
    lose: Arc<AtomicBool>,
    /// Resources whose events were dropped.
    lost: Arc<Mutex<BTreeSet<String>>>,
}

impl Link for Lossy {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let mut opened = self.inner.open(mode, offer, claims).await?;
        let (lose, lost) = (Arc::clone(&self.lose), Arc::clone(&self.lost));
        let answer = opened.outgoing.clone();
        opened.incoming = opened
            .incoming
            .filter_map(move |message| {
                let (lose, lost, answer) = (Arc::clone(&lose), Arc::clone(&lost), answer.clone());
                async move {
                    let event = codec::decode(message.clone().ok()?).ok();
                    match event {
                        Some(event)
                            if lose.load(Ordering::Relaxed) && event.target == Target::Application =>
                        {
                            answer.send(codec::encode(&event.ack()).unwrap()).await.unwrap();
                            lost.lock().unwrap().insert(event.resource_id);
                            None
                        }
                        _ => Some(message),
                    }
                }
            })
            .boxed();
        Ok(opened)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_events_are_repaired_without_reconnect() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.kill_agent("agent");
    let (lose, lost) = (Arc::new(AtomicBool::new(false)), Arc::default());
    let link =
        Lossy { inner: fleet.link(fleet.dial("agent")), lose: Arc::clone(&lose), lost: Arc::clone(&lost) };
    let config = fleet.agent_config(Mode::Managed, fleet.cluster("agent").client());
    let agent = Agent::start(config, link, CancellationToken::new());
    for name in ["kept", "doomed"] {
        fleet.create("agent", name).await;
        Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), name, "the copy", |_| true).await;
    }

    lose.store(true, Ordering::Relaxed);
    let there = fleet.at_control(Kind::Application, "agent");
    merge(&there, "kept", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    delete(&there, "doomed").await;
    fleet.create("agent", "new").await;
    // All three events are acknowledged, but the agent has not received them.
    Fleet::until("all lost", async || (lost.lock().unwrap().len() == 3).then_some(())).await;
    Fleet::until("all acknowledged", async || {
        fleet.principal().agents().iter().all(|agent| agent.outbox == 0).then_some(())
    })
    .await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    lose.store(false, Ordering::Relaxed);

    // The changes must arrive without a reconnect.
    Fleet::until_is(&here, "kept", "the change", |app| revision(app) == "v2").await;
    Fleet::until_is(&here, "new", "the new one", |_| true).await;
    Fleet::until_gone(&here, "doomed").await;
    assert!(fleet.figure("tiphys_principal_resync_repaired_total") >= 3);
    agent.task.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_status_is_repaired() {
    let fleet = Fleet::embedded(&["agent"]).await;
    fleet.create("agent", "app").await;
    let (here, there) =
        (fleet.at_cluster(Kind::Application, "agent"), fleet.at_control(Kind::Application, "agent"));
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
    let status = json!({"health": {"status": "Healthy"}});
    merge(&here, "app", json!({"status": status})).await;
    Fleet::until_is(&there, "app", "the status", |app| app.data["status"] == status).await;
    fleet.until_quiet().await;
    // Simulate a lost status: the control plane has another one.
    merge(&there, "app", json!({"status": {"health": {"status": "Unknown"}}})).await;
    Fleet::until_is(&there, "app", "the status again", |app| app.data["status"] == status).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_1000_queued_applications_all_arrive() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.until_quiet().await;
    fleet.kill_agent("agent");
    for n in 0..1_200 {
        fleet.create("agent", &format!("app-{n}")).await;
    }
    fleet.start_agent("agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    // Repeated lists of so many objects would take more CPU time than their delivery.
    for n in 0..1_200 {
        Fleet::until_is(&here, &format!("app-{n}"), "each copy", |_| true).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_started_during_agent_outage_runs_once() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.create("agent", "app").await;
    let (here, there) =
        (fleet.at_cluster(Kind::Application, "agent"), fleet.at_control(Kind::Application, "agent"));
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
    fleet.until_quiet().await;
    fleet.kill_agent("agent");
    merge(&there, "app", json!({"operation": {"sync": {"revision": "wanted"}}})).await;
    // Neither a later change of the spec nor a restart of the principal may drop the operation.
    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    fleet.kill_principal();
    fleet.start_principal().await;
    fleet.start_agent("agent");
    Fleet::until_is(&here, "app", "the operation", |app| {
        app.data["operation"]["sync"]["revision"] == "wanted" && revision(app) == "v2"
    })
    .await;
    // The operation runs once, even if both sides restart before its end is reported.
    fleet.kill_principal();
    fleet.kill_agent("agent");
    Fleet::operate(&here, "app", "Succeeded").await;
    fleet.start_principal().await;
    fleet.start_agent("agent");
    Fleet::until_is(&there, "app", "the request taken off", |app| app.data["operation"].is_null()).await;
    fleet.until_quiet().await;
    assert!(here.get("app").await.unwrap().data["operation"].is_null(), "it was started twice");
    // A second request for the same sync runs again.
    merge(&there, "app", json!({"operation": {"sync": {"revision": "wanted"}}})).await;
    Fleet::until_is(&here, "app", "the second operation", |app| !app.data["operation"].is_null()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_status_arrives_after_reconnect() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.create("agent", "app").await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
    fleet.kill_principal();
    let status = json!({"health": {"status": "Degraded"}});
    merge(&here, "app", json!({"status": status})).await;
    fleet.start_principal().await;
    let there = fleet.at_control(Kind::Application, "agent");
    Fleet::until_is(&there, "app", "the status", |app| app.data["status"] == status).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_use_latest_connection_of_agent() {
    let fleet = Fleet::embedded(&[]).await;
    crate::harness::fleet::create_namespace(&fleet.control.client(), "agent").await;
    // The first connection hangs, and its end is not noticed.
    let _half_open = Raw::connect(&fleet, "agent").await;
    let mut alive = Raw::connect(&fleet, "agent").await;
    fleet.create("agent", "app").await;
    let event =
        alive.hear(|event| event.target == Target::Application && event.kind == EventKind::Create).await;
    alive.ack(&event).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn oversized_application_does_not_block_others() {
    let fleet = Fleet::with_messages_of(&["agent"], 64 * 1024).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    let mut large = application("large", "main");
    large.data["spec"]["source"]["helm"] = json!({"values": "x".repeat(100 * 1024)});
    there.create(&PostParams::default(), &large).await.unwrap();
    for n in 0..5 {
        fleet.create("agent", &format!("small-{n}")).await;
        Fleet::until_is(&here, &format!("small-{n}"), "a small one", |_| true).await;
    }
    assert!(here.get_opt("large").await.unwrap().is_none());
    assert!(fleet.figure("principal_errors") >= 1, "nobody was told");
    // When it is small enough, it is sent.
    merge(&there, "large", json!({"spec": {"source": {"helm": null}}})).await;
    Fleet::until_is(&here, "large", "the large one, smaller", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_from_before_first_connection_arrive() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    fleet.kill_agent("agent");
    fleet.kill_principal();
    fleet.create("agent", "app").await;
    fleet
        .at_control(Kind::AppProject, "agent")
        .create(&PostParams::default(), &project("agent"))
        .await
        .unwrap();
    fleet.start_principal().await;
    fleet.start_agent("agent");
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), "app", "the app", |_| true).await;
    Fleet::until_is(&fleet.at_cluster(Kind::AppProject, "agent"), "shop", "the project", |_| true).await;
}

fn project(agent: &str) -> DynamicObject {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"destinations": [{"name": agent, "namespace": "*"}], "sourceNamespaces": [agent], "sourceRepos": ["*"]},
    }))
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_project_is_sent_to_connected_agents() {
    let fleet = Fleet::embedded(&["agent"]).await;
    fleet.until_quiet().await;
    let projects = fleet.at_control(Kind::AppProject, "agent");
    projects.create(&PostParams::default(), &project("elsewhere")).await.unwrap();
    merge(
        &projects,
        "shop",
        json!({"spec": {"destinations": [{"name": "agent", "namespace": "*"}], "sourceNamespaces": ["agent"]}}),
    )
    .await;
    Fleet::until_is(&fleet.at_cluster(Kind::AppProject, "agent"), "shop", "the project", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignored_resources_are_never_sent() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let label = json!({"argocd-agent.argoproj-labs.io/ignore-sync": "true"});
    let keys: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-gpg-keys-cm"}, "data": {"k": "v"},
    }))
    .unwrap();
    for (kind, mut object) in [
        (Kind::Application, application("app", "main")),
        (Kind::AppProject, project("agent")),
        (Kind::GpgKey, keys),
    ] {
        object.metadata.labels = Some(serde_json::from_value(label.clone()).unwrap());
        fleet.at_control(kind, "agent").create(&PostParams::default(), &object).await.unwrap();
    }
    for round in 0..3 {
        match round {
            0 => {}
            1 => {
                fleet.kill_agent("agent");
                fleet.start_agent("agent");
            }
            _ => {
                fleet.kill_principal();
                fleet.start_principal().await;
            }
        }
        // A wrongly sent resource would arrive before this one.
        let after = format!("after-{round}");
        fleet.create("agent", &after).await;
        Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), &after, "the next", |_| true).await;
        fleet.until_quiet().await;
        for (kind, name) in
            [(Kind::Application, "app"), (Kind::AppProject, "shop"), (Kind::GpgKey, "argocd-gpg-keys-cm")]
        {
            let copy = fleet.at_cluster(kind, "agent").get_opt(name).await.unwrap();
            assert!(copy.is_none(), "{kind} {name} was sent in round {round}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_sends_only_comparison() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    for n in 0..100 {
        fleet.create("agent", &format!("app-{n}")).await;
    }
    let here = fleet.at_cluster(Kind::Application, "agent");
    Fleet::until("all copies", async || {
        (here.list(&ListParams::default()).await.unwrap().items.len() == 100).then_some(())
    })
    .await;
    fleet.until_quiet().await;
    for side in ["principal", "agent"] {
        let before = [fleet.figure("principal_events_sent"), fleet.figure("principal_events_received")];
        let mut messages = if side == "principal" {
            fleet.kill_principal();
            fleet.start_principal().await;
            0
        } else {
            fleet.kill_agent("agent");
            fleet.start_agent("agent");
            before[0] + before[1]
        };
        let now = || fleet.figure("principal_events_sent") + fleet.figure("principal_events_received");
        let agents_too = messages + 2;
        Fleet::until("both have compared", async || (now() >= agents_too).then_some(())).await;
        fleet.until_quiet().await;
        messages = now() - messages;
        // The counter excludes acknowledgements. On a slow machine, another comparison may have begun.
        assert!(messages < 20, "restart of the {side}: {messages} messages besides acknowledgements");
        assert_eq!(fleet.figure("tiphys_principal_resync_repaired_total"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gpg_keys_reach_all_managed_agents() {
    let fleet = Fleet::embedded(&["one", "two"]).await;
    let keys: DynamicObject = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-gpg-keys-cm"}, "data": {"k": "v"},
    }))
    .unwrap();
    // Argo CD has already created an empty ConfigMap there.
    let mut empty = keys.clone();
    empty.data["data"] = Value::Null;
    fleet.at_cluster(Kind::GpgKey, "two").create(&PostParams::default(), &empty).await.unwrap();
    let there = fleet.at_control(Kind::GpgKey, "one");
    there.create(&PostParams::default(), &keys).await.unwrap();
    for agent in ["one", "two"] {
        let here = fleet.at_cluster(Kind::GpgKey, agent);
        Fleet::until_is(&here, "argocd-gpg-keys-cm", "the keys", |map| map.data["data"]["k"] == "v").await;
        merge(&here, "argocd-gpg-keys-cm", json!({"data": {"evil": "key"}})).await;
        Fleet::until_is(&here, "argocd-gpg-keys-cm", "the edit undone", |map| {
            map.data["data"].get("evil").is_none()
        })
        .await;
    }
    merge(&there, "argocd-gpg-keys-cm", json!({"data": {"k": null, "l": "w"}})).await;
    for agent in ["one", "two"] {
        let here = fleet.at_cluster(Kind::GpgKey, agent);
        let map =
            Fleet::until_is(&here, "argocd-gpg-keys-cm", "the change", |map| map.data["data"]["l"] == "w")
                .await;
        assert!(map.data["data"].get("k").is_none());
        assert!(map.annotations().contains_key("argocd.argoproj.io/source-uid"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frequent_status_changes_are_combined() {
    let mut fleet = Fleet::autonomous(&["edge"]).await;
    fleet.kill_agent("edge");
    fleet.buffer_interval = Some(std::time::Duration::from_secs(1));
    fleet.start_agent("edge");
    let here = fleet.at_cluster(Kind::Application, "edge");
    let there = fleet.at_control(Kind::Application, "edge");
    here.create(&PostParams::default(), &application("busy", "main")).await.unwrap();
    Fleet::until_is(&there, "busy", "it to be shown", |_| true).await;
    fleet.until_quiet().await;
    let before = fleet.figure("principal_events_received");
    for n in 0..50 {
        let health = json!({"status": "Progressing", "message": format!("{n}")});
        merge(&here, "busy", json!({"status": {"health": health}})).await;
    }
    Fleet::until_is(&there, "busy", "the newest", |app| app.data["status"]["health"]["message"] == "49")
        .await;
    let messages = fleet.figure("principal_events_received") - before;
    assert!(messages < 10, "{messages} messages for 50 changes");
}
