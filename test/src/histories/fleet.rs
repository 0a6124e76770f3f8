//! The fleet of a round, and the steps that all its teams share: faults and pauses.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::try_join_all;
use kube::{Client, Config};
use tiphys_histories::history::{Action, Outcome};
use tiphys_histories::script::{Feature, Features, Script};
use tiphys_histories::step::{Cluster, ClusterFault, FleetStep, Step};
use tiphys_model::rendering::Rendering;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::commands::{self, Exit};
use super::recorder::Recorders;
use crate::argocd::{self, ArgoCd};
use crate::chaos::proxy::{Order, Proxy};
use crate::installation::realm::ARGOCD;
use crate::installation::{ControlPlane, Servers, until, until_with_interval};
use crate::load::principals::process::Principal;
use crate::objects::workloads;
use crate::process::Process;
use crate::process_fleet::{self, ManagedCluster, Mapping, ProcessFleet};
use crate::program;

/// The round trip of a slow link, as to another continent.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(300);

/// A fault holds the lock of its part for its whole time, so two faults of one part follow each other.
pub(super) struct Fleet {
    pub(super) control: ControlPlane,
    pub(super) operator_api: Client,
    pub(super) directory: PathBuf,
    binary: PathBuf,
    principal: Mutex<Principal>,
    argocd: ArgoCd,
    argocd_address: String,
    members: BTreeMap<Cluster, Member>,
    /// A resume must not overtake its pause.
    pause_commands: Mutex<()>,
}

struct Member {
    client: Client,
    agent: Mutex<Process>,
    link: Mutex<Proxy>,
    argocd: Mutex<ArgoCd>,
}

impl Fleet {
    pub(super) async fn start(binary: &Path, directory: &Path, features: &Features) -> anyhow::Result<Self> {
        let mapping =
            if features.has(Feature::ByDestination) { Mapping::ByDestination } else { Mapping::ByNamespace };
        let names: Vec<String> = Cluster::ALL.iter().map(Cluster::to_string).collect();
        let rendering =
            if features.has(Feature::WithoutGit) { Rendering::ControlPlane } else { Rendering::Cluster };
        let fleet =
            ProcessFleet::start(Servers::Embedded, binary, directory, &names, mapping, rendering).await?;
        let members =
            fleet.clusters.into_iter().map(|ManagedCluster { client, agent, link, argocd, .. }| Member {
                client,
                agent: Mutex::new(agent),
                link: Mutex::new(link),
                argocd: Mutex::new(argocd),
            });
        let url = format!("http://127.0.0.1:{}", fleet.principal.metrics);
        Ok(Self {
            control: fleet.control,
            operator_api: Client::try_from(Config::new(url.parse()?))?,
            directory: directory.to_owned(),
            binary: binary.to_owned(),
            principal: Mutex::new(fleet.principal),
            argocd: fleet.argocd,
            argocd_address: fleet.argocd_address,
            members: Cluster::ALL.iter().copied().zip(members).collect(),
            pause_commands: Mutex::default(),
        })
    }

    pub(super) async fn until_ready(&self) -> anyhow::Result<()> {
        for (cluster, member) in &self.members {
            let projects = workloads(&member.client, "AppProject", ARGOCD);
            until(&format!("the AppProject on {cluster}"), async || projects.get("default").await.is_ok())
                .await?;
        }
        let answers = async || self.argocd("app list").await.is_ok_and(|exit| exit.outcome == Outcome::Done);
        until_with_interval("an answer of Argo CD's server", Duration::from_secs(1), answers).await
    }

    pub(super) fn client(&self, cluster: Cluster) -> &Client {
        &self.members[&cluster].client
    }

    pub(super) async fn tiphys(&self, line: &str) -> anyhow::Result<Exit> {
        commands::run(program::command(
            &self.binary,
            self.control.cluster.kubeconfig(),
            &self.directory,
            line,
        ))
        .await
    }

    pub(super) async fn argocd(&self, line: &str) -> anyhow::Result<Exit> {
        commands::run(argocd::command(&self.argocd_address, &self.directory, line)).await
    }

    /// Takes the fleet's steps of a script, each at its time, and adds them to all histories.
    pub(super) async fn play(&self, script: &Script, recorders: &Recorders) -> anyhow::Result<()> {
        let clock = &recorders.clock;
        let steps = script.steps.iter().map(async |timed| {
            let Step::Fleet(step) = timed.step else { return anyhow::Ok(()) };
            clock.sleep_until(timed.at).await;
            let began = clock.now();
            let outcome = self.take(step).await.with_context(|| timed.step)?;
            let action = Action { step: timed.step, began, ended: clock.now(), outcome, commit: None };
            for recorder in recorders.iter() {
                recorder.add_action(action.clone());
            }
            Ok(())
        });
        try_join_all(steps).await.map(drop)
    }

    async fn take(&self, step: FleetStep) -> anyhow::Result<Outcome> {
        match step {
            FleetStep::Pause(cluster) => {
                let _turn = self.pause_commands.lock().await;
                let scope = cluster.map(|cluster| format!(" --agent={cluster}")).unwrap_or_default();
                let line = format!("fleet pause --reason=freeze --wait --timeout=15s{scope}");
                return Ok(self.tiphys(&line).await?.outcome);
            }
            FleetStep::Resume => {
                let _turn = self.pause_commands.lock().await;
                // A resume needs only the API server, which never fails here.
                if let Outcome::Failed(message) = self.tiphys("fleet resume").await?.outcome {
                    bail!("{message}");
                }
            }
            FleetStep::KillPrincipal(duration) => {
                kill_for(&mut self.principal.lock().await.process, duration).await?;
            }
            FleetStep::Fault(fault, cluster, duration) => {
                self.members[&cluster].suffer(fault, duration).await?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Stops everything. Fails if a process has ended by itself, or has panicked.
    pub(super) async fn end(self) -> anyhow::Result<()> {
        let mut processes = self.argocd.processes;
        for member in self.members.into_values() {
            processes.push(member.agent.into_inner());
            processes.extend(member.argocd.into_inner().processes);
        }
        process_fleet::end(self.control, self.principal.into_inner(), processes, &self.directory).await
    }
}

impl Member {
    async fn suffer(&self, fault: ClusterFault, duration: Duration) -> anyhow::Result<()> {
        match fault {
            ClusterFault::CutLink => {
                let link = self.link.lock().await;
                link.refuse(duration);
                link.order(Order::Cut);
                sleep(duration).await;
            }
            // A slow link can also be cut, so this fault does not hold the lock.
            ClusterFault::SlowLink => {
                self.link.lock().await.set_round_trip(SLOW_ROUND_TRIP);
                sleep(duration).await;
                self.link.lock().await.set_round_trip(Duration::ZERO);
            }
            ClusterFault::KillAgent => kill_for(&mut *self.agent.lock().await, duration).await?,
            ClusterFault::KillController => {
                let mut argocd = self.argocd.lock().await;
                kill_for(argocd.controller().context("the cluster has no controller")?, duration).await?;
            }
        }
        Ok(())
    }
}

async fn kill_for(process: &mut Process, duration: Duration) -> anyhow::Result<()> {
    process.kill().await?;
    sleep(duration).await;
    process.start()
}
