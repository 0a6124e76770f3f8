//! Checks, and the end of registrations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::response::Redirect;
use axum::routing::get;
use http::{HeaderMap, StatusCode};
use serde_json::json;
use tiphys_catalog::{Config, RunChecks};
use tiphys_net::http::server::HttpServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;

use crate::stage::{Caller, Cluster, NAMESPACE, until};

/// Serves on 127.0.0.2, and returns the port.
async fn serve(router: axum::Router) -> u16 {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async { HttpServer::new(listener, None).serve(router, &CancellationToken::new()).await });
    port
}

async fn until_status(caller: Caller, status: &str, output: &str) {
    until(&format!("{status}: {output}"), async || {
        let check = &caller.get("/v1/agent/checks").await.json()["service:web"];
        check["Status"] == status && check["Output"].as_str().unwrap().contains(output)
    })
    .await;
}

#[tokio::test]
async fn http_check_asks_the_caller_whatever_host_it_names() {
    let code = Arc::new(AtomicU16::new(200));
    let answered = Arc::clone(&code);
    let health = move |headers: HeaderMap| async move {
        assert!(headers["host"].to_str().unwrap().starts_with("127.0.0.2:"));
        StatusCode::from_u16(answered.load(Ordering::SeqCst)).unwrap()
    };
    let port = serve(
        axum::Router::new().route("/", get(async || Redirect::to("/health"))).route("/health", get(health)),
    )
    .await;
    let catalog = Cluster::new().await.start().await;
    for last in [2, 3] {
        let check = json!({"HTTP": format!("http://127.0.0.2:{port}"), "Interval": "1s"});
        catalog.caller(last).register(json!({"Name": "web", "Check": check})).await;
    }
    until_status(catalog.caller(3), "critical", &format!("127.0.0.3:{port}: Connection refused")).await;
    for (answer, status) in [(200, "passing"), (429, "warning"), (503, "critical")] {
        code.store(answer, Ordering::SeqCst);
        until_status(catalog.caller(2), status, &format!("HTTP {answer}")).await;
    }
}

#[tokio::test]
async fn grpc_and_tcp_checks_follow_their_server() {
    let (reporter, service) = tonic_health::server::health_reporter();
    let port = serve(tonic::service::Routes::new(service).into_axum_router()).await;
    let caller = Cluster::new().await.start().await.caller(2);
    caller
        .register(
            json!({"Name": "web", "Check": {"GRPC": format!("localhost:{port}/shop"), "Interval": "1s"}}),
        )
        .await;
    until_status(caller, "critical", "does not know the service").await;
    for (serving, status) in [(ServingStatus::Serving, "passing"), (ServingStatus::NotServing, "critical")] {
        reporter.set_service_status("shop", serving).await;
        until_status(caller, status, "SERVING").await;
    }
    caller
        .register(json!({"Name": "web", "Check": {"TCP": format!("localhost:{port}"), "Interval": "1s"}}))
        .await;
    until_status(caller, "passing", "connected").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn heartbeats_count_at_any_replica_and_leader() {
    let cluster = Cluster::new().await;
    let leader = cluster.start().await;
    leader.until_metric("tiphys_catalog_leader 1").await;
    let follower = cluster.start().await;
    let caller = follower.caller(2);
    caller.register(json!({"Name": "web", "Check": {"TTL": "4s", "Status": "passing"}})).await;
    let index = caller.get("/v1/health/service/web").await.index();
    for _ in 0..30 {
        caller.put("/v1/agent/check/pass/service:web", "").await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(caller.get("/v1/health/service/web").await.index(), index, "the check expired in between");
    assert_eq!(follower.caller(3).send("PUT", "/v1/agent/check/pass/service:web", b"").await.code, 404);
    leader.stop().await;
    until_status(caller, "critical", "TTL expired").await;
    caller.put("/v1/agent/check/update/service:web", json!({"Status": "warning", "Output": "slow"})).await;
    assert_eq!(caller.get("/v1/health/state/warning").await.json()[0]["Output"], "slow");
}

#[tokio::test]
async fn service_of_another_host_is_checked_there_and_stays() {
    let cluster = Cluster::new().await;
    let job = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "job", "namespace": "shop"},
        "spec": {"containers": [{"name": "a", "image": "a"}]}, "status": {"podIP": "127.0.0.5"},
    });
    cluster.apply(&job).await;
    let (catalog, port) = (cluster.start().await, serve(axum::Router::new()).await);
    let (caller, later) = (catalog.caller(5), catalog.caller(6));
    let at = |host: &str| json!({"Name": "web", "Address": host, "Check": {"TCP": format!("{host}:{port}"), "Interval": "1s"}});
    for (host, status) in [("127.0.0.3", "critical"), ("127.0.0.2", "passing")] {
        caller.register(at(host)).await;
        until_status(caller, status, &format!("{host}:{port}")).await;
        caller.until_listed("web", &[host]).await;
    }
    caller.register(json!({"Name": "own"})).await;
    until("the pod's UID", async || {
        cluster.entry("caller-127-0-0-5", "node.json").await.unwrap().contains("pod")
    })
    .await;
    cluster.delete(&job).await;
    later.until_listed("own", &[]).await;
    later.until_listed("web?passing", &["127.0.0.2"]).await;
    later.put("/v1/agent/service/deregister/web", "").await;
    later.until_listed("web", &[]).await;
    // A host's own registrations are out of reach.
    catalog.caller(2).register(json!({"Name": "web"})).await;
    assert_eq!(
        later.send("PUT", "/v1/agent/service/register", at("127.0.0.2").to_string().as_bytes()).await.code,
        400
    );
    assert_eq!(later.send("PUT", "/v1/agent/service/deregister/web", b"").await.code, 404);
}

#[tokio::test]
async fn catalog_outside_the_cluster_leaves_the_checks_alone() {
    let cluster = Cluster::new().await;
    let own = || cluster.start_with(Config { run_checks: RunChecks::Always, ..Config::on_loopback("here") });
    let laptop = cluster.start().await;
    laptop.until_metric("tiphys_catalog_leader 1").await;
    let first = own().await;
    first.until_metric("tiphys_catalog_leader 1").await;
    laptop.until_metric("tiphys_catalog_leader 0").await;
    first.stop().await;
    // A replica takes a free Lease as soon as it sees that, if at all. So that write would come before a later registration's.
    laptop.until_metric("tiphys_catalog_has_leader 0").await;
    laptop.caller(2).register(json!({"Name": "web"})).await;
    laptop.caller(2).until_listed("web", &["127.0.0.2"]).await;
    let leases = cluster.api(&json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"namespace": NAMESPACE}}));
    assert_eq!(leases.get("checks").await.unwrap().data["spec"]["holderIdentity"], "");
    own().await.until_metric("tiphys_catalog_leader 1").await;
}

#[tokio::test]
async fn registration_ends_with_a_pod_that_is_replaced_unseen() {
    let cluster = Cluster::new().await;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"containers": [{"name": "a", "image": "a"}]}, "status": {"podIP": "127.0.0.2"},
    });
    let catalog = cluster.start().await;
    for last in [2, 3] {
        catalog.caller(last).register(json!({"Name": "web"})).await;
    }
    // The kubelet reports the address after the start of the containers.
    cluster.apply(&pod).await;
    let maps =
        cluster.api(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": NAMESPACE}}));
    let stored = async || maps.get("caller-127-0-0-2").await.unwrap().data["data"]["node.json"].take();
    until("the pod's UID", async || stored().await.as_str().unwrap().contains(r#""pod":"#)).await;
    catalog.stop().await;
    cluster.delete(&pod).await;
    cluster.apply(&pod).await;
    cluster.start().await.caller(1).until_listed("web", &["127.0.0.3"]).await;
}
