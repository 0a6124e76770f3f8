//! Checks events about fleet maps, the ConfigMaps with the catalog's fleet-wide keys. The checks need the copy on this cluster,
//! which only the agent knows.

use std::sync::Arc;

use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventKind, Kind, Object, catalog};
use tiphys_sync::protocol::backup;
use tiphys_sync::protocol::key_removal::{KeyRemoval, NO_ROOM, PERMISSION, is_export};
use tiphys_sync::protocol::mirror::{Deletion, Desired, Mirror};
use tiphys_sync::session::topic::Outcome;

use crate::sync::SyncTopic;

impl SyncTopic {
    /// Checks that an event about a fleet map, a ConfigMap with the catalog's keys, may be applied: its name is free, another
    /// cluster's exports fit within the size limit, and it removes no more keys than the principal has allowed. If exports do not
    /// fit, their earlier copy is deleted.
    ///
    /// # Errors
    /// Returns the answer to the principal if the event must not be applied. That is `Done` if this cluster has the original
    /// itself.
    pub(super) async fn check_keys(
        &self,
        kind: Kind,
        event: &Event,
        incoming: &Object,
    ) -> Result<(), Outcome> {
        let key = self.key(kind, incoming)?;
        let reconciler = &self.outbound.reconciler;
        if !reconciler.stores.is_on(kind) {
            return Err(Outcome::unsupported(&event.kind, &event.target));
        }
        let is_deletion = event.kind == EventKind::Delete;
        if catalog::is_reserved(&key.name) && !is_deletion {
            return Err(Outcome::Refused(format!(
                "the catalog needs the name {}: rename the fleet map",
                key.name
            )));
        }

        // The store may not have been listed yet, and it lacks the cluster's ConfigMaps that have no label.
        let existing = match reconciler.stores.of(kind).get(&key) {
            Some(known) => Some(known),
            None => match reconciler.read(&key).await {
                Ok(found) => found,
                Err(error) if error.is_unavailable() => return Err(Outcome::Retry(error.to_string())),
                Err(error) => return Err(Outcome::Refused(error.to_string())),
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
                return Err(Outcome::Done);
            }
            return Err(Outcome::Refused(format!(
                "the cluster has its own ConfigMap {}/{}: delete it, or rename one",
                key.namespace, key.name
            )));
        }

        if is_deletion {
            self.imports.forget(&key.name);
        } else if is_export(incoming) && !self.imports.admit(incoming, &reconciler.stores.of(kind).all()) {
            return Err(self.refuse_export(kind, incoming).await);
        }

        let copy = match reconciler.mirror.lock().get(&key) {
            Some(Desired::Present(wanted)) => Some(Arc::clone(wanted)),
            Some(Desired::Absent(_)) => None,
            None => existing,
        };
        let allowed = event.extensions.get(PERMISSION).and_then(|keys| keys.parse().ok()).unwrap_or(0);
        match copy.and_then(|copy| removed_keys(&copy, &event.kind, incoming)) {
            Some(removal) if removal.keys > allowed => Err(Outcome::Refused(removal.to_string())),
            Some(_) | None => Ok(()),
        }
    }

    /// Refuses an export for which the cluster has no room. Its earlier copy is deleted, because it would pass for the present
    /// state.
    async fn refuse_export(&self, kind: Kind, incoming: &Object) -> Outcome {
        let deletion = Deletion { released: true, ..Deletion::keeping_workload(incoming.origin_uid()) };
        let accept = |mirror: &mut Mirror, key, deletion| mirror.accept(key, Desired::Absent(deletion));
        match self.accept_deletion(kind, incoming, deletion, accept).await {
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
