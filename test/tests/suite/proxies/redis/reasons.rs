//! The principal reads the reason for an Application's health from the Redis of its cluster.

use tiphys_principal::Access;

use super::*;
use crate::api::ask;
use crate::harness::fleet::merge;

#[tokio::test(flavor = "multi_thread")]
async fn reason_of_degraded_application_comes_from_its_tree() {
    let with_page = |fleet: &mut Fleet| fleet.viewers = Some(Access::everybody());
    let stage = Stage::of(Fleet::embedded(&["edge"]).await, with_page).await;
    stage.create("shop").await;
    let pod = json!({"kind": "Pod", "name": "web", "health": {"status": "Degraded", "message": "no image"}});
    stage.cluster.keep(&tree("shop"), json!({"nodes": [pod]}).to_string().into_bytes());
    let status = json!({"health": {"status": "Degraded"}, "resourceHealthSource": "appTree"});
    merge(&stage.fleet.at_cluster(Kind::Application, "edge"), "shop", json!({"status": status})).await;

    for (path, field) in [("/api/applications", "items"), ("/api/agents/edge", "applications")] {
        Fleet::until("the reason", async || {
            let answer = ask(&stage.fleet, "GET", path, "").await.json();
            (answer[field][0]["error"] == "Pod web: no image").then_some(())
        })
        .await;
    }
}
