//! CRDs of Argo CD's resources. When one is deleted, Kubernetes deletes all resources of its kind, and those that
//! they own. That is no decision about these resources: it happens when Argo CD is uninstalled, or its CRDs are
//! replaced.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_core::model::Kind;
use tiphys_core::model::resource::GROUP;
use tiphys_kube::crd::{GONE, SERVED};
use tokio::time::Instant;

pub(crate) const APPLICATION_SETS: &str = "applicationsets";
/// Prefix of the entries in the record's ConfigMap.
const PREFIX: &str = "definition-";
/// Kubernetes deletes the resources within this time after the CRD, and the first of those that they own.
const CLEANUP_TIME: Duration = Duration::from_secs(60);
/// The CRDs are read this often, and before each decision.
const READ_INTERVAL: Duration = Duration::from_secs(60);

/// The CRDs, and the kind that vanishes with each. ApplicationSets own Applications.
pub(crate) fn crds() -> impl Iterator<Item = (&'static str, Kind)> {
    let custom = Kind::ALL.into_iter().rev().filter(|kind| kind.info().api.0 == GROUP);
    custom.map(|kind| (kind.info().api.3, kind)).chain([(APPLICATION_SETS, Kind::Application)])
}

/// Last known states of the CRDs: their UIDs, [`SERVED`] or [`GONE`].
#[derive(Debug, Default)]
pub(crate) struct Crds {
    known: BTreeMap<&'static str, String>,
    /// When a change was found.
    changed: BTreeMap<&'static str, Instant>,
    pub(crate) read_at: Option<Instant>,
    /// The known states are not recorded yet.
    pub(crate) is_unwritten: bool,
}

impl Crds {
    pub(crate) fn read(data: &BTreeMap<String, String>) -> Self {
        let entry =
            |(name, _): (&'static str, Kind)| Some((name, data.get(&format!("{PREFIX}{name}"))?.clone()));
        Self { known: crds().filter_map(entry).collect(), ..Self::default() }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = (String, String)> {
        self.known.iter().map(|(name, state)| (format!("{PREFIX}{name}"), state.clone()))
    }

    /// When they have to be read again.
    pub(crate) fn next_read(&self) -> Instant {
        self.read_at.map_or_else(Instant::now, |at| at + READ_INTERVAL)
    }

    /// Returns true if this CRD has been deleted or replaced since the last call.
    pub(crate) fn update(&mut self, name: &'static str, present: &str) -> bool {
        let known = self.known.insert(name, present.to_owned());
        self.is_unwritten |= known.as_deref() != Some(present);
        let is_changed = match known.as_deref() {
            // A control plane can do without ApplicationSets.
            None => present == GONE && name != APPLICATION_SETS,
            Some(known) if [known, present].contains(&GONE) => known != present,
            Some(known) => known != present && ![known, present].contains(&SERVED),
        };
        if is_changed {
            self.changed.insert(name, Instant::now());
        }
        is_changed
    }

    /// True if resources may vanish with the CRD now.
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
