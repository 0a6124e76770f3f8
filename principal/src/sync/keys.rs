//! The principal's part in the [removal of keys](tiphys_sync::protocol::key_removal).

use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Counted;
use tiphys_core::model::{ResourceKey, SourceUid};
use tiphys_sync::protocol::key_removal::{self, KeyRemoval};
use tiphys_sync::protocol::outbox::Item;
use tiphys_sync::session::pump::Outgoing;

use crate::agents::Agent;
use crate::sync::SyncState;
use crate::sync::inventory::Inventory;
use crate::sync::removals::Removals;
use crate::sync::removals::rules::{Cause, Removal};

/// Identifies the decision about the keys that an item removes. `None` for kinds without keys.
fn decision_id(key: &ResourceKey, item: &Item<Outgoing>) -> Option<SourceUid> {
    let (Counted::Keys, Outgoing::Object(object)) = (key.kind.info().counted, item.value()) else {
        return None;
    };
    Some(if matches!(item, Item::Delete(_)) {
        object.origin_uid()
    } else {
        key_removal::id_of_change(object)
    })
}

/// Called for each acknowledgement. Returns true if the agent asks for the permission to remove keys.
pub(crate) fn take_answer(
    inventory: &Inventory,
    removals: &Removals,
    agent: &Agent,
    key: &ResourceKey,
    item: &Item<Outgoing>,
    refused: Option<&str>,
) -> bool {
    let Some(uid) = decision_id(key, item) else { return false };
    let is_deletion = matches!(item, Item::Delete(_));
    if let Some(keys) = refused.and_then(KeyRemoval::parse) {
        let cause = if is_deletion { Cause::MapDeleted(keys) } else { Cause::KeysRemoved(keys) };
        // Otherwise the map has changed meanwhile, and the agent answers the newer event.
        if inventory.original_for(agent, key).is_none() == is_deletion {
            removals.request(Removal {
                copy: (agent.name.clone(), key.clone()),
                uid,
                cause,
                budget: None,
                leaf: None,
            });
        }
        return true;
    }
    if refused == Some(key_removal::NO_ROOM) {
        agent
            .state::<SyncState>()
            .declined_exports
            .lock()
            .insert(key.name.clone(), tokio::time::Instant::now());
    }
    if refused.is_none() {
        agent.state::<SyncState>().removable_keys.lock().remove(key);
        removals.acknowledged(&agent.name, &uid);
        // A change of the map may have been held before its deletion.
        if is_deletion {
            removals.release_copy(&agent.name, key);
        }
    }
    false
}

/// Takes effect with the next event that the decision is about.
pub(crate) fn allow_key_removal(agent: &Agent, key: &ResourceKey, id: &SourceUid, removal: KeyRemoval) {
    agent.state::<SyncState>().removable_keys.lock().insert(key.clone(), (id.clone(), removal.keys));
}

/// The number of keys that this item may remove, if any.
pub(crate) fn removable_keys(agent: &Agent, key: &ResourceKey, item: &Item<Outgoing>) -> Option<u32> {
    let id = decision_id(key, item)?;
    let (allowed, keys) = agent.state::<SyncState>().removable_keys.lock().get(key).cloned()?;
    (allowed == id).then_some(keys)
}
