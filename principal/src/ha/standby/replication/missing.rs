//! Finds the copies whose originals are missing from a list, and decides whether those were really deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use kube::api::{ListParams, ObjectMeta};
use tiphys_core::process::clock;
use tiphys_core::process::retry::{FOREVER, retry_with};
use tiphys_kube::client::{is_forbidden, is_not_found};
use tiphys_kube::crd::are_served;
use tiphys_kube::kinds;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Watched as _;
use tiphys_model::{Object, ResourceKey};

use super::decision::{Update, Wanted, decide};
use super::kind_stores::KindStores;
use super::{Backlog, Failure, Key, MANAGER, Replica};
use crate::ha::standby::RETRY;
use crate::ha::standby::copied_kind::CopiedKind;

/// Limit on the names of objects in one log message.
const MAX_NAMES: usize = 20;
/// The clocks of the two sites may differ by this much.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// If more originals of a kind than this are missing, and also more than a tenth of all, the other site may have lost them.
/// The same holds for three or more that are over half of all. Their copies are then deleted only after a user's confirmation.
const MAX_MISSING: usize = 10;

/// The objects of one kind that this site has and the active site lacks.
#[derive(Default)]
struct Missing {
    /// The objects that the active site once had, and has therefore deleted or lost.
    copies: Vec<Key>,
    /// The objects that were created at this site, and that the active site never had.
    own: Vec<Key>,
}

impl Replica<'_> {
    /// Looks for copies without an original after each list of the originals, for ever. This finds the deletions that
    /// happened while no watch was running.
    pub(super) async fn find_missing(&self, kind: CopiedKind, stores: &KindStores) {
        stores.copies.synced().await;
        stores.originals.synced().await;
        // This call only records the first state of the CRDs. If it fails, the first deletion does that.
        let _ = self.check_crd(&ResourceKey::new(kind, "", ""), stores).await;

        let note_failure = |error: &kube::Error, _| {
            self.backlog.lock().held.insert(kind, format!("cannot list {kind}: {error}"));
        };
        let compare = || async {
            let list = stores.originals.list_generation();
            // A list that is still in progress lacks many originals. Its end causes another round.
            if !stores.originals.is_listing() {
                self.delete_or_hold_missing(kind, stores).await?;
            }
            Ok(list)
        };
        while let Ok(list) = retry_with(RETRY, FOREVER, |_| true, note_failure, compare).await {
            self.backlog.lock().compared.insert(kind, list);
            stores.relisted.notified().await;
        }
    }

    /// Queues the deletion of the copies whose originals are missing. If suspiciously many are, and no user has confirmed
    /// that, all of them are kept instead, and the standby reports the reason. Objects that were created at the standby, and
    /// the ConfigMaps of the registry of agents, are always kept.
    async fn delete_or_hold_missing(&self, kind: CopiedKind, stores: &KindStores) -> Result<(), kube::Error> {
        let all_here = stores.copies.all();
        let lacks_original =
            |key: &Key| stores.originals.get(key).is_none() && !stores.originals.is_unreadable(key);
        let keys: BTreeSet<Key> =
            all_here.iter().map(|object| object.key(kind)).filter(lacks_original).collect();
        // The other site never deletes a part of the registry: it has lost it, or its principal keeps none.
        let missing = if keys.is_empty() || kind == CopiedKind::AgentRegistry {
            Missing::default()
        } else {
            self.sort_by_origin(kind, Some(&keys)).await?
        };

        let total = all_here.len();
        let is_confirmed = self.site.record.borrow().accepts_deletions(clock::now());
        let mut backlog = self.backlog.lock();
        backlog.warn_about_own_objects(kind, &missing.own);
        backlog.held.remove(&kind);
        if is_suspicious(missing.copies.len(), total)
            && !is_confirmed
            && let Some((first, others)) = missing.copies.split_first()
        {
            let why = format!(
                "the other site lacks {first} and {} others of {total}: demote it and promote this site with --force if it has lost \
                 them, or run `tiphys ha resync` here if they were deleted",
                others.len()
            );
            // The status does not show the failures of the catalog's kinds.
            if kind.is_of_catalog() {
                tracing::warn!("{why}");
            }
            backlog.held.insert(kind, why);
            return Ok(());
        }

        backlog.deleted.extend(missing.copies.iter().cloned());
        drop(backlog);
        for key in missing.copies {
            self.enqueue(key);
        }
        Ok(())
    }

    /// Deals with the copies of rollouts and their records while the other site lacks their CRDs. They are deleted if a user has
    /// confirmed that, and otherwise keep the standby from being in sync: nothing updates them, so after a failover they would pin
    /// the clusters to old specs.
    pub(super) async fn delete_or_hold_rollouts(&self) {
        for kind in CopiedKind::OF_ROLLOUTS {
            let outcome = self.delete_all_if_confirmed(kind).await;
            let mut backlog = self.backlog.lock();
            backlog.held.remove(&kind);
            if let Err(failure) = outcome {
                backlog.held.insert(kind, failure.to_string());
            }
        }
    }

    /// Deletes all copies of a kind whose CRD the other site lacks. Fails if there is one, and no user has confirmed that.
    async fn delete_all_if_confirmed(&self, kind: CopiedKind) -> Result<(), Failure> {
        // Discovery comes first, because it needs no permission.
        let is_served = are_served(&self.site.config.client, &[kind.api()]).await;
        if !is_served.map_err(|error| Failure::List(kind, error))? {
            return Ok(());
        }
        let copies = match self.sort_by_origin(kind, None).await {
            Ok(missing) => missing.copies,
            // A principal that cannot list them would not act on them either.
            Err(error) if is_forbidden(&error) || is_not_found(&error) => return Ok(()),
            Err(error) => return Err(Failure::List(kind, error)),
        };

        let is_confirmed = self.site.record.borrow().accepts_deletions(clock::now());
        for key in copies {
            if !is_confirmed {
                return Err(Failure::CrdChanged(key));
            }
            let copy = self.backend.get(&key).await?;
            let delete =
                |existing: Option<&Object>| decide(kind, &Wanted::Deleted, existing, Update::InPlace);
            self.backend.reconcile(&key, copy, delete).await?;
            tracing::info!(%key, "deleted, as at the other site");
        }
        Ok(())
    }

    /// Divides the objects with these keys, or with `None` all objects of the kind, into copies and this site's own objects. That
    /// takes a list request, because the informers do not keep `managedFields`.
    async fn sort_by_origin(
        &self,
        kind: CopiedKind,
        keys: Option<&BTreeSet<Key>>,
    ) -> Result<Missing, kube::Error> {
        let scope = kind.scope(&self.site.config.namespace);
        let api = kinds::api(&self.site.config.client, kind, scope.namespace.as_deref());
        let params = ListParams {
            label_selector: scope.labels,
            field_selector: scope.fields,
            ..ListParams::default()
        };
        let other_in_sync = self.site.status.lock().other.as_ref().and_then(|other| other.in_sync);
        let other_in_sync = other_in_sync.and_then(|time| time.checked_sub(CLOCK_SKEW).ok());

        let mut missing = Missing::default();
        for object in api.list_metadata(&params).await?.items {
            let is_copy = is_copy(&object.metadata, other_in_sync);
            let ObjectMeta { namespace, name, .. } = object.metadata;
            let key = ResourceKey::new(kind, namespace.unwrap_or_default(), name.unwrap_or_default());
            if keys.is_some_and(|keys| !keys.contains(&key)) {
                continue;
            }
            if is_copy {
                missing.copies.push(key);
            } else {
                missing.own.push(key);
            }
        }
        Ok(missing)
    }
}

impl Backlog {
    /// Logs the objects that only this site has, if their number has changed since the last list.
    fn warn_about_own_objects(&mut self, kind: CopiedKind, own: &[Key]) {
        let previous = self.own.insert(kind, own.len()).unwrap_or_default();
        if own.is_empty() || own.len() == previous {
            return;
        }
        let names: Vec<String> = own.iter().take(MAX_NAMES).map(ToString::to_string).collect();
        tracing::warn!(
            number = own.len(),
            names = names.join(", "),
            "kept, because only this site has them; delete those that were deleted at the other site"
        );
    }
}

/// Returns true if so many of a kind's `total` objects are `missing` at the other site that it may have lost them.
fn is_suspicious(missing: usize, total: usize) -> bool {
    let is_many = missing > MAX_MISSING.max(total / 10);
    let is_most = missing > 2 && missing * 2 > total;
    is_many || is_most
}

/// Returns true if the active site has or had this object, and false if it was created here and never got there.
///
/// The active site had it if this standby wrote it, or if it is older than `other_in_sync`: the time up to which the other
/// site had copied this one when it took over.
pub(super) fn is_copy(object: &ObjectMeta, other_in_sync: Option<Timestamp>) -> bool {
    let mut managers = object.managed_fields.iter().flatten();
    if managers.any(|entry| entry.manager.as_deref() == Some(MANAGER)) {
        return true;
    }
    match (&object.creation_timestamp, other_in_sync) {
        (Some(created), Some(in_sync)) => created.0 < in_sync,
        _ => false,
    }
}
