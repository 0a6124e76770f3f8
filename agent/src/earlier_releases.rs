//! Accommodations of earlier releases of Tiphys: of their principals, of the roles that they installed, and of the copies that they
//! wrote. Each names the newest build that needs it.
//!
//! A commit stands for a build of 0.1.0, because those builds all share that version. Accommodations of later releases name a
//! version.
//!
//! Three more have no function here:
//!
//! - `FleetState::is_releasing` in `delivery/pause.rs` has a serde default, because principals up to c12f8e6 do not send it.
//! - `cluster_uid` in `sync/claims.rs` goes on without the namespace `kube-system`, which the roles up to c12f8e6 may not read.
//! - `sync/spec/outdated.rs` rewrites the copies of agents up to c12f8e6, whose destination is the name `in-cluster` and not its URL. The
//!   same code follows changes of Argo CD's settings, so it is needed without them, too.

use tiphys_kube::reflector::Failure;
use tiphys_rules::pause::Record;
use tonic::{Code, Status};

/// Returns the fleet's pauses and schedules from a principal's message, which has them in `standing`. Principals up to c12f8e6 omit
/// that field, and send only the `active` pauses.
pub(crate) fn standing_or_active_pauses(standing: Option<Vec<Record>>, active: Vec<Record>) -> Vec<Record> {
    standing.unwrap_or(active)
}

/// Returns true if a principal has refused a question about pauses because it lacks that service. Principals of 70f95f1 lack it, as
/// do those of argocd-agent.
pub(crate) fn lacks_pause_service(refusal: &Status) -> bool {
    refusal.code() == Code::Unimplemented
}

/// Returns true if the agent's role does not let it read the ConfigMap `tiphys-control`. The roles of 70f95f1 do not, so the agent
/// has to start without that ConfigMap.
pub(crate) fn role_lacks_control_config_map(failure: &Failure) -> bool {
    failure.is_forbidden
}
