//! The settings of the synchronisation.

use std::time::Duration;

use tiphys_model::pattern::NamePattern;
use tiphys_model::timing::DISCONNECT_GRACE_PERIOD;
use tiphys_rules::sync::quiet;
use tiphys_sync::reconciler::NamespaceCreation;

use crate::metrics::ExportedLabels;

/// Which resources are exchanged with agents, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncSettings {
    /// The namespaces whose Applications are sent to agents. An empty list allows none. With destination-based mapping, the
    /// principal's own namespace is always allowed, too.
    pub allowed_namespaces: Vec<NamePattern>,
    /// Whether an Application belongs to the agent of its destination, instead of the agent that is named like its
    /// namespace.
    pub destination_based_mapping: bool,
    /// Whether an Application goes to the agent of its namespace even if its destination is somebody else's cluster. If this is
    /// false, such an Application is not sent, and is shown as invalid. It has no effect with destination-based mapping.
    pub ignore_destinations: bool,
    /// The rules for creating missing namespaces for the Applications of agents, or `None` if none are created.
    pub namespace_creation: Option<NamespaceCreation>,
    /// A label selector that limits which resources the principal watches, or `None` for all. If an original stops matching, its
    /// copies are held, not deleted.
    pub label_selector: Option<String>,
    /// The interval in which the principal writes one status of an Application that has only new times, if its agent sends them
    /// all. With `None`, it writes each, and has all agents send them.
    pub unchanged_status_interval: Option<Duration>,
    /// The mean time between two resyncs with a Tiphys agent, or `None` if there is one only when the agent connects. The
    /// principal starts no periodic ones with argocd-agent.
    pub resync_interval: Option<Duration>,
    /// The time after which the Applications of an unreachable cluster get the status `Unknown`, or `None` if this principal
    /// never gives them that. An Application with a requested refresh gets it sooner. A label on the cluster Secret overrides it.
    pub disconnect_grace_period: Option<Duration>,
    /// How long after its request a sync may wait for an unreachable cluster, instead of failing at the end of the grace period.
    /// A label on the cluster Secret overrides it.
    pub queue_syncs_for: Duration,
    /// Whether clusters get the application controller's part of `argocd-cm`. With `None`, those whose agents ask for it do.
    pub controller_settings: Option<bool>,
    /// Whether clusters get the repository Secrets that their Applications use even if those name no AppProject.
    pub unscoped_repositories: bool,
    /// The labels in the application controller's metrics, or `None` if the principal does not export those metrics.
    pub argocd_metrics: Option<ExportedLabels>,
    /// The number of workloads and credentials that may be deleted within a minute without a confirmation, or `None` for no
    /// limit. An AppProject's annotation overrides it, even if it is `None`. It also limits the keys removed from fleet maps, but
    /// not the deletions that autonomous agents report.
    pub deletion_limit: Option<usize>,
}

/// The defaults of the command line.
impl Default for SyncSettings {
    fn default() -> Self {
        Self {
            allowed_namespaces: Vec::new(),
            destination_based_mapping: false,
            ignore_destinations: false,
            namespace_creation: None,
            label_selector: None,
            unchanged_status_interval: Some(quiet::DEFAULT_INTERVAL),
            resync_interval: Some(Duration::from_secs(60)),
            disconnect_grace_period: Some(DISCONNECT_GRACE_PERIOD),
            queue_syncs_for: Duration::ZERO,
            controller_settings: None,
            unscoped_repositories: false,
            argocd_metrics: Some(ExportedLabels::default()),
            deletion_limit: Some(25),
        }
    }
}
