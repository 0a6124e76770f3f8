//! Where the demo's Applications are at the control plane, and what they are called, under each mapping.

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

use super::cluster::NAMESPACE;

/// What selects the agent of an Application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mapping {
    /// All Applications are in Argo CD's namespace, so each needs a name of its own. The guides install this one.
    DestinationBased,
    /// Each agent has a namespace, so the names repeat from one cluster to the next.
    NamespaceBased,
}

impl Mapping {
    pub(super) fn is_destination_based(self) -> bool {
        self == Self::DestinationBased
    }

    /// Returns the control plane's namespace for the Applications of `agent`.
    pub(super) fn namespace(self, agent: &str) -> &str {
        match self {
            Self::DestinationBased => NAMESPACE,
            Self::NamespaceBased => agent,
        }
    }

    /// Returns the name of the Application that deploys `service` to the cluster of `agent`.
    pub(super) fn name(self, service: &str, agent: &str) -> String {
        match self {
            Self::DestinationBased => format!("{service}-{agent}"),
            Self::NamespaceBased => service.to_owned(),
        }
    }

    /// Returns the service that an Application of `agent` deploys. This undoes [`Self::name`], and leaves other names as they are.
    pub(super) fn service<'a>(self, application: &'a str, agent: &str) -> &'a str {
        match self {
            Self::DestinationBased => application.strip_suffix(&format!("-{agent}")).unwrap_or(application),
            Self::NamespaceBased => application,
        }
    }

    /// Returns the number of a cluster's first numbered guestbook. The clusters before it have `earlier` such guestbooks.
    pub(super) fn first_number(self, earlier: usize) -> usize {
        match self {
            Self::DestinationBased => earlier + 1,
            Self::NamespaceBased => 1,
        }
    }

    /// Returns the agent of an Application at the control plane. The demo names each destination, and never gives its URL.
    pub(super) fn agent_of(self, application: &Object) -> Option<&str> {
        match self {
            Self::DestinationBased => application.at(&["spec", "destination", "name"])?.as_str(),
            Self::NamespaceBased => application.metadata.namespace.as_deref(),
        }
    }
}
