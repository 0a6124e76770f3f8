//! Follows rollouts and their records once the API server has their CRDs. Until then this needs no permission, and logs nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::ObjectMeta;
use tiphys_core::model::{AgentName, Kind, ResourceKey};
use tiphys_kube::client::api_message;
use tiphys_kube::crd;
use tiphys_kube::informer::number;
use tiphys_kube::reflector::{Change, Reflector, Select};
use tiphys_rollouts::policy::Rollout;
use tiphys_rollouts::record::{Entries, Entry, Mode, State};
use tiphys_rollouts::{RECORDS, ROLLOUTS};
use tokio::time::{Instant, sleep};

use super::Rollouts;
use super::objects::{self, ProgressiveRollout, RolloutRecord};
use crate::component::{Components, WaitingFor};
use crate::routing::holds::{Hold, Stored};

/// Missing CRDs are looked for this often.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest wait for the watch to report a write.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const UNAVAILABLE: &str = "rollouts take no steps";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Crds {
    #[default]
    Unknown,
    /// The API server does not answer, for this reason.
    Unavailable(String),
    Missing,
    Served,
}

#[derive(Clone)]
enum Content {
    Entries(AgentName, Arc<Entries>),
    State(String, Arc<State>),
}

impl Rollouts {
    pub(super) async fn follow(&self, all: &Components) {
        loop {
            let (crds, delay) = match crd::are_served(&self.client, &[ROLLOUTS, RECORDS]).await {
                Ok(true) => break,
                Ok(false) => (Crds::Missing, DISCOVERY_INTERVAL),
                Err(error) => (Crds::Unavailable(api_message(&error)), RETRY_DELAY),
            };
            self.crds.send_replace(crds);
            sleep(delay).await;
        }
        self.crds.send_replace(Crds::Served);
        tokio::join!(self.follow_rollouts(all), self.follow_records(all));
    }

    pub(super) async fn wait_until_read(&self, waiting_for: WaitingFor<'_>) {
        let is_known = |crds: &Crds| {
            if let Crds::Unavailable(why) = crds {
                waiting_for(&format!("cannot look for the CRDs of rollouts: {why}"));
            }
            matches!(crds, Crds::Missing | Crds::Served)
        };
        // The sender belongs to `self`.
        if self.crds.subscribe().wait_for(is_known).await.is_ok_and(|crds| *crds == Crds::Served) {
            for status in &self.status {
                status.ready(waiting_for).await;
            }
        }
    }

    async fn follow_rollouts(&self, all: &Components) {
        let read = |mut object: ProgressiveRollout| {
            object.metadata.managed_fields = None;
            let created = object.creation_timestamp().map(|time| time.0).unwrap_or_default();
            let rollout = Rollout::new(&object.name_any(), created, &object.spec);
            Some((Arc::new(rollout), Arc::new(object)))
        };
        let mut reflector = Reflector::new(self.rollouts.clone(), Select::All, read)
            .warning(UNAVAILABLE)
            .reporting_to(&self.status[0]);
        loop {
            if reflector.changed().await.is_ok() {
                let both = reflector.objects().iter();
                let (rollouts, objects) = both
                    .map(|(name, it)| ((name.clone(), it.0.clone()), (name.clone(), it.1.clone())))
                    .unzip();
                (self.holds.stored.write().records.rollouts, *self.objects.lock()) = (rollouts, objects);
                self.send_withheld(all);
            }
        }
    }

    async fn follow_records(&self, all: &Components) {
        let read = |record: RolloutRecord| {
            let name = record.name_any();
            let content = match objects::agent_of(&name) {
                Some(agent) => Content::Entries(agent, Arc::new(record.entries())),
                None => Content::State(objects::rollout_of(&name)?.to_owned(), Arc::new(record.state())),
            };
            Some((Arc::new(ObjectMeta { managed_fields: None, ..record.metadata }), content))
        };
        let mut reflector = Reflector::new(self.records.clone(), Select::All, read)
            .warning(UNAVAILABLE)
            .reporting_to(&self.status[1]);
        loop {
            let Ok(changes) = reflector.changed().await else { continue };
            let mut changed = Vec::new();
            {
                let stored = &mut *self.holds.stored.write();
                changes.into_iter().for_each(|change| apply(stored, change, &mut changed));
            }
            for (agent, key) in changed {
                let was_withheld = self.holds.withheld.lock().remove(&(agent.clone(), key.clone()));
                all.iter().for_each(|component| component.on_hold(&agent, &key, was_withheld));
            }
            self.send_withheld(all);
        }
    }

    /// Their rollout may be deleted or released before it has written their entries.
    fn send_withheld(&self, all: &Components) {
        let is_free = |(agent, key): &(AgentName, ResourceKey)| {
            let original = self.applications.store.get(key);
            original.is_none_or(|it| !matches!(self.holds.of(agent, key.kind, &it), Hold::Awaited))
        };
        let free: Vec<_> = self.holds.withheld.lock().extract_if(.., is_free).collect();
        for (agent, key) in &free {
            all.iter().for_each(|component| component.on_hold(agent, key, true));
        }
        self.holds.changed.notify_one();
    }

    /// Waits until the watch has reported these records, so that the next plan does not repeat their writes.
    pub(super) async fn until_seen<'a>(&self, written: impl Iterator<Item = &'a ObjectMeta>) {
        let deadline = Instant::now() + WATCH_TIMEOUT;
        let version = |metadata: &ObjectMeta| metadata.resource_version.as_deref().map_or(0, number);
        for written in written {
            let name = written.name.as_deref().unwrap_or_default();
            let is_seen = || {
                self.holds.stored.read().metadata.get(name).is_some_and(|it| version(it) >= version(written))
            };
            while !is_seen() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Adds the Applications whose clusters have to hear of the change to `changed`.
fn apply(
    stored: &mut Stored,
    change: Change<(Arc<ObjectMeta>, Content)>,
    changed: &mut Vec<(AgentName, ResourceKey)>,
) {
    let Change { name, old, new } = change;
    let (metadata, content) = match (new, old) {
        (Some((metadata, content)), _) => (Some(metadata), content),
        (None, Some((_, last))) => (None, last),
        (None, None) => return,
    };
    let holds_something = match &content {
        Content::Entries(_, entries) => entries.values().any(Entry::is_held),
        Content::State(_, state) => state.mode != Mode::Unstarted,
    };
    let is_kept = metadata.is_some() || holds_something;
    match metadata {
        Some(metadata) => _ = stored.metadata.insert(name, metadata),
        None if holds_something => {
            tracing::warn!(
                record = name,
                "a RolloutRecord is gone, and is written again; `tiphys rollout release` ends a hold"
            );
            stored.metadata.remove(&name);
        }
        None => _ = stored.metadata.remove(&name),
    }
    match content {
        Content::State(rollout, state) if is_kept => _ = stored.records.states.insert(rollout, state),
        Content::State(rollout, _) => _ = stored.records.states.remove(&rollout),
        Content::Entries(agent, entries) => {
            let old = stored.records.entries.remove(&agent).unwrap_or_default();
            let new = if is_kept { entries } else { Arc::default() };
            let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
            for key in keys
                .into_iter()
                .filter(|key| old.get(*key).map(Entry::mark) != new.get(*key).map(Entry::mark))
            {
                let (namespace, name) = key.split_once('/').unwrap_or_default();
                changed.push((agent.clone(), ResourceKey::new(Kind::Application, namespace, name)));
            }
            stored.records.entries.extend((!new.is_empty()).then_some((agent, new)));
        }
    }
}
