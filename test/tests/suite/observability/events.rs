//! Kubernetes Events and conditions about agents and resources.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::events::v1::Event;
use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use serde_json::json;
use tiphys_core::process::{clock, metrics};
use tiphys_kube::event_recorder::Limits;
use tiphys_model::Kind;
use tiphys_proto::auth::AuthRequest;
use tiphys_proto::auth::authentication_client::AuthenticationClient;
use tiphys_rules::sync::ownership::AdoptionPolicy;
use tiphys_test::installation::figure;

use crate::harness::fleet::{Cluster, Fleet, application, delete, merge, revision};
use crate::harness::raw_agent::{Raw, channel};
use crate::sync::spec::refusals::Gate;

/// Writes all Events immediately.
const EAGER: Limits = Limits { pause: Duration::ZERO, burst: 1000, interval: Duration::ZERO, waiting: 1000 };

async fn fleet(agents: &[&str], autonomous: &[&str], limits: Limits) -> Fleet {
    let clusters: BTreeMap<String, Cluster> =
        agents.iter().map(|name| ((*name).to_owned(), Cluster::embedded())).collect();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, autonomous, 16 << 20).await;
    fleet.events = Some(limits);
    fleet
}

/// A cluster Secret. Users may choose any name for it.
async fn known_cluster(fleet: &Fleet, agent: &str, name: &str) -> Secret {
    let secrets: Api<Secret> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    let secret = serde_json::from_value(json!({
        "metadata": {"name": name, "labels": {
            "argocd.argoproj.io/secret-type": "cluster",
            "argocd-agent.argoproj-labs.io/agent-name": agent,
        }},
        "stringData": {"name": agent, "server": format!("https://proxy:9090?agentName={agent}")},
    }));
    secrets.create(&PostParams::default(), &secret.unwrap()).await.unwrap()
}

/// Waits for an Event with this reason about the object with this UID.
pub(crate) async fn until_told(
    events: &Api<Event>,
    uid: Option<&str>,
    reason: &str,
    is_so: impl Fn(&Event) -> bool,
) -> Event {
    Fleet::until(reason, async || {
        events.list(&Default::default()).await.ok()?.items.into_iter().find(|event| {
            let about = event.regarding.as_ref().and_then(|regarding| regarding.uid.as_deref());
            event.reason.as_deref() == Some(reason) && about == uid && is_so(event)
        })
    })
    .await
}

fn note(event: &Event) -> &str {
    event.note.as_deref().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_events_are_written_on_cluster_secret() {
    let mut fleet = fleet(&["edge", "homeless"], &[], EAGER).await;
    let secret = known_cluster(&fleet, "edge", "my-first-cluster").await;
    let uid = secret.uid();
    fleet.start_all().await;
    let events: Api<Event> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    let came = until_told(&events, uid.as_deref(), "AgentConnected", |_| true).await;
    assert!(note(&came).contains("agent edge") && note(&came).contains("managed"), "{}", note(&came));
    assert_eq!(came.regarding.unwrap().name.as_deref(), Some("my-first-cluster"));
    assert_eq!(came.type_.as_deref(), Some("Normal"));

    fleet.kill_agent("edge");
    let went = until_told(&events, uid.as_deref(), "AgentDisconnected", |_| true).await;
    assert!(note(&went).contains("agent edge disconnected"), "{}", note(&went));
    fleet.start_agent("edge");
    let is_twice = |event: &Event| event.series.as_ref().is_some_and(|series| series.count == 2);
    until_told(&events, uid.as_deref(), "AgentConnected", is_twice).await;

    let request = AuthRequest {
        method: "mtls".into(),
        mode: "both".into(),
        version: "test".into(),
        agent_namespace: "argocd".into(),
        ..AuthRequest::default()
    };
    AuthenticationClient::new(channel(&fleet, "edge").await).authenticate(request).await.unwrap_err();
    let refused = until_told(&events, uid.as_deref(), "AgentRefused", |_| true).await;
    assert!(note(&refused).contains("both"), "{}", note(&refused));
    assert_eq!(refused.type_.as_deref(), Some("Warning"));

    Fleet::until("what has no object", async || {
        metrics::render(&fleet.figures).unwrap().contains("outcome=\"homeless\"").then_some(())
    })
    .await;
    let written = events.list(&Default::default()).await.unwrap();
    assert!(!written.items.iter().any(|event| note(event).contains("homeless")), "{:#?}", written.items);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_gives_events_on_both_sides() {
    let mut fleet = fleet(&["edge"], &[], EAGER).await;
    fleet.adoption = AdoptionPolicy::Never;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let own = here.create(&PostParams::default(), &application("guestbook", "their-own")).await.unwrap();
    fleet.start_all().await;
    let wanted = fleet.create("edge", "guestbook").await;
    let at_control: Api<Event> = Api::namespaced(fleet.control.client(), "edge");
    let told = until_told(&at_control, wanted.uid().as_deref(), "RefusedByAgent", |_| true).await;
    assert!(note(&told).contains("adoption policy"), "{}", note(&told));
    let at_cluster: Api<Event> = Api::namespaced(fleet.cluster("edge").client(), &fleet.namespace);
    let told = until_told(&at_cluster, own.uid().as_deref(), "ControlPlaneRefused", |_| true).await;
    assert!(note(&told).contains("adoption policy"), "{}", note(&told));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_of_api_server_is_not_quoted_in_events() {
    let gate = Gate::new(403, "admission webhook denied the request: the password hunter2 is weak");
    let mut fleet = fleet(&["edge"], &[], EAGER).await;
    let connect = gate.connect(fleet.cluster("edge"));
    fleet.as_agents.insert("edge".to_owned(), connect);
    fleet.start_all().await;
    let original = fleet.create("edge", "shop").await;
    let copy =
        Fleet::until_is(&fleet.at_cluster(Kind::Application, "edge"), "shop", "the copy", |_| true).await;
    let change = json!({"spec": {"source": {"targetRevision": "refused"}}, "operation": {"sync": {}}});
    merge(&fleet.at_control(Kind::Application, "edge"), "shop", change).await;

    let at_control: Api<Event> = Api::all(fleet.control.client());
    let at_cluster: Api<Event> = Api::all(fleet.cluster("edge").client());
    for (events, object, reason) in [
        (&at_control, &original, "RefusedByAgent"),
        (&at_control, &original, "OperationCompleted"),
        (&at_cluster, &copy, "ControlPlaneRefused"),
    ] {
        let told = until_told(events, object.uid().as_deref(), reason, |_| true).await;
        assert!(note(&told).contains("(admission webhook)") && !note(&told).contains("hunter2"), "{told:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopted_application_gets_one_event() {
    let mut fleet = fleet(&["edge"], &[], EAGER).await;
    let here = fleet.at_cluster(Kind::Application, "edge");
    let own = here.create(&PostParams::default(), &application("guestbook", "ours")).await.unwrap();
    fleet.start_all().await;
    fleet.create("edge", "guestbook").await;
    let events: Api<Event> = Api::namespaced(fleet.cluster("edge").client(), &fleet.namespace);
    let told = until_told(&events, own.uid().as_deref(), "TakenOver", |_| true).await;
    assert!(note(&told).contains("tiphys.io/replaced"), "{}", note(&told));
    // Neither later changes nor the return of the cluster's own object are reported as reverted edits.
    let there = fleet.at_control(Kind::Application, "edge");
    merge(&there, "guestbook", json!({"spec": {"source": {"path": "new"}}})).await;
    delete(&there, "guestbook").await;
    Fleet::until_is(&here, "guestbook", "its return", |app| revision(app) == "ours").await;
    fleet.until_quiet().await;
    let all = events.list(&Default::default()).await.unwrap().items;
    let reasons: Vec<_> = all.iter().filter_map(|event| event.reason.as_deref()).collect();
    assert_eq!(reasons, ["TakenOver"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverted_change_gives_event_on_copy() {
    let mut fleet = fleet(&["edge", "own"], &["own"], EAGER).await;
    fleet.start_all().await;
    fleet.create("edge", "guestbook").await;
    let original = application("guestbook", "main");
    fleet.at_cluster(Kind::Application, "own").create(&PostParams::default(), &original).await.unwrap();
    let copies = [
        (
            fleet.at_cluster(Kind::Application, "edge"),
            Api::<Event>::namespaced(fleet.cluster("edge").client(), &fleet.namespace),
            "the control plane owns",
        ),
        (
            fleet.at_control(Kind::Application, "own"),
            Api::<Event>::namespaced(fleet.control.client(), "own"),
            "the agent's cluster owns",
        ),
    ];
    for (copies, events, whose) in copies {
        let copy = Fleet::until_is(&copies, "guestbook", "the copy", |_| true).await;
        merge(&copies, "guestbook", json!({"spec": {"source": {"path": "elsewhere"}}})).await;
        let told = until_told(&events, copy.uid().as_deref(), "ChangeUndone", |_| true).await;
        assert!(note(&told).contains("change") && note(&told).contains(whose), "{}", note(&told));
        delete(&copies, "guestbook").await;
        let again = Fleet::until_is(&copies, "guestbook", "its return", |it| it.uid() != copy.uid()).await;
        let told = until_told(&events, again.uid().as_deref(), "ChangeUndone", |_| true).await;
        assert!(note(&told).contains("delet") && note(&told).contains(whose), "{}", note(&told));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_adopted_at_control_plane_gets_event() {
    let mut fleet = fleet(&["own"], &["own"], EAGER).await;
    fleet.start_all().await;
    let made = fleet.create("own", "guestbook").await;
    let allowed = json!({"metadata": {"annotations": {"argocd.argoproj.io/adoption-policy": "always"}}});
    merge(&fleet.at_control(Kind::Application, "own"), "guestbook", allowed).await;
    let original = application("guestbook", "v2");
    fleet.at_cluster(Kind::Application, "own").create(&PostParams::default(), &original).await.unwrap();
    let events: Api<Event> = Api::namespaced(fleet.control.client(), "own");
    let told = until_told(&events, made.uid().as_deref(), "TakenOver", |_| true).await;
    assert!(note(&told).contains("autonomous agent own has"), "{}", note(&told));
    // Updating its own resource produces no further Event.
    merge(
        &fleet.at_cluster(Kind::Application, "own"),
        "guestbook",
        json!({"spec": {"source": {"path": "new"}}}),
    )
    .await;
    fleet.until_quiet().await;
    let all = events.list(&Default::default()).await.unwrap().items;
    let reasons: Vec<_> = all.iter().filter_map(|event| event.reason.as_deref()).collect();
    assert_eq!(reasons, ["NotSent", "TakenOver"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frequent_reconnects_give_one_event_each() {
    let mut fleet = fleet(&["edge"], &[], Limits::default()).await;
    let secret = known_cluster(&fleet, "edge", "cluster-edge").await;
    fleet.start_principal().await;
    for _ in 0..10 {
        drop(Raw::connect(&fleet, "edge").await);
    }
    let events: Api<Event> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    for reason in ["AgentConnected", "AgentDisconnected"] {
        until_told(&events, secret.uid().as_deref(), reason, |_| true).await;
    }
    assert_eq!(fleet.figure("tiphys_kubernetes_events_total"), 2);
    assert_eq!(events.list(&Default::default()).await.unwrap().items.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repository_without_project_gets_event() {
    let mut fleet = fleet(&["edge"], &[], EAGER).await;
    fleet.start_principal().await;
    let secrets: Api<Secret> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    let secret = serde_json::from_value(json!({
        "metadata": {"name": "repo-1", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"url": "https://git.example.com/shop.git", "password": "secret"},
    }));
    let secret = secrets.create(&PostParams::default(), &secret.unwrap()).await.unwrap();
    let events: Api<Event> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    let told = until_told(&events, secret.uid().as_deref(), "NotSent", |_| true).await;
    assert!(note(&told).contains("names no AppProject"), "{}", note(&told));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_sync_is_counted_once_and_gets_an_event() {
    for autonomous in [&[][..], &["edge"]] {
        let mut fleet = fleet(&["edge"], autonomous, EAGER).await;
        fleet.start_all().await;
        let control = fleet.at_control(Kind::Application, "edge");
        let cluster = fleet.at_cluster(Kind::Application, "edge");
        let owner = if autonomous.is_empty() { &control } else { &cluster };
        owner.create(&PostParams::default(), &application("shop", "main")).await.unwrap();
        Fleet::until_is(&cluster, "shop", "the cluster's", |_| true).await;
        let shown = Fleet::until_is(&control, "shop", "the control plane's", |_| true).await;

        let now = format!("{:.0}", clock::now());
        let state = json!({"phase": "Failed", "message": "value \"hunter2\": field is immutable", "startedAt": now, "finishedAt": now, "operation": {"sync": {}}});
        for health in ["Healthy", "Degraded"] {
            merge(
                &cluster,
                "shop",
                json!({"status": {"operationState": state, "health": {"status": health}}}),
            )
            .await;
            Fleet::until_is(&control, "shop", health, |shop| {
                shop.data["status"]["health"]["status"] == health
            })
            .await;
        }
        let events: Api<Event> = Api::namespaced(fleet.control.client(), "edge");
        let event = until_told(&events, shown.uid().as_deref(), "OperationCompleted", |_| true).await;
        let expected = "Sync operation failed (field is immutable); see status.operationState.message";
        assert_eq!((note(&event), &event.series), (expected, &None));
        assert_eq!(figure(&fleet.figures, "argocd_app_sync_total", &[("phase", "Failed")]) as u8, 1);
    }
}
