//! Syncs that are requested at a bad moment.

use futures::StreamExt as _;
use kube::ResourceExt as _;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::argocd::annotation;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Mode, Target};
use tiphys_rules::sync::operations::assign_id;
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::session::codec;
use tiphys_sync::session::features::Features;
use tiphys_test::installation::Agent;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::valve::{Traffic, Valve};
use super::{AGENT, APP, FOREIGN, applications, create, is_about, prepare};
use crate::harness::fleet::{Fleet, delete, merge};
use crate::harness::raw_agent::Raw;

fn sync(revision: &str) -> Value {
    json!({"operation": {"sync": {"revision": revision}}})
}

/// Counts the events that ask the agent to start an operation.
struct CountingLink(Grpc, watch::Sender<usize>);

impl Link for CountingLink {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let (mut opened, count) = (self.0.open(mode, offer, claims).await?, self.1.clone());
        let counted = opened.incoming.inspect(move |message| {
            let event = message.clone().ok().and_then(|message| codec::decode(message).ok());
            if event.is_some_and(|event| event.kind == EventKind::SetOperation) {
                count.send_modify(|count| *count += 1);
            }
        });
        opened.incoming = counted.boxed();
        Ok(opened)
    }
}

/// Starts principal and agent, and waits for the copy of [`APP`]. `valve` is in the agent's watch.
async fn start(valve: &Valve) -> (Fleet, Agent, watch::Receiver<usize>) {
    let mut fleet = prepare(Mode::Managed).await;
    fleet.start_principal().await;
    let client = valve.connect(fleet.cluster(AGENT), Traffic::WatchOf("applications"))();
    let (count, requests) = watch::channel(0);
    let link = CountingLink(fleet.link(fleet.dial(AGENT)), count);
    let agent = Agent::start(fleet.agent_config(Mode::Managed, client), link, CancellationToken::new());
    let (cluster, control) = applications(&fleet);
    create(&control, APP).await;
    Fleet::until_is(&cluster, APP, "the copy", |_| true).await;
    (fleet, agent, requests)
}

/// The principal repeats a request only if the agent has neither carried it out nor refused it.
async fn until_repeated(requests: &watch::Receiver<usize>) {
    Fleet::until("the repetition of the request", async || (*requests.borrow() > 1).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_of_deleting_copy_waits_for_its_replacement() {
    let (mut fleet, agent, requests) = start(&Valve::default()).await;
    let (cluster, control) = applications(&fleet);
    let old = merge(&cluster, APP, json!({"metadata": {"finalizers": [FOREIGN]}})).await;
    delete(&cluster, APP).await;
    merge(&control, APP, sync("requested")).await;
    until_repeated(&requests).await;
    merge(&cluster, APP, json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_is(&cluster, APP, "the next copy", |copy| copy.uid() != old.uid()).await;
    // A new session gets the request without the backoff.
    agent.task.stop().await.unwrap();
    fleet.start_agent(AGENT);
    Fleet::until_is(&cluster, APP, "the sync", |copy| !copy.data["operation"].is_null()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_waits_for_running_one_that_watch_has_missed() {
    let valve = Valve::default();
    let (fleet, _agent, requests) = start(&valve).await;
    let (cluster, control) = applications(&fleet);
    valve.close();
    merge(&cluster, APP, sync("automated")).await;
    Fleet::operate(&cluster, APP, "Running").await;
    merge(&control, APP, sync("requested")).await;
    until_repeated(&requests).await;
    assert_eq!(cluster.get(APP).await.unwrap().data["operation"]["sync"]["revision"], "automated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_sync_refreshes_only_when_its_way_is_free() {
    let (fleet, _agent, requests) = start(&Valve::default()).await;
    let (cluster, control) = applications(&fleet);
    merge(&control, APP, json!({"spec": {"syncPolicy": {"automated": {}}}})).await;
    Fleet::until_is(&cluster, APP, "automated sync", |copy| !copy.data["spec"]["syncPolicy"].is_null()).await;
    merge(&cluster, APP, sync("automated")).await;
    Fleet::operate(&cluster, APP, "Running").await;
    Fleet::until_is(&control, APP, "the running sync", |app| !app.data["status"].is_null()).await;
    merge(&control, APP, sync("requested")).await;
    until_repeated(&requests).await;

    // The agent handles this edit after the repeated request.
    merge(&control, APP, json!({"metadata": {"labels": {"team": "red"}}})).await;
    let copy = Fleet::until_is(&cluster, APP, "the edit", |copy| copy.labels()["team"] == "red").await;
    assert!(!copy.annotations().contains_key(annotation::REFRESH));

    Fleet::operate(&cluster, APP, "Succeeded").await;
    Fleet::until_is(&cluster, APP, "the refresh", |copy| {
        copy.annotations().contains_key(annotation::REFRESH)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_never_runs_with_an_edit_made_on_the_cluster() {
    let valve = Valve::default();
    let (fleet, _agent, _) = start(&valve).await;
    let (cluster, control) = applications(&fleet);
    let wanted = cluster.get(APP).await.unwrap().data["spec"].clone();
    valve.close();
    merge(&cluster, APP, json!({"spec": {"destination": {"namespace": "elsewhere"}}})).await;
    merge(&control, APP, sync("requested")).await;
    let copy = Fleet::until_is(&cluster, APP, "the sync", |copy| !copy.data["operation"].is_null()).await;
    assert_eq!(copy.data["spec"], wanted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_requested_during_write_of_older_status_stays() {
    let (mut fleet, valve) = (prepare(Mode::Managed).await, Valve::default());
    fleet.as_principal = Some(valve.connect(&fleet.control, Traffic::Writes));
    fleet.start_principal().await;
    let (_, control) = applications(&fleet);
    let mut agent = Raw::connect(&fleet, AGENT).await;
    let original = create(&control, APP).await;
    let created = agent.hear(|event| is_about(event, APP)).await;
    agent.ack(&created).await;
    merge(&control, APP, json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}})).await;
    let refresh = agent.hear(|event| is_about(event, APP) && event.id != created.id).await;

    agent.ack(&refresh).await;
    valve.close();
    let copy = json!({
        "metadata": {"name": APP, "uid": "copy", "annotations": {annotation::SOURCE_UID: original.uid()}},
        "status": {"health": {"status": "Healthy"}},
    });
    let status = Payload::Object(serde_json::from_value(copy).unwrap());
    agent.say(&Event::request(Target::Application, EventKind::StatusUpdate, status)).await;
    let written = || {
        Fleet::until_is(&control, APP, "the status", |app| {
            app.data["status"]["health"]["status"] == "Healthy"
        })
    };
    valve.until_waited_for().await;

    // Another principal has given the sync its ID. Without a status, the end of the write can be seen.
    let request = json!({"metadata": {"name": APP}, "operation": {"sync": {"revision": "requested"}}});
    let Decision::Replace(named) = assign_id(&serde_json::from_value(request).unwrap(), None, "id") else {
        panic!("the sync got no ID")
    };
    merge(&control, APP, json!({"operation": named.field("operation"), "status": null})).await;
    agent.hear(|event| is_about(event, APP) && event.id != refresh.id).await;
    valve.open();
    assert_eq!(written().await.data["operation"]["sync"]["revision"], "requested");
}
