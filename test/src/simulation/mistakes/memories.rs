//! ConfigMaps of the principal that are deleted or that it may no longer use.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::DeleteParams;
use tiphys_admin::{agent_registry, held_deletion};
use tiphys_model::argocd::PRINCIPAL_IDENTITY;
use tokio::time::sleep;

use super::super::sides;
use super::super::world::{NAMESPACE, World, began};
use super::restore;

/// Time until people notice that agents are refused.
const NOTICED: Duration = Duration::from_secs(20);
/// A record that is created so soon after the control plane cannot be told from its first one, and so begins a new count.
const FIRST_START: SignedDuration = SignedDuration::from_secs(30);

/// The names of all ConfigMaps of the registry of agents begin with this text.
pub(super) const REGISTRY: &str = "tiphys-agents-";
/// ConfigMaps with the state that outlives the principal.
pub(super) const CONFIG_MAPS: [&str; 4] =
    [held_deletion::KNOWN_ORIGINALS, held_deletion::CONFIG_MAP, PRINCIPAL_IDENTITY, REGISTRY];
/// Those about deletions.
pub(super) const OF_DELETIONS: [&str; 2] = [held_deletion::KNOWN_ORIGINALS, held_deletion::CONFIG_MAP];

/// Deletes a ConfigMap under the running principal or, with `restart`, while it is down.
pub(super) async fn lose(world: &Arc<World>, config_map: &str, restart: bool, rng: &mut Rng) {
    if restart {
        sides::crash_principal(world, rng);
    }
    let maps: Api<ConfigMap> = Api::namespaced(world.control.client.clone(), NAMESPACE);
    let mut is_gone = false;
    for name in
        if config_map == REGISTRY { agent_registry::shards().collect() } else { vec![config_map.to_owned()] }
    {
        is_gone |= maps.delete(&name, &DeleteParams::default()).await.is_ok();
    }
    note_loss(world, config_map);
    let is_young = world.now().duration_since(began()) < FIRST_START;
    if restart && is_young && config_map == held_deletion::KNOWN_ORIGINALS {
        world.ledger.lock().losses.forget();
    }
    let what = if is_gone { "delete" } else { "miss" };
    world.journal.note("people", format_args!("{what} ConfigMap {config_map}"));
    if config_map == PRINCIPAL_IDENTITY {
        // Usually the principal proves by its originals that the copies are its own.
        sleep(NOTICED).await;
        restore::end_refusals(world, rng).await;
    }
}

/// Refuses access to a ConfigMap for `lasts`, during which the principal may restart.
pub(super) async fn forbid(world: &Arc<World>, config_map: &'static str, lasts: Duration, rng: &mut Rng) {
    world.journal.note("people", format_args!("forbid ConfigMap {config_map}"));
    note_loss(world, config_map);
    world.control.trouble.forbid(Some(config_map));
    let first = lasts.mul_f64(rng.f64());
    sleep(first).await;
    if rng.bool() {
        sides::crash_principal(world, rng);
    }
    sleep(lasts - first).await;
    world.control.trouble.forbid(None);
    world.journal.note("people", format_args!("allow ConfigMap {config_map}"));
}

/// Tells the checker if the principal has to do without its record, because it may then hold deletions.
fn note_loss(world: &World, config_map: &str) {
    if config_map == held_deletion::KNOWN_ORIGINALS {
        world.ledger.lock().history.is_record_lost = true;
    }
}
