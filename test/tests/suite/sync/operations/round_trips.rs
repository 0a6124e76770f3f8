//! The messages that a user's request waits for on its way to the cluster, and its result on the way back.

use futures::StreamExt as _;
use kube::ResourceExt as _;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::argocd::AGENT_ERROR;
use tiphys_model::argocd::annotation::REFRESH;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Mode, Payload, Target};
use tiphys_rules::sync::resync::digest::Scope;
use tiphys_rules::sync::resync::exchange::{self, Query};
use tiphys_rules::sync::resync::tree::{Prefix, Tree};
use tiphys_sync::session::codec;
use tiphys_sync::session::features::Features;
use tiphys_test::installation::Agent;
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Fleet, merge};
use crate::harness::raw_agent::Raw;

/// Requests a sync of a new Application that the agent has acknowledged, and returns the kind of the next event about that.
async fn first_event_of_sync(fleet: &Fleet, agent: &mut Raw, name: &str, conditions: &[Value]) -> EventKind {
    fleet.create("edge", name).await;
    agent.receive(|sent| sent.name() == name).await;
    let request = json!({"operation": {"sync": {}}, "status": {"conditions": conditions}});
    merge(&fleet.at_control(Kind::Application, "edge"), name, request).await;
    agent.hear(|event| matches!(&event.payload, Payload::Object(sent) if sent.name() == name)).await.kind
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_waits_for_the_spec_only_if_the_cluster_may_lack_it() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let mut agent = Raw::connect(&fleet, "edge").await;
    assert_eq!(first_event_of_sync(&fleet, &mut agent, "early", &[]).await, EventKind::SpecUpdate);

    let empty = Tree::default();
    let mut reports = vec![exchange::summary(Scope::Spec, &empty)];
    reports.extend(exchange::answer(&empty, &Query { scope: Scope::Spec, nodes: vec![Prefix::root()] }));
    for report in reports {
        let event =
            Event::request(Target::ResourceResync, EventKind::ResyncReport, Payload::Document(json!(report)));
        agent.say(&event).await;
        agent.hear_ack(&event.id).await;
    }
    assert_eq!(first_event_of_sync(&fleet, &mut agent, "late", &[]).await, EventKind::SetOperation);
    let refusal = [json!({"type": AGENT_ERROR, "message": "no"})];
    assert_eq!(first_event_of_sync(&fleet, &mut agent, "refused", &refusal).await, EventKind::SpecUpdate);
}

/// Loses the principal's acknowledgements once `is_lossy` is cancelled.
struct LosingAcks {
    inner: Grpc,
    is_lossy: CancellationToken,
}

impl Link for LosingAcks {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let mut opened = self.inner.open(mode, offer, claims).await?;
        let is_lossy = self.is_lossy.clone();
        let kept = opened.incoming.filter(move |message| {
            let event = message.clone().ok().and_then(|message| codec::decode(message).ok());
            std::future::ready(!(is_lossy.is_cancelled() && event.is_some_and(|event| event.is_ack())))
        });
        opened.incoming = kept.boxed();
        Ok(opened)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn result_of_a_refresh_overtakes_an_unacknowledged_status() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let is_lossy = CancellationToken::new();
    let link = LosingAcks { inner: fleet.link(fleet.dial("edge")), is_lossy: is_lossy.clone() };
    let config = fleet.agent_config(Mode::Managed, fleet.cluster("edge").client());
    let _agent = Agent::start(config, link, CancellationToken::new());
    let originals = fleet.at_control(Kind::Application, "edge");
    let copies = fleet.at_cluster(Kind::Application, "edge");
    let health = |status: &str| json!({"status": {"health": {"status": status}}});
    let until_shown = async |name: &str, status: &str| {
        Fleet::until_is(&originals, name, status, |it| it.data["status"]["health"]["status"] == status).await
    };
    for name in ["ordinary", "refreshed"] {
        fleet.create("edge", name).await;
        Fleet::until_is(&copies, name, "the copy", |_| true).await;
    }
    merge(&originals, "refreshed", json!({"metadata": {"annotations": {REFRESH: "normal"}}})).await;
    Fleet::until_is(&copies, "refreshed", "the refresh", |it| it.annotations().contains_key(REFRESH)).await;
    fleet.until_quiet().await;

    // The status of `ordinary` is the older one, so it is also the first that the agent repeats.
    is_lossy.cancel();
    for name in ["ordinary", "refreshed"] {
        merge(&copies, name, health("Progressing")).await;
        until_shown(name, "Progressing").await;
    }
    merge(&copies, "ordinary", health("Healthy")).await;
    let mut result = health("Healthy");
    result["metadata"] = json!({"annotations": {REFRESH: null}});
    merge(&copies, "refreshed", result).await;

    until_shown("refreshed", "Healthy").await;
    let ordinary = originals.get("ordinary").await.unwrap();
    assert_eq!(ordinary.data["status"]["health"]["status"], "Progressing");
}
