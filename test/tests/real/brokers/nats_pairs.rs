//! NATS together with the other features. `suite/pairs.rs` says which test has which pair.

use std::path::Path;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_admin::pause_log;
use tiphys_admin::site_record::Status;
use tiphys_admin::site_requests::{check_promotion, check_successor};
use tiphys_core::process::clock;
use tiphys_core::security::tls::Policy;
use tiphys_model::Kind;
use tiphys_model::argocd::SETTINGS;
use tiphys_model::pattern::NamePattern;
use tiphys_net::transport::bus::{Bus, BusOptions, Recipient};
use tiphys_net::transport::{self, DialOptions};
use tiphys_principal::RepoServerConfig;
use tiphys_rules::pause::{Command, Record};
use tiphys_test::brokers::Nats;
use tiphys_test::installation::{TIMEOUT, figure, resources};
use tiphys_test::repo_server::{self, RepoServer, Repository};
use tiphys_test::rollouts::{NAME, commit, install_crds};

use super::nats::through;
use super::nats_access::documented_users;
use crate::suite::harness::fleet::{
    Cluster, Fleet, application, create_namespace, merge, open_project, revision,
};
use crate::suite::harness::rollout_stage::{PRODUCTION, Stage};
use crate::suite::harness::site::{Place, free_address, places};

/// The agents have the names of the users in [`documented_users`].
const MANAGED: &str = "edge";
const AUTONOMOUS: &str = "other";

/// Returns the broker with the login of `user`, which is kept in a file in `directory`.
fn as_user(nats: &Nats, directory: &Path, user: &str) -> Option<Bus> {
    let login = directory.join(user);
    std::fs::write(&login, format!("{user}:secret")).unwrap();
    let options = BusOptions { bus: Some(nats.url()), bus_credentials: Some(login), ..BusOptions::default() };
    options.check(false).unwrap()
}

async fn command(site: &Place, command: Command) {
    let record = Record::new(command, clock::now());
    pause_log::append(&site.maps(), record, pause_log::Position::End).await.unwrap();
}

/// Returns true if a standby knows of both agents, and has heard from them.
fn is_reached_by_all(status: &Status) -> bool {
    status.other.as_ref().is_some_and(|other| other.agents == 2)
        && status.unreached.as_ref().is_some_and(|unreached| unreached.count == 0)
}

/// Waits until the principal of a site reports that it listens on the broker.
async fn until_broker_is_up(site: &Place) {
    let up = || figure(&site.figures.lock(), "tiphys_principal_broker_up", &[("broker", "nats")]);
    Fleet::until("the gauge of the broker", async || (up() > 0.0).then_some(())).await;
}

/// The fleet has destination-based mapping and an autonomous agent, and is paused during the failover. The broker grants only
/// the permissions in the manual.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_failover_needs_no_force() {
    let nats = Nats::start(&documented_users()).await.unwrap();
    let logins = tempfile::tempdir().unwrap();
    let clusters = [MANAGED, AUTONOMOUS].map(|name| (name.to_owned(), Cluster::embedded())).into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[AUTONOMOUS], 16 << 20).await;
    create_namespace(&fleet.control_client(), AUTONOMOUS).await;
    let (mut first, mut second) = places(&fleet, fleet.control.clone(), Cluster::embedded());
    for site in [&mut first, &mut second] {
        site.bus = as_user(&nats, logins.path(), "principal");
        site.by_destination = true;
        create_namespace(&site.cluster.client(), fleet.namespace()).await;
        fleet.store_ca(&site.cluster.client()).await.unwrap();
    }
    let _first = first.start();
    let second_process = second.start();
    second.until("the copy to begin", |record, _| record.copies_of.is_some()).await;
    until_broker_is_up(&second).await;

    let [managed_dial, autonomous_dial] = [MANAGED, AUTONOMOUS]
        .map(|name| DialOptions { bus: as_user(&nats, logins.path(), name), ..fleet.dial(name) });
    let _autonomous = fleet.run_agent(AUTONOMOUS, autonomous_dial);
    fleet.by_destination = true;
    let _managed = fleet.run_agent(MANAGED, managed_dial.clone());

    let at =
        |site: &Place, kind: Kind, namespace: &str| resources(&site.cluster.client(), kind, Some(namespace));
    let copies = fleet.at_cluster(Kind::Application, MANAGED);
    let own = fleet.at_cluster(Kind::Application, AUTONOMOUS);
    let mut shop = application("shop", "v1");
    shop.data["spec"]["destination"]["name"] = json!(MANAGED);
    at(&first, Kind::Application, fleet.namespace()).create(&PostParams::default(), &shop).await.unwrap();
    own.create(&PostParams::default(), &application("blog", "v1")).await.unwrap();
    let copy = Fleet::until_is(&copies, "shop", "the copy", |_| true).await;
    let shown = at(&second, Kind::Application, AUTONOMOUS);
    Fleet::until_is(&shown, "blog", "the autonomous agent's Application at the standby", |_| true).await;
    command(&first, Command::Pause).await;

    // These are the checks of `tiphys ha demote` and `tiphys ha promote`.
    second.until("the visits", |_, status| is_reached_by_all(status)).await;
    first.until("the check of the demotion", |_, status| check_successor(status, clock::now()).is_ok()).await;
    first.demote().await;
    let began = clock::now();
    second
        .until("the check of the promotion", |record, status| {
            check_promotion(record, status, began, clock::now()).is_ok_and(|is_safe| is_safe)
        })
        .await;
    let until_listening = async |bus_recipient| {
        let dial = DialOptions { bus_recipient, ..managed_dial.clone() };
        Fleet::until(&format!("{bus_recipient:?} to listen"), async || transport::dial(&dial).await.ok())
            .await;
    };
    // Until the promotion, the demoted site keeps the subject of the active one.
    until_listening(Recipient::Active).await;
    second.promote().await;

    // An AppProject passes the pause, so the change before it would have arrived, too.
    let next = json!({"spec": {"source": {"targetRevision": "v2"}}});
    merge(&at(&second, Kind::Application, fleet.namespace()), "shop", next.clone()).await;
    let projects = at(&second, Kind::AppProject, fleet.namespace());
    projects.create(&PostParams::default(), &open_project("team")).await.unwrap();
    let is_closed = |project: &DynamicObject| project.data["spec"]["syncWindows"][0]["kind"] == "deny";
    Fleet::until_is(&fleet.at_cluster(Kind::AppProject, MANAGED), "team", "the window", is_closed).await;
    assert_eq!(revision(&copies.get("shop").await.unwrap()), "v1");
    command(&second, Command::Running).await;
    let changed = Fleet::until_is(&copies, "shop", "the held change", |it| revision(it) == "v2").await;
    assert_eq!(changed.metadata.uid, copy.metadata.uid, "the copy was created anew");
    merge(&own, "blog", next).await;
    Fleet::until_is(&shown, "blog", "the autonomous agent's change", |it| revision(it) == "v2").await;

    // The first site is the standby now, and counts the agents that lose the second one.
    until_listening(Recipient::Standby).await;
    drop(second_process);
    first.until("the lost agents", |_, status| status.lost_agents == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_without_git_gets_the_commit_of_its_rollout() {
    let nats = Nats::start("").await.unwrap();
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    let mut stage = Stage::new(control).await;
    let fleet = &mut stage.fleet;
    through(fleet, &nats);

    let tls = fleet.server_tls(Policy::default()).unwrap();
    let git = RepoServer::start(Repository::default(), tls).await.unwrap();
    let port = free_address();
    fleet.repo_server = Some(RepoServerConfig {
        agents: vec![NamePattern::new(PRODUCTION).unwrap()],
        is_required: true,
        dial: repo_server::dial_options(git.address).unwrap(),
    });
    fleet.repo_server_ports.insert(PRODUCTION.to_owned(), port);
    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let settings = serde_json::from_value(json!({"metadata": {"name": SETTINGS}})).unwrap();
    maps.create(&PostParams::default(), &settings).await.unwrap();
    let projects = fleet.at_control(Kind::AppProject, "");
    projects.create(&PostParams::default(), &open_project("default")).await.unwrap();
    fleet.start_all().await;
    stage.hold().await;

    git.push(1);
    let copy = stage.fleet.at_cluster(Kind::Application, PRODUCTION).get(NAME).await.unwrap();
    let request = repo_server::request(NAME, &copy.data["spec"]).unwrap();
    let generate = async || repo_server::generate(port, request.clone(), TIMEOUT).await.ok();
    assert_eq!(Fleet::until("the manifests", generate).await, commit(0));
}
