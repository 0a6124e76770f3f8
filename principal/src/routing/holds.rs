//! The records of gated rollouts, as far as they decide which spec of an Application an agent gets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::api::ObjectMeta;
use parking_lot::{Mutex, RwLock};
use tiphys_core::model::argocd::{Application, annotation};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_rollouts::plan::{Records, key_of};
use tiphys_rollouts::record::{At, Entry};
use tiphys_rollouts::spec::{self, Revisions, Spec};
use tiphys_sync::protocol::rollout_mark::Mark;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The shortest time between two requests to the repo-server for the revisions of one Application.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long resolved revisions are remembered. Applications come and go, and one that is still needed is resolved again.
const RESOLUTION_LIFETIME: Duration = Duration::from_hours(24);

/// The state that rollouts share with the synchronisation and the repo-server.
///
/// A rollout has an *entry* for each of its Applications, with the spec that the cluster gets. A *scout* is a cluster
/// whose reported revisions the rollout pins for the others.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) stored: RwLock<Stored>,
    /// The Applications that were not sent, because their rollout has not written their entries yet.
    pub(crate) withheld: Mutex<BTreeSet<(AgentName, ResourceKey)>>,
    /// The copies on clusters that have a newer rollout version than their entries, by agent and key.
    pub(crate) ahead: Mutex<BTreeMap<AgentName, BTreeMap<String, Object>>>,
    /// Notified when a rollout may have a step to take.
    pub(crate) changed: Notify,
    /// The Applications whose revisions the repo-server has to resolve, because a scout without Git access reports others
    /// than this principal knows.
    pub(crate) unconfirmed: WorkQueue<ResourceKey, AgentName>,
    resolutions: Mutex<BTreeMap<ResourceKey, Resolution>>,
}

/// The repo-server's last answer about the revisions of an Application.
#[derive(Debug)]
struct Resolution {
    /// The revisions, or the message for users that says why they are unknown.
    revisions: Result<Revisions, String>,
    /// When the last attempt to resolve them has ended, or `None` while one runs.
    ended: Option<Instant>,
}

/// The rollouts' records, as this principal has last read them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) records: Records,
    /// The metadata of the records that the API server has, by name. If a record that holds an Application is lost, it is
    /// missing here but stays in `records`, and is written again.
    pub(crate) metadata: BTreeMap<String, Arc<ObjectMeta>>,
}

/// How a rollout decides about the spec that a cluster gets for an Application.
#[derive(Debug)]
pub(crate) enum Hold {
    /// No rollout holds the Application, so the cluster gets the original's spec.
    Free,
    /// A rollout selects the Application, and is about to write its entry. No spec is sent until then.
    Awaited,
    /// This entry of a rollout decides about the spec.
    By(Box<Entry>),
}

impl Holds {
    /// Returns true if there is any rollout, or any record of one.
    pub(crate) fn is_in_use(&self) -> bool {
        let Records { rollouts, states, entries } = &self.stored.read().records;
        !(rollouts.is_empty() && states.is_empty() && entries.is_empty())
    }

    /// Returns how a rollout holds an original for this agent. Only Applications are ever held.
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

    /// Returns the hold of an Application, or `None` if it would give the cluster a spec that is known only from a
    /// cluster's report. The control plane must not render manifests for such a spec.
    pub(crate) fn without_hearsay(&self, agent: &AgentName, original: &Object) -> Option<Hold> {
        match self.of(agent, Kind::Application, original) {
            Hold::By(entry) => {
                let trusted = self.stored.read().records.without_hearsay(&entry, original)?;
                Some(Hold::By(trusted.into()))
            }
            other @ (Hold::Free | Hold::Awaited) => Some(other),
        }
    }

    /// Checks that the control plane's repo-server finds the same revisions as a scout without Git access reports. Once
    /// they are pinned, they are rendered for that scout, so its report alone is not trusted.
    ///
    /// # Errors
    /// With a message for users, if the revisions are not confirmed yet. The repo-server is then asked, at most once in
    /// [`RESOLVE_INTERVAL`].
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

    /// Stores the repo-server's answer about the revisions of an Application, and wakes the rollouts.
    pub(crate) fn set_resolved(&self, key: &ResourceKey, revisions: Result<Revisions, String>) {
        let mut resolutions = self.resolutions.lock();
        resolutions.retain(|_, known| known.ended.is_none_or(|ended| ended.elapsed() < RESOLUTION_LIFETIME));
        resolutions.insert(key.clone(), Resolution { revisions, ended: Some(Instant::now()) });
        self.changed.notify_one();
    }

    /// Wakes the rollouts. Call it after each change of an Application, including a status that this principal has written,
    /// which no watch reports.
    pub(crate) fn on_application(&self) {
        if self.is_in_use() {
            self.changed.notify_one();
        }
    }

    /// Notes a copy that has a newer rollout version than its entry, so that the rollout can record the spec that the cluster
    /// runs. Call it with each status of a copy from this control plane, regardless of its UID.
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

    /// Returns the normalised URLs of the repositories in the specs that rollouts hold for an agent, or would roll back to.
    pub(crate) fn urls(&self, agent: &AgentName) -> BTreeSet<String> {
        let entries = self.stored.read().records.entries.get(agent).cloned().unwrap_or_default();
        let specs = entries
            .values()
            .filter(|entry| entry.is_held() && entry.gone.is_none())
            .flat_map(|entry| [&entry.accepted, entry.pinned()]);
        specs.flat_map(Spec::repositories).map(str::to_owned).collect()
    }
}

impl Hold {
    /// Gives an Application that is about to be sent the spec and the rollout version of its entry, if it has one.
    pub(crate) fn apply(&self, seen: &mut Object) {
        // An original that was created from a cluster's manifest may still have that cluster's rollout version.
        if Mark::of(seen).is_some()
            && let Some(annotations) = &mut seen.metadata.annotations
        {
            annotations.remove(annotation::ROLLOUT);
        }
        let Self::By(entry) = self else { return };
        let original = Application::of(seen).spec().json();
        if let Some(spec) = entry.spec(|| Spec::of(original)).map(|spec| spec.complete(original)) {
            seen.set_field("spec", Some(spec));
        }
        seen.annotate(annotation::ROLLOUT, entry.mark().to_string());
    }

    /// Changes a requested sync of a pinned Application so that it deploys the pinned spec, whichever revision it names.
    pub(crate) fn confine(&self, operation: &mut serde_json::Value) {
        if matches!(self, Self::By(entry) if entry.at == At::Pinned) {
            spec::confine(operation);
        }
    }
}
