//! Decides about the deletion of an Application whose cluster lacks its Secret, or has lacked it.
//!
//! An ApplicationSet answers a pruned cluster Secret by deleting its Applications, and the Secret's return must not remove their
//! workloads. But a Secret is also gone for a moment when it is replaced, which must lose no deletion. The ledger tells the two
//! apart, because it records only the deletions that begin while the cluster has its Secret.

use jiff::{SignedDuration, Timestamp};
use tiphys_model::argocd::is_generated;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Object};

use super::Destinations;
use crate::routing::clusters::Destination;
use crate::routing::mapping::cluster_text_of;

/// How long after a Secret's return the ApplicationSet controller may still act on its absence. It reads the clusters first, and may
/// then wait for Git, an SCM provider or a plugin.
const GENERATOR_LAG: SignedDuration = SignedDuration::from_mins(5);

/// What a missing or a new cluster Secret means for the deletion of an Application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SecretGap {
    /// The destination led to this agent when the deletion began, and a lost or changed Secret has ended that. The deletion waits.
    Waits(AgentName),
    /// The deletion began while the agent had no Secret, or users have deleted the agent. It ends without the workload.
    Ends(AgentName),
    /// The Secret is younger than the deletion, and no principal has seen that begin. A person has to decide.
    InDoubt,
}

impl Destinations {
    /// Returns `None` if the Application is not being deleted, or no cluster Secret affects that.
    pub(crate) fn secret_gap(&self, application: &Object) -> Option<SecretGap> {
        let mapping = self.inventory.mapping();
        if !application.is_deleting() || mapping.is_for_direct_cluster(application) {
            return None;
        }
        let is_recorded = || self.ledger.is_requested(&application.origin_uid());
        let named = match mapping.destination(application) {
            Destination::Agent(agent) => Some(agent),
            Destination::Nowhere(_) => None,
            Destination::Other | Destination::Unread => return None,
        };
        if let Some(created) = named.as_ref().and_then(|agent| mapping.clusters.secret_created(agent)) {
            let is_in_doubt = may_be_deleted_before(application, created) && !is_recorded();
            return is_in_doubt.then_some(SecretGap::InDoubt);
        }

        if named
            .as_ref()
            .is_some_and(|agent| self.registry.is_known(agent) && !self.registry.has_lost_secret(agent))
        {
            return None;
        }

        // Without its Secret, the cluster's name and URL lead nowhere.
        let mut agents = Vec::from_iter(named);
        if mapping.by_destination {
            agents.extend(self.ledger.agents_called(cluster_text_of(application)));
        }
        let may_return =
            |agent: &&AgentName| self.is_or_was_agent(agent) && !self.inventory.agents().is_removed(agent);
        if let Some(agent) = agents.iter().find(may_return)
            && is_recorded()
        {
            return Some(SecretGap::Waits(agent.clone()));
        }
        agents.into_iter().find(|agent| self.registry.has_lost_secret(agent)).map(SecretGap::Ends)
    }
}

/// Returns true if the cause of an Application's deletion may be from before its cluster Secret was `created`.
fn may_be_deleted_before(application: &Object, created: Timestamp) -> bool {
    let metadata = &application.metadata;
    let Some(deleted) = &metadata.deletion_timestamp else { return false };
    // An Application that is no older than the Secret has never seen it missing.
    let is_older = metadata.creation_timestamp.as_ref().is_none_or(|time| time.0 < created);
    let lag = if is_generated(application) { GENERATOR_LAG } else { SignedDuration::ZERO };
    is_older && deleted.0.duration_since(created) < lag
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_generator_can_act_late_on_a_missing_secret() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let set = json!([{"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "a", "uid": "a", "controller": true}]);
        for (created, deleted, owners, expected) in [
            (0, 99, json!([]), true),
            (0, 100, json!([]), false),
            (0, 399, set.clone(), true),
            (0, 400, set.clone(), false),
            (100, 101, set, false),
        ] {
            let metadata = json!({"creationTimestamp": at(created), "deletionTimestamp": at(deleted), "ownerReferences": owners});
            let application = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            assert_eq!(may_be_deleted_before(&application, at(100)), expected, "{metadata}");
        }
    }
}
