use std::net::SocketAddr;

use axum::body::Body;
use axum::routing::put;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use super::*;
use crate::http::server::HttpServer;

async fn ask(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

async fn start(pages: Router) -> (SocketAddr, CancellationToken, tokio::task::JoinHandle<()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let (address, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
    let until = stop.clone();
    let running = tokio::spawn(async move {
        HttpServer::new(listener, None).serve(protect(pages, TrustedClients::OwnAccount), &until).await;
    });
    (address, stop, running)
}

#[tokio::test]
async fn metrics_and_health_pages_show_reasons() {
    let ready = Readiness::new();
    let registry = metrics::registry().unwrap();
    let sent = prometheus::IntCounter::new("agent_events_sent", "events").unwrap();
    metrics::register(&registry, sent).unwrap().inc();
    let guard = ready.guard("informer applications");
    let pages =
        super::metrics(registry).merge(health("/livez", Readiness::new())).merge(health("/readyz", ready));
    let (address, stop, running) = start(pages).await;

    let metrics = ask(address, "GET /metrics").await;
    assert!(metrics.starts_with("HTTP/1.1 200"), "{metrics}");
    assert!(metrics.contains("text/plain; version=0.0.4"), "{metrics}");
    assert!(metrics.contains("cache-control: no-store"), "{metrics}");
    assert!(metrics.contains("agent_events_sent 1"), "{metrics}");

    let unready = ask(address, "GET /readyz").await;
    assert!(unready.starts_with("HTTP/1.1 503"), "{unready}");
    assert!(unready.ends_with("informer applications: starting\n"), "{unready}");
    let verbose = ask(address, "GET /readyz?verbose").await;
    assert!(
        verbose.ends_with("[-]informer applications failed: starting\nreadyz check failed\n"),
        "{verbose}"
    );
    assert!(ask(address, "GET /livez?verbose").await.starts_with("HTTP/1.1 200"));
    guard.ready();
    assert!(ask(address, "HEAD /readyz").await.starts_with("HTTP/1.1 200"));
    let verbose = ask(address, "GET /readyz?verbose=1").await;
    assert!(verbose.ends_with("[+]informer applications ok\nreadyz check passed\n"), "{verbose}");

    assert!(ask(address, "GET /nothing").await.starts_with("HTTP/1.1 404"));
    assert!(ask(address, "POST /metrics").await.starts_with("HTTP/1.1 405"));
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn silent_client_is_disconnected() {
    let (address, _stop, _running) = start(health("/livez", Readiness::new())).await;
    let mut silent = TcpStream::connect(address).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
}

#[tokio::test]
async fn changes_are_accepted_from_same_pod_only() {
    let pages = Router::new().route("/x", put(async |text: String| format!("new {text}")));
    let pages = protect(pages, TrustedClients::Pod);
    let put_to = async |to: &str, from: &str, body: String| {
        let to = SocketAddr::new(to.parse().unwrap(), 8000);
        let address = SocketAddr::new(from.parse().unwrap(), 1);
        let peer = Peer { address: Some(address), connected_to: Some(to), ..Peer::default() };
        let request = Request::put("/x").extension(peer).body(Body::from(body)).unwrap();
        let response = pages.clone().oneshot(request).await.unwrap();
        (response.status(), response.into_body().collect().await.unwrap().to_bytes())
    };
    let put = async |from: &str, body: String| put_to("127.0.0.1", from, body).await;
    let sidecar = put_to("10.0.0.7", "127.0.0.6", "y".to_owned()).await;
    assert_eq!(sidecar.0, StatusCode::FORBIDDEN, "a service mesh forwards requests of other pods");
    for here in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
        assert_eq!(put(here, "y".to_owned()).await, (StatusCode::OK, "new y".into()), "{here}");
    }
    for there in ["10.0.0.1", "::ffff:10.0.0.1", "fe80::1"] {
        assert_eq!(put(there, "y".to_owned()).await.0, StatusCode::FORBIDDEN, "{there}");
    }
    assert_eq!(put("127.0.0.1", "y".repeat(MAX_BODY + 1)).await.0, StatusCode::PAYLOAD_TOO_LARGE);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn changes_outside_pods_need_account_of_process() {
    let pages = Router::new().route("/x", put(async || "new"));
    let (address, _stop, _running) = start(pages.clone()).await;
    assert!(ask(address, "PUT /x").await.starts_with("HTTP/1.1 200"));
    // No process has this socket, so its account is unknown.
    let peer =
        Peer { address: Some(([127, 0, 0, 1], 1).into()), connected_to: Some(address), ..Peer::default() };
    let request = Request::put("/x").extension(peer).body(Body::empty()).unwrap();
    let answer = protect(pages, TrustedClients::OwnAccount).oneshot(request).await.unwrap();
    assert_eq!(answer.status(), StatusCode::FORBIDDEN);
}
