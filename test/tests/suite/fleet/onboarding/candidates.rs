//! The agent of a directly managed cluster, before and after the handover. The tests change the cluster Secret as the commands do.

use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tiphys_admin::agent_registry;
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, TlsCredentials};
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::argocd::{annotation, label};
use tiphys_model::{AgentName, Kind};
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::http::server::HttpServer;
use tiphys_test::installation::{ANY_PORT, Edge, resources};
use tiphys_test::objects::create;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{NAMESPACE, Stage};
use crate::harness::fleet::Fleet;

const AGENT: &str = "edge-1";
const SECRET: &str = "cluster-192.0.2.1-42";
/// The cluster is behind a gateway, so its URL has a path.
const SERVER: &str = "https://gateway.example.com/clusters/c-1";
const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";

/// A directly managed cluster with the Application `shop`, and a candidate that is connected.
struct Move {
    stage: Stage,
    edge: Edge,
    api: kube::Client,
    _serving: DropGuard,
}

fn status(resources: &Value) -> Value {
    json!({
        "sync": {"status": "Synced", "comparedTo": {"destination": {"server": SERVER, "namespace": "shop"}}},
        "operationState": {"phase": "Failed", "startedAt": "2026-01-01T00:00:00Z", "operation": {"sync": {}}},
        "resources": resources,
    })
}

fn config_map(state: &str) -> Value {
    json!([{"kind": "ConfigMap", "version": "v1", "namespace": "shop", "name": "a", "status": state}])
}

async fn merge(api: &Api<DynamicObject>, patch: Value) {
    api.patch("shop", &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
}

impl Move {
    async fn start() -> Self {
        let mapping = "--destination-based-mapping";
        let stage = Stage::start(&[mapping, "--require-registration", "--metrics-login=remote"]).await;
        let control = stage.control.client();
        let labels = json!({label::SECRET_TYPE: "cluster", label::CANDIDATE_AGENT: AGENT});
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": SECRET, "namespace": NAMESPACE, "labels": labels},
            "stringData": {"name": "production", "server": SERVER, "config": r#"{"bearerToken": "own"}"#},
        });
        create(&control, secret).await.unwrap();
        let application = json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
            "metadata": {"name": "shop", "namespace": NAMESPACE, "finalizers": [CASCADE]},
            "spec": {
                "project": "default", "source": {"repoURL": "https://git.example.com/shop", "path": "."},
                "destination": {"server": SERVER, "namespace": "shop"}, "syncPolicy": {"automated": {"prune": true}},
            },
            "status": status(&config_map("Synced")),
        });
        create(&control, application).await.unwrap();
        let edge = stage.control.edge(AGENT, &[mapping, "--proxy-policy=all"]).await.unwrap();

        let listener = TcpListener::bind(ANY_PORT).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let routes = stage.principal.handle.operator_api(TrustedClients::OwnAccount);
        let stop = CancellationToken::new();
        let serving = stop.clone().drop_guard();
        tokio::spawn(async move { HttpServer::new(listener, None).serve(routes, &stop).await });
        let api = kube::Client::try_from(kube::Config::new(url.parse().unwrap())).unwrap();
        let this = Self { stage, edge, api, _serving: serving };
        this.until_copies(0).await;
        this
    }

    fn originals(&self) -> Api<DynamicObject> {
        resources(&self.stage.control.client(), Kind::Application, Some(NAMESPACE))
    }

    fn on_cluster(&self) -> Api<DynamicObject> {
        resources(&self.edge.cluster.client(), Kind::Application, Some(NAMESPACE))
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.stage.control.client(), NAMESPACE)
    }

    async fn ask(&self, method: &str, path: &str) -> Value {
        let request = http::Request::builder().method(method).uri(path).body(Vec::new()).unwrap();
        self.api.request(request).await.unwrap()
    }

    /// Waits until the agent says as a candidate that it has this many copies.
    async fn until_copies(&self, count: usize) {
        Fleet::until("the candidate", async || {
            let state = self.ask("GET", "/api/agents/edge-1/handover").await;
            (state["session"]["copies"] == count).then_some(())
        })
        .await;
    }

    async fn change_secret(&self, patch: Value) {
        self.secrets().patch(SECRET, &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
    }

    /// Returns the cluster with the credentials that the principal has added.
    async fn hand_over(&self) -> Cluster {
        let labels = json!({label::CANDIDATE_AGENT: null, label::AGENT_NAME: AGENT});
        let metadata = json!({"labels": labels, "annotations": {annotation::SKIP_RECONCILE: "true"}});
        self.change_secret(json!({"metadata": metadata, "data": {"config": null}})).await;
        Fleet::until_is(&self.on_cluster(), "shop", "the copy", |_| true).await;
        Fleet::until("the credentials", async || Cluster::read(&self.secrets().get(SECRET).await.ok()?).ok())
            .await
    }

    /// Asks the resource proxy for a tunnel to `target`, and sends a GET through it. Returns the answer, which is empty if the
    /// handshake is refused.
    async fn get_through_proxy(&self, target: &str, credentials: &TlsCredentials, path: &str) -> String {
        let mut stream = TcpStream::connect(self.stage.proxy).await.unwrap();
        stream
            .write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        let tls = ClientTls::new(credentials, Policy { alpn: Alpn::Http1, ..Policy::default() }).unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut stream = TlsConnector::from(tls.current()).connect(name, stream).await.unwrap();
        let mut answer = Vec::new();
        // A client without a certificate learns of its refusal only now.
        _ = stream
            .write_all(
                format!("GET {path} HTTP/1.1\r\nHost: {target}\r\nConnection: close\r\n\r\n").as_bytes(),
            )
            .await;
        _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    }

    async fn end(self) {
        self.stage.0.end(vec![self.edge]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preview_cannot_sync_and_leaves_no_trace() {
    let moving = Move::start().await;
    let before = moving.originals().get("shop").await.unwrap();
    let preview = moving.ask("POST", "/api/agents/edge-1/handover/preview?namespace=argocd&name=shop");
    let controller = async {
        let found = Fleet::until_is(&moving.on_cluster(), "shop", "the preview", |_| true).await;
        assert_eq!(
            (&found.data["spec"]["syncPolicy"]["automated"], found.finalizers()),
            (&Value::Null, &[][..])
        );
        let hooks = ["post-delete-finalizer.argocd.argoproj.io"];
        merge(
            &moving.on_cluster(),
            json!({"metadata": {"finalizers": hooks}, "status": status(&config_map("OutOfSync"))}),
        )
        .await;
    };
    let (preview, ()) = tokio::join!(preview, controller);
    assert_eq!(preview["differences"], json!(["would change ConfigMap shop/a"]));
    assert!(moving.on_cluster().list(&ListParams::default()).await.unwrap().items.is_empty());
    assert_eq!(moving.originals().get("shop").await.unwrap(), before);
    moving.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_keeps_url_and_last_sync() {
    let moving = Move::start().await;
    let cluster = moving.hand_over().await;
    assert_eq!((cluster.name.as_str(), cluster.server.as_str()), ("production", SERVER));
    assert!(cluster.has_kept_url() && cluster.certificate().unwrap().is_renewed_by_principal());

    let copy = moving.on_cluster().get("shop").await.unwrap();
    assert_eq!(copy.data["spec"]["syncPolicy"]["automated"]["prune"], true);
    assert_eq!(copy.data["status"]["operationState"]["phase"], "Failed");
    assert_eq!(copy.annotations()[annotation::REFRESH], "normal");
    moving.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_with_pending_refresh_keeps_last_sync() {
    let moving = Move::start().await;
    merge(&moving.originals(), json!({"metadata": {"annotations": {annotation::REFRESH: "hard"}}})).await;
    moving.hand_over().await;
    let copy = moving.on_cluster().get("shop").await.unwrap();
    assert_eq!(copy.data["status"]["operationState"]["phase"], "Failed");
    moving.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_secret_removes_copies_after_their_syncs() {
    let moving = Move::start().await;
    moving.hand_over().await;
    let maps = Api::namespaced(moving.stage.control.client(), NAMESPACE);
    let agent = AgentName::new(AGENT).unwrap();
    Fleet::until("the entry", async || {
        agent_registry::read(&maps, &agent).await.ok()?.secret.filter(|it| it.was_direct)
    })
    .await;
    merge(&moving.on_cluster(), json!({"operation": {"sync": {}}})).await;

    let metadata = json!({"labels": {label::AGENT_NAME: null}, "annotations": null});
    moving
        .change_secret(json!({"metadata": metadata, "stringData": {"config": r#"{"bearerToken": "new"}"#}}))
        .await;
    moving.until_copies(1).await;
    assert!(moving.on_cluster().get("shop").await.unwrap().metadata.deletion_timestamp.is_none());

    // With its cascade finalizer, the copy would stay, because no controller runs here.
    merge(&moving.on_cluster(), json!({"operation": null})).await;
    moving.until_copies(0).await;
    assert!(moving.on_cluster().get_opt("shop").await.unwrap().is_none());
    assert_eq!(moving.originals().get("shop").await.unwrap().finalizers(), [CASCADE]);
    moving.hand_over().await;
    moving.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_candidate_is_shown_as_problem() {
    let moving = Move::start().await;
    moving.change_secret(json!({"metadata": {"annotations": {annotation::SKIP_RECONCILE: "true"}}})).await;
    Fleet::until("the problem", async || {
        let fleet = moving.ask("GET", "/api/fleet").await;
        (fleet["agents"][0]["argocd_problems"][0]["reason"] == "HandoverUnfinished").then_some(())
    })
    .await;
    let figures = &moving.stage.principal.figures;
    assert_eq!(super::figure(figures, "tiphys_principal_agent_argocd_problems", "HandoverUnfinished"), 1.0);
    moving.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_reaches_only_the_cluster_of_the_certificate() {
    let moving = Move::start().await;
    let cluster = moving.hand_over().await;
    let [chain, key, ca] = ["certData", "keyData", "caData"].map(|field| cluster.tls_part(field).unwrap());
    let own = TlsCredentials::new(chain, key, ca.clone());
    let without_certificate = TlsCredentials::new("", "", ca);
    let of_other_agent = moving.stage.control.client_certificate("edge-2").unwrap();
    let bystander = TcpListener::bind(ANY_PORT).await.unwrap();
    let elsewhere = bystander.local_addr().unwrap().to_string();

    let target = "gateway.example.com:443";
    let path = "/clusters/c-1/api/v1/namespaces/argocd";
    for (target, credentials, path, expected) in [
        (target, &own, path, "HTTP/1.1 200"),
        (target, &own, "/clusters/c-2/api/v1/namespaces/argocd", "HTTP/1.1 403"),
        (target, &own, "/clusters/c-1/api?agentName=edge-2", "HTTP/1.1 403"),
        (&elsewhere, &own, path, "HTTP/1.1 403"),
        (target, &of_other_agent, path, "HTTP/1.1 403"),
        (target, &without_certificate, path, ""),
        (&elsewhere, &without_certificate, path, ""),
    ] {
        let answer = moving.get_through_proxy(target, credentials, path).await;
        assert_eq!(answer.get(..12).unwrap_or_default(), expected, "{target} {path}: {answer}");
    }
    // A connection would be waiting in the queue by now.
    assert!(tokio::time::timeout(Duration::from_millis(10), bystander.accept()).await.is_err());
    moving.end().await;
}
