//! The ConfigMap with the held deletions: reads the principal's list, and adds confirmations.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_kube::client::{is_conflict, is_forbidden};

use crate::confirmation_history::{self, HISTORY, PastConfirmation};
use crate::held_deletion::{
    self, CONFIG_MAP, CONFIRMED, Confirmation, Confirmed, HeldDeletion, LISTING, Listing, parse_confirmed,
    write_confirmed,
};

/// Maximum number of attempts to write a confirmation. The principal writes to the same ConfigMap, which causes conflicts.
const ATTEMPTS: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Kube(#[from] kube::Error),
    #[error("the list has the format of another version: {0}")]
    Version(#[from] serde_json::Error),
    #[error("the held deletions have changed meanwhile, so none was confirmed")]
    Changed,
}

/// Reads the ConfigMap and the principal's list in it. The list is empty if the ConfigMap does not exist.
///
/// # Errors
/// The API server refuses the request, or the list has the format of another version.
pub async fn read(maps: &Api<ConfigMap>) -> Result<(Option<ConfigMap>, Listing), Error> {
    let map = maps.get_opt(CONFIG_MAP).await?;
    let listing = map.as_ref().and_then(|map| map.data.as_ref()?.get(LISTING));
    let listing = listing.map(|text| Listing::parse(text)).transpose()?.unwrap_or_default();
    Ok((map, listing))
}

/// Records that `user` confirms the deletions that were `shown` to them. The principal carries them out later. After a
/// conflict with another writer, the list is read and checked again. With `dry_run`, the API server checks the write, but
/// stores nothing. This is not `compare_and_swap::update`, which has no dry run, and cannot fall back to a patch.
///
/// # Errors
/// [`Error::Changed`] if any of them is no longer listed with the same reasons, because a confirmation would then have
/// another effect. None is confirmed then.
pub async fn confirm(
    maps: &Api<ConfigMap>,
    shown: &Confirmed,
    user: &str,
    dry_run: bool,
) -> Result<(), Error> {
    let mut attempts = 1;
    loop {
        let (map, listing) = read(maps).await?;
        let listed = held_deletion::possible(&listing.held);
        if shown.iter().any(|(confirmation, reasons)| listed.get(confirmation) != Some(reasons)) {
            return Err(Error::Changed);
        }
        match write(maps, map.unwrap_or_default(), &listing, shown, user, dry_run).await {
            Err(error) if is_conflict(&error) && attempts < ATTEMPTS => attempts += 1,
            written => return written.map_err(Error::Kube),
        }
    }
}

/// Adds the confirmations and their record to `map` and writes it, with a patch if an update is forbidden. Fails with a conflict
/// (409) if the ConfigMap has changed since it was read.
async fn write(
    maps: &Api<ConfigMap>,
    mut map: ConfigMap,
    listing: &Listing,
    shown: &Confirmed,
    user: &str,
    dry_run: bool,
) -> Result<(), kube::Error> {
    let is_shown = |held: &&HeldDeletion| {
        Confirmation::of_copy(&held.uid, &held.agent)
            .iter()
            .any(|confirmation| shown.contains_key(confirmation))
    };
    let copies: Vec<&HeldDeletion> = listing.held.iter().filter(is_shown).collect();
    let record = PastConfirmation::new(&copies, user, clock::now());
    let history = confirmation_history::appended(confirmation_history::read(&map), record);

    let data = map.data.get_or_insert_default();
    let confirmed = merged(data.get(CONFIRMED).map_or("", String::as_str), listing, shown);
    data.insert(CONFIRMED.to_owned(), confirmed.clone());
    data.insert(HISTORY.to_owned(), history.clone());
    let params = PostParams { dry_run, ..PostParams::default() };
    match maps.replace(CONFIG_MAP, &params, &map).await {
        // The RBAC roles of some users allow `patch`, but not `update`.
        Err(error) if is_forbidden(&error) => {
            let version = map.metadata.resource_version;
            let changed = json!({CONFIRMED: confirmed, HISTORY: history});
            let patch = json!({"metadata": {"resourceVersion": version}, "data": changed});
            let params = PatchParams { dry_run, ..PatchParams::default() };
            maps.patch(CONFIG_MAP, &params, &Patch::Merge(patch)).await.map(drop)
        }
        written => written.map(drop),
    }
}

/// Returns the new text for the key [`CONFIRMED`]: the one from `before`, with the `shown` deletions added. Confirmations that
/// are no longer listed are dropped, unless the principal has added their reasons because it is carrying them out.
fn merged(before: &str, listing: &Listing, shown: &Confirmed) -> String {
    let mut all = parse_confirmed(before);
    // If the list was truncated, an unlisted deletion may still be confirmed.
    if listing.total <= listing.held.len() {
        let listed = held_deletion::possible(&listing.held);
        all.retain(|confirmation, reasons| !reasons.is_empty() || listed.contains_key(confirmation));
    }
    // The principal adds the reasons.
    all.extend(shown.keys().map(|confirmation| (confirmation.clone(), BTreeSet::new())));
    write_confirmed(&all)
}

#[cfg(test)]
mod tests {
    use tiphys_model::{AgentName, Kind, SourceUid};

    use super::*;
    use crate::held_deletion::Reason;

    #[test]
    fn confirmations_are_kept_while_their_deletions_wait() {
        let held = |name: &str| HeldDeletion {
            agent: AgentName::new("edge-1").unwrap(),
            kind: Kind::Application,
            namespace: "edge-1".to_owned(),
            name: name.to_owned(),
            uid: SourceUid(format!("uid-{name}")),
            reason: Reason::TooMany,
            since: jiff::Timestamp::UNIX_EPOCH,
            at_control_plane: false,
            decision: None,
        };
        let listing = Listing { total: 3, held: ["a", "b", "c"].map(held).into() };
        let shown = held_deletion::shown(&listing.held[..1]);
        let before = "uid-b\nuid-done too-many\nuid-old\n";
        assert_eq!(merged(before, &listing, &shown), "uid-a agent=edge-1\nuid-b\nuid-done too-many\n");
        let cut = Listing { total: 3000, ..listing };
        assert_eq!(merged("uid-later\n", &cut, &shown), "uid-a agent=edge-1\nuid-later\n");
    }
}
