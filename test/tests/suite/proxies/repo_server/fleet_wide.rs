//! Clusters without Git access in pauses and rollouts, and with several principals, a standby or argocd-agent.

use tiphys_core::process::clock;
use tiphys_rules::pause::Command;
use tiphys_rules::sync::rollout_mark::RolloutMark;
use tiphys_test::installation::resources;
use tiphys_test::rollouts::{self, NAME, install_crds};

use super::*;
use crate::delivery::pause;
use crate::harness::fleet::{create_namespace, revision};
use crate::harness::raw_agent::Raw;
use crate::harness::rollout_stage::{self, AGENTS, CANARY, PRODUCTION};
use crate::harness::site::places;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_cluster_is_served_its_own_spec() {
    let stage = Stage::start().await;
    pause::command(&stage.fleet, Command::Pause).await;
    pause::until_agents(&stage.fleet, "paused", 2).await;
    stage.git.push(1);
    assert_eq!(stage.generate(refreshed(APP)).await.unwrap(), commit(1));
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    merge(&originals, APP, json!({"spec": {"source": {"path": "next"}}})).await;
    Fleet::until("the new spec at the principal", async || {
        assert_eq!(stage.generate(refreshed(APP)).await.unwrap(), commit(1));
        (stage.git.repository.requests.lock()[APP].source != polled(APP).source).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn argocd_agent_gets_no_credentials_but_a_remedy() {
    let mut stage = Stage::prepare().await;
    stage.fleet.start_principal().await;
    let _agent = Raw::connect_as(&stage.fleet, SHOP, tiphys_model::Mode::Managed, None).await;
    let answer = stage.explain("Repository", "git").await;
    assert_eq!(answer["belongs"], false);
    assert!(answer["notes"].to_string().contains("--rendering control-plane"), "{answer}");
}

async fn held() -> (rollout_stage::Stage, RepoServer) {
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    let mut stage = rollout_stage::Stage::new(control).await;
    let git = without_git(&mut stage.fleet, &AGENTS).await;
    stage.fleet.start_all().await;
    stage.hold().await;
    (stage, git)
}

/// The request for the spec that production has, and its port.
async fn of_production(fleet: &Fleet) -> (SocketAddr, ManifestRequest) {
    let copy = fleet.at_cluster(Kind::Application, PRODUCTION).get(NAME).await.unwrap();
    (fleet.repo_server_ports[PRODUCTION], repo_server::request(NAME, &copy.data["spec"]).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn scouts_commit_is_pinned_only_if_the_branch_has_it() {
    let (stage, git) = held().await;
    let (port, request) = of_production(&stage.fleet).await;
    until_served(port, request, 0).await;
    // The scout reports a commit that the repo-server does not find on the branch.
    stage.push(1);
    let said = format!(
        "the scout {CANARY} reports for {CANARY}/{NAME} is not confirmed: the control plane's repo-server finds another"
    );
    Fleet::until("the reason", async || {
        let report: Value = api::ask(&stage.fleet, "GET", &format!("/api/rollouts/{NAME}"), "").await.json();
        report["waiting_for"].as_str()?.contains(&said).then_some(())
    })
    .await;
    git.push(1);
    stage.until_pinned(1).await;
    let (port, request) = of_production(&stage.fleet).await;
    until_served(port, request, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spec_that_a_rollout_has_from_a_cluster_is_not_rendered() {
    let (mut stage, git) = held().await;
    // As if the rollout's record were lost, and the cluster ran another path.
    stage.fleet.kill_agent(PRODUCTION);
    let mark = RolloutMark { rollout: NAME.to_owned(), version: 50, since: clock::now(), is_released: false };
    let copies = stage.fleet.at_cluster(Kind::Application, PRODUCTION);
    let source = json!({"path": "payroll", "targetRevision": commit(66)});
    merge(&copies, NAME, json!({"metadata": {"annotations": {annotation::ROLLOUT: mark.to_string()}}, "spec": {"source": source}})).await;
    let port = stage.fleet.repo_server_ports[PRODUCTION];
    Fleet::until("the port", async || tokio::net::TcpListener::bind(port).await.ok()).await;
    stage.fleet.start_agent(PRODUCTION);
    let records = rollouts::records(&stage.fleet.control_client(), stage.fleet.namespace());
    Fleet::until("the record", async || {
        records
            .get(&format!("agent.{PRODUCTION}"))
            .await
            .unwrap()
            .data
            .to_string()
            .contains("payroll")
            .then_some(())
    })
    .await;
    assert_eq!(revision(&copies.get(NAME).await.unwrap()), commit(66));
    let (_, request) = of_production(&stage.fleet).await;
    Fleet::until("the refusal", async || {
        let error = repo_server::generate(port, request.clone(), TIME_LIMIT).await.unwrap_err();
        error.message().contains("only a cluster has reported").then_some(())
    })
    .await;
    assert!(git.repository.requests.lock().values().all(|request| request.revision != commit(66)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_renders_for_the_agent_of_another_one() {
    let mut stage = Stage::prepare().await;
    stage.fleet.has_peers = true;
    stage.fleet.start_all().await;
    stage.deploy(APP).await;
    let _first = stage.fleet.start_next_principal().await;
    // A balancer leads the connection for manifests to the principal without the session.
    let link = stage.fleet.link(stage.fleet.dial(SHOP));
    let client = tiphys_agent::fleet::sessions::Link::manifest_client(&link, tiphys_model::Mode::Managed)
        .await
        .unwrap();
    let query = tiphys_proto::manifests::Query { application: APP.to_owned(), ..Default::default() };
    let answer = Fleet::until("the answer", async || {
        client.render(query.clone()).await.ok().filter(|it| it.failure.is_none())
    })
    .await;
    assert_eq!(answer.sources[0].revision, commit(0));

    stage.fleet.kill_agent(SHOP);
    Fleet::until("the refusal without a session", async || client.render(query.clone()).await.err()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_renders_after_a_failover() {
    let stage = Stage::prepare().await;
    let fleet = &stage.fleet;
    let (mut first, mut second) = places(fleet, fleet.control.clone(), Cluster::embedded());
    (first.repo_server, second.repo_server) = (fleet.repo_server.clone(), fleet.repo_server.clone());
    let standby = second.cluster.client();
    create_namespace(&standby, fleet.namespace()).await;
    add_settings(&standby, fleet.namespace()).await;
    create_namespace(&fleet.control_client(), SHOP).await;
    for site in [&first, &second] {
        fleet.store_ca(&site.cluster.client()).await.unwrap();
    }
    let (active, _standby) = (first.start(), second.start());
    let _agent = fleet.run_agent(SHOP, DialOptions { port: first.address.port(), ..fleet.dial(SHOP) });
    stage.deploy(APP).await;
    for (kind, namespace, name) in [
        (Kind::Application, SHOP, APP),
        (Kind::AppProject, fleet.namespace(), "default"),
        (Kind::Repository, fleet.namespace(), "git"),
    ] {
        Fleet::until_is(&resources(&standby, kind, Some(namespace)), name, "the copy at the standby", |_| {
            true
        })
        .await;
    }

    drop(active);
    stage.git.push(1);
    assert_eq!(stage.generate(polled(APP)).await.unwrap(), commit(0));
    second.promote().await;
    until_served(stage.port(), polled(APP), 1).await;
    assert!(
        String::from_utf8_lossy(&stage.git.repository.requests.lock()[APP].repository).contains(PASSWORD)
    );
}
