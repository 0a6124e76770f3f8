//! One agent's part of the test: its namespace at the control plane, and its cluster.

use kube::{Api, Client};
use tiphys_kube::kinds;
use tiphys_model::{Kind, Mode, Object};

/// Namespace of Argo CD and of the processes, on all sides.
pub const ARGOCD: &str = "argocd";

/// An agent, with direct clients of both its API servers.
#[derive(Clone)]
pub struct Realm {
    /// Name of the agent, and of its namespace at the control plane.
    pub agent: String,
    /// Decides which side owns the resources.
    pub mode: Mode,
    pub control: Client,
    pub cluster: Client,
}

/// Kinds of the resources that users change.
pub const KINDS: [Kind; 2] = [Kind::Application, Kind::AppProject];

impl Realm {
    pub fn at_control(&self, kind: Kind) -> Api<Object> {
        let namespace = if kind == Kind::Application { &self.agent } else { ARGOCD };
        kinds::api(&self.control, kind, Some(namespace))
    }

    pub fn at_cluster(&self, kind: Kind) -> Api<Object> {
        kinds::api(&self.cluster, kind, Some(ARGOCD))
    }

    /// Resources on the side that owns them.
    pub fn at_owner(&self, kind: Kind) -> Api<Object> {
        match self.mode {
            Mode::Managed => self.at_control(kind),
            Mode::Autonomous => self.at_cluster(kind),
        }
    }

    /// Resources on the side that has copies.
    pub fn at_holder(&self, kind: Kind) -> Api<Object> {
        match self.mode {
            Mode::Managed => self.at_cluster(kind),
            Mode::Autonomous => self.at_control(kind),
        }
    }

    /// Name of a resource on the owner's side. Projects of all realms share one namespace at the control plane.
    pub fn name(&self, kind: Kind, number: usize) -> String {
        match (kind, self.mode) {
            (Kind::Application, _) => format!("app-{number}"),
            (_, Mode::Managed) => format!("shared-{}-{number}", self.agent),
            (_, Mode::Autonomous) => format!("project-{number}"),
        }
    }

    /// Name of the copy of a resource that the owner calls `name`.
    pub fn held_name(&self, kind: Kind, name: &str) -> String {
        match (kind, self.mode) {
            (Kind::AppProject, Mode::Autonomous) => format!("{}-{name}", self.agent),
            _ => name.to_owned(),
        }
    }

    /// True if a resource belongs to this realm. `at_owner` tells from which side its name is.
    pub fn is_of_realm(&self, kind: Kind, name: &str, at_owner: bool) -> bool {
        match (kind, self.mode, at_owner) {
            (Kind::AppProject, Mode::Managed, _) => name.starts_with(&format!("shared-{}-", self.agent)),
            (Kind::AppProject, Mode::Autonomous, false) => name.starts_with(&format!("{}-", self.agent)),
            _ => true,
        }
    }
}
