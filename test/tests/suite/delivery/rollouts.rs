//! Gated rollouts with real connections: downgrades, pauses, several principals and the standby. The rules have their own tests, and the
//! simulation has faults.

pub(crate) mod syncs;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_admin::site_record::Status;
use tiphys_admin::site_requests::SiteRequest;
use tiphys_model::Kind;
use tiphys_model::argocd::annotation;
use tiphys_net::transport::DialOptions;
use tiphys_principal::Access;
use tiphys_rules::pause::Command;
use tiphys_test::installation::resources;
use tiphys_test::rollouts::{self, NAME, commit, install_crds, records};
use tokio_util::sync::CancellationToken;

use super::pause;
use crate::api;
use crate::harness::fleet::{Cluster, Fleet, create_namespace, merge, revision};
use crate::harness::rollout_stage::{AGENTS, BAD, CANARY, PRODUCTION, Stage};
use crate::harness::site::places;

async fn stage() -> Stage {
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    Stage::new(control).await
}

async fn delete_crds(client: &Client) {
    let crds = Api::<CustomResourceDefinition>::all(client.clone());
    for plural in ["progressiverollouts", "rolloutrecords"] {
        let name = format!("{plural}.tiphys.io");
        crds.delete(&name, &DeleteParams::default()).await.unwrap();
        Fleet::until("the end of the CRD", async || {
            crds.get_opt(&name).await.unwrap().is_none().then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_without_rollouts_needs_a_release() {
    let mut stage = stage().await;
    stage.fleet.start_all().await;
    stage.hold().await;
    stage.fleet.kill_principal();
    let (client, here) =
        (stage.fleet.control_client(), stage.fleet.at_cluster(Kind::Application, PRODUCTION));
    delete_crds(&client).await;
    stage.fleet.start_principal().await;
    let refusals = || stage.fleet.figure("argocd_principal_event_writer_events_discarded_total");
    Fleet::until("the refusals of both agents", async || (refusals() >= 2).then_some(())).await;
    assert_eq!(revision(&here.get(NAME).await.unwrap()), commit(0));

    let released = json!({"metadata": {"annotations": {annotation::ROLLOUT: "released"}}});
    merge(&resources(&client, Kind::Application, Some(PRODUCTION)), NAME, released).await;
    Fleet::until_is(&here, NAME, "the branch", |it| revision(it) == rollouts::BRANCH).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn change_waits_for_the_end_of_a_pause() {
    let mut stage = stage().await;
    stage.fleet.start_all().await;
    stage.hold().await;
    pause::command(&stage.fleet, Command::Pause).await;
    pause::until_agents(&stage.fleet, "paused", 2).await;
    stage.push(1);
    Fleet::until("the reason", async || {
        let report: Value = api::ask(&stage.fleet, "GET", &format!("/api/rollouts/{NAME}"), "").await.json();
        report["waiting_for"].as_str()?.contains("paused").then_some(())
    })
    .await;
    pause::command(&stage.fleet, Command::Running).await;
    stage.until_pinned(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn propose_has_the_scout_look_for_the_fix() {
    let tokens = [("good".to_owned(), "ada".to_owned())].into();
    let options = tiphys_apiserver::Options { tokens, ..tiphys_apiserver::Options::default() };
    let logins = tiphys_apiserver::ApiServer::new(options);
    let bound = logins.bind(([127, 0, 0, 1], 0).into(), None).await.unwrap();
    let url = format!("http://{}", bound.local_addr()).parse().unwrap();
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    tokio::spawn(bound.run(stop));

    let mut stage = stage().await;
    stage.fleet.viewers = Some(Access::kubernetes(kube::Config::new(url)));
    stage.fleet.start_all().await;
    stage.hold().await;
    stage.push(BAD);
    stage.until_state(&stage.fleet.control_client(), "rejected").await;
    let scout = stage.fleet.at_cluster(Kind::Application, CANARY);
    Fleet::until_is(&scout, NAME, "the branch", |it| revision(it) == rollouts::BRANCH).await;

    let path = format!("/api/rollouts/{NAME}/propose?change=1");
    let report = api::ask(&stage.fleet, "POST", &path, "Authorization: Bearer good\r\n").await.json();
    assert_eq!(report["name"], NAME, "{report}");
    Fleet::until_is(&scout, NAME, "the refresh", |it| it.annotations().contains_key(annotation::REFRESH))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn votes_count_across_principals_and_their_loss() {
    let mut stage = stage().await;
    stage.fleet.has_peers = true;
    stage.fleet.start_principal().await;
    stage.fleet.start_agent(CANARY);
    let first = stage.fleet.start_next_principal().await;
    stage.fleet.start_agent(PRODUCTION);
    stage.hold().await;
    stage.push(1);
    stage.until_pinned(1).await;
    stage.until_state(&stage.fleet.control_client(), "accepted").await;

    drop(first);
    stage.fleet.kill_agent(CANARY);
    stage.fleet.start_agent(CANARY);
    stage.push(2);
    stage.until_pinned(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_goes_on_with_a_rejected_change() {
    let stage = stage().await;
    let fleet = &stage.fleet;
    let (first, second) = places(fleet, fleet.control.clone(), Cluster::embedded());
    let standby = second.cluster.client();
    create_namespace(&standby, fleet.namespace()).await;
    install_crds(&standby).await.unwrap();
    for site in [&first, &second] {
        fleet.store_ca(&site.cluster.client()).await.unwrap();
    }
    let (active, _standby) = (first.start(), second.start());
    let _agents =
        AGENTS.map(|it| fleet.run_agent(it, DialOptions { port: first.address.port(), ..fleet.dial(it) }));
    stage.hold().await;
    stage.push(BAD);
    stage.until_state(&fleet.control_client(), "rejected").await;
    Fleet::until("the rejection at the standby", async || {
        let all = records(&standby, fleet.namespace()).list(&ListParams::default()).await.unwrap();
        all.iter().any(|it| it.data["spec"]["change"]["phase"] == "rejected").then_some(())
    })
    .await;

    drop(active);
    second.promote().await;
    stage.until_state(&standby, "rejected").await;
    stage.until_pinned(0).await;
    stage.push(14);
    stage.until_pinned(14).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_keeps_rollouts_whose_crds_are_deleted() {
    let fleet = Fleet::prepare(Cluster::embedded(), [].into(), &[], 16 << 20).await;
    let (first, second) = places(&fleet, fleet.control.clone(), Cluster::embedded());
    for client in [first.cluster.client(), second.cluster.client()] {
        create_namespace(&client, fleet.namespace()).await;
        install_crds(&client).await.unwrap();
        fleet.store_ca(&client).await.unwrap();
    }
    let [originals, copies] =
        [&first, &second].map(|site| rollouts::rollouts(&site.cluster.client(), fleet.namespace()));
    let rollout = rollouts::rollout(NAME, json!({"waves": [{"name": "all"}]}));
    originals.create(&PostParams::default(), &rollout).await.unwrap();
    let (_active, _standby) = (first.start(), second.start());
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;

    delete_crds(&first.cluster.client()).await;
    let is_told =
        |status: &Status| status.error.as_ref().is_some_and(|error| error.contains("its CRD was deleted"));
    second.until("the reason", |_, status| is_told(status)).await;
    copies.get(NAME).await.unwrap();

    SiteRequest::Resync.write(&second.maps(), &Status::default(), "test").await.unwrap();
    Fleet::until("the deletion", async || copies.get_opt(NAME).await.unwrap().is_none().then_some(())).await;
}
