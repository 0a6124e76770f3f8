//! Only one site serves, whichever links are cut. `no_cut_of_links_lets_two_sites_serve` has all combinations.

use tiphys_admin::pause_log;
use tiphys_admin::site_record::{self, Role, Status};
use tiphys_admin::site_requests::{SiteState, check_promotion, check_successor};
use tiphys_agent::End;
use tiphys_core::process::clock;
use tiphys_rules::pause::{Command, Record};
use tiphys_sync::session::other_site::AGENT_CONFIG_MAP;

use super::network::{Link, Network, RunningAgent, create, until_role};
use crate::harness::fleet::{Fleet, Process};
use crate::harness::site::{Place, free_address};

/// Waits until an agent has stored the second site, and which one it uses.
async fn until_stored(network: &Network, agent: &str, in_use: &str) {
    Fleet::until("the stored sites", async || {
        let data = network.maps(agent).get_opt(AGENT_CONFIG_MAP).await.unwrap()?.data?;
        (data["in-use"] == in_use).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn site_with_minority_withdraws_before_takeover() {
    let names = ["one", "two", "behind"];
    let mut network = Network::new(&names).await;
    // The first site learns it from the second one.
    network.second.auto_promote = Some(60);
    let Network { first, second, edges, .. } = &network;
    let _running = (first.start(), second.start(), names.map(|name| network.start_agent(name)));
    network.until_in_sync(3).await;
    first
        .until("the option of the other site", |_, status| {
            status.other.as_ref().is_some_and(|it| it.takes_over)
        })
        .await;
    second
        .until("the answer to it", |_, status| {
            status.other.as_ref().is_some_and(|it| it.withdraws == Some(true))
        })
        .await;

    network.between.iter().for_each(Link::cut);
    [&edges["one"].to_first, &edges["two"].to_first, &edges["behind"].to_second]
        .into_iter()
        .for_each(Link::cut);
    until_role(second, Role::Active).await;
    assert_eq!(first.state().await.record.role, Role::Standby, "both sites are active");

    // The return of the majority does not bring it back, because they know the newer term.
    for name in names {
        create(first, name, "stale").await;
    }
    for name in ["one", "two"] {
        network.deliver(second, name, "shop").await;
        edges[name].to_first.mend();
    }
    first.until("the newer term", |record, status| !record.has_withdrawn(status)).await;
    edges["behind"].to_second.mend();
    network.deliver(second, "behind", "shop").await;
    assert_eq!(first.state().await.record.role, Role::Standby);
    for name in names {
        assert!(network.copies(name).get_opt("stale").await.unwrap().is_none(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn withdrawn_site_resumes_with_agents_or_other_site() {
    let mut network = Network::new(&["edge"]).await;
    network.first.auto_promote = Some(60);
    let (Network { first, second, between, .. }, edge) = (&network, &network.edges["edge"]);
    let _running = (first.start(), second.start(), network.start_agent("edge"));
    network.until_in_sync(1).await;
    for (name, link) in [("shop", &edge.to_first), ("blog", &between[0])] {
        between.iter().chain([&edge.to_first]).for_each(Link::cut);
        first.until("the withdrawal", |record, status| record.has_withdrawn(status)).await;
        link.mend();
        until_role(first, Role::Active).await;
        edge.to_first.mend();
        network.deliver(first, "edge", name).await;
    }
    assert_eq!(first.state().await.record.term, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn connected_agent_ends_the_term_of_its_site() {
    let network = Network::new(&["edge", "lost", "off"]).await;
    let Network { first, second, edges, .. } = &network;
    let _running = (first.start(), second.start(), ["edge", "lost"].map(|name| network.start_agent(name)));
    network.until_in_sync(2).await;
    network.between.iter().chain([&edges["lost"].to_first]).for_each(Link::cut);
    second.until("the lost agent", |_, status| status.lost_agents == 1).await;
    let SiteState { record, status } = second.state().await;
    // By then the last answer of the first site is old.
    let later = status.time + std::time::Duration::from_secs(30);
    let refusal = check_promotion(&record, &status, later, later).unwrap_err();
    assert!(refusal.message.contains("may still serve 2 agents (edge, off)"), "{refusal:?}");

    second.promote().await;
    until_role(first, Role::Standby).await;
    create(first, "edge", "stale").await;
    network.deliver(second, "edge", "shop").await;
    assert!(network.copies("edge").get_opt("stale").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restarted_agent_knows_second_site_and_its_term() {
    let network = Network::new(&["edge"]).await;
    let (Network { first, second, .. }, edge) = (&network, &network.edges["edge"]);
    let (lost, _second, agent) = (first.start(), second.start(), network.start_agent("edge"));
    network.until_in_sync(1).await;
    until_stored(&network, "edge", "first").await;
    drop((lost, agent));
    second.promote().await;
    let agent = network.start_agent("edge");
    network.deliver(second, "edge", "shop").await;
    until_stored(&network, "edge", "second").await;

    // The first site returns as the only one that the agent reaches.
    drop(agent);
    network.between.iter().chain([&edge.to_second]).for_each(Link::cut);
    create(first, "edge", "stale").await;
    let _running = (first.start(), network.start_agent("edge"));
    until_role(first, Role::Standby).await;
    edge.to_second.mend();
    network.deliver(second, "edge", "blog").await;
    assert!(network.copies("edge").get_opt("stale").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn demotion_names_agents_that_miss_the_standby() {
    let mut network = Network::new(&["edge", "walled", "off"]).await;
    network.edges.get_mut("edge").unwrap().dial.websocket = true;
    let Network { first, second, edges, .. } = &network;
    edges["walled"].to_second.cut();
    let _running = (first.start(), second.start(), ["edge", "walled"].map(|name| network.start_agent(name)));
    network.until_in_sync(2).await;
    let refusal =
        |status: &Status| check_successor(status, clock::now()).err().map(|refusal| refusal.message);
    let is_named = |status: &Status| {
        refusal(status).is_some_and(|it| it.starts_with("1 agent (walled) would have no site"))
    };
    first.until("the refusal", |_, status| is_named(status)).await;
    edges["walled"].to_second.mend();
    first.until("the end of the refusal", |_, status| refusal(status).is_none()).await;
}

/// Starts both sites during a shutdown of the fleet, and waits until the agent `edge` is dormant.
async fn start_shut_down(network: &Network) -> ([Process; 2], RunningAgent) {
    let Network { first, second, .. } = network;
    pause_log::append(&first.maps(), Record::new(Command::Shutdown, clock::now()), pause_log::Position::End)
        .await
        .unwrap();
    let (sites, agent) = ([first.start(), second.start()], network.start_agent("edge"));
    Fleet::until("the agent to be dormant", async || {
        let mut reasons = agent.handle.readiness().reasons().into_iter();
        reasons.find(|reason| reason.detail.contains("the fleet is shut down"))
    })
    .await;
    network.until_in_sync(0).await;
    (sites, agent)
}

/// Ends the shutdown at this site, and waits until the agent has heard of it.
async fn wake_up(site: &Place, agent: RunningAgent) {
    pause_log::append(&site.maps(), Record::new(Command::Running, clock::now()), pause_log::Position::End)
        .await
        .unwrap();
    Fleet::until("the agent to wake up", async || agent.end.is_finished().then_some(())).await;
    assert_eq!(agent.end.await.unwrap(), End::Resumed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dormant_agent_wakes_up_at_second_site() {
    let network = Network::new(&["edge"]).await;
    let ([lost, _second], agent) = start_shut_down(&network).await;
    drop(lost);
    network.second.promote().await;
    wake_up(&network.second, agent).await;
}

/// The first principal goes on as a standby, so the agent's connection does not break.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dormant_agent_follows_planned_change() {
    let network = Network::new(&["edge"]).await;
    let (_sites, agent) = start_shut_down(&network).await;
    network.first.demote().await;
    network.second.promote().await;
    wake_up(&network.second, agent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn principals_of_a_standby_share_the_visits() {
    let mut network = Network::new(&["edge"]).await;
    network.second.has_peers = true;
    let Network { first, second, .. } = &network;
    let (_first, visited, _agent) = (first.start(), second.start(), network.start_agent("edge"));
    let _unvisited = Place { address: free_address(), ..second.clone() }.start();
    Fleet::until("the shared visit", async || {
        let map = second.maps().get_opt(site_record::NAME).await.unwrap()?;
        map.data?.get("calls")?.contains("edge").then_some(())
    })
    .await;
    drop(visited);
    let stopped = clock::now();
    let is_reached = |status: &Status| {
        status.other.as_ref().is_some_and(|other| other.agents == 1)
            && status.unreached.as_ref().is_some_and(|unreached| unreached.count == 0)
    };
    second
        .until("the report of the other one", |_, status| status.time > stopped && is_reached(status))
        .await;
}
