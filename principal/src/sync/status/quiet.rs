//! Saves the writes of statuses that have only new times, for agents that send them all: argocd-agent, and earlier releases of
//! Tiphys. Other agents hold such statuses back themselves, by the same [`Filter`].

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tiphys_kube::informer::Change;
use tiphys_model::argocd::annotation;
use tiphys_model::argocd::overlay::split;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::finalizers;
use tiphys_rules::sync::quiet::{Filter, StatusForm};
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_sync::session::features::{Feature, Features};

use crate::component::{Component, ResourceChange};
use crate::sync::spec::inventory::Inventory;
use crate::sync::status::unwritten::{Unwritten, UnwrittenStatuses};

/// The component that replaces a needless status by the stored one, so that handling its event finds nothing to write.
#[derive(Debug)]
pub(crate) struct QuietStatuses {
    inventory: Arc<Inventory>,
    /// With `None`, every status is written.
    filter: Option<Filter>,
    unwritten: Arc<UnwrittenStatuses>,
}

impl Component for QuietStatuses {
    fn on_resource(&self, change: &ResourceChange<'_>) {
        if let ResourceChange { kind: Kind::Application, change: Change::Deleted(last), .. } = change {
            let key = last.key(Kind::Application);
            if let Some(filter) = &self.filter {
                filter.forget(&key);
            }
            self.unwritten.remove(&key);
        }
    }
}

impl QuietStatuses {
    /// Creates the component, which lets one status of each Application pass in every `interval`, or all of them with `None`.
    pub(crate) fn new(
        inventory: Arc<Inventory>,
        unwritten: Arc<UnwrittenStatuses>,
        interval: Option<Duration>,
    ) -> Self {
        Self { inventory, filter: interval.map(Filter::new), unwritten }
    }

    /// Returns a managed agent's copy of the original at `key`. It has the original's status if its own need not be written.
    pub(crate) fn filter_status<'a>(
        &self,
        features: &Features,
        key: &ResourceKey,
        incoming: &'a Object,
    ) -> Cow<'a, Object> {
        let Some(original) = self.stored_if_sufficient(features, key, incoming) else {
            self.count_hooks_as_shown(features, key, incoming);
            return Cow::Borrowed(incoming);
        };
        if features.has(Feature::Resync) {
            let stored = self.inventory.status_digest(StatusForm::Exact, &original);
            let reported = digest::digest(Kind::Application, Scope::Status, incoming);
            self.unwritten.insert(key.clone(), Unwritten { stored, reported });
        }
        Cow::Owned(split(&original).0.on(incoming))
    }

    /// Lets a resync count the hook finalizers of `copy` as shown if its original is being deleted. Such an original keeps the
    /// ones that it has, so each resync would otherwise find the same difference.
    fn count_hooks_as_shown(&self, features: &Features, key: &ResourceKey, copy: &Object) {
        let Some(original) = self.inventory.application_store().get(key) else { return };
        let form = features.status_form();
        let has_other_hooks = finalizers::has_post_delete(&original) != finalizers::has_post_delete(copy);
        if form == StatusForm::Quiet && original.is_deleting() && has_other_hooks {
            let mut shown = Object::clone(&original);
            shown.metadata.finalizers.clone_from(&copy.metadata.finalizers);
            let stored = self.inventory.status_digest(form, &original);
            let reported = digest::digest_in(form, Kind::Application, Scope::Status, &shown);
            self.unwritten.insert(key.clone(), Unwritten { stored, reported });
        }
    }

    /// Returns the desired state for `copy`, which was built from an autonomous agent's `original`. It has the status and the
    /// checksums of the stored copy if that differs only in times that need not be written.
    pub(crate) fn filter_copy(&self, features: &Features, original: &Object, copy: Object) -> Object {
        let key = copy.key(Kind::Application);
        let Some(shown) = self.stored_if_sufficient(features, &key, &copy) else { return copy };
        if split(&shown).1 != split(&copy).1 {
            return copy;
        }
        let mut kept = copy.clone();
        kept.status.clone_from(&shown.status);
        kept.annotate(annotation::CHECKSUMS, shown.annotation(annotation::CHECKSUMS).unwrap_or_default());
        // The stored checksums are valid only if nothing but the status has changed.
        let Some(stored) = digest::original_digest(Kind::Application, Scope::Whole, &kept) else {
            return copy;
        };
        if features.has(Feature::Resync) {
            let reported = digest::digest(Kind::Application, Scope::Whole, original);
            self.unwritten.insert(key, Unwritten { stored, reported });
        }
        kept
    }

    /// Returns the stored Application if its status can stay in the place of that of `incoming`. In any case, it forgets that an
    /// earlier status was not written.
    fn stored_if_sufficient(
        &self,
        features: &Features,
        key: &ResourceKey,
        incoming: &Object,
    ) -> Option<Arc<Object>> {
        let filter = self.filter.as_ref()?;
        self.unwritten.remove(key);
        if features.has(Feature::QuietStatuses) {
            return None;
        }
        let stored = self.inventory.application_store().get(key)?;
        filter.assume_compared(key, incoming);
        let (reported, overlay) = split(&stored);
        let is_sufficient = if overlay.is_empty() {
            filter.holds_back(key, &stored, incoming)
        } else {
            !overlay.covers_report()
                && filter.holds_back(key, &reported.on(&stored), &split(incoming).0.on(incoming))
        };
        is_sufficient.then_some(stored)
    }
}
