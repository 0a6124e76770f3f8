//! An API server is restored from an older state while its clients keep running.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use http::{Request, Response};
use http_body_util::{BodyStream, StreamBody};
use kube::api::{Api, PostParams};
use kube::client::Body;
use kube::core::DynamicObject;
use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;
use tiphys_admin::held_deletions;
use tiphys_apiserver::ApiServer;
use tiphys_kube::informer::{Change, Informer, Scope};
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_model::object::ObjectExt as _;
use tiphys_test::installation::{resources, with_definitions};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service as _, service_fn};

use crate::harness::fleet::{Cluster, Fleet, application, delete, merge, revision};

/// An API server with its state on disk. Its clients stay the same after a restore.
#[derive(Clone)]
struct Restorable {
    folder: Arc<TempDir>,
    /// The running server, and a token that breaks its connections.
    running: Arc<Mutex<(ApiServer, CancellationToken)>>,
}

impl Restorable {
    async fn start() -> Self {
        let folder = TempDir::new().unwrap();
        let server = ApiServer::open(with_definitions(), folder.path().join("state")).await.unwrap();
        let running = Arc::new(Mutex::new((server, CancellationToken::new())));
        Self { folder: Arc::new(folder), running }
    }

    fn server(&self) -> ApiServer {
        self.running.lock().0.clone()
    }

    /// Life goes on after the backup. If only a few resource versions were lost, the writes of a client that has
    /// reconnected could make up for them before another one compares, which then notices the restore a minute later.
    async fn back_up(&self) {
        std::fs::copy(self.folder.path().join("state"), self.folder.path().join("backup")).unwrap();
        let server = self.server();
        write_until(&server, server.revision() + 100).await;
    }

    /// A new server with the state of the backup. `replace` makes clients use it.
    async fn restored(&self) -> ApiServer {
        ApiServer::open(with_definitions(), self.folder.path().join("backup")).await.unwrap()
    }

    /// Breaks all connections, and serves existing clients from `server`.
    fn replace(&self, server: ApiServer) {
        let (_, connections) =
            std::mem::replace(&mut *self.running.lock(), (server, CancellationToken::new()));
        connections.cancel();
    }

    /// A client that survives `replace`. Like with kube-apiserver, a watch from a future version gets no events.
    fn client(&self) -> kube::Client {
        let running = Arc::clone(&self.running);
        let service = service_fn(move |request: Request<Body>| {
            let (server, broken) = running.lock().clone();
            async move {
                let answer = if is_from_the_future(&request, server.revision()) {
                    let silence =
                        futures::stream::pending().take_until(tokio::time::sleep(Duration::from_secs(30)));
                    Response::new(silence.boxed())
                } else {
                    server.service().call(request).await?.map(|body| BodyStream::new(body).boxed())
                };
                Ok::<_, BoxError>(answer.map(|frames| {
                    let frames = frames.map(|frame| frame.map_err(BoxError::from));
                    StreamBody::new(frames.take_until(broken.cancelled_owned()))
                }))
            }
        });
        kube::Client::new(service, "default")
    }

    fn applications(&self, namespace: &str) -> Api<DynamicObject> {
        resources(&self.client(), Kind::Application, Some(namespace))
    }
}

fn is_from_the_future(request: &Request<Body>, current: u64) -> bool {
    let query: Vec<&str> = request.uri().query().unwrap_or_default().split('&').collect();
    let version = query.iter().find_map(|part| part.strip_prefix("resourceVersion=")?.parse::<u64>().ok());
    query.contains(&"watch=true") && version.is_some_and(|version| version > current)
}

/// Writes ConfigMaps until the server's resource version is above `version`.
async fn write_until(server: &ApiServer, version: u64) {
    let maps: Api<k8s_openapi::api::core::v1::ConfigMap> = Api::default_namespaced(server.client());
    while server.revision() <= version {
        let map = json!({"metadata": {"generateName": "busy-"}});
        maps.create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
    }
}

async fn create(api: &Api<DynamicObject>, name: &str) {
    api.create(&PostParams::default(), &application(name, "one")).await.unwrap();
}

fn to_revision(revision: &str) -> serde_json::Value {
    json!({"spec": {"source": {"targetRevision": revision}}})
}

/// Runs an informer on a server that is restored to a backup. `meanwhile` writes to the restored server first.
async fn check_informer(meanwhile: impl AsyncFnOnce(&ApiServer, u64)) {
    let cluster = Restorable::start().await;
    let api = cluster.applications("default");
    for name in ["changed", "deleted"] {
        create(&api, name).await;
    }
    cluster.back_up().await;
    let scope = Scope { kind: Kind::Application, namespace: None, labels: None, fields: None };
    let informer = Informer::new(&cluster.client(), scope);
    let store = informer.store();
    let (sender, mut changes) = mpsc::unbounded_channel();
    let stop = CancellationToken::new();
    let running = tokio::spawn(informer.run(stop.clone(), move |change| {
        let (what, object) = match &change {
            Change::Applied { new, .. } => ("applied", new),
            Change::Deleted(last) => ("gone", last),
        };
        let revision = object.data["spec"]["source"]["targetRevision"].as_str().unwrap();
        _ = sender.send(format!("{what} {} {revision}", object.name()));
    }));
    let mut told = async |number: usize| {
        let mut told = Vec::new();
        while told.len() < number {
            let change = tokio::time::timeout(Duration::from_secs(20), changes.recv()).await;
            told.push(change.unwrap_or_else(|_| panic!("nothing was told after {told:?}")).unwrap());
        }
        told.sort();
        told
    };
    assert_eq!(told(2).await, ["applied changed one", "applied deleted one"]);
    create(&api, "created").await;
    merge(&api, "changed", to_revision("two")).await;
    delete(&api, "deleted").await;
    assert_eq!(told(3).await, ["applied changed two", "applied created one", "gone deleted one"]);

    let restored = cluster.restored().await;
    meanwhile(&restored, cluster.server().revision()).await;
    cluster.replace(restored);
    assert_eq!(told(3).await, ["applied changed one", "applied deleted one", "gone created one"]);
    assert_eq!(store.len(), 2);
    merge(&api, "changed", to_revision("three")).await;
    assert_eq!(told(1).await, ["applied changed three"]);
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn informer_relists_after_restore() {
    check_informer(async |_, _| {}).await;
}

#[tokio::test]
async fn informer_relists_after_restore_with_higher_version() {
    check_informer(async |restored, known| {
        write_until(restored, known).await;
        // The informer has been running for a while.
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(601)).await;
        tokio::time::resume();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_repairs_restored_cluster() {
    let cluster = Restorable::start().await;
    let clusters = [("edge".to_owned(), Cluster::Embedded(cluster.server()))].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    let connect = cluster.clone();
    fleet.as_agents.insert("edge".to_owned(), Arc::new(move || connect.client()));
    fleet.start_all().await;
    let there = fleet.at_control(Kind::Application, "edge");
    let here = cluster.applications(&fleet.namespace);
    for name in ["changed", "deleted"] {
        create(&there, name).await;
        Fleet::until_is(&here, name, "the copy", |_| true).await;
    }
    fleet.until_quiet().await;
    cluster.back_up().await;
    create(&there, "created").await;
    merge(&there, "changed", to_revision("two")).await;
    delete(&there, "deleted").await;
    Fleet::until_is(&here, "created", "the copy", |_| true).await;
    Fleet::until_is(&here, "changed", "the change", |app| revision(app) == "two").await;
    Fleet::until_gone(&here, "deleted").await;
    fleet.until_quiet().await;

    cluster.replace(cluster.restored().await);
    Fleet::until_is(&here, "created", "the copy again", |_| true).await;
    Fleet::until_is(&here, "changed", "the change again", |app| revision(app) == "two").await;
    Fleet::until_gone(&here, "deleted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_follows_restored_control_plane() {
    let control = Restorable::start().await;
    let clusters = [("edge".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::Embedded(control.server()), clusters, &[], 16 << 20).await;
    let connect = control.clone();
    fleet.as_principal = Some(Arc::new(move || connect.client()));
    fleet.start_all().await;
    let there = control.applications("edge");
    let here = fleet.at_cluster(Kind::Application, "edge");
    create(&there, "changed").await;
    Fleet::until_is(&here, "changed", "the copy", |_| true).await;
    fleet.until_quiet().await;
    control.back_up().await;
    merge(&there, "changed", to_revision("two")).await;
    Fleet::until_is(&here, "changed", "the change", |app| revision(app) == "two").await;
    fleet.until_quiet().await;

    control.replace(control.restored().await);
    Fleet::until_is(&here, "changed", "the restored state", |app| revision(app) == "one").await;
    merge(&there, "changed", to_revision("three")).await;
    Fleet::until_is(&here, "changed", "the next change", |app| revision(app) == "three").await;
}

/// Waits until the control plane lists this many held deletions.
async fn until_held(control: &Restorable, namespace: &str, count: usize) {
    let maps = Api::namespaced(control.client(), namespace);
    Fleet::until(&format!("{count} held deletions"), async || {
        let (_, listing) = held_deletions::read(&maps).await.ok()?;
        (listing.total == count).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_list_of_held_deletions_is_corrected() {
    let control = Restorable::start().await;
    let clusters = [("edge".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::Embedded(control.server()), clusters, &[], 16 << 20).await;
    let connect = control.clone();
    fleet.as_principal = Some(Arc::new(move || connect.client()));
    fleet.start_all().await;
    let there = control.applications("edge");
    create(&there, "shop").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "edge"), "shop", "the copy", |_| true).await;
    merge(&there, "shop", json!({"metadata": {"labels": {label::IGNORE_SYNC: "true"}}})).await;
    until_held(&control, &fleet.namespace, 1).await;
    fleet.until_quiet().await;
    control.back_up().await;
    delete(&there, "shop").await;
    until_held(&control, &fleet.namespace, 0).await;
    fleet.until_quiet().await;

    // The backup lists a copy that the cluster no longer has.
    control.replace(control.restored().await);
    until_held(&control, &fleet.namespace, 0).await;
}
