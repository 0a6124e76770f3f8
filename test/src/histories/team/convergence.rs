//! The end of a scenario: the team repairs its workloads, approves everything, and waits for the wanted version.
//!
//! It does only what its way of deploying always needs. A hotfix, a release or a needless sync would hide a cluster that is stuck.

use std::time::Duration;

use tiphys_histories::checker::lagging;
use tiphys_histories::history::Fact;
use tiphys_histories::intent::RolloutState;
use tiphys_histories::script::Feature;
use tiphys_histories::step::{Notice, Operation, RolloutCommand, Step, Target};
use tokio::time::sleep;

use super::rollout::needs_approval;
use super::{LOOK_INTERVAL, POLL_INTERVAL, Team};

/// The clusters are watched for at least this long after the last step, because an agent that returns can still do harm.
const AFTERMATH: Duration = Duration::from_secs(40);
/// The team gives up if no workload has changed for this long. That is more than an agent's longest backoff and a scout's replacement.
const STUCK_AFTER: Duration = Duration::from_secs(100);
/// It also gives up after this time, in case a workload changes for ever.
const TIMEOUT: Duration = Duration::from_mins(5);

impl Team<'_> {
    pub(in crate::histories) async fn converge(&mut self) -> anyhow::Result<()> {
        self.recorder.note("the script has ended, and the team repairs, approves and waits");
        for step in self.intent.repairs() {
            self.take(step).await?;
        }
        let began = self.recorder.clock.now();
        let mut polled = began;
        loop {
            let history = self.recorder.history();
            let now = history.end;
            let last_change = history.observations.iter().rfind(|it| matches!(it.fact, Fact::Runs(_)));
            let changed = last_change.map_or(began, |observation| observation.at.max(began));
            let lagging = lagging(&history);
            let has_converged = lagging.is_empty() && now > began + AFTERMATH;
            if has_converged || now > changed + STUCK_AFTER || now > began + TIMEOUT {
                return Ok(());
            }
            if !lagging.is_empty() {
                self.approve_and_sync(&lagging).await?;
                if now > polled.max(changed) + POLL_INTERVAL {
                    polled = now;
                    self.let_newest_commit_in().await?;
                }
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn approve_and_sync(&mut self, lagging: &[Target]) -> anyhow::Result<()> {
        if self.intent.rollout == RolloutState::Exists
            && self.rollout_report().await.is_some_and(|it| needs_approval(&it))
        {
            self.take(Step::Rollout(RolloutCommand::Approve)).await?;
        }
        // The status of such a rollout asks for that.
        let may_miss_pins =
            self.intent.features.has(Feature::RollingSync) && self.intent.rollout == RolloutState::Exists;
        if !self.syncs_by_hand() && !may_miss_pins {
            return Ok(());
        }
        for &target in lagging {
            let application = self.application(target).await?;
            if application["status"]["sync"]["status"] == "OutOfSync" && application["operation"].is_null() {
                self.take(Step::On(Operation::Sync, target)).await?;
            }
        }
        Ok(())
    }

    async fn let_newest_commit_in(&mut self) -> anyhow::Result<()> {
        self.take(Step::Refresh(Notice::Poll)).await?;
        // For a rollout, the webhook stands for the look that a pinned scout takes every three minutes. A RollingSync needs one,
        // because `shouldRequeueForApplication` of Argo CD 3.4 ignores a new commit for an Application that is OutOfSync already.
        let has_rollout = self.intent.rollout == RolloutState::Exists;
        if has_rollout || self.intent.features.has(Feature::RollingSync) {
            self.take(Step::Refresh(Notice::Webhook)).await?;
        }
        if has_rollout && self.may_need_proposal() {
            self.take(Step::Rollout(RolloutCommand::Propose)).await?;
        }
        Ok(())
    }

    /// A rollout has to get past broken commits by itself. It needs a person after a rollback, and if a good change has failed.
    fn may_need_proposal(&self) -> bool {
        use Operation::{Crash, FailHook, RestoreImage, Rollback, Terminate};
        let is_cause = |step| {
            matches!(
                step,
                Step::Rollout(RolloutCommand::Rollback)
                    | Step::On(Crash | FailHook | RestoreImage | Rollback | Terminate, _)
            )
        };
        self.recorder.history().actions.iter().any(|action| action.may_have_effect() && is_cause(action.step))
    }
}
