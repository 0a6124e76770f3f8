//! Measures agents on slow links, after restarts of the principal, and beside refused Applications. The tests print
//! durations; `docs/src/performance.md` has the commands.

mod link;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kube::api::PostParams;
use redis::AsyncCommands as _;
use serde_json::json;
use tiphys_core::process::options::HostPort;
use tiphys_model::Kind;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::fleet::{Fleet, application, merge, revision};
use crate::proxies::redis::{Stage, changes, tree};
use crate::sync::spec::refusals::{self, Gate};

/// 1 Mbit/s.
const BYTES_PER_SECOND: usize = 125_000;
const TREE: usize = 400_000;

/// Starts a TCP relay that passes [`BYTES_PER_SECOND`] from the agent to the principal.
async fn slow_relay(principal: SocketAddr) -> HostPort {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((agent, _)) = listener.accept().await {
            let principal = TcpStream::connect(principal).await.unwrap();
            let (mut from_agent, mut to_agent) = agent.into_split();
            let (mut from_principal, mut to_principal) = principal.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_principal, &mut to_agent).await });
            tokio::spawn(async move {
                let mut some = vec![0; 1250];
                while let Ok(length @ 1..) = from_agent.read(&mut some).await {
                    let takes = Duration::from_secs_f64(length as f64 / BYTES_PER_SECOND as f64);
                    tokio::time::sleep(takes).await;
                    if to_principal.write_all(&some[..length]).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    HostPort::new("127.0.0.1", port).unwrap()
}

/// Reads a key with retries every three seconds, like Argo CD's server. Returns the time until the value arrives.
async fn view(stage: &Stage, key: &str) -> Duration {
    let begun = Instant::now();
    loop {
        let answer = async {
            let mut connection = stage.client().get_multiplexed_async_connection().await.ok()?;
            connection.get::<_, Option<Vec<u8>>>(key).await.ok()?
        };
        // A shorter value is the substitute that the principal serves while the agent seems to be silent.
        if let Ok(Some(value)) = tokio::time::timeout(Duration::from_secs(3), answer).await
            && value.len() == TREE
        {
            return begun.elapsed();
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "there is no tree");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn resource_tree_arrives_over_slow_link() {
    let mut stage = Stage::of(Fleet::embedded(&["edge", "far"]).await, |_| {}).await;
    let relay = slow_relay(stage.fleet.address()).await;
    stage.fleet.kill_agent("far");
    stage.fleet.reach = Some(Arc::new(move |mut dial| {
        dial.port = relay.port;
        dial
    }));
    let redis = stage.cluster.access();
    stage.fleet.redis.insert("far".to_owned(), redis);
    stage.fleet.start_agent("far");
    for agent in ["edge", "far"] {
        stage.fleet.create(agent, "shop").await;
    }
    let random = || std::iter::repeat_with(|| fastrand::u8(..)).take(TREE).collect::<Vec<u8>>();
    stage.cluster.keep(&tree("shop"), random());
    let (far, near) = (tree("far_shop"), tree("edge_shop"));
    println!("400 kB over 1 Mbit/s:");
    let (first, beside) = tokio::join!(view(&stage, &far), view(&stage, &near));
    println!("  first view: {first:.1?}; of a cluster beside it, at the same time: {beside:.1?}");
    println!("  second view: {:.1?}", view(&stage, &far).await);
    stage.cluster.keep(&tree("shop"), random());
    stage.cluster.publish(&changes("shop"));
    println!("  while a new one is on its way: {:.1?}", view(&stage, &far).await);
}

/// `TIPHYS_RESTARTS` is the number of restarts, one by default.
#[tokio::test(flavor = "multi_thread")]
async fn agent_reconnects_after_each_principal_restart() {
    let restarts = std::env::var("TIPHYS_RESTARTS").map_or(1, |number| number.parse().unwrap());
    let mut fleet = Fleet::embedded(&["edge"]).await;
    for restart in 1..=restarts {
        fleet.until_quiet().await;
        if restart > 1 {
            // Restart ten times a minute.
            tokio::time::sleep(Duration::from_secs(6)).await;
        }
        fleet.kill_principal();
        fleet.start_principal().await;
        let begun = Instant::now();
        fleet.until_quiet().await;
        println!("restart {restart}: the agent is back {:.1?} after the principal", begun.elapsed());
    }
}

/// Edits an Application ten times with a pause after each, and returns the median and the longest time until the cluster has
/// the change.
async fn edit(fleet: &Fleet, word: &str, pause: Duration) -> (Duration, Duration) {
    let (there, here) =
        (fleet.at_control(Kind::Application, "agent"), fleet.at_cluster(Kind::Application, "agent"));
    let mut times = Vec::new();
    for n in 0..10 {
        let (wanted, begun) = (format!("{word}-{n}"), Instant::now());
        merge(&there, "other", json!({"spec": {"source": {"targetRevision": wanted}}})).await;
        while revision(&here.get("other").await.unwrap()) != wanted {
            assert!(begun.elapsed() < Duration::from_secs(600), "the edit never came");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        times.push(begun.elapsed());
        tokio::time::sleep(pause).await;
    }
    times.sort_unstable();
    (times[times.len() / 2], times[times.len() - 1])
}

/// `TIPHYS_REFUSED` is the number of Applications that the cluster refuses, 300 by default.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_edit_arrives_while_other_applications_are_refused() {
    let refused = std::env::var("TIPHYS_REFUSED").map_or(300, |number| number.parse().unwrap());
    let mut hanging = Gate::new(500, "failed calling webhook");
    hanging.delay = Duration::from_secs(10);
    for (what, gate) in
        [("over a quota", Gate::new(403, "exceeded quota")), ("in a webhook that hangs", hanging)]
    {
        let fleet = refusals::fleet(&gate, None).await;
        fleet.create("agent", "other").await;
        let here = fleet.at_cluster(Kind::Application, "agent");
        Fleet::until_is(&here, "other", "the copy", |_| true).await;
        let alone = edit(&fleet, "alone", Duration::ZERO).await;
        let there = fleet.at_control(Kind::Application, "agent");
        for n in 0..refused {
            there.create(&PostParams::default(), &application(&format!("a-{n}"), "refused")).await.unwrap();
        }
        let beside = edit(&fleet, "beside", Duration::from_secs(2)).await;
        println!(
            "edit beside {refused} Applications {what}: {:.1?}, at most {:.1?}; without them {:.1?}, at most {:.1?}; ratio {:.1}",
            beside.0,
            beside.1,
            alone.0,
            alone.1,
            beside.0.as_secs_f64() / alone.0.as_secs_f64()
        );
    }
}
