//! The informers and caches of all synchronised kinds together.

use std::sync::Arc;

use tiphys_model::Kind;
use tiphys_model::resource::Part;
use tokio::sync::{Notify, watch};

use super::{Informer, ListErrors, Scope, Store};
use crate::kinds;

const KINDS: usize = Kind::ALL.len();

/// Selects the resources that [`Stores::watch`] watches.
#[derive(Clone, Copy, Debug)]
pub struct WatchOptions<'a> {
    /// The namespace of Argo CD.
    pub namespace: &'a str,
    /// The namespace of Applications, or `None` for all namespaces.
    pub applications: Option<&'a str>,
    /// The user's `--label-selector`, or `None` if it is not set. It limits only Argo CD's core kinds, not its configuration
    /// ConfigMaps or those of the edge catalog.
    pub labels: Option<&'a str>,
    /// If true, the kinds of the edge catalog are watched, too. Otherwise they have no informer, and their stores are never
    /// synced.
    pub catalog: bool,
}

/// The caches of all synchronised kinds of one cluster.
#[derive(Clone, Debug)]
pub struct Stores {
    /// One store for each kind, in the order of [`Kind::ALL`].
    stores: [Store; KINDS],
    /// Is notified after each list. A list may hide changes: resources that were created and deleted while no watch ran
    /// are not reported as a [`Change`](super::Change).
    pub relisted: Arc<Notify>,
    list_errors: watch::Receiver<ListErrors>,
    /// True if `--catalog` is set, so that the ConfigMaps of the edge catalog are watched.
    catalog: bool,
}

impl Stores {
    /// Makes the stores of all synchronised kinds, and the informers of those that are turned on. Nothing is watched until
    /// the caller runs these informers.
    pub fn watch(client: &kube::Client, options: WatchOptions<'_>) -> (Self, Vec<Informer>) {
        let WatchOptions { namespace, applications, labels, catalog } = options;
        let relisted = Arc::new(Notify::new());
        let (list_errors, seen) = watch::channel(ListErrors::new());
        let informers = Kind::ALL.map(|kind| {
            let namespace =
                if kind.info().is_in_all_namespaces { applications } else { Some(kind.namespace(namespace)) };
            let (labels, fields) = kinds::selectors(kind, labels);
            let scope = Scope { kind, namespace: namespace.map(str::to_owned), labels, fields };
            // No one waits for an optional kind, so its errors go to a channel without receivers.
            let list_errors = if kind.is_optional() { watch::Sender::default() } else { list_errors.clone() };
            Informer { relisted: Arc::clone(&relisted), list_errors, ..Informer::new(client, scope) }
        });
        let stores = informers.each_ref().map(Informer::store);
        let stores = Self { stores, relisted, list_errors: seen, catalog };
        let informers = informers.into_iter().filter(|informer| stores.is_on(informer.scope.kind)).collect();
        (stores, informers)
    }

    /// Returns false for a kind that is not watched, because the option that it needs (`--catalog`) is not set.
    pub fn is_on(&self, kind: Kind) -> bool {
        match kind.info().part {
            Part::ArgoCd | Part::Configuration => true,
            Part::Catalog => self.catalog,
        }
    }

    pub fn of(&self, kind: Kind) -> &Store {
        &self.stores[kind as usize]
    }

    /// Returns false for an optional kind that is off or has not been listed yet. A resource that is missing from the store
    /// of such a kind may still exist. For Argo CD's core kinds it always returns true, even before their first list.
    pub fn is_known(&self, kind: Kind) -> bool {
        !kind.is_optional() || self.of(kind).is_synced()
    }

    pub fn applications(&self) -> &Store {
        self.of(Kind::Application)
    }

    /// Waits until each of Argo CD's core kinds has been listed once, or the informers have ended. Optional kinds are never
    /// waited for, and a kind whose list is forbidden (403) only if `is_needed` says so. Meanwhile, `note` is told why a list
    /// fails.
    pub async fn synced(&self, is_needed: impl Fn(Kind) -> bool, note: impl Fn(&str)) {
        tokio::select! {
            biased;
            () = self.wait_for_first_lists(is_needed) => {}
            () = self.report_list_errors(note) => {}
        }
    }

    async fn wait_for_first_lists(&self, is_needed: impl Fn(Kind) -> bool) {
        for kind in Kind::of_argocd() {
            let mut list_errors = self.list_errors.clone();
            let is_forbidden =
                |errors: &ListErrors| errors.get(&kind).is_some_and(|error| error.is_forbidden);
            tokio::select! {
                biased;
                () = self.of(kind).synced() => {}
                Ok(_) = list_errors.wait_for(is_forbidden), if !is_needed(kind) => {}
            }
        }
    }

    /// Passes the reason of the first failing kind to `note` whenever the errors change. It never returns.
    async fn report_list_errors(&self, note: impl Fn(&str)) {
        let mut list_errors = self.list_errors.clone();
        while list_errors.changed().await.is_ok() {
            let first = list_errors.borrow_and_update().values().next().cloned();
            if let Some(list_error) = first {
                note(&list_error.reason);
            }
        }
        std::future::pending::<()>().await;
    }
}
