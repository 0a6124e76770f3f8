//! A valid installation on embedded API servers, which the tests of each subject misconfigure.

mod bundles;
mod controller;
mod destinations;
mod misconfigurations;
mod modes;
mod passwords;
mod permissions;
mod pod_files;
mod pods;
mod remedies;
mod rollouts;
mod support_bundle;
mod their_argocd;
mod versions;
mod without_git;

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kube::Api;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::GroupVersionKind;
use serde_json::{Value, json};
use tiphys_apiserver::ApiServer;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_core::security::token::Issuer;

use super::finding::{Finding, Severity};
use super::{gather, judge};
use crate::operator::Site;
use crate::operator::installation::OwnOptions;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Keys and certificates, generated once for all cases.
struct Pki {
    ca: Ca,
    other: Ca,
    jwt: Vec<u8>,
    /// The certificate of agent edge-1.
    own: TlsCredentials,
    now: Timestamp,
}

static PKI: LazyLock<Pki> = LazyLock::new(|| {
    let now = clock::now();
    let ca = Ca::generate("ca", now, 365 * DAY).unwrap();
    let own = ca.issue_client::<&str>("edge-1", &[], now, 90 * DAY).unwrap();
    let other = Ca::generate("other", now, 365 * DAY).unwrap();
    let jwt = Issuer::generate_key(2048).unwrap().expose().to_vec();
    Pki { ca, other, jwt, own, now }
});

impl Pki {
    fn server(&self, names: &[&str]) -> TlsCredentials {
        self.ca.issue_server(names, self.now, 90 * DAY).unwrap()
    }

    fn client(&self, name: &str) -> TlsCredentials {
        self.ca.issue_client::<&str>(name, &[], self.now, 90 * DAY).unwrap()
    }
}

fn b64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn pair(material: &TlsCredentials) -> Value {
    json!({"tls.crt": b64(&material.chain), "tls.key": b64(material.key.expose())})
}

fn cluster_data(agent: &str, server: &str, material: &TlsCredentials) -> Value {
    let config = json!({"tlsClientConfig": {
        "insecure": false,
        "certData": b64(&material.chain),
        "keyData": b64(material.key.expose()),
        "caData": b64(&material.ca),
    }});
    json!({"name": b64(agent.as_bytes()), "server": b64(server.as_bytes()), "config": b64(config.to_string().as_bytes())})
}

#[derive(Clone, Copy, PartialEq)]
enum Side {
    Control,
    Edge,
}
use Side::{Control, Edge};

/// A change to a valid installation.
enum Act {
    Patch(Side, &'static str, &'static str, Value),
    Delete(Side, &'static str, &'static str),
    Create(Side, &'static str, Value),
}
use Act::{Create, Delete, Patch as Change};

struct World {
    control: Site,
    edge: Site,
}

fn api(site: &Site, kind: &str, namespace: Option<&str>) -> Api<DynamicObject> {
    let (group, version, kind) = match kind {
        "deployment" => ("apps", "v1", "Deployment"),
        "statefulset" => ("apps", "v1", "StatefulSet"),
        "application" => ("argoproj.io", "v1alpha1", "Application"),
        "project" => ("argoproj.io", "v1alpha1", "AppProject"),
        "ConfigMap" => ("", "v1", "ConfigMap"),
        "pod" => ("", "v1", "Pod"),
        "namespace" => ("", "v1", "Namespace"),
        "definition" => ("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
        _ => ("", "v1", "Secret"),
    };
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    match kind {
        "Namespace" | "CustomResourceDefinition" => Api::all_with(site.client.clone(), &resource),
        _ => Api::namespaced_with(site.client.clone(), namespace.unwrap_or("argocd"), &resource),
    }
}

impl World {
    fn site(&self, side: Side) -> &Site {
        match side {
            Control => &self.control,
            Edge => &self.edge,
        }
    }

    async fn act(&self, act: Act) {
        match act {
            Change(side, kind, name, patch) => {
                let api = api(self.site(side), kind, None);
                api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.unwrap();
            }
            Delete(side, kind, name) => {
                _ = api(self.site(side), kind, None).delete(name, &DeleteParams::default()).await.unwrap();
            }
            Create(side, kind, object) => {
                let namespace = object["metadata"]["namespace"].as_str().map(str::to_owned);
                let object: DynamicObject = serde_json::from_value(object).unwrap();
                let api = api(self.site(side), kind, namespace.as_deref());
                api.create(&PostParams::default(), &object).await.unwrap();
            }
        }
    }

    async fn findings(&self, dials: bool) -> Vec<Finding> {
        let own = OwnOptions::default();
        let control = gather::control_plane(&self.control, &own).await.unwrap();
        let edge = gather::edge(&self.edge, &own, dials.then_some(&Default::default())).await.unwrap();
        judge(&control, Some(&edge), clock::now())
    }
}

fn site() -> Site {
    let server = ApiServer::new(tiphys_apiserver::Options::default());
    for documents in [
        include_str!("../../../../manifests/crds/applications.yaml"),
        include_str!("../../../../manifests/crds/appprojects.yaml"),
    ] {
        server.install_crds(documents).unwrap();
    }
    Site::new(server.client(), "argocd", "https://here")
}

/// A Secret's data with several CAs in `ca.crt`.
fn bundle(cas: &[&Ca]) -> Value {
    json!({"ca.crt": b64(cas.iter().map(|ca| ca.certificate_pem()).collect::<String>().as_bytes())})
}

fn named(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}})
}

fn secret(name: &str, kind: &str, data: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": kind, "data": data})
}

/// The variables that Argo CD's manifests read from `argocd-cmd-params-cm`.
fn argocd_variables() -> Value {
    let variable = |(name, key)| json!({"name": name, "valueFrom": {"configMapKeyRef": {"name": "argocd-cmd-params-cm", "key": key}}});
    let keys = [
        ("REDIS_SERVER", "redis.server"),
        ("ARGOCD_APPLICATION_NAMESPACES", "application.namespaces"),
        ("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER", "repo.server"),
    ];
    json!(keys.map(variable))
}

fn workload(kind: &str, name: &str, component: &str, arguments: &[&str]) -> Value {
    let mut object = json!({
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "labels": {
            "app.kubernetes.io/part-of": if arguments.is_empty() { "argocd" } else { "argocd-agent" },
            "app.kubernetes.io/component": component,
        }},
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [{
                    "name": "main",
                    "image": if arguments.is_empty() { "argocd:v3" } else { "argocd-agent:v1" },
                    "args": arguments,
                    "env": if arguments.is_empty() { argocd_variables() } else { json!([{
                        "name": "ARGOCD_PRINCIPAL_ALLOWED_NAMESPACES",
                        "valueFrom": {"configMapKeyRef":
                            {"name": "argocd-agent-params", "key": "principal.allowed-namespaces", "optional": true}},
                    }]) },
                }]},
            },
        },
    });
    if kind == "StatefulSet" {
        object["spec"]["serviceName"] = json!(name);
    }
    object
}

fn arguments(arguments: &[&str]) -> Value {
    let mut template = workload("Deployment", "x", "x", arguments);
    json!({"spec": {"template": {"spec": template["spec"]["template"]["spec"].take()}}})
}

/// A patch for a Deployment that sets the options `all` and `more`.
fn with_options(more: &[&str], all: &[&str]) -> Value {
    arguments(&[all, more].concat())
}

const PRINCIPAL: [&str; 3] = ["principal", "--auth=mtls:subject:CN=([^,]+)", "--require-registration"];
const AGENT: [&str; 4] =
    ["agent", "--server-address=principal.example", "--agent-mode=managed", "--creds=mtls:any"];
const SERVER: &str = "https://argocd-agent-resource-proxy:9090?agentName=edge-1";

/// An installation without findings.
async fn sound() -> World {
    let world = World { control: site(), edge: site() };
    let pki = &*PKI;
    for (side, name) in [(Control, "argocd"), (Control, "edge-1"), (Edge, "argocd")] {
        world.act(Create(side, "namespace", named("Namespace", name))).await;
    }
    let ca = b64(pki.ca.certificate_pem().as_bytes());
    let authority = json!({"tls.crt": ca, "tls.key": b64(pki.ca.key_pem().expose())});
    let tls = "kubernetes.io/tls";
    for object in [
        secret("argocd-agent-ca", tls, &authority),
        secret("argocd-agent-principal-tls", tls, &pair(&pki.server(&["principal.example", "127.0.0.1"]))),
        secret("argocd-agent-resource-proxy-tls", tls, &pair(&pki.server(&["argocd-agent-resource-proxy"]))),
        secret("argocd-agent-jwt", "Opaque", &json!({"jwt.key": b64(&pki.jwt)})),
        cluster("cluster-edge-1"),
    ] {
        world.act(Create(Control, "secret", object)).await;
    }
    let params = json!({"redis.server": "argocd-agent-redis-proxy:6379", "application.namespaces": "edge-*"});
    for (name, data) in [
        ("argocd-cmd-params-cm", params),
        ("argocd-agent-params", json!({"principal.allowed-namespaces": "edge-*"})),
    ] {
        let mut map = named("ConfigMap", name);
        map["data"] = data;
        world.act(Create(Control, "ConfigMap", map)).await;
    }
    for object in [
        workload("Deployment", "argocd-agent-principal", "principal", &PRINCIPAL),
        workload("Deployment", "argocd-server", "server", &[]),
        workload("Deployment", "argocd-repo-server", "repo-server", &[]),
    ] {
        world.act(Create(Control, "deployment", object)).await;
    }
    world.act(Create(Control, "project", project())).await;
    world.act(Create(Edge, "secret", secret("argocd-agent-ca", "Opaque", &json!({"ca.crt": ca})))).await;
    let client = pair(&pki.own);
    world.act(Create(Edge, "secret", secret("argocd-agent-client-tls", tls, &client))).await;
    world
        .act(Create(Edge, "deployment", workload("Deployment", "argocd-agent-agent", "agent", &AGENT)))
        .await;
    let mut controller =
        workload("StatefulSet", "argocd-application-controller", "application-controller", &[]);
    controller["spec"]["template"]["spec"]["containers"][0]["args"] =
        json!(["--application-namespaces=edge-*"]);
    world.act(Create(Edge, "statefulset", controller)).await;
    world
}

fn cluster(name: &str) -> Value {
    let mut object = secret(name, "Opaque", &cluster_data("edge-1", SERVER, &PKI.own));
    object["metadata"]["labels"] = json!({
        "argocd.argoproj.io/secret-type": "cluster",
        "argocd-agent.argoproj-labs.io/agent-name": "edge-1",
    });
    object["metadata"]["annotations"] = json!({"argocd.argoproj.io/skip-reconcile": "true"});
    object
}

fn project() -> Value {
    json!({
        "apiVersion": "argoproj.io/v1alpha1",
        "kind": "AppProject",
        "metadata": {"name": "default", "namespace": "argocd"},
        "spec": {"sourceNamespaces": ["edge-*"], "destinations": [{"name": "edge-*", "namespace": "*"}]},
    })
}

fn application(annotations: Value) -> Value {
    json!({
        "apiVersion": "argoproj.io/v1alpha1",
        "kind": "Application",
        "metadata": {"name": "guestbook", "namespace": "edge-1", "annotations": annotations},
        "spec": {"project": "default", "source": {"repoURL": "https://example.com/r", "path": "."}, "destination": {}},
    })
}

#[tokio::test]
async fn sound_installation_has_no_findings() {
    assert_eq!(sound().await.findings(false).await, []);
}

#[tokio::test]
async fn denied_list_clock_skew_and_namespace_are_found() {
    let world = sound().await;
    let own = OwnOptions::default();
    let mut control = gather::control_plane(&world.control, &own).await.unwrap();
    control.facts.denied = vec!["list secrets in namespace argocd".to_owned()];
    let now = clock::now();
    control.facts.clock = Some((now - Duration::from_secs(600), now));
    control.facts.namespaces.as_mut().unwrap().remove("edge-1");
    let found = judge(&control, None, now);
    let checks: Vec<_> = found.iter().map(|finding| (finding.check.id(), finding.severity)).collect();
    assert_eq!(
        checks,
        [("rbac", Severity::Error), ("clock-skew", Severity::Error), ("agent-namespace", Severity::Error)]
    );
    control.facts.namespaces.as_mut().unwrap().remove("argocd");
    let found = judge(&control, None, now);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].check.id(), "namespace-missing");
}
