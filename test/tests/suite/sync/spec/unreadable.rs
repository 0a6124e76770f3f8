//! Objects that an API server has, but that this program cannot read.

use std::sync::Arc;

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use kube::api::PostParams;
use kube::client::Body;
use serde_json::json;
use tiphys_apiserver::ApiServer;
use tiphys_core::body;
use tiphys_model::Kind;
use tower::{BoxError, ServiceExt as _, service_fn};

use crate::harness::fleet::{Cluster, Connect, Fleet, application, merge};

/// A text that the clients of [`deepening`] get as 9,990 levels of objects, as kube-apiserver accepts them.
const DEEP: &str = "very deep";
const ROUNDS: &str = "tiphys_principal_resync_rounds_total";

fn deepening(cluster: &Cluster) -> Connect {
    let server = cluster.embedded_server().unwrap();
    let deepen = |data: Bytes| match std::str::from_utf8(&data) {
        Ok(text) if text.contains(DEEP) => {
            let deep = format!("{}1{}", "{\"a\":".repeat(9_990), "}".repeat(9_990));
            Bytes::from(text.replace(&format!("\"{DEEP}\""), &deep))
        }
        _ => data,
    };
    let answer = move |server: ApiServer, request: Request<Body>| async move {
        let response = server.service().oneshot(request).await?;
        Ok::<_, BoxError>(
            response.map(|whole| body::boxed(whole.map_frame(move |frame| frame.map_data(deepen)))),
        )
    };
    Arc::new(move || {
        let server = server.clone();
        kube::Client::new(service_fn(move |request| answer(server.clone(), request)), "default")
    })
}

fn values(value: &str) -> serde_json::Value {
    json!({"spec": {"source": {"helm": {"valuesObject": {"a": value}}}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deep_original_blocks_no_agent_and_keeps_its_copy() {
    let mut fleet = Fleet::embedded(&["one", "two"]).await;
    let (there, here) =
        (fleet.at_control(Kind::Application, "one"), fleet.at_cluster(Kind::Application, "one"));
    fleet.create("one", "deep").await;
    let original = merge(&there, "deep", values(DEEP)).await;
    let copy = Fleet::until_is(&here, "deep", "the copy", |app| app.data.to_string().contains(DEEP)).await;
    fleet.until_recorded(&original).await;
    fleet.kill_principal();
    fleet.as_principal = Some(deepening(&fleet.control));
    fleet.start_principal().await;

    for agent in ["one", "two"] {
        fleet.create(agent, "next").await;
        Fleet::until_is(&fleet.at_cluster(Kind::Application, agent), "next", "the next copy", |_| true).await;
    }
    let rounds = fleet.figure(ROUNDS);
    Fleet::until("comparisons", async || (fleet.figure(ROUNDS) > rounds + 4).then_some(())).await;
    assert_eq!(here.get("deep").await.unwrap().metadata.uid, copy.metadata.uid);

    merge(&there, "deep", values("flat")).await;
    Fleet::until_is(&here, "deep", "the flat state", |app| app.data.to_string().contains("flat")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deep_original_of_agent_keeps_its_mirror() {
    let mut fleet = Fleet::autonomous(&["edge"]).await;
    let (there, here) =
        (fleet.at_control(Kind::Application, "edge"), fleet.at_cluster(Kind::Application, "edge"));
    here.create(&PostParams::default(), &application("deep", "main")).await.unwrap();
    merge(&here, "deep", values(DEEP)).await;
    let copy = Fleet::until_is(&there, "deep", "the copy", |app| app.data.to_string().contains(DEEP)).await;
    fleet.until_quiet().await;
    fleet.kill_agent("edge");
    fleet.as_agents.insert("edge".to_owned(), deepening(fleet.cluster("edge")));
    fleet.start_agent("edge");

    here.create(&PostParams::default(), &application("next", "main")).await.unwrap();
    Fleet::until_is(&there, "next", "the next copy", |_| true).await;
    let rounds = fleet.figure(ROUNDS);
    Fleet::until("comparisons", async || (fleet.figure(ROUNDS) > rounds + 2).then_some(())).await;
    assert_eq!(there.get("deep").await.unwrap().metadata.uid, copy.metadata.uid);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_object_of_a_cluster_keeps_no_agent_out() {
    let mut fleet = Fleet::embedded(&["one"]).await;
    let here = fleet.at_cluster(Kind::Application, "one");
    // The owners of fields are nested more deeply than the fields.
    let params = PostParams { field_manager: Some(DEEP.to_owned()), ..PostParams::default() };
    here.create(&params, &application("deep", "main")).await.unwrap();
    fleet.kill_agent("one");
    fleet.as_agents.insert("one".to_owned(), deepening(fleet.cluster("one")));
    fleet.start_agent("one");
    fleet.create("one", "next").await;
    Fleet::until_is(&here, "next", "the copy", |_| true).await;
}
