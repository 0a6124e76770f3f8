//! Messages between clusters, from a workload's request to the other cluster's sink.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PostParams};
use serde_json::json;
use tiphys_model::argocd::label;
use tiphys_model::messages::MAX_MESSAGE;
use tiphys_test::chaos::proxy::{Climate, Order, Proxy};
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{Installation, PRINCIPAL_OPTIONS, Principal, figure, until};
use tiphys_test::load::messages::workload::{Answer, Behaviour, Tally, Workload};
use tokio_util::sync::CancellationToken;

const ALL: &str = "--message-rules=* -> *";

async fn workload(installation: &Installation, name: &str) -> Workload {
    Workload::start(&installation.control, name, &[]).await.unwrap()
}

async fn post(sender: &Workload, path: &str, headers: &[(&str, &str)], bytes: usize) -> Answer {
    sender.post(path, 1, headers, Bytes::from(vec![b'x'; bytes])).await.unwrap()
}

#[track_caller]
fn assert_refused(answer: &Answer, status: u16, reason: &str) {
    assert!(answer.status == status && answer.text.contains(reason), "{status} {reason}: {answer:?}");
}

async fn until_counted(workload: &Workload, direction: &str, outcome: &str, count: u64) {
    let what = format!("{count} {direction} as {outcome}");
    until(&what, async || workload.count(direction, outcome) >= count).await.unwrap();
}

/// Creates the cluster Secret of an agent, with the label `role=shop`.
async fn label_as_shop(installation: &Installation, agent: &str) {
    let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: agent, "role": "shop"});
    let mut secret: Secret =
        serde_json::from_value(json!({"metadata": {"name": agent, "labels": labels}})).unwrap();
    let server = format!("https://argocd-agent-resource-proxy:9090?agentName={agent}");
    let data = [("name", agent.to_owned()), ("server", server), ("config", "{}".to_owned())];
    secret.data = Some(BTreeMap::from(
        data.map(|(key, text)| (key.to_owned(), k8s_openapi::ByteString(text.into_bytes()))),
    ));
    let secrets: Api<Secret> = Api::namespaced(installation.control.client(), ARGOCD);
    secrets.create(&PostParams::default(), &secret).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selector_reaches_shops_and_answers_return_once() {
    let installation = Installation::start(&["--message-rules=hq -> role=shop; north -> hq"]).await.unwrap();
    let hq = workload(&installation, "hq").await;
    let north = workload(&installation, "north").await;
    let south = workload(&installation, "south").await;
    for shop in [&north, &south] {
        label_as_shop(&installation, shop.name()).await;
        hq.until_reaches(shop).await.unwrap();
    }
    for workload in [&hq, &north, &south] {
        workload.sink.behave(Behaviour { answers: true, ..Behaviour::default() });
    }

    let answer = post(&hq, "/agents?selector=role=shop", &[], 10).await;
    assert_eq!((answer.status, answer.text.as_str()), (202, r#"{"queued":2}"#));
    hq.sink.until_received("north", 1).await.unwrap();
    // No rule lets the other shop answer.
    until_counted(&south, "sent", "forbidden", 1).await;
    assert!(hq.sink.take("south").is_empty());

    // An answer to the answer would arrive before this message.
    until_counted(&north, "sent", "delivered", 1).await;
    hq.send("north", 2).await.unwrap();
    north.sink.until_received("hq", 2).await.unwrap();
    assert_eq!(north.sink.take("hq"), [1, 2]);

    let edges = || figure(&installation.principal.figures, "tiphys_topology_edges", &[]);
    until("the edges of the topology", async || edges() >= 2.0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answer_to_a_sender_without_sink_is_not_queued() {
    let installation = Installation::start(&[ALL]).await.unwrap();
    let shop = Workload::start_without_sink(&installation.control, "shop").await.unwrap();
    let store = workload(&installation, "store").await;
    store.sink.behave(Behaviour { answers: true, ..Behaviour::default() });

    shop.until_reaches(&store).await.unwrap();
    // The receiver queues an answer before it sends the receipt.
    until_counted(&shop, "sent", "delivered", 1).await;
    assert!(figure(&store.edge.figures, "tiphys_agent_message_queue_bytes", &[]) < 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_messages_are_refused_with_a_reason() {
    let installation = Installation::start(&["--message-rules=shop -> store-*"]).await.unwrap();
    let shop = workload(&installation, "shop").await;
    let store = workload(&installation, "store-1").await;
    let deaf = installation.control.edge("store-2", &[]).await.unwrap();
    until("the agent without a sink", async || deaf.handle.is_connected()).await.unwrap();

    assert_refused(&post(&store, "/agents/shop", &[], 1).await, 403, "--message-rules");
    assert_refused(&post(&shop, "/agents/store-2", &[], 1).await, 404, "--message-sink");
    assert_refused(&post(&shop, "/agents/store-3", &[], 1).await, 404, "no agent is named");
    assert_refused(&post(&shop, "/agents?selector=a=b", &[], 1).await, 404, "matches no agent");
    let forged = [("ce-tiphyssender", "hq")];
    assert_refused(&post(&shop, "/agents/store-1", &forged, 1).await, 400, "set by Tiphys");
    assert_refused(&post(&shop, "/agents/store-1", &[], MAX_MESSAGE).await, 413, "at most 262144 bytes");

    // A redirect that was followed would be answered with another one, and never be counted as rejected.
    store.sink.behave(Behaviour { status: StatusCode::TEMPORARY_REDIRECT, ..Behaviour::default() });
    shop.send("store-1", 7).await.unwrap();
    until_counted(&shop, "sent", "rejected", 1).await;

    store.sink.behave(Behaviour::default());
    assert_eq!(post(&shop, "/agents/store-1", &[], MAX_MESSAGE - 100).await.status, 202);
    store.sink.until_received("shop", 1).await.unwrap();
    assert_eq!(store.sink.take("shop"), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_without_rules_relays_nothing() {
    let installation = Installation::start(&[]).await.unwrap();
    let shop = workload(&installation, "shop").await;
    assert_refused(&post(&shop, "/agents/shop", &[], 1).await, 503, "--message-rules");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_queue_refuses_only_its_own_messages() {
    let installation = Installation::start(&[ALL]).await.unwrap();
    let shop = workload(&installation, "shop").await;
    let failing = workload(&installation, "failing").await;
    let other = workload(&installation, "other").await;
    failing.sink.behave(Behaviour { status: StatusCode::SERVICE_UNAVAILABLE, ..Behaviour::default() });

    let data = Bytes::from(vec![b'x'; 250_000]);
    let mut accepted = 0;
    let refusal = loop {
        let answer = shop.post("/agents/failing", accepted + 1, &[], data.clone()).await.unwrap();
        if answer.status != 202 {
            break answer;
        }
        accepted += 1;
        assert!(accepted < 20, "the queue has no limit");
    };
    assert_refused(&refusal, 429, "the queue is full");
    shop.until_reaches(&other).await.unwrap();

    until_counted(&failing, "received", "failed", 1).await;
    failing.sink.behave(Behaviour::default());
    failing.sink.until_received("shop", accepted).await.unwrap();
    assert_eq!(failing.sink.take("shop"), Vec::from_iter(1..=accepted));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_outlasts_a_broken_link_and_a_move() {
    let options = [ALL, "--peer-host=127.0.0.1", "--peer-port=0"];
    let mut installation = Installation::start(&options).await.unwrap();
    let stop = CancellationToken::new();
    let cluster = installation.control.options();
    let line = [&cluster.each_ref().map(String::as_str)[..], &PRINCIPAL_OPTIONS, &options].concat();
    let second =
        Principal::start(Principal::configure(&line, &stop).await.unwrap(), stop.clone()).await.unwrap();
    second.handle.ready().await;

    let first = installation.principal.address;
    let sender_link = Proxy::open(Some(first), Climate::Mild, fastrand::Rng::new()).await.unwrap();
    let receiver_link = Proxy::open(Some(first), Climate::Mild, fastrand::Rng::new()).await.unwrap();
    installation.control.address = sender_link.address();
    let shop = workload(&installation, "shop").await;
    installation.control.address = receiver_link.address();
    let store = workload(&installation, "store").await;
    shop.until_reaches(&store).await.unwrap();

    // The slow sink keeps a batch on its way while the receiver moves to the other principal.
    store.sink.behave(Behaviour { delay: Duration::from_millis(10), ..Behaviour::default() });
    shop.send_all("store", 1..=100).await.unwrap();
    receiver_link.lead_to(vec![second.address]);
    receiver_link.order(Order::Cut);
    store.sink.behave(Behaviour::default());

    sender_link.lead_to(Vec::new());
    sender_link.order(Order::Cut);
    until("the broken link", async || !shop.edge.handle.is_connected()).await.unwrap();
    shop.send_all("store", 101..=200).await.unwrap();
    sender_link.lead_to(vec![first]);

    store.sink.until_received("shop", 200).await.unwrap();
    let tally = Tally::of(200, &store.sink.take("shop"));
    assert!(tally.is_good() && tally.duplicates <= 2, "{tally:?}");
    stop.cancel();
}
