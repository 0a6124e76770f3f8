//! Checks events about fleet maps against the copy here, which only this side knows.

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
    /// # Errors
    /// The outcome of an event that must not be applied.
    pub(super) async fn check_keys(
        &self,
        kind: Kind,
        event: &Event,
        incoming: &Object,
    ) -> Result<(), Outcome> {
        let (key, reconciler) = (self.key(kind, incoming)?, &self.outbound.reconciler);
        if !reconciler.stores.is_on(kind) {
            return Err(Outcome::unsupported(&event.kind, &event.target));
        }
        if catalog::is_reserved(&key.name) && event.kind != EventKind::Delete {
            return Err(Outcome::Refused(format!(
                "the catalog needs the name {}: rename the fleet map",
                key.name
            )));
        }
        // The store may be unread, and lacks the cluster's maps without the label.
        let existing = match reconciler.stores.of(kind).get(&key) {
            Some(known) => Some(known),
            None => reconciler.read(&key).await.map_err(|error| match error.is_unavailable() {
                true => Outcome::Retry(error.to_string()),
                false => Outcome::Refused(error.to_string()),
            })?,
        };
        let is_deletion = event.kind == EventKind::Delete;
        // The mirror must not have these, or the map would be replaced by a copy of an outdated state when it is deleted.
        match existing.as_ref().filter(|here| !is_deletion && !backup::is_copy(here)) {
            // The control plane runs on this cluster.
            Some(original) if original.uid() == incoming.uid() => return Err(Outcome::Done),
            Some(_) => {
                let reason = format!(
                    "the cluster has its own ConfigMap {}/{}: delete it, or rename one",
                    key.namespace, key.name
                );
                return Err(Outcome::Refused(reason));
            }
            None => {}
        }
        if is_deletion {
            self.imports.forget(&key.name);
        } else if is_export(incoming) && !self.imports.admit(incoming, &reconciler.stores.of(kind).all()) {
            // A former state would pass for the present one.
            let ending = Deletion { released: true, ..Deletion::keeping_workload(incoming.origin_uid()) };
            let accept = |mirror: &mut Mirror, key, ending| mirror.accept(key, Desired::Absent(ending));
            return Err(match self.accept_deletion(kind, incoming, ending, accept).await {
                Outcome::Done => Outcome::Refused(NO_ROOM.to_owned()),
                failed @ (Outcome::Refused(_) | Outcome::Retry(_)) => failed,
            });
        }
        let copy = match reconciler.mirror.lock().get(&key) {
            Some(Desired::Present(wanted)) => Some(Arc::clone(wanted)),
            Some(Desired::Absent(_)) => None,
            None => existing,
        };
        let removal = copy.and_then(|copy| match is_deletion {
            false => KeyRemoval::of(&copy, Some(incoming)),
            // A person has confirmed it.
            true if incoming.annotation(annotation::RELEASED).is_some() => None,
            true => KeyRemoval::of(&copy, None).filter(|_| copy.source_uid() == Some(incoming.origin_uid())),
        });
        let allowed = event.extensions.get(PERMISSION).and_then(|keys| keys.parse().ok()).unwrap_or(0);
        match removal {
            Some(removal) if removal.keys > allowed => Err(Outcome::Refused(removal.to_string())),
            Some(_) | None => Ok(()),
        }
    }
}
