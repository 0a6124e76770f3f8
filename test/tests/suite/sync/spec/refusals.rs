//! The API server of a cluster refuses some resources, as for a quota, a policy or a missing namespace. They delay no
//! others, are named, and are written when it accepts them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, Patch, PatchParams, PostParams};
use kube::client::Body;
use kube::core::DynamicObject;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_admin::held_deletions;
use tiphys_apiserver::ApiServer;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_kube::informer::{Stores, WatchOptions};
use tiphys_model::argocd::{annotation, label};
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::mirror::Desired;
use tiphys_rules::sync::ownership::{AdoptionPolicy, MismatchPolicy, Policy};
use tiphys_rules::sync::preserved::PreservedKeys;
use tiphys_rules::sync::resync::digest::Scope;
use tiphys_sync::backend::Backend;
use tiphys_sync::reconciler::{Cause, Reconciler, Rules};
use tiphys_test::installation::resources;
use tokio_util::sync::CancellationToken;
use tower::{BoxError, Service as _, service_fn};

use crate::harness::fleet::{
    Cluster, Connect, Fleet, application, create_namespace, delete, merge, revision,
};

/// Answers writes of objects that contain the string `refused` with an error.
#[derive(Clone, Default)]
pub(crate) struct Gate {
    /// Code and message of the error; `None` lets everything pass.
    error: Arc<Mutex<Option<(u16, &'static str)>>>,
    refused: Arc<Mutex<usize>>,
    /// Requests with this text in their URL get the error, too.
    hidden: Option<&'static str>,
    /// Time until an error is answered, as if a webhook hung.
    pub(crate) delay: Duration,
}

impl Gate {
    pub(crate) fn new(code: u16, message: &'static str) -> Self {
        Self { error: Arc::new(Mutex::new(Some((code, message)))), ..Self::default() }
    }

    /// Refuses all requests with this text in their URL.
    pub(crate) fn hiding(part: &'static str) -> Self {
        Self { hidden: Some(part), ..Self::new(403, "no role") }
    }

    /// Answers all requests with this text in their URL as an unavailable API server does.
    pub(crate) fn failing(part: &'static str) -> Self {
        Self { hidden: Some(part), ..Self::new(503, "unavailable") }
    }

    /// Number of requests that got the error.
    pub(crate) fn refusals(&self) -> usize {
        *self.refused.lock()
    }

    pub(crate) fn open(&self) {
        *self.error.lock() = None;
    }

    pub(crate) fn connect(&self, cluster: &Cluster) -> Connect {
        let (server, gate) = (cluster.embedded_server().unwrap(), self.clone());
        Arc::new(move || gate.client(&server))
    }

    fn client(&self, server: &ApiServer) -> kube::Client {
        let (gate, server) = (self.clone(), server.clone());
        let service = service_fn(move |request: Request<Body>| {
            let (gate, server) = (gate.clone(), server.clone());
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await?.to_bytes();
                let is_write = [Method::POST, Method::PUT].contains(&head.method);
                let is_hidden = gate.hidden.is_some_and(|part| head.uri.to_string().contains(part));
                let is_meant = is_hidden || (is_write && body.windows(9).any(|part| part == b"\"refused\""));
                let error = gate.error.lock().filter(|_| is_meant);
                if let Some((code, message)) = error {
                    tokio::time::sleep(gate.delay).await;
                    *gate.refused.lock() += 1;
                    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
                        "message": message, "reason": "Test", "code": code});
                    let body =
                        Full::new(Bytes::from(status.to_string())).map_err(BoxError::from).boxed_unsync();
                    return Ok::<_, BoxError>(Response::builder().status(code).body(body)?);
                }
                let request = Request::from_parts(head, Body::from(body.to_vec()));
                let answer = server.service().call(request).await?;
                Ok(answer.map(|body| body.map_err(BoxError::from).boxed_unsync()))
            }
        });
        kube::Client::new(service, "default")
    }
}

pub(crate) async fn fleet(gate: &Gate, resync: Option<Duration>) -> Fleet {
    let cluster = Cluster::embedded();
    let clusters = [("agent".to_owned(), cluster.clone())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.resync_interval = resync;
    fleet.as_agents.insert("agent".to_owned(), gate.connect(&cluster));
    fleet.start_all().await;
    fleet
}

async fn until_held(fleet: &Fleet, count: usize) {
    let maps = Api::namespaced(fleet.control_client(), fleet.namespace());
    let is_reached = async || {
        let (_, listing) = held_deletions::read(&maps).await.ok()?;
        (listing.total == count).then_some(())
    };
    Fleet::until(&format!("{count} held deletions"), is_reached).await;
}

fn conditions(app: &DynamicObject) -> String {
    app.data["status"]["conditions"].to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_applications_delay_no_others() {
    let gate = Gate::new(403, "exceeded quota");
    let fleet = fleet(&gate, Some(Duration::from_secs(2))).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    // More than are handled at a time, and than could be waited for.
    for n in 0..100 {
        there.create(&PostParams::default(), &application(&format!("a-{n}"), "refused")).await.unwrap();
    }
    fleet.create("agent", "other").await;
    Fleet::until_is(&here, "other", "the copy", |_| true).await;
    for name in ["a-0", "a-99"] {
        Fleet::until_is(&there, name, "the reason", |app| conditions(app).contains("exceeded quota")).await;
    }
    gate.open();
    for name in ["a-0", "a-99"] {
        Fleet::until_is(&here, name, "the copy", |_| true).await;
        Fleet::until_is(&there, name, "no reason", |app| !conditions(app).contains("exceeded quota")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn included_original_ends_hold_despite_refusal() {
    let gate = Gate::new(403, "not allowed here");
    let fleet = fleet(&gate, None).await;
    let there = fleet.at_control(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    Fleet::until_is(&fleet.at_cluster(Kind::Application, "agent"), "app", "the copy", |_| true).await;
    merge(&there, "app", json!({"metadata": {"labels": {label::IGNORE_SYNC: "true"}}})).await;
    until_held(&fleet, 1).await;

    let included = json!({
        "metadata": {"labels": {label::IGNORE_SYNC: null}},
        "spec": {"source": {"targetRevision": "refused"}},
    });
    merge(&there, "app", included).await;
    Fleet::until_is(&there, "app", "the reason", |app| conditions(app).contains("not allowed here")).await;
    until_held(&fleet, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_original_ends_hold_despite_refusal() {
    let fleet = fleet(&Gate::new(403, "not allowed here"), Some(Duration::from_secs(1))).await;
    let there = fleet.at_control(Kind::Application, "agent");
    // The control plane has no record of this copy's original, as after a restore from an older backup.
    let mut copy = application("app", "main");
    copy.metadata.annotations = Some([(annotation::SOURCE_UID.to_owned(), "lost".to_owned())].into());
    fleet.at_cluster(Kind::Application, "agent").create(&PostParams::default(), &copy).await.unwrap();
    until_held(&fleet, 1).await;

    there.create(&PostParams::default(), &application("app", "refused")).await.unwrap();
    Fleet::until_is(&there, "app", "the reason", |app| conditions(app).contains("not allowed here")).await;
    until_held(&fleet, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correction_replaces_refused_state() {
    let gate = Gate::new(403, "not allowed here");
    // Without comparisons, which would also send the correction.
    let fleet = fleet(&gate, None).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "refused"}}})).await;
    Fleet::until_is(&there, "app", "the reason", |app| conditions(app).contains("not allowed here")).await;
    // A status of the old copy does not hide the reason.
    merge(&here, "app", json!({"status": {"sync": {"status": "Synced"}}})).await;
    let shown =
        Fleet::until_is(&there, "app", "the status", |app| app.data["status"]["sync"]["status"] == "Synced")
            .await;
    assert!(conditions(&shown).contains("not allowed here"), "{}", conditions(&shown));
    fleet.until_quiet().await;
    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "v2"}}})).await;
    Fleet::until_is(&here, "app", "the correction", |app| revision(app) == "v2").await;
    Fleet::until_is(&there, "app", "no reason", |app| !conditions(app).contains("not allowed here")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automated_sync_can_be_stopped_during_a_refusal() {
    let gate = Gate::new(403, "not allowed here");
    let fleet = fleet(&gate, None).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    let is_automated = |app: &DynamicObject| app.data["spec"]["syncPolicy"]["automated"].is_object();
    fleet.create("agent", "app").await;
    merge(&there, "app", json!({"spec": {"syncPolicy": {"automated": {}}}})).await;
    Fleet::until_is(&here, "app", "the automated sync", is_automated).await;
    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "refused"}}})).await;
    Fleet::until_is(&there, "app", "the reason", |app| conditions(app).contains("not allowed here")).await;
    merge(&there, "app", json!({"spec": {"syncPolicy": {"automated": null}}})).await;
    let stopped = Fleet::until_is(&here, "app", "no automated sync", |app| !is_automated(app)).await;
    assert_eq!(revision(&stopped), "main");
    merge(&there, "app", json!({"spec": {"syncPolicy": {"automated": {}}}})).await;
    fleet.until_quiet().await;
    assert!(!is_automated(&here.get("app").await.unwrap()), "it would deploy the former source");
    gate.open();
    Fleet::until_is(&here, "app", "the whole state", |app| is_automated(app) && revision(app) == "refused")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn sync_of_refused_application_fails() {
    let fleet = fleet(&Gate::new(403, "not allowed here"), None).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
    let spec = json!({"destination": {"namespace": "refused"}});
    merge(&there, "app", json!({"spec": spec, "operation": {"sync": {"prune": true}}})).await;
    let is_over = |app: &DynamicObject| app.data["operation"].is_null();
    let ended = Fleet::until_is(&there, "app", "the end of the sync", is_over).await;
    let state = &ended.data["status"]["operationState"];
    assert!(
        state["phase"] == "Error" && state["message"].to_string().contains("not allowed here"),
        "{state}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn freeze_reaches_a_refused_project() {
    let fleet = fleet(&Gate::new(403, "not allowed here"), None).await;
    let (there, here) =
        (fleet.at_control(Kind::AppProject, "agent"), fleet.at_cluster(Kind::AppProject, "agent"));
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"sourceNamespaces": ["*"], "sourceRepos": ["a"], "destinations": [{"name": "*", "namespace": "*"}]},
    });
    there.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
    Fleet::until_is(&here, "shop", "the copy", |_| true).await;
    let freeze = json!([{"kind": "deny", "schedule": "* * * * *", "duration": "1h", "applications": ["*"]}]);
    merge(&there, "shop", json!({"spec": {"sourceRepos": ["a", "refused"], "syncWindows": freeze}})).await;
    let copy =
        Fleet::until_is(&here, "shop", "the freeze", |copy| copy.data["spec"]["syncWindows"] == freeze).await;
    assert_eq!(copy.data["spec"]["sourceRepos"], json!(["a"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_spec_does_not_block_a_deletion() {
    let fleet = fleet(&Gate::new(403, "not allowed here"), None).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    merge(&there, "app", json!({"metadata": {"finalizers": ["resources-finalizer.argocd.argoproj.io"]}}))
        .await;
    Fleet::until_is(&here, "app", "the finalizer", |app| app.metadata.finalizers.is_some()).await;
    let policy = json!({"syncOptions": ["Delete=confirm"]});
    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "refused"}, "syncPolicy": policy}}))
        .await;
    delete(&there, "app").await;
    let copy =
        Fleet::until_is(&here, "app", "the deletion", |app| app.metadata.deletion_timestamp.is_some()).await;
    assert_eq!((revision(&copy), &copy.data["spec"]["syncPolicy"]), ("main", &policy));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skip_reconcile_follows_a_deleting_application() {
    const SKIP: &str = "argocd.argoproj.io/skip-reconcile";
    let fleet = Fleet::embedded(&["agent"]).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    merge(&there, "app", json!({"metadata": {"finalizers": ["resources-finalizer.argocd.argoproj.io"]}}))
        .await;
    Fleet::until_is(&here, "app", "the finalizer", |app| app.metadata.finalizers.is_some()).await;
    delete(&there, "app").await;
    Fleet::until_is(&here, "app", "the deletion", |app| app.metadata.deletion_timestamp.is_some()).await;
    for skip in [json!("true"), Value::Null] {
        merge(&there, "app", json!({"metadata": {"annotations": {SKIP: skip}}})).await;
        Fleet::until_is(&here, "app", "the annotation", |app| json!(app.metadata.annotations)[SKIP] == skip)
            .await;
    }
}

/// That of a managed agent whose informers do not run.
pub(crate) fn reconciler(client: kube::Client) -> Reconciler {
    let options =
        WatchOptions { namespace: "default", applications: Some("default"), labels: None, catalog: false };
    let (stores, _informers) = Stores::watch(&client, options);
    let rules = Rules {
        scope: Scope::Spec,
        policy: Policy { mismatch: MismatchPolicy::Recreate, adoption: AdoptionPolicy::Always },
        preserved: PreservedKeys::default(),
        on_adoption: None,
        recorder: EventRecorder::default(),
        namespaces: None,
        on_recreate: None,
        missing_delay: Duration::ZERO,
    };
    Reconciler::new(stores, Backend::new(client), rules)
}

/// Number of attempts to write a refused resource within ten minutes.
async fn attempts(code: u16, message: &'static str) -> usize {
    let server = Cluster::embedded().embedded_server().unwrap();
    let gate = Gate::new(code, message);
    let client = gate.client(&server);
    let reconciler = reconciler(client);
    let key = ResourceKey::new(Kind::Application, "default", "app");
    let wanted: Object = serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
        "metadata": {"name": "app", "namespace": "default", "annotations": {"argocd.argoproj.io/source-uid": "1"}},
        "spec": {"project": "refused", "destination": {}},
    }))
    .unwrap();
    reconciler.mirror.lock().accept(key.clone(), Desired::Present(Arc::new(wanted)));
    reconciler.mark(key, Cause::Unwritten);
    let (stop, told) = (CancellationToken::new(), Mutex::new(0));
    let waiting = async {
        tokio::time::sleep(Duration::from_secs(600)).await;
        stop.cancel();
    };
    let run = reconciler.run(stop.clone(), |_, _| true, |_, _, _| {}, |_, _| *told.lock() += 1);
    tokio::join!(run, waiting);
    assert_eq!(told.into_inner(), 1, "each refusal is said once");
    *gate.refused.lock()
}

#[tokio::test(start_paused = true)]
async fn permanent_refusals_are_not_retried() {
    assert_eq!(attempts(422, "invalid").await, 1);
    assert_eq!(attempts(500, "etcdserver: request is too large").await, 1);
    assert!((5..12).contains(&attempts(403, "exceeded quota").await));
}

const APPLICATIONS: &str = "applications.argoproj.io";
const PROJECTS: &str = "appprojects.argoproj.io";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_with_unknown_restriction_is_closed() {
    let cluster = Cluster::embedded();
    let definitions: Api<CustomResourceDefinition> = Api::all(cluster.client());
    let versions = json!(definitions.get(PROJECTS).await.unwrap().spec.versions);
    // Like the definitions of Argo CD, this one drops unknown fields.
    let strict =
        versions.to_string().replace("\"x-kubernetes-preserve-unknown-fields\":true", "\"nullable\":false");
    let define = async |versions: &Value| {
        let patch = Patch::Merge(json!({"spec": {"versions": versions}}));
        definitions.patch(PROJECTS, &PatchParams::default(), &patch).await.unwrap();
    };
    let mut strict: Value = strict.parse().unwrap();
    strict[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["syncWindows"] =
        json!({"type": "array", "items": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    define(&strict).await;
    let clusters = [("agent".to_owned(), cluster)].into();
    let fleet = Fleet::start(Cluster::embedded(), clusters, &[]).await;
    let binding =
        json!({"group": "rbac.authorization.k8s.io", "kind": "ClusterRoleBinding", "name": "team-a"});
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"sourceNamespaces": ["*"], "destinations": [{"name": "*", "namespace": "*"}],
            "clusterResourceWhitelist": [binding],
            "sourceIntegrity": {"git": {"policies": [{"gpg": {"mode": "strict"}}]}}},
    });
    let there = fleet.at_control(Kind::AppProject, "agent");
    there.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
    let here = fleet.at_cluster(Kind::AppProject, "agent");
    let copy = Fleet::until_is(&here, "shop", "the copy", |_| true).await;
    assert_eq!(copy.data["spec"]["sourceRepos"], json!(["!**"]));
    assert_eq!(copy.metadata.generation, Some(1), "it allowed more before");
    let apps = fleet.at_control(Kind::Application, "agent");
    let mut app = application("app", "main");
    app.data["spec"]["project"] = "shop".into();
    app.data["operation"] = json!({"sync": {}});
    apps.create(&PostParams::default(), &app).await.unwrap();
    Fleet::until_is(&apps, "app", "the end of the sync", |app| {
        let message = &app.data["status"]["operationState"]["message"];
        app.data["operation"].is_null() && message.to_string().contains("lacks clusterResourceWhitelist")
    })
    .await;
    fleet.until_quiet().await;

    define(&versions).await;
    Fleet::until_is(&here, "shop", "the whole project", |project| {
        let spec = &project.data["spec"];
        spec["clusterResourceWhitelist"] == json!([binding])
            && spec["sourceIntegrity"].is_object()
            && spec["sourceRepos"].as_array().is_none_or(Vec::is_empty)
    })
    .await;
}

/// Without a part of its source, Argo CD would deploy something else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn application_waits_for_a_definition_of_its_source() {
    let fleet = Fleet::embedded(&["agent"]).await;
    let definitions: Api<CustomResourceDefinition> = Api::all(fleet.cluster("agent").client());
    let define = async |versions: &Value| {
        let patch = Patch::Merge(json!({"spec": {"versions": versions}}));
        definitions.patch(APPLICATIONS, &PatchParams::default(), &patch).await.unwrap();
    };
    let versions = json!(definitions.get(APPLICATIONS).await.unwrap().spec.versions);
    let mut former = versions.clone();
    let source = &mut former[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["source"];
    // Like the definitions of Argo CD, this one drops unknown fields.
    source.as_object_mut().unwrap().remove("x-kubernetes-preserve-unknown-fields").unwrap();
    define(&former).await;
    let there = fleet.at_control(Kind::Application, "agent");
    let here = fleet.at_cluster(Kind::Application, "agent");
    fleet.create("agent", "app").await;
    let copy = Fleet::until_is(&here, "app", "the copy", |_| true).await;

    merge(&there, "app", json!({"spec": {"source": {"targetRevision": "1.*", "tagPrefix": "shop-"}}})).await;
    Fleet::until_is(&there, "app", "the reason", |app| conditions(app).contains("lacks source.tagPrefix"))
        .await;
    assert_eq!(here.get("app").await.unwrap().data["spec"], copy.data["spec"]);
    define(&versions).await;
    Fleet::until_is(&here, "app", "the source", |app| app.data["spec"]["source"]["tagPrefix"] == "shop-")
        .await;
    Fleet::until_is(&there, "app", "no reason", |app| !conditions(app).contains("lacks")).await;
}

/// Starts a fleet, and creates the Application `app` in a namespace that its agent does not serve.
async fn fleet_with_unserved_application() -> (Fleet, Api<DynamicObject>) {
    let clusters = [("agent".to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
    fleet.by_destination = true;
    fleet.start_all().await;
    // The agent serves only namespaces that begin with team-.
    create_namespace(&fleet.control.client(), "other").await;
    let there: Api<DynamicObject> = resources(&fleet.control.client(), Kind::Application, Some("other"));
    let mut app = application("app", "main");
    app.data["spec"]["destination"]["name"] = "agent".into();
    app.metadata.finalizers = Some(vec!["resources-finalizer.argocd.argoproj.io".to_owned()]);
    there.create(&PostParams::default(), &app).await.unwrap();
    fleet.until_quiet().await;
    (fleet, there)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_of_refused_application_ends() {
    let (_fleet, there) = fleet_with_unserved_application().await;
    delete(&there, "app").await;
    Fleet::until_gone(&there, "app").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_that_the_agent_refuses_fails_with_its_reason() {
    let (_fleet, there) = fleet_with_unserved_application().await;
    merge(&there, "app", json!({"operation": {"sync": {}}})).await;
    let is_over = |app: &DynamicObject| app.data["operation"].is_null();
    let ended = Fleet::until_is(&there, "app", "the end of the sync", is_over).await;
    let state = &ended.data["status"]["operationState"];
    assert_eq!(state["phase"], "Error");
    assert!(state["message"].to_string().contains("--allowed-namespaces"), "{state}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forbidden_kind_does_not_block_others() {
    let gate = Gate { hidden: Some("/secrets"), ..Gate::new(403, "forbidden") };
    let fleet = fleet(&gate, None).await;
    fleet.create("agent", "app").await;
    let here = fleet.at_cluster(Kind::Application, "agent");
    Fleet::until_is(&here, "app", "the copy", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn projects_arrive_if_webhook_refuses_dry_run() {
    let refusal = "admission webhook \"guard.example.com\" does not support dry run";
    let gate = Gate { hidden: Some("dryRun=All"), ..Gate::new(400, refusal) };
    let fleet = fleet(&gate, None).await;
    let project = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {"sourceNamespaces": ["*"], "destinations": [{"name": "*", "namespace": "*"}]},
    });
    let there = fleet.at_control(Kind::AppProject, "agent");
    there.create(&PostParams::default(), &serde_json::from_value(project).unwrap()).await.unwrap();
    let here = fleet.at_cluster(Kind::AppProject, "agent");
    Fleet::until_is(&here, "shop", "the copy", |_| true).await;
    let freeze = json!([{"kind": "deny", "schedule": "* * * * *", "duration": "1h", "applications": ["*"]}]);
    merge(&there, "shop", json!({"spec": {"syncWindows": freeze}})).await;
    Fleet::until_is(&here, "shop", "a change", |copy| copy.data["spec"]["syncWindows"] == freeze).await;
    assert!(*gate.refused.lock() > 0);
}
