//! Connections between agents and principal over WebSocket and through proxies.

mod early_dial;
pub(crate) mod link;
mod pings;
mod proxies;
mod relay;
mod websocket;

use serde_json::json;
use tiphys_model::Kind;

use crate::harness::fleet::{Fleet, merge, revision};

/// Changes an Application at the control plane and its status on the cluster, and waits for both changes on the other
/// side.
async fn passes(fleet: &Fleet, agent: &str, name: &str, what: &str) {
    let there = fleet.at_control(Kind::Application, agent);
    let here = fleet.at_cluster(Kind::Application, agent);
    if there.get_opt(name).await.unwrap().is_none() {
        fleet.create(agent, name).await;
    }
    merge(&there, name, json!({"spec": {"source": {"targetRevision": what}}})).await;
    Fleet::until_is(&here, name, what, |app| revision(app) == what).await;
    merge(&here, name, json!({"status": {"health": {"status": what}}})).await;
    Fleet::until_is(&there, name, what, |app| app.data["status"]["health"]["status"] == what).await;
}
