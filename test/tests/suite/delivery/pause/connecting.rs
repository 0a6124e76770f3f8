//! An agent that claims to have no pauses gets its changes without a further round trip.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use serde_json::json;
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{Kind, Mode};
use tiphys_sync::session::features::Features;
use tiphys_test::installation::Agent;
use tokio_util::sync::CancellationToken;

use super::on_cluster::{copy, is_closed, own_project};
use super::until_agents;
use crate::harness::fleet::{Fleet, merge, revision};

/// Opens no stream until `released`, and cancels `claimed` when the agent tries to open one with the claim.
struct SlowLink {
    inner: Grpc,
    claimed: CancellationToken,
    released: CancellationToken,
}

impl Link for SlowLink {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        if claims.has_no_pauses {
            self.claimed.cancel();
            self.released.cancelled().await;
        } else if !self.released.is_cancelled() {
            // The agent has not read its pauses yet.
            return Err(Error::TimedOut);
        }
        self.inner.open(mode, offer, claims).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_that_begins_while_connecting_holds_changes() {
    let mut fleet = Fleet::embedded(&["agent"]).await;
    let copies = copy(&fleet).await;
    let projects = own_project(&fleet, "own").await;
    fleet.kill_agent("agent");
    let edit = json!({"spec": {"source": {"targetRevision": "v2"}}});
    merge(&fleet.at_control(Kind::Application, "agent"), "guestbook", edit).await;

    let claimed = CancellationToken::new();
    let released = CancellationToken::new();
    let inner = fleet.link(fleet.dial("agent"));
    let link = SlowLink { inner, claimed: claimed.clone(), released: released.clone() };
    let config = fleet.agent_config(Mode::Managed, fleet.cluster("agent").client());
    let _agent = Agent::start(config, link, CancellationToken::new());
    Fleet::until("the claim", async || claimed.is_cancelled().then_some(())).await;

    let maps: Api<ConfigMap> = Api::namespaced(fleet.cluster("agent").client(), fleet.namespace());
    let pause = json!({"metadata": {"name": "tiphys-control"}, "data": {"command": "pause"}});
    maps.create(&PostParams::default(), &serde_json::from_value(pause).unwrap()).await.unwrap();
    Fleet::until_is(&projects, "own", "the pause's window", is_closed).await;
    released.cancel();
    until_agents(&fleet, "paused", 1).await;
    assert_eq!(revision(&copies.get("guestbook").await.unwrap()), "main");
}
