//! Synchronisation of Argo CD resources with the agents' clusters.

pub(crate) mod admission;
pub(crate) mod deletions;
pub(crate) mod destinations;
pub(crate) mod foreign_writes;
pub(crate) mod inbound;
pub(crate) mod inventory;
pub(crate) mod keys;
pub(crate) mod mirror_location;
pub(crate) mod mirrors;
pub(crate) mod operation_ids;
pub(crate) mod outages;
pub(crate) mod outbound;
pub(crate) mod project_finalizer;
pub(crate) mod projection;
pub(crate) mod removals;
pub(crate) mod renderer;
pub(crate) mod requests;
pub(crate) mod resync;
pub(crate) mod resync_messages;
pub(crate) mod shared_branches;
pub(crate) mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::{ResourceKey, SourceUid};
use tiphys_sync::protocol::resync::cache::TreeCache;
use tiphys_sync::session::features::Features;
use tiphys_sync::session::topic::Topic;

use self::inventory::Inventory;
use self::mirrors::Mirrors;
use self::outages::Outages;
use self::outbound::Outbound;
use self::removals::Removals;
use self::requests::Requests;
use self::resync::Resync;
use self::shared_branches::SharedBranches;
use crate::agents::{Agent, SessionHandle};
use crate::component::Component;
use crate::routing::cluster_references::ClusterNames;

/// The parts that a session uses to synchronise resources.
pub(crate) struct Synchronizer {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) outbound: Arc<Outbound>,
    pub(crate) mirrors: Arc<Mirrors>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) outages: Arc<Outages>,
    pub(crate) resync: Resync,
    pub(crate) shared_branches: SharedBranches,
    /// Identifies this control plane in events about Applications.
    pub(crate) principal_uid: String,
    /// Mean interval between comparisons with a Tiphys agent.
    pub(crate) resync_interval: Option<Duration>,
}

impl Component for Synchronizer {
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

/// Synchronises Argo CD resources with one agent. `inbound` receives its events, `renderer` builds those for it.
struct SyncTopic {
    agent: Arc<Agent>,
    sync: Arc<Synchronizer>,
    /// Empty for argocd-agent.
    features: Features,
    /// First session of this agent with this process, which does not know the agent's resources yet.
    is_first: bool,
}

/// Comparison state of one agent, kept between its connections.
#[derive(Debug, Default)]
pub(crate) struct SyncState {
    /// Digest trees of its resources.
    trees: TreeCache,
    /// The agent acknowledged a resync request, so its resource list is complete.
    resync_acknowledged: AtomicBool,
    /// Comparisons of its copies that the agent has begun with this process.
    comparisons: AtomicU64,
    /// Names and URLs that an autonomous agent's cluster has in its own Argo CD, besides those of `in-cluster`.
    pub(crate) cluster_names: Mutex<ClusterNames>,
    /// AppProjects of Applications with the destination `in-cluster` that are gone here, until the agent has deleted their
    /// copies.
    gone_in_cluster: Mutex<BTreeMap<ResourceKey, String>>,
    /// Released removals of keys with their number, until the agent has carried them out. After a restart it asks again.
    removable_keys: Mutex<BTreeMap<ResourceKey, (SourceUid, u32)>>,
    /// Exports that the agent has had no room for in this session, by name, with the time of its refusal.
    declined_exports: Mutex<BTreeMap<String, tokio::time::Instant>>,
}

/// Time after which an agent is offered exports again that it had no room for. Each comparison would send them otherwise.
const DECLINED_FOR: Duration = Duration::from_hours(1);

impl SyncState {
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
