//! Watches that lag or miss changes.

use std::sync::Arc;

use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_kube::informer::{Stores, WatchOptions};
use tiphys_model::argocd::annotation;
use tiphys_model::cluster_claims::{self, ClusterClaims};
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_rules::sync::mirror::{Deletion, Desired};
use tiphys_sync::reconciler::Reconciler;
use tiphys_test::installation::resources;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::valve::{Traffic, Valve};
use super::{AGENT, APP, applications, create, create_project, is_about, prepare};
use crate::harness::fleet::{Cluster, Fleet, application, delete, merge};
use crate::harness::raw_agent::{Raw, channel, token, with_token};

fn key() -> ResourceKey {
    ResourceKey::new(Kind::Application, "default", APP)
}

fn copy() -> DynamicObject {
    let mut copy = application(APP, "main").within("default");
    copy.annotations_mut().insert(annotation::SOURCE_UID.to_owned(), "original".to_owned());
    copy
}

/// A reconciler that has read its first list, and whose watch reports nothing.
async fn without_watch() -> (Reconciler, Api<DynamicObject>) {
    let (cluster, valve) = (Cluster::embedded(), Valve::default());
    valve.close();
    let client = valve.connect(&cluster, Traffic::WatchOf("applications"))();
    let options =
        WatchOptions { namespace: "default", applications: Some("default"), labels: None, catalog: false };
    let (stores, informers) = Stores::watch(&client, options);
    let informer = informers.into_iter().find(|it| it.store().kind() == Kind::Application).unwrap();
    tokio::spawn(informer.run(CancellationToken::new(), |_| {}));
    stores.relisted.notified().await;
    let mut reconciler = crate::sync::spec::refusals::reconciler(client.clone());
    reconciler.stores = stores;
    (reconciler, resources(&client, Kind::Application, Some("default")))
}

async fn list_and_reconcile(reconciler: &Reconciler, until: impl Future) {
    reconciler.stores.applications().request_list();
    tokio::select! {
        () = reconciler.run(CancellationToken::new(), |_, _| true, |_, _, _| {}, |_, _| {}) => unreachable!(),
        _ = until => {}
    }
}

#[tokio::test(start_paused = true)]
async fn copy_created_and_deleted_without_watch_is_restored() {
    // The store lacks the write if its answer was lost.
    for is_in_store in [true, false] {
        let (reconciler, api) = without_watch().await;
        let wanted: Object = serde_json::from_value(json!(copy())).unwrap();
        reconciler.mirror.lock().accept(key(), Desired::Present(Arc::new(wanted)));
        if is_in_store {
            reconciler.reconcile(&key()).await.unwrap();
        } else {
            api.create(&PostParams::default(), &copy()).await.unwrap();
        }
        assert_eq!(reconciler.stores.applications().get(&key()).is_some(), is_in_store);
        delete(&api, APP).await;
        list_and_reconcile(&reconciler, Fleet::until_is(&api, APP, "the copy again", |_| true)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_copy_back_from_backup_is_deleted_again() {
    let (reconciler, api) = without_watch().await;
    let deletion = Deletion::keeping_workload(SourceUid("original".to_owned()));
    reconciler.mirror.lock().accept(key(), Desired::Absent(deletion));
    api.create(&PostParams::default(), &copy()).await.unwrap();
    list_and_reconcile(&reconciler, Fleet::until_gone(&api, APP)).await;
}

/// Starts a principal that learns of changes to these resources only by a list.
async fn start_lagging_principal(fleet: &mut Fleet, plural: &'static str) {
    let valve = Valve::default();
    valve.close();
    fleet.as_principal = Some(valve.connect(&fleet.control, Traffic::WatchOf(plural)));
    fleet.start_principal().await;
}

/// Like argocd-agent, an agent that has just started cannot name the newest change that it was told of.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_principal_sends_no_deleted_application() {
    let mut fleet = prepare(Mode::Managed).await;
    let (cluster, control) = applications(&fleet);
    create(&control, APP).await;
    start_lagging_principal(&mut fleet, "applications").await;
    delete(&control, APP).await;
    create(&control, "next").await;
    fleet.start_agent(AGENT);
    let first = Fleet::until("a copy", async || cluster.list(&Default::default()).await.ok()?.items.pop());
    assert_eq!(first.await.name_any(), "next");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_principal_sends_no_older_project() {
    let mut fleet = prepare(Mode::Managed).await;
    let projects = fleet.at_control(Kind::AppProject, AGENT);
    create_project(&projects, json!({"name": "team"})).await;
    start_lagging_principal(&mut fleet, "appprojects").await;
    // The agent has this change from another principal.
    let newer = merge(&projects, "team", json!({"spec": {"description": "newer"}})).await;
    let newest = [(Kind::AppProject, newer.resource_version().unwrap().parse().unwrap())].into();
    let claims = ClusterClaims::default().with_newest_changes(&newest).to_metadata();
    let channel = channel(&fleet, AGENT).await;
    let token = token(&channel, Mode::Managed).await;
    let mut agent = Fleet::until("a session", async || {
        let (say, mut said) = mpsc::channel(1);
        let mut request =
            with_token(futures::stream::poll_fn(move |context| said.poll_recv(context)), &token);
        request.metadata_mut().insert(cluster_claims::METADATA_KEY, claims.parse().unwrap());
        let response = EventStreamClient::new(channel.clone()).subscribe(request).await.ok()?;
        Some(Raw { say, hear: response.into_inner() })
    })
    .await;
    let Payload::Object(sent) = agent.hear(|event| is_about(event, "team")).await.payload else { panic!() };
    assert_eq!(sent.at(&["spec", "description"]), Some(&json!("newer")));
}
