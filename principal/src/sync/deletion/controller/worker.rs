//! The loop that does the tasks of the [schedule](super::schedule), and reports held copies to people.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use tiphys_admin::held_deletion::{CONFIG_MAP, LISTING};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_kube::client::api_message;
use tiphys_kube::reflector::Reflector;
use tiphys_model::object::ObjectExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::DeletionController;
use super::config_maps::{LoggedProblems, read_confirmed, read_listing};
use super::schedule::{LONGEST_DELAY, Outcome, RecordAccess, Task, WorkSchedule};
use crate::component::WaitingFor;
use crate::sync::deletion::ledger::rules::Counts;

/// How long a stopping principal waits for its last write of the record.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The numbers of held copies that were last reported.
#[derive(Default)]
struct Reported {
    in_metrics: Counts,
    in_warnings: Counts,
}

fn new_backoff() -> Backoff {
    Backoff::random(Schedule { max: LONGEST_DELAY, ..Schedule::default() })
}

impl DeletionController {
    /// Reads the decisions of earlier principals, and writes the record once. Retries while the API server is unavailable.
    ///
    /// The write notes since when the record is complete. If this process ended before its first write, the next one
    /// would hold all deletions of this time.
    pub(super) async fn load(&self, waiting_for: WaitingFor<'_>) {
        let mut warned = LoggedProblems::default();
        let mut backoff = new_backoff();
        let report = |error: &kube::Error| {
            waiting_for(&format!("cannot use the record of deletions: {}", api_message(error)));
        };

        while let Err(error) = self.store.load_record(&mut warned).await {
            report(&error);
            sleep(backoff.next_delay(Duration::ZERO)).await;
        }
        backoff.reset();
        while let Err(error) = self.store.exchange_record(&mut warned).await {
            report(&error);
            sleep(backoff.next_delay(Duration::ZERO)).await;
        }
    }

    /// Answers questions about missing originals, and deletes or holds copies, until cancelled. Then it tries once more to
    /// write the record of deletions.
    pub(super) async fn work(&self, cancel: CancellationToken) {
        // A restored API server has the held deletions of its backup, so they are published again after each relist.
        let mut confirmations = Reflector::one(self.store.maps(), CONFIG_MAP)
            .before_list(|| self.ledger.with(|state| state.rules.held.is_changed = true));
        let mut warned = LoggedProblems::default();
        let mut reported = Reported::default();
        let mut schedule = WorkSchedule::new(new_backoff(), new_backoff());

        let mut task = Task::Sleep;
        loop {
            let outcome = match task {
                Task::Sleep => {
                    let wake_at = schedule.wake_at(|| self.store.next_decision());
                    tokio::select! {
                        biased;
                        () = cancel.cancelled() => break,
                        state = confirmations.next_state() => {
                            // If the ConfigMap cannot be read, publishing fails for the same reason, and warns.
                            if let Ok(map) = state {
                                self.take_confirmations(&map.unwrap_or_default());
                            }
                        }
                        () = self.ledger.changed.notified() => {}
                        () = sleep_until(wake_at) => {}
                    }
                    Outcome::Woken
                }
                Task::Answer { must_write } => self.answer(must_write, &mut warned).await,
                Task::CarryOut => self.carry_out_released(),
                Task::Publish => self.publish(&mut warned, &mut reported).await,
            };
            task = schedule.step(outcome, Instant::now());
        }

        if self.ledger.state.lock().has_unwritten() {
            // If this fails, the next principal does not know the newest originals, and holds their deletions.
            let _ = timeout(LAST_WRITE_TIMEOUT, self.store.exchange_record(&mut warned)).await;
        }
    }

    /// Takes the confirmations from the ConfigMap of held deletions. If its list is missing, that is written again.
    fn take_confirmations(&self, map: &ConfigMap) {
        let lacks_listing = map.data.as_ref().is_none_or(|data| !data.contains_key(LISTING));
        let listing = read_listing(map);
        self.ledger.with(|state| {
            state.rules.set_confirmed(&read_confirmed(map), &listing.held);
            state.rules.held.compare_with(&listing);
            state.rules.held.is_changed |= lacks_listing;
        });
    }

    /// Answers the queued questions about copies, and decides about the deletions that are due. With `must_write`, the record is
    /// exchanged even if none is due. A failure of the API server is logged, and becomes part of the outcome.
    async fn answer(&self, must_write: bool, warned: &mut LoggedProblems) -> Outcome {
        let record = match self.answer_and_decide(must_write, warned).await {
            Ok(true) => RecordAccess::Usable,
            Ok(false) => RecordAccess::Forbidden,
            Err(error) => {
                warned.warn_once(&error, "the API server does not answer, so no copies are deleted");
                RecordAccess::Unavailable
            }
        };
        let has_unwritten = self.ledger.state.lock().has_unwritten();
        Outcome::Answered { record, has_unwritten }
    }

    /// Answers the queued questions, and decides about the deletions that are due. Returns false if the API server has finally
    /// refused the record, for lack of permission or another reason. Questions that fail are queued again.
    async fn answer_and_decide(
        &self,
        must_write: bool,
        warned: &mut LoggedProblems,
    ) -> Result<bool, kube::Error> {
        let questions = self.ledger.state.lock().rules.take_questions();
        if !questions.is_empty()
            && let Err(error) = self.answer_questions(&questions, warned).await
        {
            self.ledger.with(|state| state.rules.ask_again(questions));
            return Err(error);
        }
        // This needs the record, which many questions do not, so its failure must not keep them waiting.
        self.forget_ended_holds(warned).await?;

        // A copy may just have been held because of a former name of its cluster. That name has to be stored at once:
        // without it, the next principal would delete the copy.
        let must_store_names =
            !questions.is_empty() && self.ledger.state.lock().cluster_names.has_unwritten();
        if must_write || must_store_names || self.store.next_decision() <= Instant::now() {
            self.store.exchange_record(warned).await
        } else {
            Ok(true)
        }
    }

    /// Forgets the holds that another principal has ended while it served their agents. If the record cannot be read, the next call
    /// tries again.
    async fn forget_ended_holds(&self, warned: &mut LoggedProblems) -> Result<(), kube::Error> {
        let returned = self.ledger.with(|state| state.returned.clone());
        if returned.is_empty() {
            return Ok(());
        }
        self.store.exchange_record(warned).await?;
        self.ledger.with(|state| {
            state.returned.retain(|agent| !returned.contains(agent));
            state.rules.forget_ended(&returned);
        });
        Ok(())
    }

    /// Carries out the deletions that have passed the limit or that a person has confirmed, and announces the newly held copies.
    fn carry_out_released(&self) -> Outcome {
        self.release_confirmed();
        let released = self.ledger.with(|state| state.rules.take_released());
        for deletion in released {
            self.carry_out(deletion);
        }
        self.announce_newly_held();
        Outcome::CarriedOut
    }

    /// Writes the list of held deletions to its ConfigMap if it has changed, and then updates the metrics and warnings about
    /// them.
    async fn publish(&self, warned: &mut LoggedProblems, reported: &mut Reported) -> Outcome {
        let Ok(published) = self.store.publish_held(warned).await else { return Outcome::PublishFailed };
        if let Some(counts) = published {
            self.report_held(counts, reported);
        }
        Outcome::Published
    }

    /// Logs each copy that was held since the last call, and shows that in Argo CD. If the agent must have the original
    /// again by now, the copy is queued for a new decision.
    fn announce_newly_held(&self) {
        let newly_held = self.ledger.with(|state| std::mem::take(&mut state.rules.held.news));
        for ((agent, key), reason) in newly_held {
            tracing::info!(%agent, %key, %reason, "a copy is kept and not deleted");
            self.update_notice(&key);

            // While this was decided, the original may have come back, and the agent may have acknowledged it. Then
            // only a new question ends the hold.
            let Some(known_agent) = self.inventory.agents().get(&agent) else {
                self.release_if_restored(&(agent, key));
                continue;
            };
            let Some(original) = self.inventory.original_for(&known_agent, &key) else { continue };
            let is_rightly_held = reason.is_decision() && original.is_deleting();
            if !is_rightly_held {
                self.ledger.ask_about_seen(&agent, &original, key.kind);
            }
        }
    }

    /// Updates the metrics of held copies. Warns about each agent and reason, and again when their number has doubled.
    fn report_held(&self, counts: Counts, reported: &mut Reported) {
        if counts == reported.in_metrics {
            return;
        }
        self.metrics.set_held_deletions(&counts);

        reported.in_warnings.retain(|about, _| counts.contains_key(about));
        for ((agent, reason), count) in &counts {
            let before = reported.in_warnings.get(&(agent.clone(), *reason));
            if before.is_some_and(|before| before * 2 > *count) {
                continue;
            }
            reported.in_warnings.insert((agent.clone(), *reason), *count);
            let message = format!("{count} resources of agent {agent} are not deleted: {}", reason.message());
            tracing::warn!(%agent, %reason, count, "copies are not deleted: {}", reason.message());
            self.inventory.agents().recent_errors.record(Some(agent), &message);
            self.inventory.agents().event_recorder.deletions_held(agent, &message);
        }
        reported.in_metrics = counts;
    }
}
