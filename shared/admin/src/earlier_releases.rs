//! Code that exists only for earlier releases of Tiphys: for principals and commands that still run one, and for the records that
//! one has written.
//!
//! A commit stands for a build of 0.1.0, because those builds all share that version. Accommodations of later releases name a
//! version.
//!
//! Each item names the newest build that needs it. These further accommodations are only a field or a few lines in
//! their place:
//!
//! | place | accommodation | needed by |
//! |---|---|---|
//! | `agent_registry::Entry::overlay` | The entries of [`LEGACY_CLUSTERS`] take precedence over those of the registry. | 40fe948 |
//! | `held_deletion::Listing::to_json` | Newer reasons are stored as `too-many`, with the exact one in `decision`. | c12f8e6 |
//! | `site_record::OtherSite` | `roster_digest` and `withdraws` may be missing even though that site is active. | c12f8e6 |
//!
//! The items take plain arguments, so that this module imports nothing from those that use it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_kube::client::is_forbidden;

/// Name of the ConfigMap in which principals of 40fe948 keep the UID of each agent's cluster. Its entries take precedence over
/// those of the registry of agents.
pub const LEGACY_CLUSTERS: &str = "tiphys-clusters";

/// The form in which a list of held deletions, each of type `D`, is stored in its ConfigMap.
///
/// A principal of c12f8e6 fails on a kind that it does not know, and would then carry out the held deletions. So the deletions of
/// optional kinds are in a field of their own, which that build ignores.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredListing<D> {
    pub(crate) total: usize,
    pub(crate) held: Vec<D>,
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub(crate) optional: Vec<D>,
}

/// Returns true if a site's present role, which it has had `since` this time, is the one that was `chosen` automatically.
///
/// The build c12f8e6 changes the role without removing the mark of an automatic choice. So the mark is a time, and counts only
/// if it is that of the last change.
pub(crate) fn is_role_automatic(chosen: Option<Timestamp>, since: Option<Timestamp>) -> bool {
    chosen.is_some() && chosen == since
}

/// Returns true if reading an AppProject failed for lack of permission, so that an exemption from a pause must do without it. The
/// RBAC roles for exemptions that users have written for c12f8e6 do not allow reading AppProjects.
pub(crate) fn may_not_read_projects(error: &kube::Error) -> bool {
    is_forbidden(error)
}
