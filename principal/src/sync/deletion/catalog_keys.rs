//! The principal's part in the [removal of keys](tiphys_rules::sync::key_removal) from fleet maps, the ConfigMaps with the
//! edge catalog's fleet-wide keys.

use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Counted;
use tiphys_model::{ResourceKey, SourceUid};
use tiphys_rules::sync::key_removal::{self, KeyRemoval};
use tiphys_rules::sync::outbox::Item;
use tiphys_sync::session::pump::Outgoing;

use crate::fleet::sessions::Agent;
use crate::sync::deletion::ledger::DeletionLedger;
use crate::sync::deletion::ledger::rules::{Cause, DeletionRequest};
use crate::sync::spec::inventory::Inventory;
use crate::sync::{KeyPermission, SyncState};

/// Returns the ID under which the removal of keys by this outbox item is decided: the map's UID for a deletion, and an ID of
/// this version for an edit. Returns `None` if the item is not about a fleet map.
fn decision_id(key: &ResourceKey, item: &Item<Outgoing>) -> Option<SourceUid> {
    let (Counted::Keys, Outgoing::Object(object)) = (key.kind.info().counted, item.value()) else {
        return None;
    };
    if matches!(item, Item::Delete(_)) {
        Some(object.origin_uid())
    } else {
        Some(key_removal::id_of_change(object))
    }
}

/// Handles an agent's acknowledgement of an event about a fleet map, and ignores all others. If the agent asks for the
/// permission to remove keys, that is requested like a deletion. If it has no room for the map, that is remembered.
///
/// `refused` is the agent's reason if it has not applied the event. Returns true if that reason is a request for the
/// permission to remove keys, which is no error.
pub(crate) fn take_answer(
    inventory: &Inventory,
    ledger: &DeletionLedger,
    agent: &Agent,
    key: &ResourceKey,
    item: &Item<Outgoing>,
    refused: Option<&str>,
) -> bool {
    let Some(uid) = decision_id(key, item) else { return false };
    let is_deletion = matches!(item, Item::Delete(_));
    let state = agent.state::<SyncState>();

    let Some(reason) = refused else {
        state.removable_keys.lock().remove(key);
        ledger.acknowledged(&agent.name, &uid);
        // An edit of the map may have been held before its deletion.
        if is_deletion {
            ledger.release_copy(&agent.name, key);
        }
        return false;
    };

    if let Some(keys) = KeyRemoval::parse(reason) {
        // If the map was deleted or restored meanwhile, the agent asks again about the newer event.
        let is_gone = inventory.original_for(agent, key).is_none();
        if is_gone == is_deletion {
            let cause = if is_deletion { Cause::MapDeleted(keys) } else { Cause::KeysRemoved(keys) };
            ledger.request(DeletionRequest {
                copy: (agent.name.clone(), key.clone()),
                uid,
                cause,
                budget: None,
                leaf: None,
            });
        }
        return true;
    }
    if reason == key_removal::NO_ROOM {
        state.declined_exports.lock().insert(key.name.clone(), tokio::time::Instant::now());
    }
    false
}

/// Permits the agent to remove keys from a fleet map. The permission is sent with the next event that has this `id`.
pub(crate) fn allow_key_removal(agent: &Agent, key: &ResourceKey, id: &SourceUid, removal: KeyRemoval) {
    let permission = KeyPermission { decision: id.clone(), keys: removal.keys };
    agent.state::<SyncState>().removable_keys.lock().insert(key.clone(), permission);
}

/// Returns how many keys the agent may remove for this outbox item, or `None` if it has no permission.
pub(crate) fn removable_keys(agent: &Agent, key: &ResourceKey, item: &Item<Outgoing>) -> Option<u32> {
    let id = decision_id(key, item)?;
    let permission = agent.state::<SyncState>().removable_keys.lock().get(key).cloned()?;
    (permission.decision == id).then_some(permission.keys)
}
