//! A principal reaches the clusters of agents that are connected to another principal of the same control plane.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use tiphys_admin::principal_lease::MOVE_PREFIX;
use tiphys_net::transport::DialOptions;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// Two principals. The agent is connected to the first one, and the fleet's addresses are those of the second one.
async fn two_principals(fleet: &mut Fleet) -> impl Drop + use<> {
    fleet.has_peers = true;
    let _alone = fleet.start_next_principal().await;
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    client_of(fleet, "edge").await;
    fleet.start_next_principal().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_principals_serve_all_agents() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    let _first = two_principals(&mut fleet).await;
    let client = client_of(&fleet, "edge").await;
    let maps: Api<ConfigMap> = Api::namespaced(client, &fleet.namespace);
    let map: ConfigMap = serde_json::from_value(config_map("one", &[("key", "value")])).unwrap();
    let mut changes = maps.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    let created = maps.create(&PostParams::default(), &map).await.unwrap();
    let Some(Ok(WatchEvent::Added(seen))) = changes.next().await else { panic!("no creation was seen") };
    assert_eq!(seen, created);

    let shown = fleet.principal().agents();
    assert!(shown[0].connected_since.is_some() && shown[0].principal.is_some(), "{shown:?}");
    let leases: Api<Lease> = Api::namespaced(fleet.control_client(), &fleet.namespace);
    assert_eq!(leases.list(&ListParams::default()).await.unwrap().items.len(), 2);

    // The agent moves. Its watch ends like that of a restarted API server.
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    let moved = async || fleet.principal().agents()[0].principal.is_none().then_some(());
    Fleet::until("the agent's session here", moved).await;
    while changes.next().await.is_some_and(|change| change.is_ok()) {}
    until_served(&client_of(&fleet, "edge").await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_works_through_other_principal() {
    let (mut fleet, _backend) = with_backend().await;
    let _first = two_principals(&mut fleet).await;
    let client = client_of(&fleet, "edge").await;
    for (method, protocol) in [(Method::POST, "SPDY/3.1"), (Method::GET, "websocket")] {
        let path = "/api/v1/namespaces/a/pods/p/exec?command=sh&stdin=true";
        let mut request = request(method, path, "");
        request.headers_mut().insert("connection", "Upgrade".parse().unwrap());
        request.headers_mut().insert("upgrade", protocol.parse().unwrap());
        let answer = client.send(request).await.unwrap();
        assert_eq!(answer.status(), 101, "{protocol}");
        let mut io = TokioIo::new(hyper::upgrade::on(answer).await.unwrap());
        io.read_exact(&mut [0; 5]).await.unwrap();
        io.write_all(b"echo").await.unwrap();
        io.shutdown().await.unwrap();
        let mut echo = Vec::new();
        io.read_to_end(&mut echo).await.unwrap();
        assert_eq!(echo, b"echo");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principals_with_different_keys_refuse_each_other() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.has_peers = true;
    let _alone = fleet.start_next_principal().await;
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    client_of(&fleet, "edge").await;
    fleet.issuer = tiphys_core::security::token::Issuer::generate(2048).unwrap().0;
    let _first = fleet.start_next_principal().await;
    let leases: Api<Lease> = Api::namespaced(fleet.control_client(), &fleet.namespace);
    Fleet::until("two leases", async || {
        (leases.list(&ListParams::default()).await.ok()?.items.len() == 2).then_some(())
    })
    .await;
    let client = User { name: "edge", ..User::default() }.client(&fleet).await;
    assert_eq!(get(&client, "/version").await.0, 502);
}

/// Leads connections to the addresses in turn.
async fn balancer(addresses: [SocketAddr; 2]) -> (SocketAddr, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = async move {
        for next in addresses.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(next).await.unwrap();
                // Ends with an error if either side is killed.
                _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    };
    (address, AbortOnDropHandle::new(tokio::spawn(serve)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tunnel_and_session_may_have_different_principals() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.has_peers = true;
    let _alone = fleet.start_next_principal().await;
    let (first, proxy) = (fleet.address(), fleet.proxy);
    let _first = fleet.start_next_principal().await;
    let (address, _serving) = balancer([first, fleet.address()]).await;
    fleet.reach = Some(Arc::new(move |dial: DialOptions| DialOptions { port: address.port(), ..dial }));
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    for proxy in [proxy, fleet.proxy] {
        fleet.proxy = proxy;
        client_of(&fleet, "edge").await;
    }
    // The session is with the first principal, and the tunnel with the second.
    assert!(fleet.principal().agents()[0].principal.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn annotation_moves_agent_to_other_principal() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.has_peers = true;
    let leases: Api<Lease> = Api::namespaced(fleet.control_client(), &fleet.namespace);
    let new_lease = async |known: &[String]| {
        let mut names =
            leases.list(&ListParams::default()).await.ok()?.items.into_iter().map(|it| it.name_any());
        names.find(|name| !known.contains(name))
    };
    let _alone = fleet.start_next_principal().await;
    let other = (fleet.address(), Fleet::until("a lease", async || new_lease(&[]).await).await);
    let _other = fleet.start_next_principal().await;
    let known = [other.1.clone()];
    let own = Fleet::until("a second lease", async || new_lease(&known).await).await;
    let (address, _serving) = balancer([other.0, fleet.address()]).await;
    fleet.reach = Some(Arc::new(move |dial: DialOptions| DialOptions { port: address.port(), ..dial }));
    fleet.kill_agent("edge");
    fleet.start_agent("edge");
    client_of(&fleet, "edge").await;
    let is_here = async || {
        let agents = fleet.principal().agents();
        agents.first().filter(|agent| agent.connected_since.is_some()).map(|agent| agent.principal.is_none())
    };
    // There and back.
    for order in ["1", "2"] {
        let was_here = Fleet::until("the agent's session", is_here).await;
        let target = if was_here { &other.1 } else { &own };
        let patch = json!({"metadata": {"annotations": {format!("{MOVE_PREFIX}edge"): order}}});
        leases.patch(target, &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
        let has_moved = async || (is_here().await? != was_here).then_some(());
        Fleet::until("the agent's session at the other principal", has_moved).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finished_watches_keep_link_between_principals() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    let _first = two_principals(&mut fleet).await;
    let client = client_of(&fleet, "edge").await;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &fleet.namespace);
    let mut changes = maps.watch(&WatchParams::default(), "0").await.unwrap().boxed();
    // h2 closes a connection after a hundred empty frames that do not end their stream.
    let path = format!("/api/v1/namespaces/{}/secrets?watch=true&timeoutSeconds=1", fleet.namespace);
    for _ in 0..3 {
        let answers = futures::future::join_all((0..50).map(|_| get(&client, &path))).await;
        assert!(answers.iter().all(|(status, _)| *status == 200), "{answers:?}");
    }
    let map: ConfigMap = serde_json::from_value(config_map("one", &[("key", "value")])).unwrap();
    maps.create(&PostParams::default(), &map).await.unwrap();
    assert!(matches!(changes.next().await, Some(Ok(WatchEvent::Added(_)))), "the first watch has ended");
}
