//! Faults that the simulation has found. Each test forces the order of events that showed one.

mod deletions;
mod operations;
mod valve;
mod watches;

use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, Kind, Mode};

use crate::harness::fleet::{Cluster, Fleet, application, create_namespace};

const AGENT: &str = "edge";
const APP: &str = "shop";
/// A finalizer of another operator.
const FOREIGN: &str = "example.com/keep";

/// A fleet of one agent that is not started yet. It compares only at connect, so that no resync hides a fault.
async fn prepare(mode: Mode) -> Fleet {
    let clusters = [(AGENT.to_owned(), Cluster::embedded())].into();
    let autonomous = (mode == Mode::Autonomous).then_some(AGENT);
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, autonomous.as_slice(), 16 << 20).await;
    fleet.resync_interval = None;
    create_namespace(&fleet.control.client(), AGENT).await;
    fleet
}

/// APIs for Applications on the cluster and at the control plane.
fn applications(fleet: &Fleet) -> (Api<DynamicObject>, Api<DynamicObject>) {
    (fleet.at_cluster(Kind::Application, AGENT), fleet.at_control(Kind::Application, AGENT))
}

async fn create(api: &Api<DynamicObject>, name: &str) -> DynamicObject {
    api.create(&PostParams::default(), &application(name, "main")).await.unwrap()
}

/// Creates an AppProject for the agent.
async fn create_project(api: &Api<DynamicObject>, metadata: Value) {
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": metadata,
        "spec": {"destinations": [{"name": AGENT, "namespace": "*"}], "sourceNamespaces": [AGENT]},
    });
    api.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
}

fn is_about(event: &Event, name: &str) -> bool {
    !event.is_ack() && matches!(&event.payload, Payload::Object(object) if object.name() == name)
}
