//! Two sites: the standby copies the other one, takes over, and becomes the active one's standby later.

mod cuts;
mod network;

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_admin::held_deletion::KNOWN_ORIGINALS;
use tiphys_admin::site_record::{self, Record, Role};
use tiphys_admin::site_requests::check_successor;
use tiphys_admin::{agent_registry, pause_log};
use tiphys_core::process::clock;
use tiphys_core::security::token::PrincipalToken;
use tiphys_model::argocd::annotation;
use tiphys_model::{Kind, Mode, catalog};
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_rules::pause::{Command, Request};
use tiphys_sync::session::other_site;
use tonic::Code;

use crate::harness::fleet::{
    Cluster, Fleet, Process, application, create_namespace, delete, merge, revision,
};
use crate::harness::raw_agent::Raw;
use crate::harness::site::{Place, everything_is_copied, places};

/// Two sites with a common CA, which are not started, and a cluster with its access.
async fn sites() -> (Fleet, Place, Place) {
    sites_at(Cluster::embedded(), Cluster::embedded()).await
}

async fn sites_at(first: Cluster, second: Cluster) -> (Fleet, Place, Place) {
    let clusters = [("edge".to_owned(), Cluster::embedded())].into();
    let fleet = Fleet::prepare(first, clusters, &[], 16 << 20).await;
    let (first, second) = places(&fleet, fleet.control.clone(), second);
    for site in [&first, &second] {
        create_namespace(&site.cluster.client(), &fleet.namespace).await;
        fleet.store_ca(&site.cluster.client()).await.unwrap();
    }
    create_namespace(&first.cluster.client(), "edge").await;
    (fleet, first, second)
}

/// Opens an event stream as an agent that knows this term.
async fn subscribe(fleet: &Fleet, site: &Place, term: u64) -> Result<(), tonic::Status> {
    let dial = DialOptions { port: site.address.port(), ..fleet.dial("edge") };
    let channel = Fleet::until("the port", async || transport::dial(&dial).await.ok()).await;
    let mut request = tonic::Request::new(futures::stream::pending());
    let signed = fleet.issuer.issue_for_principals(PrincipalToken::Term, &term.to_string(), clock::now());
    let metadata = request.metadata_mut();
    metadata.insert("authorization", fleet.access_token("edge").parse().unwrap());
    metadata.insert(other_site::TERM_KEY, signed.unwrap().parse().unwrap());
    EventStreamClient::new(channel).subscribe(request).await.map(drop)
}

fn start_agent(fleet: &Fleet, site: &Place) -> Process {
    fleet.run_agent("edge", DialOptions { port: site.address.port(), ..fleet.dial("edge") }).process
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_takes_over_and_lost_site_follows() {
    let (fleet, first, second) = sites().await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let active = first.start();
    let _standby = second.start();
    let _agent = start_agent(&fleet, &first);
    for name in ["guestbook", "shop", "old"] {
        first.applications().create(&PostParams::default(), &application(name, "main")).await.unwrap();
    }
    let copy = Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    Fleet::until_is(&second.applications(), "guestbook", "the copy at the other site", |_| true).await;
    merge(&first.applications(), "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    let is_new = |app: &DynamicObject| revision(app) == "v2";
    Fleet::until_is(&second.applications(), "guestbook", "the change", is_new).await;
    Fleet::until_is(&here, "guestbook", "the change", is_new).await;
    Fleet::until_is(&second.applications(), "old", "the second copy", |_| true).await;
    delete(&first.applications(), "old").await;
    Fleet::until_gone(&second.applications(), "old").await;
    // A mistake at the standby is undone.
    delete(&second.applications(), "shop").await;
    Fleet::until_gone(&second.applications(), "shop").await;
    Fleet::until_is(&second.applications(), "shop", "the restored copy", |_| true).await;
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;

    // The first site is lost. The agent finds the second one by itself.
    drop(active);
    second.promote().await;
    merge(&second.applications(), "guestbook", json!({"spec": {"source": {"targetRevision": "v3"}}})).await;
    let taken_over =
        Fleet::until_is(&here, "guestbook", "the change of the second site", |app| revision(app) == "v3")
            .await;
    assert_eq!(taken_over.uid(), copy.uid(), "the copy was created anew");
    merge(&second.applications(), "guestbook", json!({"metadata": {"labels": null}})).await;
    delete(&second.applications(), "shop").await;
    Fleet::until_gone(&here, "shop").await;

    // It comes back, and copies the second one.
    let _returned = first.start();
    let record = first.until("the first site to step down", |record, _| record.role == Role::Standby).await;
    assert_eq!(record.term, 1);
    let returned =
        Fleet::until_is(&first.applications(), "guestbook", "the present state", |app| revision(app) == "v3")
            .await;
    assert!(returned.labels().is_empty(), "a label that was removed at the second site");
    assert_eq!(second.until("its term", |_, _| true).await.term, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_has_the_registry_of_agents() {
    let (fleet, first, second) = sites().await;
    let (_active, _standby, _agent) = (first.start(), second.start(), start_agent(&fleet, &first));
    let (maps, agent) = (second.maps(), "edge".parse().unwrap());
    Fleet::until("the cluster at the standby", async || {
        agent_registry::read(&maps, &agent).await.unwrap().cluster
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_copies_fleet_keys_but_does_not_need_them() {
    let (_fleet, first, second) = sites().await;
    let [originals, copies] =
        [&first, &second].map(|site| Api::<ConfigMap>::namespaced(site.cluster.client(), catalog::NAMESPACE));
    create_namespace(&first.cluster.client(), catalog::NAMESPACE).await;
    let keys = json!({"metadata": {"name": "shop", "labels": {catalog::FLEET_KEYS: "true"}}, "data": {"limit": "50"}});
    let original =
        originals.create(&Default::default(), &serde_json::from_value(keys).unwrap()).await.unwrap();
    let (_active, _standby) = (first.start(), second.start());
    second.until("a standby in sync without the namespace", |_, status| status.in_sync.is_some()).await;
    create_namespace(&second.cluster.client(), catalog::NAMESPACE).await;
    assert_eq!(
        Fleet::until("the copy", async || copies.get_opt("shop").await.unwrap()).await.data,
        original.data
    );
    originals.delete("shop", &Default::default()).await.unwrap();
    Fleet::until("the deletion", async || copies.get_opt("shop").await.unwrap().is_none().then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_a_third_control_plane_are_refused() {
    let (fleet, first, second) = sites().await;
    let mut copy = application("guestbook", "production");
    let annotations = [
        (annotation::SOURCE_UID, "original"),
        (annotation::PRINCIPAL_UID, "third"),
        (annotation::AGENT, "edge"),
    ];
    copy.annotations_mut().extend(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())));
    fleet.at_cluster(Kind::Application, "edge").create(&PostParams::default(), &copy).await.unwrap();
    let (_active, _standby, _agent) = (first.start(), second.start(), start_agent(&fleet, &first));
    let (maps, agent) = (first.maps(), "edge".parse().unwrap());
    let refusal =
        Fleet::until("the refusal", async || agent_registry::read(&maps, &agent).await.unwrap().refused)
            .await;
    assert_eq!(refusal.other.as_deref(), Some("third"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_after_takeover_reaches_returning_agent() {
    let (fleet, first, second) = sites().await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let (active, _standby, agent) = (first.start(), second.start(), start_agent(&fleet, &first));
    for name in ["guestbook", "shop"] {
        first.applications().create(&PostParams::default(), &application(name, "main")).await.unwrap();
        Fleet::until_is(&here, name, "the copy", |_| true).await;
        Fleet::until_is(&second.applications(), name, "the copy at the other site", |_| true).await;
    }
    drop((agent, active));
    second.promote().await;
    Fleet::until("the second site to know its originals", async || {
        let lists = second.maps().get_opt(KNOWN_ORIGINALS).await.unwrap()?.binary_data?;
        lists.values().any(|ByteString(list)| !list.is_empty()).then_some(())
    })
    .await;
    delete(&second.applications(), "shop").await;
    let _returned = start_agent(&fleet, &second);
    Fleet::until_gone(&here, "shop").await;
    here.get("guestbook").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_copies_all_kinds() {
    let (_fleet, first, second) = sites().await;
    let (_active, _standby) = (first.start(), second.start());
    let (here, there) = (first.cluster.client(), second.cluster.client());
    everything_is_copied(&here, &there, &first.builder.namespace, "edge").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn agent_follows_changes_of_active_site() {
    let (fleet, first, second) = sites().await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let change = async |site: &Place, to: &'static str| {
        merge(&site.applications(), "guestbook", json!({"spec": {"source": {"targetRevision": to}}})).await;
        Fleet::until_is(&here, "guestbook", to, |app| revision(app) == to).await;
    };
    let _first = first.start();
    let standby = second.start();
    first.until("its role", |record, _| record.role == Role::Active).await;
    // The agent is configured for the standby.
    let _agent = start_agent(&fleet, &second);
    first.applications().create(&PostParams::default(), &application("guestbook", "main")).await.unwrap();
    Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    second.until("the sites to be in sync", |_, status| status.resources > 0).await;

    first.demote().await;
    second.promote().await;
    change(&second, "v2").await;
    let has_v2 = |app: &DynamicObject| revision(app) == "v2";
    Fleet::until_is(&first.applications(), "guestbook", "the change at the first site", has_v2).await;

    drop(standby);
    first.promote().await;
    change(&first, "v3").await;
}

/// Waits until a site serves agents, and connects an argocd-agent to it, as DNS would.
async fn connect_argocd_agent(fleet: &mut Fleet, site: &Place) -> Raw {
    Fleet::until("the site to serve agents", async || subscribe(fleet, site, 1).await.ok()).await;
    let port = site.address.port();
    fleet.reach = Some(Arc::new(move |dial| DialOptions { port, ..dial }));
    Raw::connect_as(fleet, "edge", Mode::Managed, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn argocd_agent_follows_only_a_forced_failover() {
    let (mut fleet, first, second) = sites().await;
    let (_active, _standby) = (first.start(), second.start());
    let _session = connect_argocd_agent(&mut fleet, &first).await;
    first.applications().create(&PostParams::default(), &application("guestbook", "main")).await.unwrap();
    Fleet::until_is(&second.applications(), "guestbook", "the copy at the standby", |_| true).await;
    let is_refused = |status: &site_record::Status| {
        check_successor(status, clock::now()).is_err_and(|refusal| {
            refusal.message.starts_with("1 agent (edge)") && refusal.remedy.contains("argocd-agent")
        })
    };
    first.until("the refusal of a demotion", |_, status| is_refused(status)).await;

    first.demote().await;
    second.promote().await;
    let mut agent = connect_argocd_agent(&mut fleet, &second).await;
    merge(&second.applications(), "guestbook", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    agent.receive(|sent| sent.data["spec"]["source"]["targetRevision"] == "v2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_with_older_term_steps_down() {
    let (fleet, first, _) = sites().await;
    // The two sites do not reach each other.
    let first = Place { other: None, ..first };
    let _active = first.start();
    first.until("its role", |record, _| record.role == Role::Active).await;
    subscribe(&fleet, &first, 1).await.unwrap();
    assert_eq!(subscribe(&fleet, &first, 2).await.unwrap_err().code(), Code::Unavailable);
    first.until("the site to step down", |record, _| record.role == Role::Standby).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn site_serves_again_after_term_of_former_sites() {
    let (fleet, first, second) = sites().await;
    let (_active, _standby) = (first.start(), second.start());
    second.until("the copy to begin", |record, _| record.copies_of.is_some()).await;
    assert_eq!(subscribe(&fleet, &first, 7).await.unwrap_err().code(), Code::Unavailable);
    first.until("its role", |record, _| (record.role, record.term) == (Role::Active, 7)).await;
    Fleet::until("the agent to be served", async || subscribe(&fleet, &first, 7).await.ok()).await;

    second.until("the new term", |_, status| status.others_term() == 7).await;
    second.promote().await;
    first.until("the site to step down", |record, _| record.role == Role::Standby).await;
    assert_eq!(second.state().await.record.term, 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_keeps_all_when_the_active_site_is_restored() {
    let folder = tempfile::tempdir().unwrap();
    let (state, backup) = (folder.path().join("state"), folder.path().join("backup"));
    let (_fleet, first, second) =
        sites_at(Cluster::on_disk(&state).await.unwrap(), Cluster::embedded()).await;
    let active = first.start();
    let _standby = second.start();
    first.applications().create(&PostParams::default(), &application("old", "v1")).await.unwrap();
    Fleet::until_is(&second.applications(), "old", "the first copy", |_| true).await;
    std::fs::copy(&state, &backup).unwrap();
    first.applications().create(&PostParams::default(), &application("new", "v1")).await.unwrap();
    for revision in 2..50 {
        let next = json!({"spec": {"source": {"targetRevision": format!("v{revision}")}}});
        merge(&first.applications(), "old", next).await;
    }
    let has_last = |app: &DynamicObject| revision(app) == "v49";
    Fleet::until_is(&second.applications(), "old", "the last change", has_last).await;
    Fleet::until_is(&second.applications(), "new", "the copy", |_| true).await;
    drop(active);

    let restored = Place { cluster: Cluster::on_disk(&backup).await.unwrap(), ..first };
    assert!(restored.applications().get_opt("new").await.unwrap().is_none());
    let _active = restored.start();
    second.until("the refusal", |_, status| status.other_is_older).await;
    second.applications().get("new").await.unwrap();
    assert!(has_last(&second.applications().get("old").await.unwrap()));

    // A user accepts the older state.
    let accepted = |record: Option<Record>| Some(Record { copies_of: None, ..record? });
    site_record::change(&second.maps(), accepted).await.unwrap();
    Fleet::until_is(&second.applications(), "old", "the older state", |app| revision(app) == "v1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copies_are_kept_when_a_definition_is_deleted() {
    let (_fleet, first, second) = sites().await;
    let (_active, _standby) = (first.start(), second.start());
    first.applications().create(&PostParams::default(), &application("guestbook", "main")).await.unwrap();
    Fleet::until_is(&second.applications(), "guestbook", "the copy", |_| true).await;
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;
    let definitions: Api<CustomResourceDefinition> = Api::all(first.cluster.client());
    definitions.delete("applications.argoproj.io", &DeleteParams::default()).await.unwrap();
    let is_told = |status: &site_record::Status| {
        status.error.as_ref().is_some_and(|error| error.contains("its CRD was deleted"))
    };
    second.until("the reason", |_, status| is_told(status)).await;
    second.applications().get("guestbook").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn site_that_lost_its_record_stays_active() {
    let (_fleet, first, second) = sites().await;
    let (_first, promoted) = (first.start(), second.start());
    first.until("its role", |record, _| record.role == Role::Active).await;
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;
    first.demote().await;
    second.promote().await;
    first
        .until("the sites to be in sync", |record, status| {
            record.copies_of.is_some() && status.in_sync.is_some()
        })
        .await;

    // It is written again while a principal runs.
    let lose = async || second.maps().delete(site_record::NAME, &DeleteParams::default()).await.unwrap();
    lose().await;
    let record = second.until("the record", |_, _| true).await;
    assert_eq!((record.role, record.term), (Role::Active, 2));

    // Otherwise the other site knows that this one was active.
    drop(promoted);
    lose().await;
    let _second = second.start();
    let record = second.until("the role", |record, _| record.role == Role::Active).await;
    assert_eq!(record.term, 2, "agents know this term");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fleet_commands_of_both_sites_are_merged() {
    let (_fleet, first, second) = sites().await;
    for (site, reason) in [(&first, "of the active site"), (&second, "of the standby")] {
        let request = Request { reason: reason.to_owned(), ..Request::default() };
        let record = request.check(Command::Pause, &[], clock::now()).unwrap();
        assert_eq!(
            pause_log::append(&site.maps(), record, pause_log::Position::End).await.unwrap().version,
            1
        );
    }
    let (_active, _standby) = (first.start(), second.start());
    let reasons = Fleet::until("both commands", async || {
        let log = pause_log::list(&second.maps()).await.unwrap();
        let reasons: Vec<String> = log.into_iter().map(|record| record.reason).collect();
        (reasons.len() == 2 && reasons[0] == "of the active site").then_some(reasons)
    })
    .await;
    assert_eq!(reasons[1], "of the standby");
    second.until("the sites to be in sync", |_, status| status.in_sync.is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn standby_keeps_resources_if_other_site_is_new() {
    let (fleet, first, second) = sites().await;
    let active = first.start();
    let _standby = second.start();
    first.applications().create(&PostParams::default(), &application("guestbook", "main")).await.unwrap();
    Fleet::until_is(&second.applications(), "guestbook", "the copy", |_| true).await;
    drop(active);

    let anew = Place { cluster: Cluster::embedded(), ..first };
    create_namespace(&anew.cluster.client(), &fleet.namespace).await;
    fleet.store_ca(&anew.cluster.client()).await.unwrap();
    let _empty = anew.start();
    let is_refused = |status: &site_record::Status| {
        status.error.as_ref().is_some_and(|error| error.contains("another control plane"))
    };
    second.until("the refusal", |_, status| is_refused(status)).await;
    second.applications().get("guestbook").await.unwrap();

    // A user accepts it.
    let accepted =
        |record: Option<Record>| Some(Record { copies_of: None, accepted: Some(clock::now()), ..record? });
    site_record::change(&second.maps(), accepted).await.unwrap();
    Fleet::until_gone(&second.applications(), "guestbook").await;
}
