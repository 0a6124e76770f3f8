//! A cluster, its catalogs, and their callers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_apiserver::{ApiServer, Options};
use tiphys_catalog::{Access, Addresses, Config, Error, Server, Settings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

pub(crate) const NAMESPACE: &str = "tiphys-catalog";

pub(crate) struct Cluster {
    server: ApiServer,
    /// New requests of catalogs fail.
    is_away: Arc<AtomicBool>,
}

impl Cluster {
    pub(crate) fn without_namespace(first_revision: u64) -> Self {
        Self {
            server: ApiServer::new(Options { first_revision, ..Options::default() }),
            is_away: Arc::default(),
        }
    }

    pub(crate) async fn new() -> Self {
        Self::counting_from(1).await
    }

    pub(crate) async fn counting_from(version: u64) -> Self {
        let cluster = Self::without_namespace(version);
        for name in [NAMESPACE, "shop"] {
            cluster
                .apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}))
                .await;
        }
        cluster
    }

    pub(crate) fn set_away(&self, is_away: bool) {
        self.is_away.store(is_away, Ordering::SeqCst);
    }

    pub(crate) fn api(&self, object: &Value) -> Api<DynamicObject> {
        let text = |field: &str| object[field].as_str().unwrap();
        let (group, version) = text("apiVersion").split_once('/').unwrap_or(("", "v1"));
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, text("kind")));
        match object["metadata"]["namespace"].as_str() {
            Some(namespace) => Api::namespaced_with(self.server.client(), namespace, &resource),
            None => Api::all_with(self.server.client(), &resource),
        }
    }

    pub(crate) async fn apply(&self, object: &Value) {
        let (api, name, params) = (
            self.api(object),
            object["metadata"]["name"].as_str().unwrap(),
            PatchParams::apply("test").force(),
        );
        api.patch(name, &params, &Patch::Apply(object)).await.unwrap();
        if let Some(status) = object.get("status") {
            api.patch_status(name, &PatchParams::default(), &Patch::Merge(json!({"status": status})))
                .await
                .unwrap();
        }
    }

    pub(crate) async fn delete(&self, object: &Value) {
        let params = DeleteParams::default().grace_period(0);
        self.api(object).delete(object["metadata"]["name"].as_str().unwrap(), &params).await.unwrap();
    }

    /// An entry of a ConfigMap of the catalog.
    pub(crate) async fn entry(&self, map: &str, entry: &str) -> Option<String> {
        let map = self.api(&config_map(map, &Value::Null)).get_opt(map).await.unwrap()?;
        Some(map.data["data"][entry].as_str()?.to_owned())
    }

    /// Publishes the Service shop/web with these addresses and their readiness.
    pub(crate) async fn publish(&self, endpoints: &[(&str, bool)]) {
        self.apply(&json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
            "metadata": {"name": "web-1", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": endpoints.iter().map(|(at, ready)| json!({"addresses": [at], "conditions": {"ready": ready}})).collect::<Value>(),
        }))
        .await;
        self.apply(&service("shop")).await;
    }

    /// Does not wait until it is ready.
    pub(crate) async fn start_with(&self, config: Config) -> Catalog {
        let (service, is_away) = (self.server.service(), Arc::clone(&self.is_away));
        let gated = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            if is_away.load(Ordering::SeqCst) {
                return std::future::ready(Err(std::io::Error::other("connection refused"))).boxed();
            }
            service.clone().oneshot(request).map(|answer| Ok(answer.unwrap())).boxed()
        });
        let (server, stop) = (Server::bind(config).await.unwrap(), CancellationToken::new());
        let addresses = server.addresses().clone();
        let task = tokio::spawn(server.run(
            kube::Client::new(gated, "default"),
            prometheus::Registry::new(),
            stop.clone(),
        ));
        Catalog { addresses, stop, task }
    }

    pub(crate) async fn start(&self) -> Catalog {
        let catalog = self.start_with(Config::on_loopback("here")).await;
        catalog.until_ready().await;
        catalog
    }
}

pub(crate) fn with_access(access: Access) -> Config {
    Config { settings: Settings { access, ..Settings::default() }, ..Config::on_loopback("here") }
}

pub(crate) fn config_map(name: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": NAMESPACE}, "data": data})
}

pub(crate) fn service(namespace: &str) -> Value {
    let metadata = json!({"name": "web", "namespace": namespace, "annotations": {"consul.hashicorp.com/service-sync": "true"}});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}})
}

/// The copy of another cluster's exports.
pub(crate) fn exports_of(datacenter: &str, exports: &Value) -> Value {
    let metadata = json!({
        "name": format!("exports.{datacenter}"), "namespace": NAMESPACE,
        "labels": {"tiphys.io/kv": "true"}, "annotations": {"tiphys.io/exported-by": datacenter},
    });
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"exports.json": exports.to_string()}})
}

pub(crate) struct Catalog {
    pub(crate) addresses: Addresses,
    stop: CancellationToken,
    pub(crate) task: JoinHandle<Result<(), Error>>,
}

impl Catalog {
    /// The caller at 127.0.0.`last`.
    pub(crate) fn caller(&self, last: u8) -> Caller {
        Caller { from: ([127, 0, 0, last], 0).into(), to: self.addresses.http[0], headers: "" }
    }

    pub(crate) async fn until_ready(&self) {
        until("readiness", async || self.caller(1).get("/healthz").await.code == 200).await;
    }

    pub(crate) async fn until_metric(&self, line: &str) {
        until(line, async || self.caller(1).get("/metrics").await.text().lines().any(|own| own == line))
            .await;
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Caller {
    from: SocketAddr,
    to: SocketAddr,
    /// Each ends with CRLF.
    pub(crate) headers: &'static str,
}

impl Caller {
    pub(crate) async fn send(self, method: &str, path: &str, body: &[u8]) -> Answer {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(self.from).unwrap();
        let mut stream = socket.connect(self.to).await.unwrap();
        let (length, headers) = (body.len(), self.headers);
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
        );
        stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
        let mut bytes = Vec::new();
        tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.expect(path).unwrap();
        let body = bytes.split_off(bytes.windows(4).position(|it| it == b"\r\n\r\n").unwrap() + 4);
        let head = String::from_utf8(bytes).unwrap();
        Answer { code: head[9..12].parse().unwrap(), head, body }
    }

    pub(crate) async fn get(self, path: &str) -> Answer {
        self.send("GET", path, b"").await
    }

    /// Fails unless the answer is 200.
    pub(crate) async fn put(self, path: &str, body: impl ToString) -> String {
        let answer = self.send("PUT", path, body.to_string().as_bytes()).await;
        assert_eq!(answer.code, 200, "{path}: {}", answer.text());
        answer.text()
    }

    pub(crate) async fn register(self, service: Value) {
        self.put("/v1/agent/service/register", service).await;
    }

    /// Waits until the instances that `health/service/` lists have these addresses of nodes.
    pub(crate) async fn until_listed(self, query: &str, expected: &[&str]) {
        let path = format!("/v1/health/service/{query}");
        until(&format!("{query}: {expected:?}"), async || self.get(&path).await.nodes() == expected).await;
    }
}

pub(crate) struct Answer {
    pub(crate) code: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl Answer {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{}: {}", self.code, self.text()))
    }

    /// `name` is compared with its case.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).expect(&self.head)
    }

    pub(crate) fn index(&self) -> u64 {
        self.header("X-Consul-Index").parse().unwrap()
    }

    pub(crate) fn nodes(&self) -> Vec<String> {
        self.json()
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["Node"]["Address"].as_str().unwrap().to_owned())
            .collect()
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn until(what: &str, is_so: impl AsyncFn() -> bool) {
    let waiting = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect(what);
}
