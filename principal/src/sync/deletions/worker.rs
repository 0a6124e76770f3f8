//! The task that answers questions about copies, and deletes or holds them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use kube::core::Request;
use tiphys_admin::held_deletion::{CONFIG_MAP, LISTING, Reason};
use tiphys_core::model::argocd::annotation::{self, ELSEWHERE, WITHDRAWN};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Counted;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey, SourceUid};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_kube::client::api_message;
use tiphys_kube::kinds;
use tiphys_kube::lists::{Identity, list_fields};
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::mirror::Deletion;
use tiphys_sync::reconciler::Cause as ReconcileCause;
use tiphys_sync::session::pump::Outgoing;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Deletions;
use super::config_maps::{LoggedProblems, read_confirmed, read_listing};
use super::decisions::{Blocker, CopyDecision, place};
use crate::component::WaitingFor;
use crate::sync::keys;
use crate::sync::outbound::put;
use crate::sync::removals::rules::{Cause, CopyId, Counts, Place, Question, Removal};

/// Longest pause before a failed request to the API server is repeated.
const LONGEST_DELAY: Duration = Duration::from_secs(60);
/// Longest time for the last write when the principal stops.
const LAST_WRITE: Duration = Duration::from_secs(1);
/// Delay before new originals are recorded, so that they are written together.
const WRITE_DELAY: Duration = Duration::from_millis(500);

/// Numbers of held copies as they were last reported.
#[derive(Default)]
struct Reported {
    counts: Counts,
    /// The numbers that were logged last.
    logged: Counts,
}

/// Time of the next attempt after a failed request to the API server.
struct Retry {
    at: Option<Instant>,
    backoff: Backoff,
}

impl Retry {
    fn new() -> Self {
        Self { at: None, backoff: Backoff::random(Schedule { max: LONGEST_DELAY, ..Schedule::default() }) }
    }

    fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at <= Instant::now())
    }

    fn record<T>(&mut self, done: Result<T, kube::Error>) -> Option<T> {
        self.at = match &done {
            Ok(_) => {
                self.backoff.reset();
                None
            }
            Err(_) => Some(Instant::now() + self.backoff.next_delay(Duration::ZERO)),
        };
        done.ok()
    }

    async fn wait(&self) {
        if let Some(at) = self.at {
            sleep_until(at).await;
        }
    }
}

impl Deletions {
    /// Reads what earlier principals have decided, and records that this one began: if it ended before its first write, the
    /// next one would hold the deletions of this time. Retries while the API server is unavailable.
    pub(super) async fn load(&self, waiting_for: WaitingFor<'_>) {
        let (mut warned, mut retry) = (LoggedProblems::default(), Retry::new());
        let report = |error: &kube::Error| {
            waiting_for(&format!("cannot use the record of deletions: {}", api_message(error)))
        };
        while retry.record(self.store.load_record(&mut warned).await.inspect_err(report)).is_none() {
            retry.wait().await;
        }
        while retry.record(self.store.exchange_record(&mut warned).await.inspect_err(report)).is_none() {
            retry.wait().await;
        }
    }

    /// Answers questions about missing originals, and deletes or holds copies, until cancelled.
    pub(super) async fn work(&self, cancel: CancellationToken) {
        let removals = &self.removals;
        let mut confirmations = Reflector::one(self.store.maps(), CONFIG_MAP);
        let (mut warned, mut reported) = (LoggedProblems::default(), Reported::default());
        let (mut answers, mut list) = (Retry::new(), Retry::new());
        // When new originals are recorded.
        let mut write_at: Option<Instant> = None;
        loop {
            let next = || write_at.into_iter().fold(self.store.next_decision(), Instant::min);
            let due = list.at.into_iter().fold(answers.at.unwrap_or_else(next), Instant::min);
            tokio::select! {
                biased;
                () = cancel.cancelled() => break,
                // Writing the list fails for the same reason, and that is a warning.
                map = confirmations.next_state() => map.into_iter().for_each(|map| self.take_confirmations(&map.unwrap_or_default())),
                () = removals.changed.notified() => {}
                () = tokio::time::sleep_until(due) => {}
            }
            if answers.is_due() {
                let must_write = write_at.take_if(|at| *at <= Instant::now()).is_some();
                let answered = self.answer(must_write, &mut warned).await;
                if let Err(error) = &answered {
                    warned.warn_once(error, "the API server does not answer, so no copies are deleted");
                }
                let is_written = answers.record(answered);
                if removals.state.lock().has_unwritten() {
                    // This principal may not write the record, or there are newer originals.
                    let delay = if is_written == Some(false) { LONGEST_DELAY } else { WRITE_DELAY };
                    write_at.get_or_insert_with(|| Instant::now() + delay);
                }
            }
            self.confirm_deletions();
            let released = removals.with(|state| state.rules.take_released());
            released.into_iter().for_each(|removal| self.carry_out(removal));
            self.log_held();
            if list.is_due()
                && let Some(Some(counts)) = list.record(self.store.publish_held(&mut warned).await)
            {
                self.report_held(counts, &mut reported);
            }
        }
        // Save the latest originals for the next principal.
        if removals.state.lock().has_unwritten() {
            _ = tokio::time::timeout(LAST_WRITE, self.store.exchange_record(&mut warned)).await;
        }
    }

    fn take_confirmations(&self, map: &ConfigMap) {
        self.removals.with(|state| {
            state.rules.set_confirmed(&read_confirmed(map), &read_listing(map).held);
            state.rules.held.is_changed |= map.data.as_ref().is_none_or(|data| !data.contains_key(LISTING));
        });
    }

    /// Answers the questions, and decides about deletions that are due. Returns false if the record cannot be written.
    async fn answer(&self, must_write: bool, warned: &mut LoggedProblems) -> Result<bool, kube::Error> {
        let questions = self.removals.state.lock().rules.take_questions();
        if !questions.is_empty()
            && let Err(error) = self.answer_questions(&questions, warned).await
        {
            self.removals.with(|state| state.rules.ask_again(questions));
            return Err(error);
        }
        // A copy may be listed now because of a former name of its cluster. Without that name, the next principal would delete it.
        let needs_names = !questions.is_empty() && self.removals.state.lock().cluster_names.has_unwritten();
        if must_write || needs_names || self.store.next_decision() <= Instant::now() {
            self.store.exchange_record(warned).await
        } else {
            Ok(true)
        }
    }

    /// If the API server fails, the caller repeats all questions: answering twice does no harm.
    async fn answer_questions(
        &self,
        questions: &BTreeMap<CopyId, Question>,
        warned: &mut LoggedProblems,
    ) -> Result<(), kube::Error> {
        let asked: BTreeSet<Kind> = questions.keys().map(|(_, key)| key.kind).collect();
        let present = self.originals_by_uid(&asked);
        let is_any_missing = questions.values().any(|question| !present.contains_key(&question.uid));
        let mut unselected = BTreeSet::new();
        if is_any_missing {
            // Other principals may have seen the originals.
            self.store.exchange_record(warned).await?;
        }
        if self.is_selective && is_any_missing {
            for kind in asked.iter().filter(|kind| !kind.is_optional()) {
                unselected.extend(self.list_uids(*kind).await?);
            }
        }
        // Agents do not wait until this principal has read an optional kind, so its store may be unread or behind.
        let mut existing = BTreeMap::new();
        for kind in asked
            .iter()
            .filter(|kind| is_any_missing && kind.is_optional() && self.inventory.stores.is_known(**kind))
        {
            match self.list_uids(*kind).await {
                Ok(uids) => _ = existing.insert(*kind, uids),
                // Comparisons ask again.
                Err(error) => {
                    warned.warn_once(&error, "fleet maps cannot be listed, so their copies are not deleted")
                }
            }
        }
        // Some may have changed meanwhile, and nobody asks about them again.
        let originals = self.originals_by_uid(&asked);
        // Applications come first: what they need is kept with them.
        for (copy, question) in questions.iter().rev() {
            let (name, key) = copy;
            let original = originals.get(&question.uid);
            if original.is_none() && self.inventory.stores.of(key.kind).has_unreadable(&question.uid) {
                continue;
            }
            if key.kind.is_optional() {
                let is_gone = || existing.get(&key.kind).is_some_and(|uids| !uids.contains(&question.uid));
                let is_served = self.inventory.agents.get(name).is_some_and(|agent| agent.gets(key.kind));
                if !is_served || (original.is_none() && !is_gone()) {
                    continue;
                }
            }
            let Some(agent) = self.inventory.agents.get(name) else {
                // It has not connected since this process started. The deletion is decided now, with the others.
                let cause = match original {
                    Some(original) if original.is_deleting() => Cause::OriginalDeleting,
                    None if self.removals.knows(&question.uid) => Cause::OriginalDeleted,
                    _ => continue,
                };
                let removal = Removal {
                    copy: copy.clone(),
                    uid: question.uid.clone(),
                    cause,
                    budget: self.budget(key.kind, cause, original, question),
                    leaf: None,
                };
                self.removals.with(|state| state.rules.request(removal, clock::now()));
                continue;
            };
            // Another original has taken the name, and will replace the copy at the agent.
            if self.inventory.original_for(&agent, key).is_some_and(|next| next.origin_uid() != question.uid)
            {
                continue;
            }
            let answer = match original {
                Some(original) => self.decide_about_copy(&agent, key, original, question.leaf.as_ref()),
                None if unselected.contains(&question.uid) => CopyDecision::Keep(Reason::NotSelected),
                None if self.removals.knows(&question.uid) => {
                    self.decide_about_deleted(&agent, key, &question.uid)
                }
                None => CopyDecision::Keep(Reason::UnknownOriginal),
            };
            let Question { uid, leaf, is_seen, .. } = question.clone();
            let hold = |leaf, reason| {
                let (copy, uid) = (copy.clone(), uid.clone());
                self.removals.with(|state| state.rules.held.add(copy, uid, leaf, reason, clock::now()));
            };
            match answer {
                CopyDecision::Send(original) => self.outbound.send(&agent, key.kind, &original, false),
                // The agent refuses it with the number of its keys, which are then decided about.
                CopyDecision::Delete(cause) if key.kind.info().counted == Counted::Keys => {
                    let removal = Removal { copy: copy.clone(), uid: uid.clone(), cause, budget: None, leaf };
                    if !self.removals.with(|state| state.rules.join_held(&removal, clock::now())) {
                        self.carry_out(removal);
                    }
                }
                CopyDecision::Delete(cause) => {
                    let removal = Removal {
                        copy: copy.clone(),
                        uid: uid.clone(),
                        cause,
                        budget: self.budget(key.kind, cause, original, question),
                        leaf: leaf.clone(),
                    };
                    match self.blocker(&agent, &removal, original, is_seen) {
                        None => self.removals.with(|state| state.rules.request(removal, clock::now())),
                        Some(Blocker::Temporary) => {
                            self.removals.with(|state| state.rules.defer(copy.clone(), question.clone()));
                        }
                        Some(Blocker::OldAgent) => hold(leaf, Reason::OldAgent),
                    }
                }
                CopyDecision::Keep(reason) => hold(leaf, reason),
                CopyDecision::SendClosed(project) => {
                    let closed = self.inventory.leaf(
                        key.kind,
                        &project,
                        self.inventory.spec_digest(&agent, key.kind, &project),
                    );
                    if question.leaf.as_ref() != Some(&closed) {
                        put(&agent, key.kind, &project, false);
                    }
                    hold(Some(closed), Reason::InUse);
                }
            }
        }
        Ok(())
    }

    /// The UIDs of the originals that the API server has, whatever the label selector is.
    async fn list_uids(&self, kind: Kind) -> Result<BTreeSet<SourceUid>, kube::Error> {
        let namespace =
            (!kind.info().is_in_all_namespaces).then_some(kind.namespace(&self.inventory.mapping.namespace));
        let (label_selector, field_selector) = kinds::selectors(kind, None);
        let selection = ListParams { label_selector, field_selector, ..ListParams::default() };
        let api = kinds::api(&self.store.client, kind, namespace);
        let all: Vec<Identity> = match list_fields(&api, selection, Request::list_metadata).await {
            // The CRD was deleted, with all resources.
            Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
            listed => listed?.0,
        };
        Ok(all.into_iter().filter_map(|object| object.metadata.uid).map(SourceUid).collect())
    }

    fn originals_by_uid(&self, kinds: &BTreeSet<Kind>) -> HashMap<SourceUid, Arc<Object>> {
        let mut originals = HashMap::new();
        for kind in kinds {
            let objects = self.inventory.stores.of(*kind).all().into_iter();
            let own = objects.filter(|object| !self.inventory.is_mirror(*kind, object));
            let own = own.map(|object| self.inventory.as_restricted(*kind, &object));
            originals.extend(own.map(|object| (object.origin_uid(), object)));
        }
        originals
    }

    /// Logs copies that are held since the last call.
    fn log_held(&self) {
        let news = self.removals.with(|state| std::mem::take(&mut state.rules.held.news));
        for ((agent, key), reason) in news {
            tracing::info!(%agent, %key, %reason, "a copy is kept and not deleted");
            self.show_in_argocd(&agent, &key);
            // The original may have come back, and the agent may have acknowledged it, while this was decided.
            let belonging =
                self.inventory.agents.get(&agent).and_then(|agent| self.inventory.original_for(&agent, &key));
            if let Some(original) =
                belonging.filter(|original| !reason.is_decision() || !original.is_deleting())
            {
                self.removals.ask_about_seen(&agent, &original, key.kind);
            }
        }
    }

    fn confirm_deletions(&self) {
        let confirmed = self.removals.state.lock().rules.confirmed();
        if confirmed.is_empty() {
            return;
        }
        let divided = self.removals.state.lock().rules.with_unconfirmed_copies();
        for (copy, held) in confirmed {
            let place = place(&self.inventory.agents, &copy.0);
            if place == Place::Elsewhere {
                continue;
            }
            let (agent, key) = &copy;
            tracing::info!(%agent, %key, reason = %held.reason, "the deletion of a copy was confirmed");
            let original = self
                .inventory
                .stores
                .of(key.kind)
                .get(key)
                .filter(|original| original.origin_uid() == held.uid);
            let cause = match original {
                _ if place.has_original(key.kind) || held.reason == Reason::OtherMode => {
                    Cause::AtControlPlane
                }
                // For all other reasons, people were told that the workload stays.
                Some(original)
                    if key.kind == Kind::Application
                        && original.is_deleting()
                        && (held.reason.is_decision() || held.reason == Reason::OldAgent) =>
                {
                    Cause::OriginalDeleting
                }
                None if held.reason.is_decision() => Cause::OriginalDeleted,
                _ => Cause::Released,
            };
            let is_for_all = !divided.contains(&held.uid);
            let removal = Removal { copy, uid: held.uid, cause, budget: None, leaf: None };
            self.removals.with(|state| state.rules.release_confirmed(removal, is_for_all));
        }
    }

    /// Sends the deletion to the agent, or deletes the copy at the control plane.
    fn carry_out(&self, removal: Removal) {
        let Removal { copy: (name, key), uid, cause, .. } = removal;
        if cause == Cause::AtControlPlane {
            self.inventory.reconciler.mirror.lock().accept_deletion(&key, Deletion::keeping_workload(uid));
            return self.inventory.reconciler.mark(key, ReconcileCause::Unwritten);
        }
        self.show_in_argocd(&name, &key);
        let Some(agent) = self.inventory.agents.get(&name) else { return };
        if let Cause::MapDeleted(keys) | Cause::KeysRemoved(keys) = cause {
            keys::allow_key_removal(&agent, &key, &uid, keys);
        }
        // The decision was about a change, or the map is back.
        if key.kind.info().counted == Counted::Keys
            && let Some(original) = self.inventory.original_for(&agent, &key)
        {
            return put(&agent, key.kind, &original, false);
        }
        match cause {
            Cause::OriginalDeleting => {
                let original = self
                    .inventory
                    .stores
                    .of(key.kind)
                    .get(&key)
                    .filter(|original| original.origin_uid() == uid);
                // If the original is gone by now, its own event asks about the copy.
                if let Some(original) = original {
                    put(&agent, key.kind, &original, false);
                }
            }
            Cause::OriginalDeleted | Cause::MapDeleted(_) | Cause::Released | Cause::Moved => {
                let mut last = Object::new(&key.name, &kinds::api_resource(key.kind));
                last.metadata.namespace = Some(key.namespace.clone());
                last.metadata.uid = Some(uid.0);
                if cause == Cause::OriginalDeleted && self.is_project_needed(&agent, &key) {
                    return self.removals.ask_about_seen(&agent.name, &last, key.kind);
                }
                if matches!(cause, Cause::Released | Cause::Moved) {
                    let is_elsewhere = cause == Cause::Moved || self.is_elsewhere(&name, &key);
                    last.annotate(annotation::RELEASED, if is_elsewhere { ELSEWHERE } else { WITHDRAWN });
                }
                agent.outbox.fill(|outbox| {
                    // Skipped if an original with this key now belongs to the agent: its own event is newer. Confirmed
                    // deletions are not skipped, because their originals are not sent to the agent.
                    if self.inventory.original_for(&agent, &key).is_none() {
                        outbox.remove(key, Outgoing::Object(Arc::new(last)));
                    }
                });
            }
            Cause::AtControlPlane | Cause::KeysRemoved(_) => {}
        }
    }

    /// True if another cluster than this agent's has the Application now. A renamed agent has the same one.
    fn is_elsewhere(&self, agent: &AgentName, key: &ResourceKey) -> bool {
        let original = self.inventory.stores.of(key.kind).get(key);
        let next = original.and_then(|original| self.inventory.mapping.owner_of_original(&original));
        // A mistyped destination belongs to no agent.
        let registry = &self.destinations.registry;
        let next = next.filter(|next| registry.is_known(next));
        let cluster = |agent: &AgentName| registry.cluster(agent);
        next.is_some_and(|next| {
            next != *agent && (cluster(&next).is_none() || cluster(&next) != cluster(agent))
        })
    }

    /// Updates the metrics, and warns if an agent has more held copies.
    fn report_held(&self, counts: Counts, reported: &mut Reported) {
        if counts == reported.counts {
            return;
        }
        self.metrics.set_held_deletions(&counts);
        // Warn again only when the number has doubled.
        reported.logged.retain(|about, _| counts.contains_key(about));
        for ((agent, reason), count) in &counts {
            let before = reported.logged.get(&(agent.clone(), *reason));
            if before.is_some_and(|before| before * 2 > *count) {
                continue;
            }
            reported.logged.insert((agent.clone(), *reason), *count);
            let what = format!("{count} resources of agent {agent} are not deleted: {}", reason.message());
            tracing::warn!(%agent, %reason, count, "copies are not deleted: {}", reason.message());
            self.inventory.agents.recent_errors.record(Some(agent), &what);
            self.inventory.agents.event_recorder.deletions_held(agent, &what);
        }
        reported.counts = counts;
    }
}
