//! The informers and stores with which a standby sees one kind of resource at both sites.

use std::sync::Arc;

use jiff::Timestamp;
use kube::Client;
use tiphys_kube::informer::{Informer, ListError, ListErrors, Scope, Store};
use tokio::sync::{Notify, OnceCell, watch};

use crate::ha::standby::copied_kind::CopiedKind;

/// The informers for one kind: one at the active site for the originals, and one at this site for the copies.
pub(super) struct Informers {
    pub(super) originals: Informer<CopiedKind>,
    pub(super) copies: Informer<CopiedKind>,
}

impl Informers {
    pub(super) fn new(other_site: &Client, this_site: &Client, scope: Scope<CopiedKind>) -> Self {
        Self { originals: Informer::new(other_site, scope.clone()), copies: Informer::new(this_site, scope) }
    }
}

/// The objects of one kind at both sites, as their informers have read them.
pub(super) struct KindStores {
    pub(super) originals: Store<CopiedKind>,
    pub(super) copies: Store<CopiedKind>,
    /// The reasons why the originals cannot be listed, if any.
    original_errors: watch::Receiver<ListErrors<CopiedKind>>,
    /// The reasons why the copies cannot be listed, if any.
    copy_errors: watch::Receiver<ListErrors<CopiedKind>>,
    /// Notified after each list of the originals.
    pub(super) relisted: Arc<Notify>,
    /// The states that the CRDs had at the other site when the copying began, to notice their deletion or replacement.
    pub(super) crds: OnceCell<Vec<(String, Option<Timestamp>)>>,
}

impl KindStores {
    pub(super) fn of(Informers { originals, copies }: &Informers) -> Self {
        Self {
            originals: originals.store(),
            copies: copies.store(),
            original_errors: originals.list_errors.subscribe(),
            copy_errors: copies.list_errors.subscribe(),
            relisted: Arc::clone(&originals.relisted),
            crds: OnceCell::new(),
        }
    }

    /// Returns true if this kind cannot be listed, and the standby can be in sync without it.
    ///
    /// That holds for any failure with the catalog's kinds. It holds for ApplicationSets and rollouts if the active site has
    /// them turned off, or if this site has and there is nothing to copy.
    pub(super) fn is_unused(&self) -> bool {
        let kind = self.originals.kind();
        if kind.is_of_catalog() {
            return !self.original_errors.borrow().is_empty() || !self.copy_errors.borrow().is_empty();
        }
        if kind != CopiedKind::ApplicationSet && !kind.is_of_rollouts() {
            return false;
        }

        // A missing CRD means that a kind is turned off. Turning off rollouts leaves their CRDs, but removes the permissions.
        let means_off =
            |error: &ListError| error.is_undefined || (error.is_forbidden && kind.is_of_rollouts());
        let is_off_there = self.original_errors.borrow().values().any(means_off);
        let is_off_here = self.copy_errors.borrow().values().any(means_off);
        let has_no_originals = self.originals.is_synced() && self.originals.is_empty();
        is_off_there || (is_off_here && has_no_originals)
    }

    /// Returns the reason why the originals or the copies cannot be listed, or `None` if they can or the kind is unused.
    pub(super) fn list_error(&self) -> Option<String> {
        let reason = match first_reason(&self.original_errors) {
            Some(reason) => format!("at the other site, {reason}"),
            None => first_reason(&self.copy_errors)?,
        };
        if self.is_unused() { None } else { Some(reason) }
    }
}

fn first_reason(errors: &watch::Receiver<ListErrors<CopiedKind>>) -> Option<String> {
    errors.borrow().values().next().map(|error| error.reason.clone())
}
