//! CRDs of Argo CD's resources. When one is deleted, Kubernetes deletes all resources of its kind, and those that
//! they own. That is no decision about these resources: it happens when Argo CD is uninstalled, or its CRDs are
//! replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_kube::crd::{GONE, SERVED};
use tiphys_model::Kind;
use tiphys_model::resource::GROUP;
use tokio::time::Instant;

pub(crate) const APPLICATION_SETS: &str = "applicationsets";
/// The prefix of the entries in the record's ConfigMap that have the state of a CRD.
const PREFIX: &str = "definition-";
/// The time after a CRD's deletion within which Kubernetes deletes its resources, and begins with those that they own.
const CLEANUP_TIME: Duration = Duration::from_secs(60);
/// The CRDs are read this often, and before each decision.
const READ_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the plural name of each of Argo CD's CRDs, with the kind that vanishes if it is deleted. For ApplicationSets
/// that is the Applications which they own.
pub(crate) fn crds() -> impl Iterator<Item = (&'static str, Kind)> {
    let synchronised = Kind::ALL.into_iter().rev().filter_map(|kind| {
        let (group, _, _, plural) = kind.info().api;
        (group == GROUP).then_some((plural, kind))
    });
    synchronised.chain([(APPLICATION_SETS, Kind::Application)])
}

/// Notices when one of Argo CD's CRDs is deleted or replaced.
#[derive(Debug, Default)]
pub(crate) struct Crds {
    /// The last known state of each CRD: its UID, [`GONE`], or [`SERVED`] if it exists but its UID is unknown.
    known: BTreeMap<&'static str, String>,
    /// When each CRD was last found deleted or replaced.
    changed: BTreeMap<&'static str, Instant>,
    pub(crate) read_at: Option<Instant>,
    /// Whether the known states differ from those in the record's ConfigMap.
    pub(crate) is_unwritten: bool,
}

impl Crds {
    /// Reads the states that [`Self::entries`] has stored in the record's ConfigMap.
    pub(crate) fn read(data: &BTreeMap<String, String>) -> Self {
        let mut known = BTreeMap::new();
        for (name, _) in crds() {
            if let Some(state) = data.get(&format!("{PREFIX}{name}")) {
                known.insert(name, state.clone());
            }
        }
        Self { known, ..Self::default() }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (String, String)> {
        self.known.iter().map(|(name, state)| (format!("{PREFIX}{name}"), state.clone()))
    }

    /// Returns when the CRDs have to be read again.
    pub(crate) fn next_read(&self) -> Instant {
        self.read_at.map_or_else(Instant::now, |at| at + READ_INTERVAL)
    }

    /// Stores the present state of a CRD. Returns true if it was deleted, installed again or replaced since the last call.
    /// If no earlier state is known, a missing CRD counts as deleted, except that of ApplicationSets.
    pub(crate) fn update(&mut self, name: &'static str, present: &str) -> bool {
        let known = self.known.insert(name, present.to_owned());
        self.is_unwritten |= known.as_deref() != Some(present);
        let is_changed = match known.as_deref() {
            // A control plane can do without ApplicationSets.
            None => present == GONE && name != APPLICATION_SETS,
            Some(known) if known == GONE || present == GONE => known != present,
            // Only two UIDs can show a replacement.
            Some(known) => known != present && known != SERVED && present != SERVED,
        };
        if is_changed {
            self.changed.insert(name, Instant::now());
        }
        is_changed
    }

    /// Returns true if resources that vanish now may do so because of this CRD: it has just changed, or is missing. The CRD
    /// of ApplicationSets is optional, so only its change counts.
    pub(crate) fn may_vanish(&self, name: &str) -> bool {
        let is_recent = self.changed.get(name).is_some_and(|changed| changed.elapsed() < CLEANUP_TIME);
        is_recent || (name != APPLICATION_SETS && self.is_gone(name))
    }

    pub(crate) fn is_gone(&self, name: &str) -> bool {
        self.known.get(name).is_some_and(|known| known == GONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn resources_vanish_with_replaced_definition() {
        let mut crds = Crds::default();
        let mut vanishes = |name, present| {
            crds.update(name, present);
            crds.may_vanish(name)
        };
        assert!(
            !vanishes("applications", "1")
                && !vanishes("applications", SERVED)
                && !vanishes("applications", "1")
        );
        assert!(vanishes("applications", "2"), "it was replaced");
        tokio::time::advance(CLEANUP_TIME).await;
        assert!(!vanishes("applications", "2") && vanishes("applications", GONE));
        tokio::time::advance(CLEANUP_TIME).await;
        assert!(vanishes("applications", GONE));
        assert!(!vanishes("applicationsets", GONE), "there were none before");
        assert!(vanishes("applicationsets", "1") && vanishes("applicationsets", GONE));
        tokio::time::advance(CLEANUP_TIME).await;
        assert!(!vanishes("applicationsets", GONE));
    }
}
