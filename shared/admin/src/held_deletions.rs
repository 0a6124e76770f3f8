//! The ConfigMap with the held deletions: reads the principal's list, and adds confirmations.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_kube::client::is_forbidden;

use crate::held_deletion::{
    self, CONFIG_MAP, CONFIRMED, Confirmed, LISTING, Listing, parse_confirmed, write_confirmed,
};

/// Attempts to write a confirmation. The principal writes to the same ConfigMap.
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

/// The principal's list, which is empty if the ConfigMap does not exist.
///
/// # Errors
/// The API server refuses the request, or the list has the format of another version.
pub async fn read(maps: &Api<ConfigMap>) -> Result<(Option<ConfigMap>, Listing), Error> {
    let map = maps.get_opt(CONFIG_MAP).await?;
    let listing = map.as_ref().and_then(|map| map.data.as_ref()?.get(LISTING));
    let listing = listing.map(|text| Listing::parse(text)).transpose()?.unwrap_or_default();
    Ok((map, listing))
}

/// Adds UIDs to the confirmed ones. The resource version keeps concurrent writes from being lost.
///
/// # Errors
/// If they are not listed as they were `shown` any more: then the effect of a confirmation would be another one.
pub async fn confirm(maps: &Api<ConfigMap>, shown: &Confirmed, dry_run: bool) -> Result<(), Error> {
    let mut attempts = 1;
    loop {
        let (map, listing) = read(maps).await?;
        let listed = held_deletion::possible(&listing.held);
        if shown.iter().any(|(it, reasons)| listed.get(it) != Some(reasons)) {
            return Err(Error::Changed);
        }
        match write(maps, map.unwrap_or_default(), &listing, shown, dry_run).await {
            Err(kube::Error::Api(status)) if status.code == 409 && attempts < ATTEMPTS => attempts += 1,
            written => return written.map_err(Error::Kube),
        }
    }
}

async fn write(
    maps: &Api<ConfigMap>,
    mut map: ConfigMap,
    listing: &Listing,
    shown: &Confirmed,
    dry_run: bool,
) -> Result<(), kube::Error> {
    let data = map.data.get_or_insert_default();
    let confirmed = merged(data.get(CONFIRMED).map_or("", String::as_str), listing, shown);
    data.insert(CONFIRMED.to_owned(), confirmed.clone());
    let params = PostParams { dry_run, ..PostParams::default() };
    match maps.replace(CONFIG_MAP, &params, &map).await {
        // The roles of some users allow only this.
        Err(error) if is_forbidden(&error) => {
            let version = map.metadata.resource_version;
            let patch = json!({"metadata": {"resourceVersion": version}, "data": {CONFIRMED: confirmed}});
            let params = PatchParams { dry_run, ..PatchParams::default() };
            maps.patch(CONFIG_MAP, &params, &Patch::Merge(patch)).await.map(drop)
        }
        written => written.map(drop),
    }
}

/// The new value of the entry `confirmed`: adds the UIDs and drops those that are no longer listed, unless the principal is
/// carrying them out.
fn merged(before: &str, listing: &Listing, shown: &Confirmed) -> String {
    let mut all = parse_confirmed(before);
    // If the list was truncated, an unlisted deletion may still be confirmed.
    if listing.total <= listing.held.len() {
        let listed = held_deletion::possible(&listing.held);
        all.retain(|it, reasons| !reasons.is_empty() || listed.contains_key(it));
    }
    // The principal adds the reasons.
    all.extend(shown.keys().map(|it| (it.clone(), BTreeSet::new())));
    write_confirmed(&all)
}

#[cfg(test)]
mod tests {
    use tiphys_core::model::SourceUid;
    use tiphys_core::model::{AgentName, Kind};

    use super::*;
    use crate::held_deletion::{HeldDeletion, Reason};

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
