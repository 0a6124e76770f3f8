//! Synchronisation of Argo CD resources with the agents' clusters.

pub(crate) mod assembly;
mod autonomous;
pub(crate) mod candidates;
pub(crate) mod deletion;
mod inbound;
pub(crate) mod mismatch;
mod operations;
mod outbound;
mod renderer;
mod resync;
pub(crate) mod settings;
mod sources;
pub(crate) mod spec;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{ResourceKey, SourceUid};
use tiphys_rules::sync::resync::cache::TreeCache;
use tiphys_rules::sync::resync::exchange::Coverage;
use tiphys_rules::sync::resync::tree::Leaf;
use tiphys_sync::session::features::Features;
use tiphys_sync::session::topic::Topic;

use self::autonomous::copies::AutonomousCopies;
use self::deletion::ledger::DeletionLedger;
use self::operations::requests::Requests;
use self::outbound::Outbound;
use self::resync::Resync;
use self::spec::inventory::Inventory;
use self::spec::inventory::leaves::KeptLeaves;
use self::status::quiet::QuietStatuses;
use self::status::writer::StatusWriter;
use crate::component::Component;
use crate::fleet::sessions::{Agent, SessionHandle};
use crate::routing::cluster_references::ClusterNames;

/// The component that gives each new session its `SyncTopic`, which exchanges Argo CD's resources with the agent. It has the
/// parts that the topics of all sessions share, and no task of its own.
struct Synchronizer {
    inventory: Arc<Inventory>,
    ledger: Arc<DeletionLedger>,
    outbound: Arc<Outbound>,
    autonomous_copies: Arc<AutonomousCopies>,
    requests: Arc<Requests>,
    statuses: Arc<StatusWriter>,
    quiet: Arc<QuietStatuses>,
    resync: Resync,
    /// The UID that identifies this control plane in events about Applications.
    principal_uid: String,
    /// The mean interval between resyncs with a Tiphys agent, or `None` if there are no periodic ones.
    resync_interval: Option<Duration>,
}

impl Component for Synchronizer {
    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        *session.agent.state::<SyncState>().min_resync_interval.lock() = claims.min_resync_interval();
        *session.agent.state::<SyncState>().coverage.lock() = Coverage::NotBegun;
        session.agent.state::<SyncState>().postponed_copies.lock().clear();
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        let agent = Arc::clone(&session.agent);
        agent.state::<SyncState>().declined_exports.lock().clear();
        Some(Arc::new(SyncTopic {
            features: agent.features(),
            agent,
            sync: self,
            is_first: session.is_first,
        }))
    }
}

/// Synchronises Argo CD resources with one agent. [`inbound`] handles its events, and [`renderer`] builds those for it.
struct SyncTopic {
    agent: Arc<Agent>,
    sync: Arc<Synchronizer>,
    /// The protocol features of this session. argocd-agent has none.
    features: Features,
    /// Whether this is the agent's first session with this process, or its first since it was connected to another
    /// principal. In both cases this process does not know the agent's resources yet.
    is_first: bool,
}

/// The synchronisation's state about one agent. It is kept in memory between the agent's connections, and is lost when the
/// principal restarts or the agent changes its mode.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// The hash trees of the agent's resources, for the resync in progress.
    trees: TreeCache,
    /// How far the resync of a managed agent's copies has come in its present session.
    coverage: Mutex<Coverage>,
    /// The AppProjects and repositories that the agent has reported without an original for it, until `coverage` is complete.
    postponed_copies: Mutex<BTreeMap<ResourceKey, Leaf>>,
    /// The leaves of the agent's AppProjects, repositories and settings, from an earlier resync.
    kept_leaves: KeptLeaves,
    /// Whether a managed argocd-agent has acknowledged the request to resync, so that it need not be asked again.
    resync_acknowledged: AtomicBool,
    /// How many comparisons (resyncs) of its copies the agent has begun with this process. Copies that the first one delivers
    /// do not count as repairs in the metrics, because that is how a new cluster gets its resources.
    comparisons: AtomicU64,
    /// The shortest time between two periodic resyncs, as the agent has asked for it in its last session.
    min_resync_interval: Mutex<Duration>,
    /// Names and URLs that an autonomous agent's cluster has in its own Argo CD, besides those of `in-cluster`.
    pub(crate) cluster_names: Mutex<ClusterNames>,
    /// The deleted Applications with the destination `in-cluster` whose copies the agent still has, each with the name of
    /// its AppProject. The project's sync windows for `in-cluster` have to stay while such a copy exists.
    /// This is not stored, so a restart of the principal ends those windows.
    gone_in_cluster: Mutex<BTreeMap<ResourceKey, String>>,
    /// The agent's unused permissions to remove entries from fleet maps, the ConfigMaps with the edge catalog's fleet-wide
    /// keys. After a restart of the principal, the agent asks for them again.
    removable_keys: Mutex<BTreeMap<ResourceKey, KeyPermission>>,
    /// The catalog exports (ConfigMaps with keys that clusters publish) for which the agent has had no room in this
    /// session, by name, with the time of its refusal.
    declined_exports: Mutex<BTreeMap<String, tokio::time::Instant>>,
}

/// The permission for an agent to remove keys from its copy of a fleet map, a ConfigMap with fleet-wide keys.
#[derive(Clone, Debug)]
struct KeyPermission {
    /// Identifies the deletion or the edit of the map that is permitted.
    decision: SourceUid,
    /// The most keys that the agent may remove.
    keys: u32,
}

/// How long a ConfigMap of catalog exports is not sent to an agent that had no room for it. Otherwise each resync would
/// send it again.
const DECLINED_FOR: Duration = Duration::from_hours(1);

impl SyncState {
    /// Returns true if a connected agent has each of its Applications as it is now, unless its outbox has a message about that.
    fn has_all_specs(agent: &Agent) -> bool {
        agent.connected_since().is_some()
            && matches!(*agent.state::<Self>().coverage.lock(), Coverage::Complete)
    }

    /// Returns true if the agent has refused the ConfigMap of catalog exports with this name for lack of room, within the
    /// last `DECLINED_FOR`.
    fn has_declined(&self, exports: &str) -> bool {
        self.declined_exports.lock().get(exports).is_some_and(|refused| refused.elapsed() < DECLINED_FOR)
    }

    fn has_acknowledged_resync(&self) -> bool {
        self.resync_acknowledged.load(Ordering::Relaxed)
    }

    fn set_resync_acknowledged(&self, is_acknowledged: bool) {
        self.resync_acknowledged.store(is_acknowledged, Ordering::Relaxed);
    }
}
