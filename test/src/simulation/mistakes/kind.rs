//! The kinds of mistakes, without their details. Tests use them to make sure that each kind is simulated.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tiphys_model::Kind;

use super::super::world::Place;
use super::Mistake;

/// A kind of mistake, whichever agent or ConfigMap it concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Deserialize, Serialize)]
pub enum MistakeKind {
    NoNamespaces,
    WrongNamespace,
    Selector,
    PrincipalMapping,
    AgentMapping,
    Mode,
    Certificate,
    RestoreControlPlane,
    RestoreRunningControlPlane,
    RestoreCluster,
    RestoreRunningCluster,
    Rebuild,
    LostMemory,
    LostPermission,
    ApplicationCrd,
    ProjectCrd,
    SecondReplica,
    Namespace,
    OtherCluster,
    OtherControlPlane,
    Names,
    MassDeletion,
    Pause,
}

impl Mistake {
    pub(crate) fn kind(&self) -> MistakeKind {
        match self {
            Self::NoNamespaces => MistakeKind::NoNamespaces,
            Self::WrongNamespace(_) => MistakeKind::WrongNamespace,
            Self::Selector => MistakeKind::Selector,
            Self::PrincipalMapping => MistakeKind::PrincipalMapping,
            Self::AgentMapping(_) => MistakeKind::AgentMapping,
            Self::Mode(_) => MistakeKind::Mode,
            Self::Certificate(..) => MistakeKind::Certificate,
            Self::Restore { place: Place::Control, restart: true, .. } => MistakeKind::RestoreControlPlane,
            Self::Restore { place: Place::Control, .. } => MistakeKind::RestoreRunningControlPlane,
            Self::Restore { restart: true, .. } => MistakeKind::RestoreCluster,
            Self::Restore { .. } => MistakeKind::RestoreRunningCluster,
            Self::Rebuild => MistakeKind::Rebuild,
            Self::LostMemory { .. } => MistakeKind::LostMemory,
            Self::LostPermission(_) => MistakeKind::LostPermission,
            Self::Crd(Kind::Application) => MistakeKind::ApplicationCrd,
            Self::Crd(_) => MistakeKind::ProjectCrd,
            Self::SecondReplica(_) => MistakeKind::SecondReplica,
            Self::Namespace(_) => MistakeKind::Namespace,
            Self::OtherCluster(_) => MistakeKind::OtherCluster,
            Self::OtherControlPlane => MistakeKind::OtherControlPlane,
            Self::Names => MistakeKind::Names,
            Self::MassDeletion => MistakeKind::MassDeletion,
            Self::Pause => MistakeKind::Pause,
        }
    }
}
