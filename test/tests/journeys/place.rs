//! The places where a journey is walked: Argo CD alone, and with Tiphys between it and the cluster.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Client, Config};
use serde_json::{Value, json};
use tiphys_shared::kube::cluster_secret;
use tiphys_shared::model::AgentName;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{ControlPlane, Edge, Installation, Servers, create_namespace, figure, until};
use tokio::net::TcpSocket;

use super::argocd::ArgoCd;
use super::git;

/// The cluster's name in Argo CD, and the namespace of the Applications.
pub(crate) const EDGE: &str = "edge-0";
/// Name of a second cluster.
pub(crate) const SECOND: &str = "edge-1";
/// Name of a cluster that is registered, but never answers.
pub(crate) const AWAY: &str = "edge-2";
/// Stands for Argo CD's URL of the cluster in the manifests of journeys.
pub(crate) const SERVER: &str = "https://edge-0.example.com";
const BY_DESTINATION: &str = "--destination-based-mapping";
/// A health check for `argocd-cm`, which takes the health from a label.
const HEALTH: &str =
    "return {status = (obj.metadata.labels or {}).health or 'Healthy', message = 'by its label'}";

pub(crate) struct Place {
    pub(crate) name: &'static str,
    /// API server at which people work.
    pub(crate) control: Client,
    /// API server that runs the workloads.
    pub(crate) cluster: Client,
    /// API server of [`SECOND`].
    pub(crate) second: Client,
    /// Argo CD's own API.
    pub(crate) argocd: Client,
    /// Argo CD's URL of the cluster.
    pub(crate) server: String,
    components: Vec<ArgoCd>,
    sides: Sides,
}

enum Sides {
    /// Control plane and cluster are the same. The socket keeps the port of [`AWAY`], and does not listen.
    One(Box<ControlPlane>, TcpSocket),
    Two(Box<Installation>, Vec<Edge>),
}

impl Place {
    /// Starts all places. The first one is Argo CD alone.
    pub(crate) async fn start_all(program: &Path, root: &Path) -> anyhow::Result<Vec<Self>> {
        git::configure(root)?;
        let by_destination = [BY_DESTINATION, "--allowed-namespaces=*", "--create-namespace"];
        let (alone, by_namespace, by_destination) = tokio::try_join!(
            Self::alone(program, root),
            Self::with_tiphys("mapped by namespace", program, root, &[], &[]),
            Self::with_tiphys("mapped by destination", program, root, &by_destination[..1], &by_destination),
        )?;
        let places = vec![alone, by_namespace, by_destination];
        for place in &places {
            let what = format!("Argo CD's server, {}", place.name);
            until(&what, async || place.ask("GET", "/api/version", None).await.is_ok()).await?;
        }
        Ok(places)
    }

    async fn alone(program: &Path, root: &Path) -> anyhow::Result<Self> {
        let control = ControlPlane::start(Servers::Embedded).await?;
        let client = control.client();
        create_namespace(&client, EDGE).await?;
        let server = "https://kubernetes.default.svc".to_owned();
        let second = control.new_cluster(SECOND).await?;
        let away = TcpSocket::new_v4()?;
        away.bind(([127, 0, 0, 1], 0).into())?;
        for (name, server) in [
            (EDGE, server.as_str()),
            (SECOND, second.url()),
            (AWAY, &format!("http://{}", away.local_addr()?)),
        ] {
            let labels = json!({"argocd.argoproj.io/secret-type": "cluster"});
            let known = json!({
                "apiVersion": "v1", "kind": "Secret",
                "metadata": {"name": format!("cluster-{name}"), "namespace": ARGOCD, "labels": labels},
                "stringData": {"name": name, "server": server, "config": r#"{"tlsClientConfig": {"insecure": false}}"#},
            });
            create(&client, known).await?;
        }
        settings(&client, true).await?;
        let mut components = ArgoCd::new(program, root, "alone")?;
        components.connect_to(control.cluster.kubeconfig());
        let redis = components.redis()?;
        let repo_server = components.repo_server(&redis)?;
        components.application_controller(&repo_server, &redis)?;
        components.applicationset_controller(&repo_server)?;
        let argocd = components.server(&repo_server, &redis)?;
        Ok(Self {
            name: "alone",
            control: client.clone(),
            cluster: client,
            second: second.client(),
            argocd: Client::try_from(Config::new(argocd.parse()?))?,
            server,
            components: vec![components],
            sides: Sides::One(Box::new(control), away),
        })
    }

    /// Argo CD without an application controller beside a principal, and with one beside an agent.
    async fn with_tiphys(
        name: &'static str,
        program: &Path,
        root: &Path,
        principal: &[&str],
        agent: &[&str],
    ) -> anyhow::Result<Self> {
        let folder = name.rsplit(' ').next().unwrap_or(name);
        // Redis needs no API server, and the principal needs it first.
        let mut near = ArgoCd::new(program, root, &format!("{folder}-control"))?;
        let near_redis = near.redis()?;

        let redis = format!("--redis-server-address={near_redis}");
        let own = [redis.as_str(), "--redis-proxy-port=0", "--deletion-limit=50"];
        let installation = Installation::start(&[&own, principal].concat()).await?;
        let control = &installation.control;
        let server = known_cluster(&installation, EDGE).await?;
        known_cluster(&installation, SECOND).await?;
        known_cluster(&installation, AWAY).await?;
        settings(&control.client(), true).await?;
        near.connect_to(control.cluster.kubeconfig());
        let repo_server = near.repo_server(&near_redis)?;
        near.applicationset_controller(&repo_server)?;
        let proxy = installation.principal.redis.context("the principal has no Redis proxy")?;
        let argocd = near.server(&repo_server, &format!("127.0.0.1:{}", proxy.port()))?;

        let (mut components, mut edges) = (vec![near], Vec::new());
        for cluster in [EDGE, SECOND] {
            let mut far = ArgoCd::new(program, root, &format!("{folder}-{cluster}"))?;
            let far_redis = far.redis()?;
            let redis = format!("--redis-addr={far_redis}");
            let edge =
                control.edge(cluster, &[&[redis.as_str(), "--proxy-policy=managed"], agent].concat()).await?;
            until("the agent's connection", async || edge.witness.is_open()).await?;
            settings(&edge.cluster.client(), false).await?;
            // Applications move to the second cluster only by their destination.
            if cluster == EDGE || principal.contains(&BY_DESTINATION) {
                far.connect_to(edge.cluster.kubeconfig());
                let repo_server = far.repo_server(&far_redis)?;
                far.application_controller(&repo_server, &far_redis)?;
            }
            components.push(far);
            edges.push(edge);
        }
        Ok(Self {
            name,
            control: control.client(),
            cluster: edges[0].cluster.client(),
            second: edges[1].cluster.client(),
            argocd: Client::try_from(Config::new(argocd.parse()?))?,
            server,
            components,
            sides: Sides::Two(Box::new(installation), edges),
        })
    }

    /// Resources of this kind at the control plane, in the namespace where people have them.
    pub(crate) fn api(&self, kind: &str) -> Api<DynamicObject> {
        let namespace = if matches!(kind, "Application" | "ApplicationSet") { EDGE } else { ARGOCD };
        Api::namespaced_with(self.control.clone(), namespace, &resource(kind))
    }

    /// True if all agents that run have this state in the fleet.
    pub(crate) fn are_agents(&self, state: &str) -> bool {
        let Sides::Two(installation, edges) = &self.sides else { return false };
        figure(&installation.principal.figures, "tiphys_fleet_agents", &[("state", state)])
            >= edges.len() as f64
    }

    /// Sends a request to Argo CD's API, as its user interface does. An error has the API's message.
    pub(crate) async fn ask(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let send = async {
            let body = body.map(serde_json::to_vec).transpose()?.unwrap_or_default();
            let request = http::Request::builder()
                .method(method)
                .uri(path)
                .header("Content-Type", "application/json")
                .body(kube::client::Body::from(body))?;
            let response = self.argocd.send(request).await?;
            let status = response.status();
            let body = http_body_util::BodyExt::collect(response.into_body()).await?.to_bytes();
            let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
            anyhow::Ok((status, answer))
        };
        match send.await {
            Ok((status, answer)) if status.is_success() => Ok(answer),
            Ok((status, answer)) => {
                Err(format!("{status}: {}", answer["message"].as_str().unwrap_or_default()))
            }
            Err(error) => Err(format!("{error:#}")),
        }
    }

    /// Stops everything. Fails if a process ended before.
    pub(crate) async fn end(mut self) -> anyhow::Result<()> {
        let mut ended = Vec::new();
        for process in self.components.iter_mut().flat_map(|it| &mut it.processes) {
            process.look();
            ended.append(&mut process.ended);
            process.kill().await?;
        }
        match self.sides {
            Sides::One(control, _away) => control.end(Vec::new()).await?,
            Sides::Two(installation, edges) => installation.end(edges).await?,
        }
        anyhow::ensure!(ended.is_empty(), "{}: {}", self.name, ended.join("; "));
        Ok(())
    }
}

pub(crate) fn resource(kind: &str) -> ApiResource {
    let (group, version) = match kind {
        "Application" | "ApplicationSet" | "AppProject" => ("argoproj.io", "v1alpha1"),
        _ => ("", "v1"),
    };
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}

/// Resources of this kind on a cluster.
pub(crate) fn workloads(cluster: &Client, kind: &str, namespace: &str) -> Api<DynamicObject> {
    Api::namespaced_with(cluster.clone(), namespace, &resource(kind))
}

/// Creates a resource in the namespace that it names.
pub(crate) async fn create(client: &Client, object: Value) -> anyhow::Result<()> {
    let object: DynamicObject = serde_json::from_value(object)?;
    let resource = resource(object.types.as_ref().map_or("", |types| &types.kind));
    let api: Api<DynamicObject> = match &object.metadata.namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    };
    api.create(&PostParams::default(), &object).await?;
    Ok(())
}

/// Creates the cluster Secret of an agent, with a client certificate for the resource proxy. Returns its URL.
async fn known_cluster(installation: &Installation, name: &str) -> anyhow::Result<String> {
    let (control, agent) = (&installation.control, AgentName::new(name)?);
    let server = cluster_secret::server(&format!("127.0.0.1:{}", installation.proxy.port()), &agent);
    let cluster = cluster_secret::Cluster::new(&agent, server.clone(), &control.client_certificate(name)?);
    let secret = cluster.into_secret(&agent, BTreeMap::new());
    Api::namespaced(control.client(), ARGOCD).create(&PostParams::default(), &secret).await?;
    Ok(server)
}

/// Creates the settings that Argo CD's manifests install. The clusters get their projects from the control plane.
async fn settings(client: &Client, is_control_plane: bool) -> anyhow::Result<()> {
    let part = json!({"app.kubernetes.io/part-of": "argocd"});
    let frozen = "- projectName: freeze\n  labelSelector: {matchLabels: {tier: frozen}}\n";
    let mut data = json!({"resource.customizations.health.Secret": HEALTH});
    if is_control_plane {
        data["globalProjects"] = json!(frozen);
    }
    create(
        client,
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "argocd-cm", "namespace": ARGOCD, "labels": part},
            "data": data,
        }),
    )
    .await?;
    create(
        client,
        json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "argocd-secret", "namespace": ARGOCD, "labels": part},
            "stringData": {
                "server.secretkey": "0123456789abcdef0123456789abcdef",
                "admin.password": "x",
                "admin.passwordMtime": "2026-01-01T00:00:00Z",
            },
        }),
    )
    .await?;
    if is_control_plane {
        create(
            client,
            project("default", json!({"clusterResourceWhitelist": [{"group": "*", "kind": "*"}]})),
        )
        .await?;
    }
    Ok(())
}

/// An AppProject that allows everything but what `spec` says.
pub(crate) fn project(name: &str, spec: Value) -> Value {
    let mut all = json!({
        "sourceNamespaces": ["*"], "sourceRepos": ["*"],
        "destinations": [{"name": "*", "server": "*", "namespace": "*"}],
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        all[field] = value.clone();
    }
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject",
        "metadata": {"name": name, "namespace": ARGOCD}, "spec": all,
    })
}
