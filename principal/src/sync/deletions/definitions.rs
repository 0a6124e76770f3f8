//! Definitions of Argo CD's resources. When one is deleted, Kubernetes deletes all resources of its kind, and those that
//! they own. That is no decision about these resources: it happens when Argo CD is uninstalled, or its definitions are
//! replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tiphys_shared::kube::definition::{GONE, SERVED, present_state};
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::resource::GROUP;
use tiphys_shared::model::{Kind, Object, SourceUid};
use tiphys_shared::process::clock;
use tokio::time::Instant;

use crate::sync::outbound::Outbound;

const APPLICATION_SETS: &str = "applicationsets";
/// Prefix of the entries in the record's config map.
const PREFIX: &str = "definition-";
/// Kubernetes deletes the resources within this time after the definition, and the first of those that they own.
const CLEANUP_TIME: Duration = Duration::from_secs(60);
/// The definitions are read this often, and before each decision.
const READ_INTERVAL: Duration = Duration::from_secs(60);

/// The definitions, and the kind that vanishes with each. ApplicationSets own Applications.
fn definitions() -> impl Iterator<Item = (&'static str, Kind)> {
    let custom = Kind::ALL.into_iter().rev().filter(|kind| kind.info().api.0 == GROUP);
    custom.map(|kind| (kind.info().api.3, kind)).chain([(APPLICATION_SETS, Kind::Application)])
}

/// Last known states of the definitions: their UIDs, [`SERVED`] or [`GONE`].
#[derive(Debug, Default)]
pub(super) struct Definitions {
    known: BTreeMap<&'static str, String>,
    /// When a change was found.
    changed: BTreeMap<&'static str, Instant>,
    read_at: Option<Instant>,
    /// The known states are not recorded yet.
    pub(super) is_unwritten: bool,
}

impl Definitions {
    pub(super) fn read(data: &BTreeMap<String, String>) -> Self {
        let entry =
            |(name, _): (&'static str, Kind)| Some((name, data.get(&format!("{PREFIX}{name}"))?.clone()));
        Self { known: definitions().filter_map(entry).collect(), ..Self::default() }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (String, String)> {
        self.known.iter().map(|(name, state)| (format!("{PREFIX}{name}"), state.clone()))
    }

    /// When they have to be read again.
    pub(super) fn next_read(&self) -> Instant {
        self.read_at.map_or_else(Instant::now, |at| at + READ_INTERVAL)
    }

    /// Returns true if this definition has been deleted or replaced since the last call.
    fn update(&mut self, name: &'static str, present: &str) -> bool {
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

    /// True if resources may vanish with the definition now.
    fn may_vanish(&self, name: &str) -> bool {
        let is_recent = self.changed.get(name).is_some_and(|changed| changed.elapsed() < CLEANUP_TIME);
        is_recent || (name != APPLICATION_SETS && self.is_gone(name))
    }

    fn is_gone(&self, name: &str) -> bool {
        self.known.get(name).is_some_and(|known| known == GONE)
    }
}

impl Outbound {
    /// Kinds whose resources may vanish with a definition, if the answer matters now.
    pub(super) async fn undefined_kinds(&self) -> Result<Vec<Kind>, kube::Error> {
        let now = clock::now();
        if self.next_decision() > Instant::now() {
            return Ok(Vec::new());
        }
        let mut undefined = Vec::new();
        for (name, kind) in definitions().collect::<Vec<_>>() {
            let (present, installed) = present_state(&self.removals.client, name).await?;
            let (was_gone, is_changed, may_vanish) = self.removals.with(|state| {
                let definitions = &mut state.definitions;
                (definitions.is_gone(name), definitions.update(name, &present), definitions.may_vanish(name))
            });
            if is_changed {
                // Copies of these originals are reported later, perhaps by agents that are away now.
                let existing = Kind::ALL.into_iter().flat_map(|kind| self.stores.of(kind).all());
                let existing: Vec<_> = existing.filter(|it| !it.is_deleting()).collect();
                let is_older = |original: &&Arc<Object>| {
                    let created = original.metadata.creation_timestamp.as_ref().map(|time| time.0);
                    installed.is_none_or(|installed| created.is_none_or(|created| created <= installed))
                };
                let older = existing.iter().filter(is_older);
                let owners = older.flat_map(|original| original.metadata.owner_references.iter().flatten());
                // Those with younger Applications, and all after a new installation, are new ones.
                let is_owner = |kind: &str| name == APPLICATION_SETS && kind == "ApplicationSet" && !was_gone;
                let owners = owners.filter(|owner| is_owner(&owner.kind));
                let owners = owners.map(|owner| SourceUid(owner.uid.clone())).collect();
                self.removals.with(|state| {
                    state.rules.hold_missing(&existing, now);
                    state.rules.hold_owned(owners, now);
                });
            }
            if may_vanish {
                undefined.push(kind);
            }
        }
        self.removals.with(|state| state.definitions.read_at = Some(Instant::now()));
        Ok(undefined)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn resources_vanish_with_replaced_definition() {
        let mut definitions = Definitions::default();
        let mut vanishes = |name, present| {
            definitions.update(name, present);
            definitions.may_vanish(name)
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
