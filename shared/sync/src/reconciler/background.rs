//! The reconciler's background task, which reverts local changes and retries writes that have failed.

use std::time::Duration;

use tiphys_core::process::work_queue::Progress;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::ResourceKey;
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::mirror::Desired;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Cause, Reconciler};
use crate::backend::Error;

/// Number of resources that are reconciled concurrently.
const WORKERS: usize = 8;
/// Delay before a queued resource is tried again. It doubles as long as the API server refuses the resource, but not while the
/// API server is unavailable or a pause holds the write back.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Reconciler {
    /// Queues wanted resources that are missing, and unwanted ones that exist. Such changes are missed while no watch runs, or
    /// come from a restored backup. Also queues the resources that the API server has refused.
    fn mark_missed(&self) {
        let missed: Vec<(ResourceKey, Cause)> = {
            let mirror = self.mirror.lock();
            let cause = |(key, wanted): (&ResourceKey, &Desired)| {
                let is_there = self.stores.of(key.kind).get(key).is_some();
                let cause = match wanted {
                    Desired::Present(_) if !is_there => Cause::Missing(Instant::now()),
                    Desired::Absent(_) if is_there => Cause::Changed,
                    // The CRD of this kind may have changed.
                    Desired::Present(_) if mirror.refusal(key).is_some() => Cause::Unwritten,
                    _ => return None,
                };
                Some((key.clone(), cause))
            };
            mirror.all().filter_map(cause).collect()
        };
        for (key, cause) in missed {
            self.queue.enqueue_if_absent(key, cause);
        }
    }

    /// Returns true if the API server has refused the desired state in a way that no retry can change.
    fn is_refused_for_good(&self, key: &ResourceKey) -> bool {
        self.mirror.lock().refusal(key).is_some_and(|refusal| refusal.is_final)
    }

    /// Reconciles resources in the background until cancelled: those that `mark` has queued, and those that a new list shows to
    /// differ.
    ///
    /// Failures are retried, except for final refusals. If others keep changing a resource, further reverts are delayed.
    ///
    /// - `is_ours` returns false for resources that are left to another process.
    /// - `on_mended` is called after each write that has changed a resource, unless it changed the resource's owner.
    /// - `on_refusal` is called once for each reason why the API server refuses a resource, and with `None` when it accepts
    ///   the resource again.
    pub async fn run(
        &self,
        cancel: CancellationToken,
        is_ours: impl Fn(&ResourceKey, &Cause) -> bool,
        on_mended: impl Fn(&ResourceKey, &Cause, &WriteResult),
        on_refusal: impl Fn(&ResourceKey, Option<&str>),
    ) {
        // The futures below move these references, not the functions.
        let is_ours = &is_ours;
        let on_mended = &on_mended;
        let on_refusal = &on_refusal;
        let work = |key: ResourceKey, cause: Cause| async move {
            if let Some(progress) = self.reason_to_skip(&key, &cause, is_ours) {
                return progress;
            }
            let has_had_copy = self.mirror.lock().has_had_copy(&key);
            let outcome = self.reconcile(&key).await;
            let cause = match (&outcome, cause) {
                // A later cause has taken the place of the deletion in the queue.
                (Ok(WriteResult::Created(copy)), Cause::Changed | Cause::Unwritten) if has_had_copy => {
                    Cause::Deleted(copy.origin_uid())
                }
                (_, cause) => cause,
            };
            self.report_outcome(&key, &cause, outcome, on_mended, on_refusal)
        };
        let retry_altered = |key: ResourceKey, ()| async move {
            if !is_ours(&key, &Cause::Unwritten) || self.is_held_by_pause(&key) {
                return Progress::Failed;
            }
            self.retry_owners_state(&key, on_mended).await
        };
        tokio::select! {
            biased;
            () = self.follow_relists() => {}
            () = self.altered.run(1, RETRY_DELAY, cancel.clone(), retry_altered) => {}
            () = self.queue.run(WORKERS, RETRY_DELAY, cancel, work) => {}
        }
    }

    fn is_held_by_pause(&self, key: &ResourceKey) -> bool {
        key.kind.info().is_held_by_pauses && self.is_paused()
    }

    /// Returns `None` if a queued resource is to be reconciled now. Otherwise returns `Early` if it has to wait, or `Done` if it
    /// is to be dropped from the queue.
    fn reason_to_skip(
        &self,
        key: &ResourceKey,
        cause: &Cause,
        is_ours: impl Fn(&ResourceKey, &Cause) -> bool,
    ) -> Option<Progress> {
        if matches!(cause, Cause::Missing(since) if since.elapsed() < self.rules.missing_delay) {
            return Some(Progress::Early);
        }
        if !is_ours(key, cause) {
            return Some(Progress::Done);
        }
        if self.is_held_by_pause(key) {
            return Some(Progress::Early);
        }
        // A local change does not make the API server accept the state that it refused.
        if *cause == Cause::Changed && self.is_refused_for_good(key) {
            return Some(Progress::Done);
        }
        if self.limiter.is_limited(key, Instant::now()) {
            tracing::warn!(%key, "somebody keeps changing this resource; further reverts are delayed");
            return Some(Progress::Early);
        }
        None
    }

    /// Records and reports the outcome of a write in the background, and tells the queue whether to try again.
    fn report_outcome(
        &self,
        key: &ResourceKey,
        cause: &Cause,
        outcome: Result<WriteResult, Error>,
        on_mended: impl Fn(&ResourceKey, &Cause, &WriteResult),
        on_refusal: impl Fn(&ResourceKey, Option<&str>),
    ) -> Progress {
        match outcome {
            Ok(done) => {
                let was_refused = self.mirror.lock().end_refusal(key);
                if !matches!(done, WriteResult::Unchanged | WriteResult::ChangedOwner) {
                    self.limiter.record(key.clone(), Instant::now());
                    on_mended(key, cause, &done);
                }
                if was_refused {
                    on_refusal(key, None);
                }
                Progress::Done
            }
            Err(error) if error.is_unavailable() => {
                tracing::warn!(%key, %error, "cannot restore a resource as its owner wants it; trying again");
                Progress::Early
            }
            Err(error) => {
                if self.note_refusal(key, &error) {
                    tracing::warn!(%key, %error, "the API server refuses a resource as its owner wants it");
                    on_refusal(key, Some(&error.to_string()));
                } else if self.mirror.lock().get(key).is_none() {
                    // An object that is not a copy is written only for its sync windows.
                    tracing::warn!(%key, %error, "cannot change the sync windows for a pause");
                }
                if error.is_transient() { Progress::Failed } else { Progress::Done }
            }
        }
    }

    /// Writes the owner's state of a copy that the API server has altered, in case its CRD or policy has changed. Returns
    /// `Failed` if the API server still alters it, so that it is tried again later.
    async fn retry_owners_state(
        &self,
        key: &ResourceKey,
        on_mended: &impl Fn(&ResourceKey, &Cause, &WriteResult),
    ) -> Progress {
        if !self.mirror.lock().restore_owners(key) {
            return Progress::Done;
        }
        match self.reconcile(key).await {
            Ok(done @ (WriteResult::Created(_) | WriteResult::Updated { .. })) => {
                on_mended(key, &Cause::Unwritten, &done);
            }
            Ok(_) => {}
            Err(_) => self.mark(key.clone(), Cause::Unwritten),
        }
        let is_still_altered = self.mirror.lock().alteration(key).is_some();
        if is_still_altered { Progress::Failed } else { Progress::Done }
    }

    /// After each new list of the stores, queues the resources that may have changed unnoticed. Never returns.
    async fn follow_relists(&self) {
        loop {
            self.stores.relisted.notified().await;
            self.mark_missed();
            // The CRDs of altered copies may have changed.
            let altered = self.mirror.lock().altered();
            for key in altered {
                self.altered.enqueue_now(key, ());
            }
        }
    }
}
