//! The records of gated rollouts, as far as they decide which spec of an Application an agent gets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::api::ObjectMeta;
use parking_lot::{Mutex, RwLock};
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_rollouts::plan::{Records, key_of};
use tiphys_rollouts::record::{At, Entry};
use tiphys_rollouts::spec::{self, Revisions, Spec};
use tiphys_sync::protocol::rollout_mark::Mark;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Least time between two resolutions of a scout's branches.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) stored: RwLock<Stored>,
    /// Applications that were not sent, because they wait for their entries.
    pub(crate) withheld: Mutex<BTreeSet<(AgentName, ResourceKey)>>,
    /// Copies with a newer mark than their entries, by agent and key.
    pub(crate) ahead: Mutex<BTreeMap<AgentName, BTreeMap<String, Object>>>,
    /// Notified when a rollout may have a step to take.
    pub(crate) changed: Notify,
    /// Applications of scouts without Git access that report other revisions than this principal has resolved.
    pub(crate) unconfirmed: WorkQueue<ResourceKey, AgentName>,
    resolutions: Mutex<BTreeMap<ResourceKey, Resolution>>,
}

#[derive(Debug)]
struct Resolution {
    revisions: Result<Revisions, String>,
    /// End of the last attempt. `None` during one.
    ended: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) records: Records,
    /// Of the records that the API server has, by name. A lost one that holds something stays in `records`, and is written again.
    pub(crate) metadata: BTreeMap<String, Arc<ObjectMeta>>,
}

#[derive(Debug)]
pub(crate) enum Hold {
    Free,
    /// A rollout selects it, and is about to write its entry.
    Awaited,
    By(Box<Entry>),
}

impl Holds {
    pub(crate) fn is_in_use(&self) -> bool {
        let Records { rollouts, states, entries } = &self.stored.read().records;
        !(rollouts.is_empty() && states.is_empty() && entries.is_empty())
    }

    pub(crate) fn of(&self, agent: &AgentName, kind: Kind, original: &Object) -> Hold {
        if kind != Kind::Application {
            return Hold::Free;
        }
        let records = &self.stored.read().records;
        match records.entry(agent, original) {
            Some(entry) => Hold::By(Box::new(entry.clone())),
            None if records.awaits_entry(original) => Hold::Awaited,
            None => Hold::Free,
        }
    }

    /// The hold of an Application, unless it gives the cluster a spec that only a cluster has reported.
    pub(crate) fn without_hearsay(&self, agent: &AgentName, original: &Object) -> Option<Hold> {
        match self.of(agent, Kind::Application, original) {
            Hold::By(entry) => {
                Some(Hold::By(self.stored.read().records.without_hearsay(&entry, original)?.into()))
            }
            other @ (Hold::Free | Hold::Awaited) => Some(other),
        }
    }

    /// Checks the revisions that a scout without Git access reports: if they are pinned, they are rendered for it.
    pub(crate) fn confirm(
        &self,
        scout: &AgentName,
        key: ResourceKey,
        reported: &Revisions,
    ) -> Result<(), String> {
        let mut resolutions = self.resolutions.lock();
        let why = match resolutions.get(&key).map(|known| &known.revisions) {
            Some(Ok(own)) if own == reported => return Ok(()),
            Some(Ok(_)) => "the control plane's repo-server finds another one".to_owned(),
            Some(Err(why)) => why.clone(),
            None => "the control plane's repo-server is asked".to_owned(),
        };
        let is_due =
            |known: &Resolution| known.ended.is_some_and(|ended| ended.elapsed() >= RESOLVE_INTERVAL);
        if resolutions.get(&key).is_none_or(is_due) {
            resolutions.insert(key.clone(), Resolution { revisions: Err(why.clone()), ended: None });
            self.unconfirmed.enqueue(key, scout.clone());
        }
        Err(why)
    }

    pub(crate) fn set_resolved(&self, key: &ResourceKey, revisions: Result<Revisions, String>) {
        let mut resolutions = self.resolutions.lock();
        // Applications come and go. One that is still needed is resolved again.
        resolutions
            .retain(|_, known| known.ended.is_none_or(|ended| ended.elapsed() < Duration::from_hours(24)));
        resolutions.insert(key.clone(), Resolution { revisions, ended: Some(Instant::now()) });
        self.changed.notify_one();
    }

    /// Call after each change of an Application, also after a status that this principal has written, which no watch reports.
    pub(crate) fn on_application(&self) {
        if self.is_in_use() {
            self.changed.notify_one();
        }
    }

    /// Call with each status of a copy from this control plane, whatever its UID.
    pub(crate) fn on_status(&self, agent: &AgentName, original: &Object, copy: &Object) {
        let Some(mark) = Mark::of(copy) else { return };
        let known = match self.of(agent, Kind::Application, original) {
            Hold::By(entry) => Some(entry.mark()),
            Hold::Free | Hold::Awaited => None,
        };
        if mark.refuses(known.as_ref()) {
            self.ahead.lock().entry(agent.clone()).or_default().insert(key_of(original), copy.clone());
            self.changed.notify_one();
        }
    }

    /// The normalised URLs of the specs that the agent has, or would get in a rollback.
    pub(crate) fn urls(&self, agent: &AgentName) -> BTreeSet<String> {
        let entries = self.stored.read().records.entries.get(agent).cloned().unwrap_or_default();
        let specs = entries
            .values()
            .filter(|it| it.is_held() && it.gone.is_none())
            .flat_map(|it| [&it.accepted, it.pinned()]);
        specs.flat_map(Spec::repositories).map(str::to_owned).collect()
    }
}

impl Hold {
    /// Gives an Application the spec and the mark of its entry.
    pub(crate) fn apply(&self, seen: &mut Object) {
        // A manifest that was saved from a cluster has that cluster's mark.
        if Mark::of(seen).is_some()
            && let Some(annotations) = &mut seen.metadata.annotations
        {
            annotations.remove(annotation::ROLLOUT);
        }
        let Self::By(entry) = self else { return };
        let original = &seen.data["spec"];
        if let Some(spec) = entry.spec(|| Spec::of(original)).map(|spec| spec.complete(original)) {
            seen.set_field("spec", Some(spec));
        }
        seen.annotate(annotation::ROLLOUT, entry.mark().to_string());
    }

    /// A person's sync of a pinned Application deploys its pinned spec.
    pub(crate) fn confine(&self, operation: &mut serde_json::Value) {
        if matches!(self, Self::By(entry) if entry.at == At::Pinned) {
            spec::confine(operation);
        }
    }
}
