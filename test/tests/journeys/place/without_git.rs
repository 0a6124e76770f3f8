//! A place whose clusters have an agent, an application controller and Redis, and no repo-server.

use std::path::Path;

use anyhow::Context as _;
use tiphys_agent::fleet::sessions::{Link as _, ManifestClient};
use tiphys_model::Mode;
use tiphys_test::chaos::proxy::{Climate, Proxy};
use tiphys_test::installation::{Servers, until};
use tiphys_test::process::free_port;
use tiphys_test::rollouts;

use super::super::argocd::ArgoCd;
use super::{
    DESTINATIONS, EDGE, Hub, Place, SECOND, Sides, WITHOUT_GIT, known_cluster, settings, start_agent,
};

impl Place {
    /// `mapping`: the agents' options for destination-based mapping.
    pub(super) async fn without_git(root: &Path, mapping: &[&str]) -> anyhow::Result<Self> {
        let options = [DESTINATIONS, "--sync-unscoped-repositories", "--repo-server-agents=edge-*"];
        let Hub { installation, components: mut near, server, argocd } =
            Hub::start(root, "gitless-control", Servers::Embedded, &options).await?;
        near.plugin()?;
        known_cluster(&installation, SECOND).await?;
        let control = &installation.control;
        rollouts::install_crds(&control.client()).await?;
        let (mut components, mut clients, mut links) = (vec![near], Vec::new(), Vec::new());
        for name in [EDGE, SECOND] {
            let cluster = control.new_cluster(name).await?;
            control.store_for_agent(&cluster.client(), &control.client_certificate(name)?).await?;
            settings(&cluster.client(), false).await?;
            let link = Proxy::open(Some(control.address), Climate::Mild, fastrand::Rng::new()).await?;
            let mut far = ArgoCd::new(root, &format!("gitless-{name}"))?;
            far.connect_to(cluster.kubeconfig());
            let (redis, port) = (far.redis()?, free_port()?);
            let options = format!(
                "--agent-mode=managed --server-port={} --redis-addr={redis} --repo-server-port={port} {}",
                link.address().port(),
                mapping.join(" ")
            );
            far.processes.push(start_agent(&format!("gitless-{name}-agent"), root, &cluster, &options)?);
            far.application_controller((&format!("127.0.0.1:{port}"), true), &redis, None)?;
            components.push(far);
            clients.push(cluster.client());
            links.push(link);
        }
        until("the agents' connections", async || installation.principal.handle.agents().len() == 2).await?;
        let (second, clients) = (clients.pop(), [control.client(), clients.remove(0)]);
        let parts = (components, Sides::Two(Box::new(installation), Vec::new(), links));
        Self::new(WITHOUT_GIT, root, clients, second, argocd, server, parts)
    }

    /// Kills Redis, agent and controller of [`EDGE`], and starts them again.
    pub(crate) async fn restart_cluster(&self) -> anyhow::Result<()> {
        let processes = &mut self.components.lock().await[1].processes;
        for process in processes.iter_mut() {
            process.kill().await?;
        }
        processes.iter_mut().try_for_each(|process| process.start())
    }

    /// Kills or starts the repo-server of the control plane.
    pub(crate) async fn set_repo_server(&self, runs: bool) -> anyhow::Result<()> {
        let processes = &mut self.components.lock().await[0].processes;
        let process =
            processes.iter_mut().find(|it| it.name == "argocd-repo-server").context("no repo-server")?;
        if runs { process.start() } else { process.kill().await }
    }

    /// A connection with the identity of [`EDGE`], as the administrator of its cluster can open one.
    pub(crate) async fn as_agent(&self) -> anyhow::Result<ManifestClient> {
        let Sides::Two(installation, ..) = &self.sides else { anyhow::bail!("{} has no agent", self.name) };
        let control = &installation.control;
        Ok(control
            .link(control.dial_options(EDGE, control.address.port())?)
            .manifest_client(Mode::Managed)
            .await?)
    }
}
