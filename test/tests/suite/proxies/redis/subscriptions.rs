//! Argo CD's subscriptions to changes on a cluster.

use futures::StreamExt as _;

use super::*;

/// Waits for the next message, and returns its channel.
pub(crate) async fn next(pubsub: &mut PubSub) -> String {
    let message = tokio::time::timeout(Duration::from_secs(60), pubsub.on_message().next()).await;
    message.expect("nothing was heard").expect("the connection ended").get_channel_name().to_owned()
}

impl Stage {
    /// Waits until the agent has exactly one subscription to this channel.
    async fn until_listening(&self, channel: &str) {
        let listening = async || (self.cluster.subscribers(channel) == 1).then_some(());
        Fleet::until("the agent listens", listening).await;
    }

    /// Publishes changes on the cluster, and waits for the messages. Ten times, because a new connection causes
    /// messages of its own.
    async fn until_heard(&self, name: &str, pubsub: &mut PubSub) {
        for _ in 0..10 {
            assert_eq!(self.cluster.publish(&changes(name)), 1);
            while next(pubsub).await != changes(&format!("edge_{name}")) {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_receive_local_and_remote_changes() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    let mut first = stage.pubsub().await;
    let mut second = stage.pubsub().await;
    let mut home = stage.pubsub().await;
    first.subscribe(changes("edge_shop")).await.unwrap();
    second.subscribe(&[changes("edge_shop"), "other".to_owned()]).await.unwrap();
    home.subscribe("new-revoked-token").await.unwrap();
    stage.until_listening(&changes("shop")).await;
    stage.until_heard("shop", &mut first).await;
    stage.until_heard("shop", &mut second).await;
    stage.control.publish("new-revoked-token");
    assert_eq!(next(&mut home).await, "new-revoked-token");
    // The agent has no subscription for unknown Applications.
    assert_eq!(stage.cluster.subscribers(&changes("other")), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_includes_later_application() {
    let stage = Stage::managed().await;
    let mut pubsub = stage.pubsub().await;
    pubsub.subscribe(changes("edge_later")).await.unwrap();
    stage.create("later").await;
    assert_eq!(next(&mut pubsub).await, changes("edge_later"), "the news that it may have changed");
    stage.until_listening(&changes("later")).await;
    stage.until_heard("later", &mut pubsub).await;
}

/// See argocd-agent#1104: live views stay dead until the principal is restarted.
#[tokio::test(flavor = "multi_thread")]
async fn subscription_survives_agent_and_redis_outages() {
    let mut stage = Stage::managed().await;
    stage.create("shop").await;
    let mut pubsub = stage.pubsub().await;
    pubsub.subscribe(changes("edge_shop")).await.unwrap();
    stage.until_listening(&changes("shop")).await;

    // The agent disconnects and returns.
    for _ in 0..2 {
        stage.fleet.kill_agent("edge");
        Fleet::until("nobody listens", async || {
            (stage.cluster.subscribers(&changes("shop")) == 0).then_some(())
        })
        .await;
        stage.fleet.start_agent("edge");
        stage.until_listening(&changes("shop")).await;
        stage.until_heard("shop", &mut pubsub).await;
    }

    // The agent's Redis stops and returns.
    stage.cluster.stop().await;
    stage.cluster.resume().await;
    stage.until_listening(&changes("shop")).await;
    stage.until_heard("shop", &mut pubsub).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_ends_with_its_connection() {
    let stage = Stage::managed().await;
    stage.create("shop").await;
    let listening = || stage.fleet.gauge("tiphys_principal_redis_proxy_channels_listening");
    let mut first = stage.pubsub().await;
    let mut second = stage.pubsub().await;
    first.subscribe(changes("edge_shop")).await.unwrap();
    second.subscribe(changes("edge_shop")).await.unwrap();
    Fleet::until("a channel", async || (listening() == 1).then_some(())).await;
    drop(first);
    second.unsubscribe(changes("edge_shop")).await.unwrap();
    Fleet::until("none", async || (listening() == 0).then_some(())).await;
    assert_eq!(stage.fleet.gauge("tiphys_principal_redis_proxy_channels"), 0);
    let gone = async || (stage.control.subscribers(&changes("edge_shop")) == 0).then_some(());
    Fleet::until("no subscriber", gone).await;
}
