//! A commit gives a new revision to all Applications, while the control plane's API server is busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use kube::api::{Api, PostParams};
use kube::client::Body;
use kube::core::DynamicObject;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_model::{Kind, Mode};
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service as _, service_fn};

use crate::harness::fleet::{Cluster, Connect, Fleet, application, merge};

const AGENT: &str = "edge";
/// The Applications, in the order in which they get a commit. The API server is busy when the last ones do.
const APPLICATIONS: [&str; 8] = ["a", "b", "c", "d", "e", "untouched", "synced", "degraded"];

/// How the API server treats the updates of Applications that arrive from now on.
#[derive(Clone, Copy, Default)]
enum Updates {
    #[default]
    Stored,
    /// They are stored after the test has released them.
    Held,
    /// They get the answer 429.
    Rejected,
}

/// The control plane's API server, as the principal sees it.
#[derive(Default)]
struct BusyServer {
    updates: Mutex<Updates>,
    /// How many updates have been held.
    held: AtomicUsize,
    release: CancellationToken,
}

impl BusyServer {
    fn set(&self, updates: Updates) {
        *self.updates.lock() = updates;
    }

    fn connect(self: &Arc<Self>, cluster: &Cluster) -> Connect {
        let busy = Arc::clone(self);
        let server = cluster.embedded_server().unwrap();
        let service = service_fn(move |request: Request<Body>| {
            let busy = Arc::clone(&busy);
            let server = server.clone();
            let is_update =
                request.method() == Method::PUT && request.uri().path().contains("/applications/");
            let updates = if is_update { *busy.updates.lock() } else { Updates::Stored };
            async move {
                match updates {
                    Updates::Stored => {}
                    Updates::Held => {
                        busy.held.fetch_add(1, Ordering::Relaxed);
                        busy.release.cancelled().await;
                    }
                    Updates::Rejected => {
                        let mut response = Response::new(Full::new(Bytes::from("busy")).boxed_unsync());
                        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                        return Ok(response);
                    }
                }
                let response = server.service().call(request).await?;
                Ok::<Response<tiphys_apiserver::ResponseBody>, BoxError>(response)
            }
        });
        Arc::new(move || kube::Client::new(service.clone(), "default"))
    }
}

/// One agent whose Applications are synced and healthy on both sides, at the revision `first`.
struct Stage {
    fleet: Fleet,
    server: Arc<BusyServer>,
    control: Api<DynamicObject>,
    cluster: Api<DynamicObject>,
}

impl Stage {
    async fn new(mode: Mode) -> Self {
        let clusters = [(AGENT.to_owned(), Cluster::embedded())].into();
        let autonomous = (mode == Mode::Autonomous).then_some(AGENT);
        let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, autonomous.as_slice(), 16 << 20).await;
        let server = Arc::new(BusyServer::default());
        fleet.as_principal = Some(server.connect(&fleet.control));
        fleet.resync_interval = Some(Duration::from_millis(300));
        fleet.start_all().await;

        let control = fleet.at_control(Kind::Application, AGENT);
        let cluster = fleet.at_cluster(Kind::Application, AGENT);
        let owner = if mode == Mode::Managed { &control } else { &cluster };
        let status = json!({
            "sync": {"status": "Synced", "revision": "first"},
            "health": {"status": "Healthy"},
            "reconciledAt": "2026-01-01T00:00:00Z",
        });
        for name in APPLICATIONS {
            owner.create(&PostParams::default(), &application(name, "main")).await.unwrap();
            Fleet::until_is(&cluster, name, "the Application", |_| true).await;
            merge(&cluster, name, json!({"status": status})).await;
        }
        let stage = Self { fleet, server, control, cluster };
        stage.until_all_show("first").await;
        stage.fleet.until_quiet().await;
        stage
    }

    /// Gives all Applications the revision `second`, and waits until each status is deferred or held by the API server.
    async fn commit(&self) {
        for name in APPLICATIONS {
            merge(&self.cluster, name, json!({"status": {"sync": {"revision": "second"}}})).await;
        }
        Fleet::until("all statuses at the principal", async || {
            let held = self.server.held.load(Ordering::Relaxed);
            (held + self.deferred() == APPLICATIONS.len()).then_some(())
        })
        .await;
    }

    fn deferred(&self) -> usize {
        self.fleet.figure("tiphys_principal_deferred_statuses") as usize
    }

    async fn until_all_show(&self, revision: &str) {
        for name in APPLICATIONS {
            Fleet::until_is(&self.control, name, revision, |it| {
                it.data["status"]["sync"]["revision"] == revision
            })
            .await;
        }
    }

    async fn until_resync_repairs_nothing(&self) {
        let repaired = || self.fleet.agent_figure(AGENT, "tiphys_agent_resync_repaired_total");
        let rounds = || self.fleet.figure("tiphys_principal_resync_rounds_total");
        Fleet::until("a resync without repairs", async || {
            let repaired_before = repaired();
            let rounds_before = rounds();
            Fleet::until("a whole resync", async || (rounds() >= rounds_before + 2).then_some(())).await;
            (repaired() == repaired_before).then_some(())
        })
        .await;
    }
}

fn is_degraded(application: &DynamicObject) -> bool {
    application.data["status"]["health"]["status"] == "Degraded"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_and_health_overtake_deferred_statuses() {
    for mode in [Mode::Managed, Mode::Autonomous] {
        let stage = Stage::new(mode).await;
        stage.server.set(Updates::Held);
        stage.commit().await;
        assert!(stage.deferred() >= 3, "{mode}");
        // The held updates use up the limit, so the backlog stands still.
        stage.server.set(Updates::Stored);
        stage.until_resync_repairs_nothing().await;

        merge(&stage.control, "synced", json!({"operation": {"sync": {"revision": "wanted"}}})).await;
        Fleet::until_is(&stage.cluster, "synced", "the sync", |it| {
            it.data["operation"]["sync"]["revision"] == "wanted"
        })
        .await;
        merge(&stage.cluster, "degraded", json!({"status": {"health": {"status": "Degraded"}}})).await;
        Fleet::until_is(&stage.control, "degraded", "the health", is_degraded).await;
        let untouched = stage.control.get("untouched").await.unwrap();
        assert_eq!(untouched.data["status"]["sync"]["revision"], "first", "{mode}");

        stage.server.release.cancel();
        stage.until_all_show("second").await;
        Fleet::until("an empty backlog", async || (stage.deferred() == 0).then_some(())).await;
        assert!(is_degraded(&stage.control.get("degraded").await.unwrap()), "{mode}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statuses_rejected_with_429_are_written_later() {
    let stage = Stage::new(Mode::Managed).await;
    stage.server.set(Updates::Rejected);
    stage.commit().await;
    // The agent has nothing to repeat.
    stage.fleet.until_quiet().await;
    stage.server.set(Updates::Stored);
    stage.until_all_show("second").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_statuses_arrive_after_a_principal_crash() {
    for mode in [Mode::Managed, Mode::Autonomous] {
        let mut stage = Stage::new(mode).await;
        stage.server.set(Updates::Rejected);
        stage.commit().await;
        stage.fleet.until_quiet().await;
        stage.fleet.kill_principal();
        stage.server.set(Updates::Stored);
        stage.fleet.start_principal().await;
        stage.until_all_show("second").await;
    }
}
