//! Where the manifests of a cluster's Applications are rendered.

use clap::ValueEnum;

/// The side whose repo-server renders a cluster's manifests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Rendering {
    /// The cluster reads Git itself, and takes new commits while the control plane is down
    #[default]
    Cluster,
    /// The cluster needs neither credentials nor plugins, and gets new commits only while it is connected
    ControlPlane,
}

impl Rendering {
    /// Returns the value that stands for this choice in flags, chart values and the label of a cluster Secret.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::ControlPlane => "control-plane",
        }
    }
}
