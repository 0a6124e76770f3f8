//! The principals and agents of the demo. Only this module knows both ways to run them.

use std::collections::BTreeMap;
use std::path::Path;

use tiphys_core::process::telemetry::LevelControl;

use super::agent::{AgentSetup, AgentState};
use super::cluster::Cluster;
use super::distributed::Launcher;
use super::in_process::InProcess;
use super::layer::Layer;
use super::measurements::{Events, Memory};
use super::options::Options;
use super::ports::Ports;
use super::scenario::POLL_INTERVAL;
use super::site::Principal;
use crate::failure::Failure;

/// The running principals and agents: tasks of this process or, with `--distributed`, child processes.
pub(super) enum Members {
    InProcess(InProcess),
    Distributed(Box<Launcher>),
}

impl Members {
    /// Prepares the way of running that the options choose. `folder` is the demo's temporary directory.
    pub(super) fn new(options: &Options, levels: &LevelControl, folder: &Path) -> Result<Self, Failure> {
        if options.distributed.is_on {
            Ok(Self::Distributed(Box::new(Launcher::new(&options.distributed, folder)?)))
        } else {
            Ok(Self::InProcess(InProcess::new(levels.clone())))
        }
    }

    /// Starts a principal for the control plane `control`. `options` has the flags of `tiphys principal`, without the dashes.
    pub(super) async fn start_principal(
        &mut self,
        control: &Cluster,
        options: BTreeMap<String, String>,
        ports: Ports,
        layer: &mut Layer,
    ) -> Result<Principal, Failure> {
        match self {
            Self::InProcess(all) => {
                all.start_principal(control, options, ports, layer).await.map(Principal::Task)
            }
            Self::Distributed(all) => {
                all.start_principal(control, options, ports, layer).await.map(|()| Principal::Process)
            }
        }
    }

    pub(super) async fn start_agent(
        &mut self,
        cluster: &Cluster,
        setup: AgentSetup,
        layer: &mut Layer,
    ) -> Result<(), Failure> {
        match self {
            Self::InProcess(all) => all.start_agent(cluster, setup, layer).await,
            Self::Distributed(all) => all.start_agent(cluster, &setup, layer).await,
        }
    }

    /// Waits until the principals report the agent `name` as disconnected. Call it after stopping that agent for good. In a demo
    /// of one process, `connected` no longer waits for it afterwards.
    pub(super) async fn disconnected(&mut self, name: &str) {
        if let Self::InProcess(all) = self {
            all.forget_agent(name);
        }
        while self.agents().iter().any(|agent| agent.name == name && agent.is_connected) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every agent is connected.
    pub(super) async fn connected(&self) {
        match self {
            Self::InProcess(all) => all.connected().await,
            Self::Distributed(all) => all.connected().await,
        }
    }

    /// Returns the state of each agent, sorted by name.
    pub(super) fn agents(&self) -> Vec<AgentState> {
        match self {
            Self::InProcess(all) => all.agents(),
            Self::Distributed(all) => all.agents(),
        }
    }

    pub(super) async fn events(&self) -> Events {
        match self {
            Self::InProcess(all) => all.events(),
            Self::Distributed(all) => all.events().await,
        }
    }

    /// Returns the memory of each child process, and last that of this process, which includes the API servers.
    pub(super) fn memory(&self) -> Vec<Memory> {
        let children = match self {
            Self::InProcess(_) => Vec::new(),
            Self::Distributed(all) => all.pids(),
        };
        children.into_iter().map(Memory::of_child).chain([Memory::of_this_process()]).collect()
    }

    /// Waits for the next line about a child process that has ended, restarted or reconnected. Without `--distributed`, it never
    /// returns. It is cancel safe.
    pub(super) async fn notice(&self) -> String {
        match self {
            Self::InProcess(_) => std::future::pending().await,
            Self::Distributed(all) => all.notice().await,
        }
    }
}
