//! A fleet of processes: the principal and the managed agents of any `tiphys` binary, and Argo CD's components on each side.

use std::path::Path;

use anyhow::ensure;
use kube::Client;
use tiphys_model::rendering::Rendering;

use crate::argocd::{ArgoCd, REDIS_PASSWORD, settings};
use crate::chaos::proxy::{Climate, Proxy};
use crate::installation::{ControlPlane, ServedCluster, Servers};
use crate::load::principals::process::Principal;
use crate::process::{Process, free_port};
use crate::{git, rollouts};

#[derive(Clone, Copy)]
pub enum Mapping {
    ByNamespace,
    ByDestination,
}

/// The processes are killed when this is dropped.
pub struct ProcessFleet {
    pub control: ControlPlane,
    pub principal: Principal,
    /// The port of the principal's resource proxy.
    pub proxy_port: u16,
    /// The control plane's components, which have no application controller.
    pub argocd: ArgoCd,
    /// The address of Argo CD's API.
    pub argocd_address: String,
    pub clusters: Vec<ManagedCluster>,
}

pub struct ManagedCluster {
    pub client: Client,
    /// The URL in the cluster Secret.
    pub url: String,
    pub agent: Process,
    /// The agent connects to the principal through this proxy.
    pub link: Proxy,
    pub argocd: ArgoCd,
}

impl ProcessFleet {
    /// Starts everything, with the logs in `directory`. It waits only until the principal is ready.
    pub async fn start(
        servers: Servers,
        binary: &Path,
        directory: &Path,
        names: &[impl AsRef<str>],
        mapping: Mapping,
        rendering: Rendering,
    ) -> anyhow::Result<Self> {
        let mut control = ControlPlane::start(servers).await?;
        rollouts::install_crds(&control.client()).await?;
        settings(&control.client(), true).await?;
        let mut argocd = ArgoCd::new(directory, "control")?;
        git::configure(directory)?;
        argocd.connect_to(control.cluster.kubeconfig());
        let redis = argocd.redis()?;
        let repo_server = argocd.repo_server(&redis)?;

        // Agents and Argo CD find each successor of the principal at the same ports.
        let agent_port = free_port()?;
        let proxy_port = free_port()?;
        let redis_port = free_port()?;
        let common = [
            "--metrics-login=remote",
            &format!("--destination-based-mapping={}", matches!(mapping, Mapping::ByDestination)),
            &format!("--listen-port={agent_port}"),
            &format!("--resource-proxy-listen-port={proxy_port}"),
            &format!("--redis-proxy-port={redis_port}"),
            &format!("--redis-server-address={redis}"),
            &format!("--redis-password={REDIS_PASSWORD}"),
        ];
        let renderer = format!("--repo-server-address={repo_server}");
        let mut options = common.to_vec();
        if rendering == Rendering::ControlPlane {
            options.extend(["--repo-server-agents=*", "--repo-server-plaintext", &renderer]);
        }
        let principal = Principal::start("principal", binary, &control, &options).await?;
        control.address = principal.address;

        let mut clusters = Vec::new();
        for name in names {
            let cluster = ManagedCluster::start(
                binary,
                directory,
                name.as_ref(),
                mapping,
                rendering,
                &control,
                proxy_port,
            );
            clusters.push(cluster.await?);
        }
        argocd.applicationset_controller(&repo_server)?;
        let argocd_address = argocd.server(&repo_server, &format!("127.0.0.1:{redis_port}"))?;
        Ok(Self { control, principal, proxy_port, argocd, argocd_address, clusters })
    }
}

impl ManagedCluster {
    async fn start(
        binary: &Path,
        directory: &Path,
        name: &str,
        mapping: Mapping,
        rendering: Rendering,
        control: &ControlPlane,
        proxy_port: u16,
    ) -> anyhow::Result<Self> {
        let url = control.create_cluster_secret(proxy_port, name).await?;
        let cluster = control.new_cluster(name).await?;
        control.store_for_agent(&cluster.client(), &control.client_certificate(name)?).await?;
        settings(&cluster.client(), false).await?;
        let mut argocd = ArgoCd::new(directory, name)?;
        argocd.connect_to(cluster.kubeconfig());
        let redis = argocd.redis()?;
        let mut rendering_option = String::new();
        let repo_server = match rendering {
            Rendering::Cluster => argocd.repo_server(&redis)?,
            Rendering::ControlPlane => {
                let port = free_port()?;
                rendering_option = format!(" --repo-server-port={port}");
                format!("127.0.0.1:{port}")
            }
        };
        argocd.application_controller((&repo_server, rendering == Rendering::ControlPlane), &redis, None)?;

        let link = Proxy::open(Some(control.address), Climate::Mild, fastrand::Rng::new()).await?;
        let mapping = match mapping {
            Mapping::ByNamespace => "--destination-based-mapping=false",
            Mapping::ByDestination => "--destination-based-mapping --allowed-namespaces=* --create-namespace",
        };
        let port = link.address().port();
        let options = format!(
            "--agent-mode=managed --server-port={port} --redis-addr={redis} {mapping}{rendering_option}"
        );
        let agent = start_agent(binary, &format!("{name}-agent"), directory, &cluster, &options)?;
        Ok(Self { client: cluster.client(), url, agent, link, argocd })
    }
}

/// Starts a binary as the agent of a cluster, with these further options.
pub fn start_agent(
    binary: &Path,
    name: &str,
    root: &Path,
    cluster: &ServedCluster,
    options: &str,
) -> anyhow::Result<Process> {
    let line = format!(
        "agent --creds=mtls:any --server-address=127.0.0.1 --redis-password={REDIS_PASSWORD} --metrics-port=0 --healthz-port=0 {options}"
    );
    let line = line.split(' ').map(str::to_owned).chain(cluster.named()).collect();
    let mut agent = Process::new(name, binary, line, root)?;
    agent.start()?;
    Ok(agent)
}

/// Stops the parts of a fleet, and copies the principal's log to `directory`. Fails if a process has ended by itself, or has panicked.
pub async fn end(
    control: ControlPlane,
    principal: Principal,
    others: Vec<Process>,
    directory: &Path,
) -> anyhow::Result<()> {
    std::fs::copy(principal.process.log(), directory.join("principal.log"))?;
    let mut faults = Vec::new();
    for mut process in others.into_iter().chain([principal.process]) {
        process.kill().await?;
        faults.append(&mut process.ended);
        faults.extend(process.panics());
    }
    control.end(Vec::new()).await?;
    ensure!(faults.is_empty(), "{}", faults.join("; "));
    Ok(())
}
