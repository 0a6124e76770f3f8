//! Checks events about fleet maps, the ConfigMaps with the catalog's fleet-wide keys. The checks need the copy on this cluster,
//! which only the agent knows.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Object, ResourceKey, catalog};
use tiphys_rules::sync::backup;
use tiphys_rules::sync::key_removal::{KeyRemoval, NO_ROOM, PERMISSION, is_export};
use tiphys_rules::sync::mirror::{Deletion, Desired, Mirror};
use tiphys_sync::session::topic::Outcome;

use crate::sync::SyncTopic;

impl SyncTopic {
    /// Lets an event about a fleet map, a ConfigMap with the catalog's keys, continue if its name is free, another cluster's
    /// exports fit within the size limit, and it removes no more keys than the principal has allowed. Otherwise this breaks with
    /// the answer to the principal, which is `Done` if this cluster has the original itself.
    ///
    /// It also records the room that exports take or free. If they do not fit, it deletes their earlier copy.
    pub(crate) async fn admit_fleet_map(
        &self,
        kind: Kind,
        event: &Event,
        incoming: &Object,
    ) -> ControlFlow<Outcome> {
        let key = match self.key(kind, incoming) {
            Ok(key) => key,
            Err(refusal) => return Break(refusal),
        };
        let reconciler = &self.outbound.reconciler;
        if !reconciler.stores.is_on(kind) {
            return Break(Outcome::unsupported(&event.kind, &event.target));
        }
        let is_deletion = event.kind == EventKind::Delete;
        if catalog::is_reserved(&key.name) && !is_deletion {
            return Break(Outcome::Refused(format!(
                "the catalog needs the name {}: rename the fleet map",
                key.name
            )));
        }

        // The store may not have been listed yet, and it lacks the cluster's ConfigMaps that have no label.
        let existing = match reconciler.stores.of(kind).get(&key) {
            Some(known) => Some(known),
            None => match reconciler.read(&key).await {
                Ok(found) => found,
                Err(error) if error.is_unavailable() => return Break(Outcome::Retry(error.to_string())),
                Err(error) => return Break(Outcome::Refused(error.to_string())),
            },
        };
        // A ConfigMap of the cluster's own must stay out of the mirror. Otherwise a copy of an outdated state would replace it
        // when it is deleted.
        if !is_deletion
            && let Some(own) = &existing
            && !backup::is_copy(own)
        {
            if own.uid() == incoming.uid() {
                // The control plane runs on this cluster, and this is the original.
                return Break(Outcome::Done);
            }
            return Break(Outcome::Refused(format!(
                "the cluster has its own ConfigMap {}/{}: delete it, or rename one",
                key.namespace, key.name
            )));
        }

        if is_deletion {
            self.imports.forget(&key.name);
        } else if is_export(incoming) && !self.imports.admit(incoming, &reconciler.stores.of(kind).all()) {
            return Break(self.refuse_export(kind, incoming).await);
        }

        match self.forbidden_removal(&key, event, incoming, existing) {
            Some(removal) => Break(Outcome::Refused(removal.to_string())),
            None => Continue(()),
        }
    }

    /// Returns the removal of keys that an event would cause, if it is larger than the principal has allowed. The keys are counted
    /// in the last accepted state or, if the mirror has no entry, in the `existing` copy.
    fn forbidden_removal(
        &self,
        key: &ResourceKey,
        event: &Event,
        incoming: &Object,
        existing: Option<Arc<Object>>,
    ) -> Option<KeyRemoval> {
        let copy = match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(wanted)) => Arc::clone(wanted),
            Some(Desired::Absent(_)) => return None,
            None => existing?,
        };
        let allowed: u32 = event.extensions.get(PERMISSION).and_then(|keys| keys.parse().ok()).unwrap_or(0);
        removed_keys(&copy, &event.kind, incoming).filter(|removal| removal.keys > allowed)
    }

    /// Refuses an export for which the cluster has no room. Its earlier copy is deleted, because it would pass for the present
    /// state.
    async fn refuse_export(&self, kind: Kind, incoming: &Object) -> Outcome {
        let deletion = Deletion { released: true, ..Deletion::keeping_workload(incoming.origin_uid()) };
        let accept = |mirror: &mut Mirror, key, deletion| mirror.accept(key, Desired::Absent(deletion));
        match self.accept_deletion(kind, incoming, deletion, &BTreeMap::new(), accept).await {
            Outcome::Done => Outcome::Refused(NO_ROOM.to_owned()),
            failed @ (Outcome::Refused(_) | Outcome::Retry(_)) => failed,
        }
    }
}

/// Counts the catalog keys that an event would remove from `copy`. Returns `None` if the event needs no permission from the
/// principal: it removes no key, or is a deletion that releases the copy or is about another original.
fn removed_keys(copy: &Object, event: &EventKind, incoming: &Object) -> Option<KeyRemoval> {
    if *event != EventKind::Delete {
        return KeyRemoval::of(copy, Some(incoming));
    }
    let is_confirmed_by_person = incoming.annotation(annotation::RELEASED).is_some();
    let is_of_other_original = copy.source_uid() != Some(incoming.origin_uid());
    if is_confirmed_by_person || is_of_other_original {
        return None;
    }
    KeyRemoval::of(copy, None)
}
