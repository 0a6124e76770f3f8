//! A place whose principal and agents are processes, and can be replaced by those of another release.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tiphys_test::chaos::proxy::{Climate, Proxy};
use tiphys_test::installation::{ControlPlane, Servers};
use tiphys_test::load::principals::process::Principal;
use tiphys_test::process::{Process, free_port};
use tiphys_test::{program, rollouts};
use tokio::process::Command;
use tokio::sync::Mutex;

use super::{
    DESTINATIONS, EDGE, Operator, Place, REPLACEABLE, SECOND, Sides, create_cluster_secret, output_of,
    settings, start_agent_of,
};
use crate::argocd::ArgoCd;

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
        let principal = self.principal.into_inner().process;
        std::fs::copy(principal.log(), self.logs.join(format!("{}.log", principal.name)))?;
        let mut faults = Vec::new();
        for mut process in self.agents.into_inner().into_iter().chain([principal]) {
            process.kill().await?;
            faults.append(&mut process.ended);
            faults.extend(process.panics());
        }
        ensure!(faults.is_empty(), "{}", faults.join("; "));
        self.control.end(Vec::new()).await
    }
}

impl Place {
    /// Starts the principal and the agents of the previous release, whose binary `TIPHYS_PREVIOUS` names. `TIPHYS` can name
    /// today's binary. `mapping` has the agents' options for destination-based mapping.
    pub(super) async fn with_previous_release(root: &Path, mapping: &[&str]) -> anyhow::Result<Self> {
        let previous = std::env::var_os("TIPHYS_PREVIOUS")
            .context("TIPHYS_PREVIOUS names no binary: run `make previous-release`")?;
        let previous = Release::of(Path::new(&previous)).await?;
        let current = Release::of(&program::built(std::env::var_os("TIPHYS").map(PathBuf::from))?).await?;
        ensure!(previous.binary != current.binary, "both releases are {}", current.binary.display());

        let mut control = ControlPlane::start(Servers::Embedded).await?;
        rollouts::install_crds(&control.client()).await?;
        settings(&control.client(), true).await?;
        // Agents and Argo CD find each successor of the principal at the same ports.
        let agent_port = free_port()?;
        let proxy_port = free_port()?;
        let server = create_cluster_secret(&control, proxy_port, EDGE).await?;
        create_cluster_secret(&control, proxy_port, SECOND).await?;
        let options = [
            DESTINATIONS,
            "--metrics-login=remote",
            &format!("--listen-port={agent_port}"),
            &format!("--resource-proxy-listen-port={proxy_port}"),
        ];
        let principal =
            Principal::start("replaceable-principal", &previous.binary, &control, &options).await?;
        control.address = principal.address;
        let operator = Operator::of_process(&principal, &previous.binary, &control, root)?;

        let mut near = ArgoCd::new(root, "replaceable-control")?;
        near.connect_to(control.cluster.kubeconfig());
        let redis = near.redis()?;
        let repo_server = near.repo_server(&redis)?;
        let argocd = near.server(&repo_server, &redis)?;

        let mut components = vec![near];
        let mut clients = Vec::new();
        let mut links = Vec::new();
        let mut agents = Vec::new();
        for name in CLUSTERS {
            let cluster = control.new_cluster(name).await?;
            control.store_for_agent(&cluster.client(), &control.client_certificate(name)?).await?;
            settings(&cluster.client(), false).await?;
            let mut far = ArgoCd::new(root, &format!("replaceable-{name}"))?;
            far.connect_to(cluster.kubeconfig());
            let redis = far.redis()?;
            let repo_server = far.repo_server(&redis)?;
            far.application_controller((&repo_server, false), &redis, None)?;

            let link = Proxy::open(Some(control.address), Climate::Mild, fastrand::Rng::new()).await?;
            let options = format!(
                "--agent-mode=managed --server-port={} --redis-addr={redis} {}",
                link.address().port(),
                mapping.join(" ")
            );
            let agent = format!("replaceable-{name}-agent");
            agents.push(start_agent_of(&previous.binary, &agent, root, &cluster, &options)?);
            components.push(far);
            clients.push(cluster.client());
            links.push(link);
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
            logs: root.to_owned(),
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
