//! Messages between clusters, sent and received by the CloudEvents SDK for Python, with agents that connect through NATS.

use tiphys_test::brokers::Nats;
use tiphys_test::installation::{Installation, until};
use tiphys_test::process::free_port;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../hack/cloudevents/exchange.py");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_sdk_sends_and_receives_through_nats() {
    let python = std::env::var("TIPHYS_CLOUDEVENTS_PYTHON").expect("run this with hack/brokers.sh");
    let nats = Nats::start("").await.unwrap();
    let bus = format!("--bus={}", nats.url());
    let installation = Installation::start(&["--message-rules=* -> *", &bus]).await.unwrap();
    let control = &installation.control;

    let token = control.folder().join("token");
    std::fs::write(&token, "secret\n").unwrap();
    let port = free_port().unwrap();
    let sink_port = free_port().unwrap();
    let sink = |name: &str| format!("--message-sink=http://127.0.0.1:{sink_port}/{name}");
    let port_option = format!("--message-port={port}");
    let token_option = format!("--message-token-file={}", token.display());
    let shop = control.edge("shop", &[&bus, &sink("shop"), &port_option, &token_option]).await.unwrap();
    let store = control.edge("store", &[&bus, &sink("store")]).await.unwrap();
    until("both agents", async || shop.handle.is_connected() && store.handle.is_connected()).await.unwrap();

    let url = format!("http://127.0.0.1:{port}");
    let mut command = tokio::process::Command::new(python);
    command.arg(SCRIPT).arg(url).arg("secret").arg(sink_port.to_string());
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    installation.end(vec![shop, store]).await.unwrap();
}
