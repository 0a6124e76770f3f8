//! Malicious, faulty and slow peers: they get error responses, and do not affect other agents.

use std::time::Duration;

use futures::StreamExt as _;
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_core::security::token::{Issuer, Subject};
use tiphys_model::event::{Payload, REFUSED};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Event, EventKind, Kind, Mode, Target};
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_proto::version::VersionRequest;
use tiphys_proto::version::version_client::VersionClient;
use tiphys_sync::session::codec;
use tonic::Code;

use crate::harness::fleet::{Fleet, merge};
use crate::harness::raw_agent::{Raw, channel, token, with_token};

fn status_update(namespace: &str, name: &str, source_uid: &str) -> Event {
    let mut event = Event::request(
        Target::Application,
        EventKind::StatusUpdate,
        Payload::Object(
            serde_json::from_value(json!({
                "metadata": {"name": name, "namespace": namespace,
                    "annotations": {"argocd.argoproj.io/source-uid": source_uid}},
                "status": {"sync": {"status": "Forged"}},
            }))
            .unwrap(),
        ),
    );
    event.sent_at = Some(clock::now());
    event
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_cannot_change_resources_of_others() {
    let fleet = Fleet::embedded(&["victim"]).await;
    let victim = fleet.create("victim", "target").await;
    let mut liar = Raw::connect(&fleet, "liar").await;
    let before = fleet.at_control(Kind::Application, "victim").get("target").await.unwrap();
    for namespace in ["victim", "../victim", "", "kube-system"] {
        for kind in [EventKind::StatusUpdate, EventKind::Delete, EventKind::SpecUpdate, EventKind::Create] {
            let mut event = status_update(namespace, "target", &victim.metadata.uid.clone().unwrap());
            event.kind = kind;
            liar.say(&event).await;
            liar.hear_ack(&event.id).await;
        }
    }
    // Only the control plane owns projects.
    let mut project = status_update("victim", "default", "x");
    project.target = Target::AppProject;
    project.kind = EventKind::Create;
    liar.say(&project).await;
    assert!(liar.hear_ack(&project.id).await.extensions.contains_key(REFUSED));

    let after = fleet.at_control(Kind::Application, "victim").get("target").await.unwrap();
    assert_eq!(
        after.metadata.resource_version, before.metadata.resource_version,
        "a foreign application was touched"
    );
    let projects = fleet.at_control(Kind::AppProject, "victim").list(&Default::default()).await.unwrap();
    assert!(projects.items.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_receives_only_its_own_applications() {
    let fleet = Fleet::embedded(&["victim"]).await;
    let secret = fleet.create("victim", "secret").await;
    crate::harness::fleet::create_namespace(&fleet.control.client(), "liar").await;
    let mut liar = Raw::connect(&fleet, "liar").await;
    // It claims to have another agent's application, and requests all resources.
    for (kind, payload) in [
        (
            EventKind::RequestUpdate,
            json!({"name": "secret", "namespace": "victim", "uid": secret.metadata.uid, "kind": "Application", "checksum": ""}),
        ),
        (EventKind::RequestSyncedResourceList, json!({"checksum": "AAAA"})),
    ] {
        let event = Event::request(Target::ResourceResync, kind, Payload::Document(payload));
        liar.say(&event).await;
        liar.hear_ack(&event.id).await;
    }
    Fleet::until("its claim in the figures", async || {
        (fleet.gauge("tiphys_principal_held_deletions") == 1).then_some(())
    })
    .await;
    // The first application that it receives is its own.
    fleet.create("liar", "own").await;
    let first = liar.hear(|event| event.target == Target::Application).await;
    let Payload::Object(object) = &first.payload else { panic!("not an object: {first:?}") };
    assert_eq!((object.namespace(), object.name()), ("liar", "own"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_event_is_refused_and_stream_continues() {
    let fleet = Fleet::embedded(&[]).await;
    let mut agent = Raw::connect(&fleet, "clumsy").await;
    let good = Event::request(Target::Heartbeat, EventKind::Ping, Payload::Empty);
    for garbage in ["", "{", "[]", "null", "{\"metadata\": 7}", &"[".repeat(100_000)] {
        let mut message = codec::encode(&status_update("clumsy", "a", "b")).unwrap();
        let event = message.event.as_mut().unwrap();
        event.data =
            Some(tiphys_proto::cloudevents::cloud_event::Data::BinaryData(garbage.as_bytes().to_vec()));
        let id = codec::decode(message.clone()).unwrap_err().ack.unwrap().id;
        agent.say.send(message).await.unwrap();
        let ack = agent.hear_ack(&id).await;
        assert!(ack.extensions.contains_key(REFUSED), "{garbage:.20}");
    }
    agent.say.send(WireEvent { event: None }).await.unwrap();
    agent.say(&good).await;
    agent.hear_ack(&good.id).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_stream_replaces_old_one_at_once() {
    let fleet = Fleet::embedded(&[]).await;
    let mut old = Raw::connect(&fleet, "twice").await;
    let mut new = Raw::connect(&fleet, "twice").await;
    let ping = Event::request(Target::Heartbeat, EventKind::Ping, Payload::Empty);
    new.say(&ping).await;
    new.hear_ack(&ping.id).await;
    let ended = async { while let Some(Ok(_)) = old.hear.next().await {} };
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("the old stream was left open");
    let status = fleet.principal().agents();
    assert!(status.iter().any(|agent| agent.name.as_str() == "twice" && agent.connected_since.is_some()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn updates_for_slow_agent_share_one_entry() {
    let fleet = Fleet::embedded(&[]).await;
    crate::harness::fleet::create_namespace(&fleet.control.client(), "slow").await;
    let mut slow = Raw::connect(&fleet, "slow").await;
    fleet.create("slow", "busy").await;
    let first = slow.hear(|event| event.target == Target::Application).await;
    let there = fleet.at_control(Kind::Application, "slow");
    for n in 0..1_000 {
        merge(&there, "busy", json!({"spec": {"source": {"targetRevision": format!("r{n}")}}})).await;
        // The principal ends the stream of an agent that is silent for 100 seconds, and a busy machine may need that long.
        if n % 100 == 0 {
            slow.say(&Event::request(Target::Heartbeat, EventKind::Ping, Payload::Empty)).await;
        }
    }
    let outbox = |fleet: &Fleet| fleet.principal().agents()[0].outbox;
    // The request for a resync and the pauses are also unacknowledged.
    assert!(outbox(&fleet) <= 3, "{} entries", outbox(&fleet));
    slow.ack(&first).await;
    // Versions that were sent again meanwhile must be acknowledged before newer ones follow.
    loop {
        let update = slow.hear(|event| event.target == Target::Application).await;
        slow.ack(&update).await;
        let Payload::Object(object) = &update.payload else { continue };
        if object.data["spec"]["source"]["targetRevision"] == "r999" {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_of_other_agent_is_refused() {
    let fleet = Fleet::embedded(&[]).await;
    let bob = token(&channel(&fleet, "bob").await, Mode::Managed).await;
    let alice = channel(&fleet, "alice").await;
    let refused =
        VersionClient::new(alice.clone()).version(with_token(VersionRequest {}, &bob)).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert!(refused.message().contains("alice") && refused.message().contains("bob"), "{refused}");
    let empty = futures::stream::pending::<WireEvent>();
    let refused = EventStreamClient::new(alice).subscribe(with_token(empty, &bob)).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_token_is_refused_with_reason() {
    let fleet = Fleet::embedded(&[]).await;
    let channel = channel(&fleet, "alice").await;
    let subject = Subject { agent: AgentName::new("alice").unwrap(), mode: Mode::Managed };
    let long_ago = clock::now() - jiff::SignedDuration::from_hours(48);
    let expired = fleet.issuer.issue(&subject, long_ago).unwrap().access;
    let pair = fleet.issuer.issue(&subject, clock::now()).unwrap();
    let foreign = Issuer::generate(2048).unwrap().0.issue(&subject, clock::now()).unwrap().access;
    for (token, word) in [
        (expired.as_str(), "expired"),
        (foreign.as_str(), "signature"),
        (pair.refresh.as_deref().unwrap(), "refresh"),
        ("garbage", "token"),
    ] {
        let refused = VersionClient::new(channel.clone())
            .version(with_token(VersionRequest {}, token))
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert!(refused.message().contains(word), "{word}: {refused}");
    }
    let refused = VersionClient::new(channel).version(VersionRequest {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
}
