//! The installations: an Argo CD that manages its cluster directly, and those with Tiphys in between.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_model::rendering::Rendering;

use super::tunnel::Tunnel;
use crate::argocd::{ArgoCd, settings};
use crate::chaos::proxy::{Climate, Proxy};
use crate::git;
use crate::installation::realm::ARGOCD;
use crate::installation::{ControlPlane, ServedCluster, Servers};
use crate::objects::{create, workloads};
use crate::process::Process;
use crate::process_fleet::{Mapping, ProcessFleet};

/// The name that the cluster has in Argo CD.
pub(super) const CLUSTER: &str = "edge";

/// The processes are killed when this is dropped.
pub(super) struct Layout {
    pub(super) control: ControlPlane,
    pub(super) cluster: Client,
    /// All traffic between control plane and cluster passes this proxy.
    pub(super) link: Proxy,
    /// Plain Argo CD has no tunnel.
    pub(super) tunnel: Option<Tunnel>,
    /// The address of Argo CD's API.
    pub(super) argocd: SocketAddr,
    /// The processes of Argo CD and Tiphys at the control plane.
    pub(super) at_control_plane: Vec<Process>,
    pub(super) on_cluster: Vec<Process>,
}

impl Layout {
    /// Starts an installation with Tiphys on the next two of `servers`.
    pub(super) async fn with_tiphys(
        servers: Servers,
        binary: &Path,
        rendering: Rendering,
        logs: &Path,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir(logs)?;
        let mut fleet =
            ProcessFleet::start(servers, binary, logs, &[CLUSTER], Mapping::ByDestination, rendering).await?;
        let cluster = fleet.clusters.pop().context("the fleet has no cluster")?;
        let kubeconfig = fleet.control.proxy_kubeconfig(CLUSTER, fleet.proxy_port)?;
        let tunnel = Tunnel::new(kubeconfig, &fleet.principal.process, &cluster.agent).await?;
        Ok(Self {
            control: fleet.control,
            cluster: cluster.client,
            link: cluster.link,
            tunnel: Some(tunnel),
            argocd: fleet.argocd_address.parse()?,
            at_control_plane: fleet.argocd.processes.into_iter().chain([fleet.principal.process]).collect(),
            on_cluster: cluster.argocd.processes.into_iter().chain([cluster.agent]).collect(),
        })
    }

    /// Starts plain Argo CD on the first two clusters.
    pub(super) async fn plain(logs: &Path) -> anyhow::Result<Self> {
        let control = ControlPlane::start(Servers::real_from(0)?).await?;
        let cluster = control.new_cluster(CLUSTER).await?;
        let api_server = cluster.url().trim_start_matches("https://").trim_end_matches('/').parse()?;
        let link = Proxy::open(Some(api_server), Climate::Mild, fastrand::Rng::new()).await?;
        settings(&control.client(), true).await?;
        exclude_leases(&control.client()).await?;
        create(&control.client(), cluster_secret(&cluster, link.address())?).await?;

        git::configure(logs)?;
        let mut argocd = ArgoCd::new(logs, "plain")?;
        argocd.connect_to(control.cluster.kubeconfig());
        let redis = argocd.redis()?;
        let repo_server = argocd.repo_server(&redis)?;
        argocd.application_controller((&repo_server, false), &redis, None)?;
        argocd.applicationset_controller(&repo_server)?;
        Ok(Self {
            control,
            cluster: cluster.client(),
            link,
            tunnel: None,
            argocd: argocd.server(&repo_server, &redis)?.parse()?,
            at_control_plane: argocd.processes,
            on_cluster: Vec::new(),
        })
    }
}

/// Keeps Argo CD from watching Leases across the link. Its manifests exclude further kinds, but no others change on this cluster.
async fn exclude_leases(client: &Client) -> anyhow::Result<()> {
    let exclusions = json!([{"apiGroups": ["coordination.k8s.io"], "kinds": ["Lease"]}]);
    let patch = Patch::Merge(json!({"data": {"resource.exclusions": exclusions.to_string()}}));
    workloads(client, "ConfigMap", ARGOCD).patch("argocd-cm", &PatchParams::default(), &patch).await?;
    Ok(())
}

/// Returns the Secret with which Argo CD reaches a cluster at `address`, as its administrator.
fn cluster_secret(cluster: &ServedCluster, address: SocketAddr) -> anyhow::Result<Value> {
    let kubeconfig: Value = serde_json::from_slice(&std::fs::read(cluster.kubeconfig())?)?;
    let current = |list: &str| {
        let mut entries = kubeconfig[list].as_array().into_iter().flatten();
        let entry = entries.find(|entry| entry["name"] == kubeconfig["current-context"]);
        entry.context("the kubeconfig is not that of hack/kube.sh")
    };
    let user = &current("users")?["user"];
    let config = json!({"tlsClientConfig": {
        "caData": current("clusters")?["cluster"]["certificate-authority-data"],
        "certData": user["client-certificate-data"],
        "keyData": user["client-key-data"],
    }});
    Ok(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": CLUSTER, "namespace": ARGOCD, "labels": {"argocd.argoproj.io/secret-type": "cluster"}},
        "stringData": {"name": CLUSTER, "server": format!("https://{address}"), "config": config.to_string()},
    }))
}
