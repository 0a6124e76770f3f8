//! Statuses that cross a user's request on the stream.

use kube::ResourceExt as _;
use kube::api::Api;
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Mode, Object, Payload, Target};
use tiphys_sync::session::features::Features;

use crate::harness::fleet::{Fleet, merge};
use crate::harness::raw_agent::Raw;

const APP: &str = "shop";

/// An agent that the test plays, with one Application.
struct Stage {
    _fleet: Fleet,
    agent: Raw,
    control: Api<DynamicObject>,
    /// The Application on the cluster.
    local: Object,
}

impl Stage {
    async fn new(mode: Mode, features: Option<Features>) -> Self {
        let mut fleet = Fleet::embedded(&["edge"]).await;
        fleet.kill_agent("edge");
        fleet.kill_principal();
        fleet.start_principal().await;
        let mut local: Object =
            serde_json::from_value(json!(crate::harness::fleet::application(APP, "main"))).unwrap();
        local.metadata.uid = Some("on-cluster".to_owned());
        local.annotate("note", "argocd-agent refreshes only Applications with an annotation");
        let agent = Raw::connect_as(&fleet, "edge", mode, features).await;
        let control = fleet.at_control(Kind::Application, "edge");
        if mode == Mode::Managed {
            local.annotate(annotation::SOURCE_UID, fleet.create("edge", APP).await.uid().unwrap());
        }
        let mut stage = Self { _fleet: fleet, agent, control, local };
        stage.report("first", Value::Null).await;
        stage
    }

    fn status(&self, revision: &str, operation_state: Value) -> Event {
        let mut local = self.local.clone();
        let mut status = json!({"sync": {"status": "Synced", "revision": revision}});
        if !operation_state.is_null() {
            status["operationState"] = operation_state;
        }
        local.set_field("status", Some(status));
        let kind = if local.source_uid().is_some() { EventKind::StatusUpdate } else { EventKind::SpecUpdate };
        Event::request(Target::Application, kind, Payload::Object(Box::new(local)))
    }

    /// Returns the Application at the control plane after the status.
    async fn report(&mut self, revision: &str, operation_state: Value) -> DynamicObject {
        let status = self.status(revision, operation_state);
        self.agent.say(&status).await;
        self.agent.hear_ack(&status.id).await;
        self.control.get(APP).await.unwrap()
    }

    /// Acknowledges events about the Application up to the first that satisfies `is_it`, and returns that one.
    async fn receive(&mut self, is_it: impl Fn(&Object) -> bool) -> (Event, Object) {
        loop {
            let event = self.agent.hear(|event| event.target == Target::Application).await;
            match event.payload.clone() {
                Payload::Object(object) if is_it(&object) => return (event, *object),
                _ => self.agent.ack(&event).await,
            }
        }
    }

    /// Sends several statuses and then the acknowledgement, which overtakes them in the principal's inbox.
    async fn cross(&mut self, request: &Event, operation_state: &Value) -> DynamicObject {
        let statuses = ["a", "b", "c"].map(|revision| self.status(revision, operation_state.clone()));
        for status in &statuses {
            self.agent.say(status).await;
        }
        self.agent.ack(request).await;
        self.agent.hear_ack(&statuses[2].id).await;
        self.control.get(APP).await.unwrap()
    }
}

fn peers() -> impl Iterator<Item = (Mode, Option<Features>)> {
    [Mode::Managed, Mode::Autonomous]
        .into_iter()
        .flat_map(|mode| [(mode, Some(Features::all())), (mode, None)])
}

fn has_refresh(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crossing_status_ends_no_refresh() {
    for (mode, features) in peers() {
        let mut stage = Stage::new(mode, features.clone()).await;
        merge(&stage.control, APP, json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}}))
            .await;
        let (request, _) = stage.receive(has_refresh).await;
        let shown = stage.cross(&request, &Value::Null).await;
        assert_eq!(shown.data["status"]["sync"]["revision"], "c");
        assert!(shown.annotations().contains_key(annotation::REFRESH), "{mode} {features:?}");
        if (mode, &features) == (Mode::Managed, &None) {
            // That may have been its last status, and it cannot be asked for another.
            let (repeated, _) = stage.receive(has_refresh).await;
            stage.agent.ack(&repeated).await;
        }
        let shown = stage.report("refreshed", Value::Null).await;
        assert!(!shown.annotations().contains_key(annotation::REFRESH), "{mode} {features:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crossing_status_ends_no_sync() {
    let state = |operation: &Value, phase| json!({"operation": operation, "phase": phase, "startedAt": "2026-01-01T00:00:00Z"});
    for (mode, features) in peers() {
        let mut stage = Stage::new(mode, features.clone()).await;
        let earlier = state(&json!({"sync": {"revision": "good"}}), "Succeeded");
        stage.report("good", earlier.clone()).await;
        let sync = json!({"operation": {"sync": {"revision": "bad"}}, "status": {"operationState": null}});
        merge(&stage.control, APP, sync).await;
        let (request, sent) = stage.receive(|application| application.field("operation").is_some()).await;
        let shown = stage.cross(&request, &earlier).await;
        assert_eq!(shown.data["operation"]["sync"]["revision"], "bad", "{mode} {features:?}");
        assert_eq!(shown.data["status"]["operationState"], Value::Null, "{mode} {features:?}");
        let shown = stage.report("bad", state(sent.field("operation").unwrap(), "Failed")).await;
        assert_eq!(shown.data["operation"], Value::Null);
        assert_eq!(shown.data["status"]["operationState"]["phase"], "Failed");
    }
}
