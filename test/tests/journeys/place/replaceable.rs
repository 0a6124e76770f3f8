//! A place whose principal and agents are processes, and can be replaced by those of another release.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tiphys_model::rendering::Rendering;
use tiphys_test::chaos::proxy::Proxy;
use tiphys_test::installation::ControlPlane;
use tiphys_test::installation::Servers;
use tiphys_test::load::principals::process::Principal;
use tiphys_test::process::{Process, output_of};
use tiphys_test::process_fleet::{self, Mapping, ProcessFleet};
use tiphys_test::program;
use tokio::process::Command;
use tokio::sync::Mutex;

use super::{EDGE, Operator, Place, REPLACEABLE, SECOND, Sides};

/// The clusters of this place.
const CLUSTERS: [&str; 2] = [EDGE, SECOND];

/// The binary of a release.
pub(crate) struct Release {
    pub(crate) binary: PathBuf,
    /// The version that the binary prints.
    pub(crate) version: String,
}

impl Release {
    async fn of(binary: &Path) -> anyhow::Result<Self> {
        let binary = binary.canonicalize().with_context(|| format!("there is no {}", binary.display()))?;
        let printed = output_of(Command::new(&binary).args(["version", "--output=json"])).await?;
        let printed: Value = serde_json::from_str(&printed)?;
        let version = printed["version"].as_str().with_context(|| format!("{printed} has no version"))?;
        Ok(Self { binary, version: version.to_owned() })
    }

    /// Fails unless the process executes this binary. The version alone does not tell two commits of one release apart.
    fn check_runs_in(&self, process: &Process) -> anyhow::Result<()> {
        let name = &process.name;
        let id = process.id().with_context(|| format!("{name} does not run"))?;
        let running =
            std::fs::read_link(format!("/proc/{id}/exe")).with_context(|| format!("{name} has ended"))?;
        ensure!(
            running == self.binary,
            "{name} runs {} instead of {}",
            running.display(),
            self.binary.display()
        );
        Ok(())
    }
}

pub(crate) struct Replaceable {
    pub(crate) previous: Release,
    pub(crate) current: Release,
    pub(super) control: ControlPlane,
    principal: Mutex<Principal>,
    agents: Mutex<Vec<Process>>,
    /// Each agent connects through its proxy, in the order of [`CLUSTERS`].
    pub(super) links: Vec<Proxy>,
    /// The principal's log is copied to this directory in the end.
    logs: PathBuf,
}

impl Replaceable {
    /// Replaces all agents, without waiting for their connections. `while_stopped` is awaited while [`SECOND`] has no agent.
    pub(crate) async fn replace_agents(
        &self,
        release: &Release,
        while_stopped: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let mut agents = self.agents.lock().await;
        let [edge, second] = &mut agents[..] else { anyhow::bail!("there are {} agents", agents.len()) };
        edge.replace(&release.binary, async { Ok(()) }).await?;
        second.replace(&release.binary, while_stopped).await
    }

    /// Fails unless the principal and the agents execute the binaries of these releases.
    pub(crate) async fn check_binaries(&self, principal: &Release, agents: &Release) -> anyhow::Result<()> {
        principal.check_runs_in(&self.principal.lock().await.process)?;
        self.agents.lock().await.iter().try_for_each(|agent| agents.check_runs_in(agent))
    }

    /// Stops everything. Fails if a process has ended by itself, or has panicked.
    pub(super) async fn end(self) -> anyhow::Result<()> {
        process_fleet::end(self.control, self.principal.into_inner(), self.agents.into_inner(), &self.logs)
            .await
    }
}

impl Place {
    /// Starts the principal and the agents of the previous release, whose binary `TIPHYS_PREVIOUS` names. `TIPHYS` can name
    /// today's binary.
    pub(super) async fn with_previous_release(root: &Path) -> anyhow::Result<Self> {
        let previous = std::env::var_os("TIPHYS_PREVIOUS")
            .context("TIPHYS_PREVIOUS names no binary: run `make previous-release`")?;
        let previous = Release::of(Path::new(&previous)).await?;
        let current = Release::of(&program::built(std::env::var_os("TIPHYS").map(PathBuf::from))?).await?;
        ensure!(previous.binary != current.binary, "both releases are {}", current.binary.display());

        let directory = root.join("replaceable");
        let fleet = ProcessFleet::start(
            Servers::Embedded,
            &previous.binary,
            &directory,
            &CLUSTERS,
            Mapping::ByDestination,
            Rendering::Cluster,
        )
        .await?;
        let ProcessFleet { control, principal, argocd: near, argocd_address: argocd, clusters, .. } = fleet;
        let operator = Operator::of_process(&principal, &previous.binary, &control, root)?;
        let server = clusters[0].url.clone();

        let mut components = vec![near];
        let mut clients = Vec::new();
        let mut links = Vec::new();
        let mut agents = Vec::new();
        for cluster in clusters {
            components.push(cluster.argocd);
            clients.push(cluster.client);
            links.push(cluster.link);
            agents.push(cluster.agent);
        }

        let second = clients.pop();
        let clients = [control.client(), clients.remove(0)];
        let sides = Replaceable {
            previous,
            current,
            control,
            principal: Mutex::new(principal),
            agents: Mutex::new(agents),
            links,
            logs: directory,
        };
        let parts = (components, Sides::Replaceable(Box::new(sides)));
        let place = Self::new(REPLACEABLE, root, clients, second, argocd, server, parts)?;
        Ok(Self { operator: Some(operator), ..place })
    }

    pub(crate) fn replaceable(&self) -> anyhow::Result<&Replaceable> {
        let Sides::Replaceable(sides) = &self.sides else {
            anyhow::bail!("{} has only one release", self.name)
        };
        Ok(sides)
    }

    /// Replaces the principal, and waits until it is ready. The `tiphys` command is replaced with it, because some of its
    /// subcommands write stored objects themselves.
    pub(crate) async fn replace_principal(
        &self,
        release: &Release,
        while_stopped: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        self.replaceable()?.principal.lock().await.replace(&release.binary, while_stopped).await?;
        self.operator()?.use_binary(&release.binary);
        Ok(())
    }
}
