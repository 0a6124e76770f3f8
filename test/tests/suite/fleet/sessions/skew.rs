//! Peers of earlier and later releases: missing features are not used, and unknown fields and events are ignored.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt as _;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::ResourceExt;
use kube::api::{Api, ListParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Payload};
use tiphys_proto::cloudevents::cloud_event::cloud_event_attribute_value::Attr;
use tiphys_proto::cloudevents::cloud_event::{CloudEventAttributeValue, Data};
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_sync::session::features::{Feature, Features, METADATA_KEY};
use tiphys_test::installation::Agent;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Fleet, application, delete, merge, revision};
use crate::harness::managed_cases;
use crate::harness::raw_agent::{Raw, channel, token, with_token};

/// A connection between peers of different releases.
struct Skewed {
    inner: Grpc,
    /// Features that both peers support.
    common: Features,
    /// The principal's mapping of Applications.
    by_destination: bool,
    /// Adds unknown events and fields to all messages.
    says_more: bool,
    /// Number of unknown events that were sent.
    said: Arc<AtomicU64>,
}

impl Link for Skewed {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        // Agents of earlier releases send no claims. These claims agree with the principal, so it does not refuse the session.
        let claims = if self.common.has(Feature::OriginalFinalizers) {
            claims
        } else {
            ClusterClaims { destination_based_mapping: self.by_destination, ..ClusterClaims::default() }
        };
        let mut opened = self.inner.open(mode, offer.intersection(&self.common), claims).await?;
        if !self.says_more {
            return Ok(opened);
        }
        let said = Arc::clone(&self.said);
        opened.incoming = opened
            .incoming
            .flat_map(move |message| {
                let both = match message {
                    Ok(message) => vec![Ok(of_the_future(&said)), Ok(with_more(message))],
                    Err(status) => vec![Err(status)],
                };
                futures::stream::iter(both)
            })
            .boxed();
        let (outgoing, mut messages) = mpsc::channel(32);
        let (inner, said) = (std::mem::replace(&mut opened.outgoing, outgoing), Arc::clone(&self.said));
        tokio::spawn(async move {
            while let Some(message) = messages.recv().await {
                for message in [of_the_future(&said), with_more(message)] {
                    if inner.send(message).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(opened)
    }
}

fn attribute(attr: Attr) -> CloudEventAttributeValue {
    CloudEventAttributeValue { attr: Some(attr) }
}

fn of_the_future(said: &AtomicU64) -> WireEvent {
    let id = format!("future-{}", said.fetch_add(1, Ordering::Relaxed));
    let text = |text: &str| attribute(Attr::CeString(text.to_owned()));
    let attributes = [
        ("dataschema", attribute(Attr::CeUri("time-travel".to_owned()))),
        ("eventid", text(&id)),
        ("resourceid", text(&id)),
    ];
    let event = tiphys_proto::cloudevents::CloudEvent {
        id,
        source: "future".to_owned(),
        spec_version: "1.0".to_owned(),
        r#type: "io.argoproj.argocd-agent.event.depart".to_owned(),
        attributes: attributes.map(|(name, value)| (name.to_owned(), value)).into(),
        data: Some(Data::BinaryData(br#"{"to": 1985}"#.to_vec())),
    };
    WireEvent { event: Some(Box::new(event)) }
}

fn with_more(mut message: WireEvent) -> WireEvent {
    let Some(event) = &mut message.event else { return message };
    for (name, value) in [
        ("futuretext", Attr::CeString("words".to_owned())),
        ("futuretruth", Attr::CeBoolean(true)),
        ("futurenumber", Attr::CeInteger(7)),
        ("futurebytes", Attr::CeBytes(vec![1, 2, 3])),
    ] {
        event.attributes.insert(name.to_owned(), attribute(value));
    }
    if let Some(Data::BinaryData(bytes)) = &mut event.data
        && let Ok(Value::Object(mut fields)) = serde_json::from_slice(bytes)
    {
        fields.insert("future".to_owned(), json!({"fields": [1, {"of": "it"}]}));
        if let Some(Value::Object(metadata)) = fields.get_mut("metadata") {
            metadata.insert("future".to_owned(), json!("label"));
        }
        *bytes = serde_json::to_vec(&fields).unwrap();
    }
    message
}

/// Runs the agent `edge` with a peer of another release. Returns the counter of unknown events.
fn run(fleet: &Fleet, common: Features, says_more: bool) -> (CancellationToken, Arc<AtomicU64>) {
    let said = Arc::new(AtomicU64::new(0));
    let inner = fleet.link(fleet.dial("edge"));
    let link =
        Skewed { inner, common, by_destination: fleet.by_destination, says_more, said: Arc::clone(&said) };
    let stop = CancellationToken::new();
    Agent::start(fleet.agent_config(Mode::Managed, fleet.cluster("edge").client()), link, stop.clone());
    (stop, said)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_fields_of_later_release_are_ignored() {
    let mut fleet = Fleet::embedded(&["edge", "other"]).await;
    fleet.until_quiet().await;
    fleet.kill_agent("edge");
    let (_stop, said) = run(&fleet, Features::all(), true);
    managed_cases::everything(&fleet, "edge", "other").await;
    assert!(said.load(Ordering::Relaxed) > 20, "hardly anything was said");
    assert_eq!(fleet.figure("argocd_principal_agent_connections_total"), 3, "a stream broke");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_features_of_earlier_release_lose_nothing() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let (there, here) =
        (fleet.at_control(Kind::Application, "edge"), fleet.at_cluster(Kind::Application, "edge"));
    let without = |lacking: &[Feature]| {
        lacking.iter().fold(Features::all(), |features, feature| features.without(*feature))
    };
    let releases = [
        Features::all(),
        without(&[Feature::Tunnel]),
        without(&[Feature::Refusals]),
        without(&[Feature::Resync]),
        without(&[Feature::Tunnel, Feature::Resync]),
        without(&[Feature::Tunnel, Feature::Refusals, Feature::Resync]),
        // Back to the current release.
        Features::all(),
    ];
    fleet.create("edge", "kept").await;
    fleet.create("edge", "doomed").await;
    for (round, features) in releases.into_iter().enumerate() {
        let what = format!("{features:?}");
        // Changes from the time between two agents must arrive.
        let (wanted, fresh) = (format!("v{round}"), format!("new-{round}"));
        merge(&there, "kept", json!({"spec": {"source": {"targetRevision": wanted}}})).await;
        delete(&there, "doomed").await;
        fleet.create("edge", &fresh).await;
        let (stop, _) = run(&fleet, features, false);
        Fleet::until_is(&here, "kept", &what, |app| revision(app) == wanted).await;
        Fleet::until_is(&here, &fresh, &what, |_| true).await;
        Fleet::until_gone(&here, "doomed").await;
        // Check both directions, and the revert of an edit.
        fleet.create("edge", "doomed").await;
        Fleet::until_is(&here, "doomed", &what, |_| true).await;
        merge(&here, &fresh, json!({"status": {"health": {"status": "Degraded"}}})).await;
        Fleet::until_is(&there, &fresh, &what, |app| app.data["status"]["health"]["status"] == "Degraded")
            .await;
        merge(&here, "kept", json!({"spec": {"source": {"targetRevision": "edited"}}})).await;
        Fleet::until_is(&here, "kept", &what, |app| revision(app) == wanted).await;
        stop.cancel();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_agent_keeps_copies_after_mapping_change() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let (stop, _) = run(&fleet, Features::all().without(Feature::OriginalFinalizers), false);
    // With mapping by destination, the second Application belongs to no agent.
    let mut copies = Vec::new();
    for (name, destination) in [("shop", "edge"), ("cart", "elsewhere")] {
        let mut original = application(name, "main");
        original.data["spec"]["destination"]["name"] = json!(destination);
        let there = fleet.at_control(Kind::Application, "edge");
        there.create(&PostParams::default(), &original).await.unwrap();
        let here = fleet.at_cluster(Kind::Application, "edge");
        copies.push(Fleet::until_is(&here, name, "the copy", |_| true).await);
    }

    stop.cancel();
    fleet.kill_principal();
    fleet.by_destination = true;
    fleet.start_principal().await;
    let _agent = run(&fleet, Features::all().without(Feature::OriginalFinalizers), false);
    let here = fleet.at_cluster(Kind::Application, "edge");
    let present = async || here.list(&ListParams::default()).await.unwrap().items;
    Fleet::until("copies that are kept", async || {
        let is_kept = fleet.gauge("tiphys_principal_held_deletions") == 2;
        (is_kept || present().await.len() < 2).then_some(())
    })
    .await;
    let uids = |copies: &[DynamicObject]| copies.iter().filter_map(ResourceExt::uid).collect::<BTreeSet<_>>();
    assert_eq!(uids(&present().await), uids(&copies));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_features_are_not_confirmed() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let channel = channel(&fleet, "edge").await;
    let token = token(&channel, Mode::Managed).await;
    let (_say, mut said) = mpsc::channel::<WireEvent>(1);
    let mut request = with_token(futures::stream::poll_fn(move |context| said.poll_recv(context)), &token);
    for (key, value) in [(METADATA_KEY, "time-travel,resync"), ("tiphys-future", "yes")] {
        request.metadata_mut().insert(key, value.parse().unwrap());
    }
    let response = EventStreamClient::new(channel).subscribe(request).await.unwrap();
    assert_eq!(response.metadata().get(METADATA_KEY).unwrap(), "resync");
}

/// It would delete and recreate them when another site or control plane takes over, whose originals have other UIDs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn argocd_agent_gets_upsert_policy_for_projects() {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    let mut edge = Raw::connect_as(&fleet, "edge", Mode::Managed, None).await;
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"destinations": [{"name": "edge", "namespace": "*"}], "sourceNamespaces": ["edge"], "sourceRepos": ["*"]},
    });
    let repository = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "code", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"project": "shop", "url": "https://git.example.com/code.git"},
    });
    let application = serde_json::to_value(application("guestbook", "main")).unwrap();
    for (kind, object, policy) in [
        (Kind::AppProject, project, Some("upsert")),
        (Kind::Repository, repository, Some("upsert")),
        (Kind::Application, application, None),
    ] {
        let object: DynamicObject = serde_json::from_value(object).unwrap();
        fleet.at_control(kind, "edge").create(&PostParams::default(), &object).await.unwrap();
        let name = object.name_any();
        let event =
            edge.hear(|event| matches!(&event.payload, Payload::Object(sent) if sent.name() == name)).await;
        let Payload::Object(sent) = event.payload else { panic!("no object") };
        assert_eq!(sent.annotation("argocd.argoproj.io/source-uid-mismatch-policy"), policy, "{kind}");
    }
}

/// Argo CD on the cluster may be of an earlier release, whose definitions lack a field.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_unknown_to_cluster_causes_no_repeated_writes() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let definitions: Api<CustomResourceDefinition> = Api::all(fleet.cluster("agent").client());
    let mut definition = definitions.get("applications.argoproj.io").await.unwrap();
    let schema = definition.spec.versions[0].schema.as_mut().unwrap().open_api_v3_schema.as_mut().unwrap();
    let spec = schema.properties.as_mut().unwrap().get_mut("spec").unwrap();
    spec.x_kubernetes_preserve_unknown_fields = None;
    definitions.replace("applications.argoproj.io", &PostParams::default(), &definition).await.unwrap();

    let (there, here) =
        (fleet.at_control(Kind::Application, "agent"), fleet.at_cluster(Kind::Application, "agent"));
    let mut original = application("guestbook", "main");
    original.data["spec"]["future"] = json!("field");
    original.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".to_owned()]);
    there.create(&PostParams::default(), &original).await.unwrap();
    let copy = Fleet::until_is(&here, "guestbook", "the copy", |_| true).await;
    assert!(copy.data["spec"]["future"].is_null(), "the cluster stores the field");
    merge(&here, "guestbook", json!({"status": {"health": {"status": "Healthy"}}})).await;
    Fleet::until_is(&there, "guestbook", "the status", |app| {
        app.data["status"]["health"]["status"] == "Healthy"
    })
    .await;
    fleet.until_quiet().await;
    assert_eq!(fleet.figure("tiphys_agent_reverted_total"), 0);

    delete(&there, "guestbook").await;
    Fleet::until_is(&here, "guestbook", "the deletion", |app| app.metadata.deletion_timestamp.is_some())
        .await;
    merge(&here, "guestbook", json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_gone(&there, "guestbook").await;
}
