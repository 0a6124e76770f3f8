//! The traffic on an agent's link.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tiphys_agent::fleet::sessions::Liveness;
use tiphys_model::Kind;
use tiphys_net::transport::DialOptions;
use tiphys_test::chaos::proxy::{Climate, Proxy};
use tiphys_test::installation::figure;

use crate::harness::fleet::{Fleet, merge};

/// The length of the text that crosses the link in each direction, in bytes.
const TEXT_BYTES: usize = 100_000;

/// Restarts an agent behind a new proxy, which counts its traffic and can delay it.
pub(crate) async fn restart_behind_proxy(fleet: &mut Fleet, agent: &str) -> Proxy {
    let proxy = Proxy::open(Some(fleet.address()), Climate::Mild, fastrand::Rng::new()).await.unwrap();
    let port = proxy.address().port();
    let websocket = fleet.connections.websocket;
    fleet.kill_agent(agent);
    fleet.reach = Some(Arc::new(move |dial| DialOptions { port, websocket, ..dial }));
    fleet.start_agent(agent);
    proxy
}

/// Restarts the agent `edge`, and sends a long text in the spec of a new Application and back in its status. Returns the bytes on
/// the link.
async fn bytes_of_round_trip(fleet: &mut Fleet, name: &str) -> usize {
    let proxy = restart_behind_proxy(fleet, "edge").await;
    let originals = fleet.at_control(Kind::Application, "edge");
    let copies = fleet.at_cluster(Kind::Application, "edge");
    let text = json!("a".repeat(TEXT_BYTES));

    fleet.create("edge", name).await;
    merge(&originals, name, json!({"spec": {"source": {"path": text}}})).await;
    Fleet::until_is(&copies, name, "the spec", |it| it.data["spec"]["source"]["path"] == text).await;
    merge(&copies, name, json!({"status": {"health": {"message": text}}})).await;
    Fleet::until_is(&originals, name, "the status", |it| it.data["status"]["health"]["message"] == text)
        .await;
    usize::try_from(proxy.bytes()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_directions_are_compressed_unless_turned_off() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    let compressed = bytes_of_round_trip(&mut fleet, "compressed").await;
    assert!(compressed < TEXT_BYTES, "{compressed}");

    // The status event has the spec, too.
    fleet.compression = Some(false);
    let plain = bytes_of_round_trip(&mut fleet, "plain").await;
    assert!(plain > 3 * TEXT_BYTES, "{plain}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_is_compressed_by_default() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_principal();
    fleet.connections.websocket = true;
    fleet.start_principal().await;
    let compressed = bytes_of_round_trip(&mut fleet, "compressed").await;
    assert!(compressed < TEXT_BYTES, "{compressed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn liveness_interval_makes_resyncs_rare_on_both_sides() {
    let mut fleet = Fleet::embedded(&["edge", "metered"]).await;
    fleet.kill_agent("edge");
    fleet.kill_agent("metered");
    fleet.kill_principal();
    fleet.resync_interval = Some(Duration::from_millis(50));
    fleet.start_principal().await;
    fleet.start_agent("edge");
    fleet.liveness = Liveness { interval: Some(Duration::from_secs(60)) };
    fleet.start_agent("metered");
    fleet.until_quiet().await;

    let by_principal = |agent: &str| {
        figure(&fleet.figures, "tiphys_principal_resync_rounds_total", &[("agent_name", agent)]) as u64
    };
    let by_agent = |agent: &str| fleet.agent_figure(agent, "tiphys_agent_resync_rounds_total");
    let before = by_principal("edge");
    Fleet::until("twenty resyncs", async || (by_principal("edge") >= before + 20).then_some(())).await;
    assert_eq!(by_principal("metered"), 1);
    // An agent also resyncs after the first list of each optional kind.
    assert!(by_agent("metered") < 10, "{}", by_agent("metered"));
}
