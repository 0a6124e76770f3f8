//! Argo CD uses the principal as its Redis, and finds the cached data of remote Applications there.

mod hostile;
mod other_principal;
mod reasons;
mod subscriptions;
mod trees;

use std::time::Duration;

use redis::aio::{MultiplexedConnection, PubSub};
use redis::{AsyncCommands as _, AsyncConnectionConfig, Client};
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_core::security::tls::{Alpn, Policy, ServerTls, TlsCredentials};
use tiphys_model::Kind;
use tiphys_test::installation::resources;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::fleet::{DAY, Fleet, application, create_namespace};
use crate::harness::redis_server::RedisServer;

/// A fleet with a Redis proxy, the control plane's Redis behind it, and the agent's Redis.
pub(crate) struct Stage {
    pub(crate) fleet: Fleet,
    control: RedisServer,
    pub(crate) cluster: RedisServer,
}

pub(crate) fn tree(application: &str) -> String {
    format!("app|resources-tree|{application}|1.8.3.gz")
}

pub(crate) fn changes(application: &str) -> String {
    format!("app|managed-resources|{application}|1.8.3")
}

impl Stage {
    async fn managed() -> Self {
        Self::of(Fleet::embedded(&["edge"]).await, |_| {}).await
    }

    /// Restarts principal and agent with the changed settings.
    pub(crate) async fn of(mut fleet: Fleet, change: impl FnOnce(&mut Fleet)) -> Self {
        let (control, cluster) = (RedisServer::start("hunter2").await, RedisServer::start("hunter3").await);
        fleet.kill_agent("edge");
        fleet.kill_principal();
        fleet.redis_proxy = Some((control.access(), None));
        fleet.redis.insert("edge".to_owned(), cluster.access());
        change(&mut fleet);
        fleet.start_principal().await;
        fleet.start_agent("edge");
        Self { fleet, control, cluster }
    }

    pub(crate) fn client(&self) -> Client {
        client(&self.fleet, "")
    }

    pub(crate) async fn connection(&self) -> MultiplexedConnection {
        connect(&self.client()).await
    }

    async fn pubsub(&self) -> PubSub {
        self.client().get_async_pubsub().await.unwrap()
    }

    async fn create(&self, name: &str) {
        self.fleet.create("edge", name).await;
        let there = self.fleet.at_cluster(Kind::Application, "edge");
        Fleet::until_is(&there, name, "the copy", |_| true).await;
    }
}

fn client(fleet: &Fleet, extra: &str) -> Client {
    Client::open(format!("redis://:hunter2@{}/{extra}", fleet.redis_proxy_address())).unwrap()
}

async fn connect(client: &Client) -> MultiplexedConnection {
    // Generous time limits for slow machines and large values.
    let patient = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(Duration::from_secs(30)))
        .set_response_timeout(Some(Duration::from_secs(30)));
    client.get_multiplexed_async_connection_with_config(&patient).await.unwrap()
}

/// Waits until a key has a value.
async fn until_there(connection: &mut MultiplexedConnection, key: &str) -> Vec<u8> {
    Fleet::until(key, async || connection.get::<_, Option<Vec<u8>>>(key).await.ok().flatten()).await
}

/// Sends bytes to the proxy, and returns the response when the proxy closes the connection.
async fn raw(fleet: &Fleet, said: &[u8]) -> String {
    let mut stream = tokio::net::TcpStream::connect(fleet.redis_proxy_address()).await.unwrap();
    stream.write_all(said).await.unwrap();
    let mut heard = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut heard)).await;
    read.expect("the connection stays open").unwrap();
    String::from_utf8_lossy(&heard).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_application_keys_are_read_from_agent() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    let binary: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    stage.cluster.keep(&tree("shop"), binary.clone());
    stage.cluster.keep(&tree("secret"), b"not of the control plane".into());
    stage.cluster.keep("cluster|info|x|1.8.3.gz", b"not of an application".into());
    stage.control.keep(&tree("local"), b"local".into());
    let mut connection = stage.connection().await;
    assert!(until_there(&mut connection, &tree("edge_shop")).await == binary);

    // Keys without an underscore, and keys of unknown Applications, are read from the control plane's Redis.
    let get = async |key: &str| stage.connection().await.get::<_, Option<String>>(key).await.unwrap();
    assert_eq!(get(&tree("local")).await.as_deref(), Some("local"));
    assert_eq!(get(&tree("edge_secret")).await, None);
    assert_eq!(get("cluster|info|x|1.8.3.gz").await, None);
    assert_eq!(get(&changes("edge_shop")).await, None, "nothing is kept there");
    let _: () = connection.set("mfst|edge_shop|1.8.3.gz", "kept").await.unwrap();
    assert_eq!(get("mfst|edge_shop|1.8.3.gz").await.as_deref(), Some("kept"));
    assert_eq!(stage.fleet.figure("argocd_principal_redis_proxy_errors_total"), 0);
    assert!(stage.fleet.figure("argocd_principal_redis_proxy_requests_total") >= 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_keep_order_in_pipelines_and_transactions() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    stage.cluster.keep(&tree("shop"), b"far".into());
    stage.control.keep("near", b"near".into());
    let mut connection = stage.connection().await;
    until_there(&mut connection, &tree("edge_shop")).await;
    for (extra, version) in [("", 2), ("?protocol=resp3", 3)] {
        let mut connection = connect(&client(&stage.fleet, extra)).await;
        for atomic in [false, true] {
            let mut pipeline = redis::pipe();
            if atomic {
                pipeline.atomic();
            }
            for _ in 0..50 {
                pipeline.get("near").get(tree("edge_shop")).get("nowhere").get(changes("edge_shop"));
            }
            let replies: Vec<Option<String>> = pipeline.query_async(&mut connection).await.unwrap();
            let four = [Some("near".to_owned()), Some("far".to_owned()), None, None];
            let expected: Vec<_> = four.iter().cycle().take(200).cloned().collect();
            assert_eq!(replies, expected, "version {version}, atomic {atomic}");
        }
    }
    // The reply for a missing key differs between protocol versions.
    let key = changes("edge_shop");
    let get = format!("*2\r\n$3\r\nGet\r\n${}\r\n{key}\r\n", key.len());
    let said = |version| {
        format!(
            "*5\r\n$5\r\nHELLO\r\n$1\r\n{version}\r\n$4\r\nAUTH\r\n$7\r\ndefault\r\n$7\r\nhunter2\r\n{get}"
        )
    };
    for (version, nothing) in [(2, "$-1\r\n"), (3, "_\r\n")] {
        let mut stream = tokio::net::TcpStream::connect(stage.fleet.redis_proxy_address()).await.unwrap();
        stream.write_all(said(version).as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut heard = String::new();
        stream.read_to_string(&mut heard).await.unwrap();
        assert!(heard.ends_with(&format!("proto\r\n:{version}\r\n{nothing}")), "{heard:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_pipeline_for_an_agent_is_answered() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    let key = tree("edge_shop");
    stage.cluster.keep(&tree("shop"), b"far".into());
    let mut connection = stage.connection().await;
    until_there(&mut connection, &key).await;

    // The proxy gets these commands in one read, and awaits at most 128 answers of agents at a time.
    let mut pipeline = redis::pipe();
    for _ in 0..200 {
        pipeline.get(&key);
    }
    let replies: Vec<String> = pipeline.query_async(&mut connection).await.unwrap();
    assert_eq!(replies, ["far"; 200]);
}

#[tokio::test(flavor = "multi_thread")]
async fn too_large_value_fails_and_blocks_nothing() {
    let fleet = Fleet::with_messages_of(&["edge"], 256 * 1024).await;
    let stage = Stage::of(fleet, |_| {}).await;
    stage.create("shop").await;
    stage.cluster.keep(&tree("shop"), vec![b'x'; 300 * 1024]);
    stage.cluster.keep(&changes("shop"), b"small".into());
    let mut connection = stage.connection().await;
    assert_eq!(until_there(&mut connection, &changes("edge_shop")).await, b"small");
    let error = connection.get::<_, Option<String>>(tree("edge_shop")).await.unwrap_err().to_string();
    assert!(error.contains("edge") && error.contains("--grpc-max-message-size"), "{error}");
    assert_eq!(until_there(&mut connection, &changes("edge_shop")).await, b"small");
    stage.create("other").await;
    stage.fleet.until_quiet().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_read_names_agent_and_cause() {
    let mut stage = Stage::managed().await;
    stage.create("shop").await;
    stage.cluster.keep(&tree("shop"), b"far".into());
    let mut connection = stage.connection().await;
    until_there(&mut connection, &tree("edge_shop")).await;

    // Trees are cached, so read another key.
    stage.cluster.stop().await;
    let error = connection.get::<_, Option<String>>(changes("edge_shop")).await.unwrap_err().to_string();
    assert!(error.contains("agent edge") && error.contains("redis"), "{error}");
    stage.cluster.resume().await;
    until_there(&mut connection, &tree("edge_shop")).await;

    stage.fleet.kill_agent("edge");
    // A miss or an empty list would let `argocd app diff` report that nothing differs.
    let away = Fleet::until("no agent", async || {
        let error = connection.get::<_, Option<String>>(changes("edge_shop")).await.err()?.to_string();
        error.contains("not connected").then_some(error)
    })
    .await;
    assert!(away.contains(&changes("edge_shop")) && away.contains("agent edge"), "{away}");

    stage.control.stop().await;
    let heard = raw(&stage.fleet, b"PING\r\n").await;
    assert!(heard.starts_with("-ERR the control plane's redis cannot be reached: "), "{heard:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn managed_resources_get_name_of_control_plane() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    let items = |application: &str| {
        let id = format!("{application}:/ConfigMap:guests/colour");
        let live = json!({"metadata": {"annotations": {"argocd.argoproj.io/tracking-id": id}}});
        json!([{"liveState": live.to_string()}]).to_string().into_bytes()
    };
    stage.cluster.keep(&changes("shop"), items("shop"));
    let mut connection = stage.connection().await;
    assert_eq!(until_there(&mut connection, &changes("edge_shop")).await, items("edge_shop"));
}

#[tokio::test(flavor = "multi_thread")]
async fn autonomous_agent_serves_its_keys() {
    let stage = Stage::of(Fleet::autonomous(&["edge"]).await, |_| {}).await;
    let here = stage.fleet.at_cluster(Kind::Application, "edge");
    here.create(&Default::default(), &application("shop", "main")).await.unwrap();
    let shown = stage.fleet.at_control(Kind::Application, "edge");
    Fleet::until_is(&shown, "shop", "what is shown", |_| true).await;
    stage.cluster.keep(&tree("shop"), b"far".into());
    let mut connection = stage.connection().await;
    assert_eq!(until_there(&mut connection, &tree("edge_shop")).await, b"far");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_follow_applications_in_other_namespaces() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    for cluster in [fleet.control.client(), fleet.cluster("edge").client()] {
        create_namespace(&cluster, "team-a").await;
    }
    fleet.by_destination = true;
    let stage = Stage::of(fleet, |_| {}).await;
    // One Application in a namespace of its own, and one in Argo CD's.
    let namespace = stage.fleet.namespace.clone();
    for namespace in ["team-a", namespace.as_str()] {
        let mut shop = application("shop", "main");
        shop.data["spec"]["destination"]["name"] = "edge".into();
        let control = resources(&stage.fleet.control.client(), Kind::Application, Some(namespace));
        control.create(&Default::default(), &shop).await.unwrap();
        let cluster = stage.fleet.cluster("edge").client();
        let there = resources(&cluster, Kind::Application, Some(namespace));
        Fleet::until_is(&there, "shop", "the copy", |_| true).await;
    }
    stage.cluster.keep(&tree("team-a_shop"), b"of the team".into());
    stage.cluster.keep(&tree("shop"), b"beside argo cd".into());
    let mut connection = stage.connection().await;
    assert_eq!(until_there(&mut connection, &tree("team-a_shop")).await, b"of the team");
    assert_eq!(until_there(&mut connection, &tree("shop")).await, b"beside argo cd");
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_serves_tls_with_given_certificate() {
    let stage = Stage::of(Fleet::embedded(&["edge"]).await, |fleet| {
        let material = fleet.ca.issue_server(&["localhost"], clock::now(), DAY).unwrap();
        let policy = Policy { alpn: Alpn::None, ..Policy::default() };
        let tls = ServerTls::new(&material, policy).unwrap();
        fleet.redis_proxy.as_mut().unwrap().1 = Some(tls);
    })
    .await;
    stage.create("shop").await;
    stage.cluster.keep(&tree("shop"), b"far".into());
    let material = TlsCredentials::ca_only(stage.fleet.ca.certificate_pem().as_bytes());
    let policy = Policy { alpn: Alpn::None, ..Policy::default() };
    let tls = tiphys_core::security::tls::ClientTls::new(&material, policy).unwrap();
    let port = stage.fleet.redis_proxy_address().port();
    let access = tiphys_sync::redis::Config {
        address: tiphys_core::process::options::HostPort::new("localhost", port).unwrap(),
        tls: Some(tls),
        ..stage.control.access()
    };
    let redis = tiphys_sync::redis::Redis::new(access);
    let value =
        Fleet::until("the value", async || redis.get(&tree("edge_shop")).await.unwrap_or_default()).await;
    assert_eq!(value, b"far");
    // Clients without TLS get no reply.
    assert!(!raw(&stage.fleet, b"*1\r\n$4\r\nPING\r\n").await.contains("PONG"));
}
