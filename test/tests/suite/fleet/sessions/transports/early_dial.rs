//! An agent that reconnects dials for its tunnel while it opens the event stream.

use tiphys_agent::fleet::sessions::Link as _;
use tiphys_model::Mode;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_net::transport::DialOptions;
use tiphys_sync::session::features::Features;

use super::relay::Relay;
use crate::harness::fleet::Fleet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_session_after_a_tunnel_dials_ahead() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let relay = Relay::start(fleet.address()).await;
    let link = fleet.link(DialOptions { port: relay.address.port(), ..fleet.dial("edge") });
    let open = async || link.open(Mode::Managed, Features::all(), ClusterClaims::default()).await.unwrap();

    let first = open().await;
    assert_eq!(relay.taken(), 1);
    let tunnel = link.tunnel(Mode::Managed).await.unwrap();
    assert_eq!(relay.taken(), 2);
    drop((first, tunnel));

    let _second = open().await;
    Fleet::until("the connection for the tunnel", async || (relay.taken() == 4).then_some(())).await;
    let _tunnel = link.tunnel(Mode::Managed).await.unwrap();
    assert_eq!(relay.taken(), 4);
}
