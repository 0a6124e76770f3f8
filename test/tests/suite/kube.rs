//! Informer, backend, credentials and event recorder, tested with the embedded API server.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, DeleteParams, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_apiserver::ApiServer;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{Policy, ServerTls, TlsCredentials};
use tiphys_kube::compare_and_swap;
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_kube::event_recorder::{self, EventRecorder};
use tiphys_kube::informer::{Change, Informer, Scope};
use tiphys_kube::write_result::WriteResult;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::pause::{Command, Record, with_windows};
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::backend::Backend;
use tiphys_test::installation::resources;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Cluster, DAY, Fleet, application, delete, merge};

fn server() -> ApiServer {
    ApiServer::new(tiphys_test::installation::with_definitions())
}

fn applications(server: &ApiServer) -> Api<DynamicObject> {
    resources(&server.client(), Kind::Application, Some("default"))
}

fn key(name: &str) -> ResourceKey {
    ResourceKey::new(Kind::Application, "default", name)
}

fn scope() -> Scope {
    Scope { kind: Kind::Application, namespace: None, labels: None, fields: None }
}

fn told(change: &Change) -> String {
    match change {
        Change::Applied { old: None, new } => format!("new {}", new.name()),
        Change::Applied { new, .. } => format!("changed {}", new.name()),
        Change::Deleted(last) => format!("gone {}", last.name()),
    }
}

async fn hear(changes: &mut mpsc::UnboundedReceiver<String>) -> String {
    tokio::time::timeout(std::time::Duration::from_secs(30), changes.recv())
        .await
        .expect("nothing was told")
        .unwrap()
}

#[tokio::test]
async fn informer_reports_every_change_once() {
    let server = server();
    let api = applications(&server);
    api.create(&PostParams::default(), &application("before", "main")).await.unwrap();
    let informer = Informer::new(&server.client(), scope());
    let store = informer.store();
    let (sender, mut changes) = mpsc::unbounded_channel();
    let stop = CancellationToken::new();
    let task = tokio::spawn({
        let (stop, sender) = (stop.clone(), sender.clone());
        async move { informer.run(stop, move |change| sender.send(told(&change)).unwrap()).await }
    });
    store.synced().await;
    assert_eq!(hear(&mut changes).await, "new before");
    merge(&api, "before", json!({"spec": {"project": "x"}})).await;
    assert_eq!(hear(&mut changes).await, "changed before");
    assert_eq!(store.get(&key("before")).unwrap().at(&["spec", "project"]), Some(&json!("x")));
    api.create(&PostParams::default(), &application("doomed", "main")).await.unwrap();
    assert_eq!(hear(&mut changes).await, "new doomed");
    delete(&api, "doomed").await;
    assert_eq!(hear(&mut changes).await, "gone doomed");
    assert!(store.get(&key("doomed")).is_none());
    stop.cancel();
    task.await.unwrap();
    assert!(changes.try_recv().is_err(), "something was told twice");
}

/// Serves at an address until the token is cancelled.
async fn serve(
    server: &ApiServer,
    address: std::net::SocketAddr,
) -> (std::net::SocketAddr, CancellationToken) {
    let stop = CancellationToken::new();
    let bound = Fleet::until("the port", async || server.bind(address, None).await.ok()).await;
    let address = bound.local_addr();
    tokio::spawn(bound.run(stop.clone()));
    (address, stop)
}

#[tokio::test]
async fn informer_reports_changes_during_watch_outage() {
    let server = server();
    let api = applications(&server);
    for name in ["kept", "doomed"] {
        api.create(&PostParams::default(), &application(name, "main")).await.unwrap();
    }
    let (address, serving) = serve(&server, ([127, 0, 0, 1], 0).into()).await;
    let config = kube::Config::new(format!("http://{address}").parse().unwrap());
    let informer = Informer::new(&kube::Client::try_from(config).unwrap(), scope());
    let store = informer.store();
    let (sender, mut changes) = mpsc::unbounded_channel();
    let stop = CancellationToken::new();
    let running = tokio::spawn({
        let stop = stop.clone();
        async move { informer.run(stop, move |change| sender.send(told(&change)).unwrap()).await }
    });
    store.synced().await;
    let mut first = [hear(&mut changes).await, hear(&mut changes).await];
    first.sort();
    assert_eq!(first, ["new doomed", "new kept"]);

    serving.cancel();
    delete(&api, "doomed").await;
    delete(&api, "kept").await;
    api.create(&PostParams::default(), &application("kept", "again")).await.unwrap();
    api.create(&PostParams::default(), &application("fresh", "main")).await.unwrap();
    // Remove the history, so that the informer cannot resume its watch.
    server.compact();
    let (_, serving) = serve(&server, address).await;
    let mut then = Vec::new();
    while then.len() < 4 {
        then.push(hear(&mut changes).await);
    }
    assert!(
        then.iter().position(|word| word == "gone kept") < then.iter().position(|word| word == "new kept")
    );
    then.sort();
    assert_eq!(then, ["gone doomed", "gone kept", "new fresh", "new kept"]);
    stop.cancel();
    running.await.unwrap();
    serving.cancel();
}

#[tokio::test]
async fn own_write_is_not_reported_but_other_changes_are() {
    let server = server();
    let api = applications(&server);
    let client = server.client();
    let created = api.create(&PostParams::default(), &application("a", "main")).await.unwrap();
    let informer = Informer::new(&client, scope());
    let store = informer.store();
    let (sender, mut changes) = mpsc::unbounded_channel();
    let stop = CancellationToken::new();
    let running = tokio::spawn({
        let stop = stop.clone();
        async move { informer.run(stop, move |change| sender.send(told(&change)).unwrap()).await }
    });
    store.synced().await;
    assert_eq!(hear(&mut changes).await, "new a");

    // A write that is based on an unseen version must not enter the store: the other change would be lost.
    let began = store.list_generation();
    let stale = created.metadata.resource_version.unwrap();
    let mut theirs = (*store.get(&key("a")).unwrap()).clone();
    theirs.metadata.resource_version = Some("999999".into());
    store.record_write(
        &WriteResult::Updated { from: format!("{stale}0"), object: Arc::new(theirs.clone()) },
        began,
    );
    assert_ne!(store.get(&key("a")).unwrap().resource_version(), "999999");
    store.record_write(&WriteResult::Updated { from: stale.clone(), object: Arc::new(theirs) }, began);
    let reported = store.get(&key("a")).unwrap();
    assert_eq!(reported.resource_version(), "999999");
    // The watch may report a write before its response arrives.
    let own = Arc::new((*reported).clone());
    store.record_write(&WriteResult::Updated { from: stale, object: Arc::clone(&own) }, began);
    assert!(Arc::ptr_eq(&store.get(&key("a")).unwrap(), &own), "it counts as written by others");
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn backend_writes_only_changes_to_current_state() {
    let server = server();
    let api = applications(&server);
    let backend = Backend::new(server.client());
    let wanted = |existing: Option<&Object>| match existing {
        None => {
            let mut object: Object = serde_json::from_value(json!(application("a", "wanted"))).unwrap();
            object.metadata.namespace = Some("default".into());
            Decision::Create(Box::new(object))
        }
        Some(existing) if existing.data["spec"]["source"]["targetRevision"] == "wanted" => Decision::Nothing,
        Some(existing) => {
            let mut next = existing.clone();
            next.data["spec"]["source"]["targetRevision"] = json!("wanted");
            Decision::Replace(Box::new(next))
        }
    };
    assert!(matches!(backend.reconcile(&key("a"), None, wanted).await.unwrap(), WriteResult::Created(_)));
    let revision = server.revision();
    // The given state may be outdated. Then the backend reads the object.
    assert_eq!(backend.reconcile(&key("a"), None, wanted).await.unwrap(), WriteResult::Unchanged);
    let current = backend.get(&key("a")).await.unwrap();
    assert_eq!(backend.reconcile(&key("a"), current.clone(), wanted).await.unwrap(), WriteResult::Unchanged);
    assert_eq!(server.revision(), revision, "something was written");

    merge(
        &api,
        "a",
        json!({"spec": {"source": {"targetRevision": "other"}}, "metadata": {"labels": {"their": "label"}}}),
    )
    .await;
    let mut stale = (*current.unwrap()).clone();
    stale.data["spec"]["source"]["targetRevision"] = json!("older");
    let done = backend.reconcile(&key("a"), Some(Arc::new(stale)), wanted).await.unwrap();
    let WriteResult::Updated { object, .. } = done else { panic!("{done:?}") };
    assert_eq!(object.label("their"), Some("label"), "a conflicting change was overwritten");

    let gone = |existing: Option<&Object>| existing.map_or(Decision::Nothing, |_| Decision::Delete);
    assert_eq!(backend.reconcile(&key("a"), Some(object), gone).await.unwrap(), WriteResult::Deleted);
    assert_eq!(backend.reconcile(&key("a"), None, gone).await.unwrap(), WriteResult::Unchanged);
}

#[tokio::test]
async fn changed_certificate_secret_is_reloaded_if_valid() {
    let server = server();
    let secrets: Api<Secret> = Api::namespaced(server.client(), "default");
    let ca = Ca::generate("test", clock::now(), DAY).unwrap();
    let content = |material: &TlsCredentials| -> Secret {
        serde_json::from_value(json!({
            "metadata": {"name": "tls"},
            "stringData": {
                "tls.crt": String::from_utf8(material.chain.clone()).unwrap(),
                "tls.key": material.key.expose_str().unwrap(),
                "ca.crt": ca.certificate_pem(),
            },
        }))
        .unwrap()
    };
    let issue = |name: &str| ca.issue_server(&[name], clock::now(), DAY).unwrap();
    secrets.create(&PostParams::default(), &content(&issue("first"))).await.unwrap();
    let place = |keys| Some(FileOrSecret::Secret { name: "tls".to_owned(), keys });
    let places =
        CredentialSources { chain: place(&["tls.crt"]), key: place(&["tls.key"]), ca: place(&["ca.crt"]) };
    let registry = prometheus::Registry::new();
    let stop = CancellationToken::new();
    let limits = Some(event_recorder::Limits::default());
    let recorder =
        EventRecorder::start(server.client(), "default", "test", limits, &registry, &stop).unwrap();
    let reader = Reader::new(server.client(), "default", recorder, &registry).unwrap();
    let known = reader.read_all(&places).await.unwrap();
    let tls = ServerTls::new(&known, Policy::default()).unwrap();
    let (sender, mut replaced) = mpsc::unbounded_channel();
    let replace = move |material: &TlsCredentials| {
        let outcome = tls.replace(material);
        sender.send(format!("{} {}", material.leaf().unwrap().unwrap().subject, outcome.is_ok())).unwrap();
        outcome
    };
    reader.reload_on_change("server", places, known, &stop, replace);
    let put = async |secret: Secret| {
        let data = serde_json::to_value(&secret).unwrap()["stringData"].clone();
        let patch = kube::api::Patch::Merge(json!({"stringData": data}));
        secrets.patch("tls", &Default::default(), &patch).await.unwrap();
    };
    let second = issue("second");
    put(content(&second)).await;
    assert_eq!(hear(&mut replaced).await, "CN=second true");
    put(content(&TlsCredentials { key: issue("other").key, ..issue("third") })).await;
    assert_eq!(hear(&mut replaced).await, "CN=third false");
    put(content(&issue("fourth"))).await;
    assert_eq!(hear(&mut replaced).await, "CN=fourth true");
    // An expired certificate and a deleted Secret do not cause a reload.
    let hour = std::time::Duration::from_secs(3600);
    let over = ca.issue_server(&["over"], clock::now() - 2 * hour, hour).unwrap();
    put(content(&over)).await;
    secrets.delete("tls", &Default::default()).await.unwrap();
    secrets.create(&PostParams::default(), &content(&issue("fifth"))).await.unwrap();
    assert_eq!(hear(&mut replaced).await, "CN=fifth true");

    let text = tiphys_core::process::metrics::render(&registry).unwrap();
    assert!(text.contains("tiphys_certificate_reloads_total{kind=\"server\",outcome=\"refused\"}"), "{text}");
    let events: Api<k8s_openapi::api::core::v1::Event> = Api::namespaced(server.client(), "default");
    let event = Fleet::until("the event", async || {
        events.list(&Default::default()).await.ok()?.items.into_iter().find(|event| {
            event.involved_object.name.as_deref() == Some("tls")
                && event.reason.as_deref() == Some("CertificateRefused")
        })
    })
    .await;
    assert!(event.message.unwrap().contains("old ones stay"), "the event does not say what is in use");
    stop.cancel();

    let missing = FileOrSecret::Secret { name: "nowhere".to_owned(), keys: &["tls.crt"] };
    let problem = reader.read(&missing).await.unwrap_err();
    assert!(problem.message.contains("nowhere") && problem.remedy.contains("tls.crt"), "{problem}");

    let empty = tempfile::NamedTempFile::new().unwrap();
    let ca = Some(FileOrSecret::File(empty.path().to_owned()));
    let problem = reader.read_all(&CredentialSources { ca, ..Default::default() }).await.unwrap_err();
    assert!(problem.message.ends_with("is empty"), "{problem}");
}

#[tokio::test]
async fn update_builds_on_concurrent_changes() {
    let maps: Api<ConfigMap> = Api::namespaced(server().client(), "default");
    let append = async |known: Option<ConfigMap>, expected: &str| {
        let change = |map: Option<ConfigMap>| {
            let mut map = map.unwrap_or_default();
            map.data.get_or_insert_default().entry("key".to_owned()).or_default().push('x');
            Some(map)
        };
        let stored = compare_and_swap::update_known(&maps, "state", known, change).await.unwrap();
        assert_eq!(maps.get("state").await.unwrap().data.unwrap()["key"], expected);
        stored
    };
    let first = append(None, "x").await;
    append(None, "xx").await;
    append(first.clone(), "xxx").await;
    maps.delete("state", &DeleteParams::default()).await.unwrap();
    append(first, "x").await;
}

#[tokio::test]
async fn window_that_is_written_during_a_resume_is_removed() {
    let client = Cluster::embedded().client();
    let reconciler = super::sync::spec::refusals::reconciler(client.clone());
    let pauses = [Record { version: 1, ..Record::new(Command::Pause, clock::now()) }];
    reconciler.set_windows(pauses.to_vec());
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "p", "namespace": "default"}, "spec": {},
    });
    let project: Object = serde_json::from_value(project).unwrap();
    let resume_meanwhile = |_: Option<&Object>| {
        reconciler.set_windows(Vec::new());
        with_windows(Decision::Create(Box::new(project.clone())), None, &pauses)
    };
    reconciler.apply(&project.key(Kind::AppProject), resume_meanwhile).await.unwrap();
    let projects = resources(&client, Kind::AppProject, Some("default"));
    let is_open = |project: &DynamicObject| project.data["spec"]["syncWindows"][0].is_null();
    assert!(!is_open(&projects.get("p").await.unwrap()));
    tokio::select! {
        () = reconciler.run(CancellationToken::new(), |_, _| true, |_, _, _| {}, |_, _| {}) => {}
        _ = Fleet::until_is(&projects, "p", "the end of the window", is_open) => {}
    }
}

#[tokio::test]
async fn delayed_event_keeps_the_time_at_which_it_happened() {
    let server = server();
    let limits =
        event_recorder::Limits { pause: std::time::Duration::from_millis(500), ..Default::default() };
    let registry = prometheus::Registry::new();
    let stop = CancellationToken::new();
    let recorder =
        EventRecorder::start(server.client(), "default", "test", Some(limits), &registry, &stop).unwrap();
    let events: Api<k8s_openapi::api::events::v1::Event> = Api::namespaced(server.client(), "default");

    // The second one waits and is counted in the first. The third one waits and is created.
    for (note, count) in [("first", None), ("first", Some(2)), ("other", None)] {
        let about = event_recorder::Regarding::secret("default", "tls");
        recorder.record(about, event_recorder::Event::warning("Failed", "Try", note));
        let recorded_by = clock::now();
        let event = Fleet::until("the event", async || {
            events.list(&Default::default()).await.ok()?.items.into_iter().find(|event| {
                event.note.as_deref() == Some(note) && event.series.as_ref().map(|it| it.count) == count
            })
        })
        .await;
        let shown = event.series.map(|series| series.last_observed_time).or(event.event_time).unwrap();
        assert!(shown.0 <= recorded_by, "{note} {count:?}: {shown:?} is after {recorded_by}");
    }
}
