//! A status that Argo CD could not decode never reaches the control plane.

use std::time::Duration;

use serde_json::json;

use super::outages::{APP, fleet};
use crate::harness::fleet::{Fleet, merge};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_status_is_refused_until_it_is_mended() {
    for is_autonomous in [false, true] {
        let (fleet, control, cluster) = fleet(is_autonomous, Duration::from_secs(60)).await;
        merge(&cluster, APP, json!({"status": {"controllerNamespace": 1}})).await;
        fleet.until_quiet().await;
        let shown = Fleet::until_is(&control, APP, "the refusal", |it| {
            is_autonomous || it.data["status"]["conditions"].to_string().contains("could not read the status")
        })
        .await;
        assert!(shown.data["status"]["controllerNamespace"].is_null(), "{shown:?}");

        merge(&cluster, APP, json!({"status": {"controllerNamespace": "argocd"}})).await;
        Fleet::until_is(&control, APP, "the status", |it| {
            it.data["status"]["controllerNamespace"] == "argocd"
        })
        .await;
    }
}
