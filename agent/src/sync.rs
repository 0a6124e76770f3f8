//! Synchronisation of Argo CD resources with the control plane.

pub(crate) mod absent;
pub(crate) mod claims;
pub(crate) mod copies;
pub(crate) mod debouncer;
pub(crate) mod event_recorder;
pub(crate) mod imports;
pub(crate) mod inbound;
pub(crate) mod late_applications;
pub(crate) mod options;
pub(crate) mod other_namespaces;
pub(crate) mod outbound;
pub(crate) mod outdated;
pub(crate) mod replaced;
pub(crate) mod resource_watch;
pub(crate) mod resync;
pub(crate) mod to_local;

use std::sync::Arc;
use std::time::Duration;

use self::claims::ClusterDescriber;
use self::event_recorder::ResourceEventRecorder;
use self::imports::Imports;
use self::late_applications::LateApplications;
use self::outbound::Outbound;
use self::replaced::ReplacedObjects;
use self::resync::Resync;

/// The topic for events about Argo CD's resources. The module `inbound` handles those from the principal, and `outbound` builds
/// those for it.
pub(crate) struct SyncTopic {
    pub(crate) outbound: Arc<Outbound>,
    pub(crate) resync: Arc<Resync>,
    pub(crate) late: Arc<LateApplications>,
    pub(crate) replaced: Arc<ReplacedObjects>,
    pub(crate) describer: Arc<ClusterDescriber>,
    pub(crate) event_recorder: ResourceEventRecorder,
    /// The mean time between two resyncs with a Tiphys principal. With `None`, they happen only at the start of a session.
    pub(crate) resync_interval: Option<Duration>,
    pub(crate) imports: Imports,
}
