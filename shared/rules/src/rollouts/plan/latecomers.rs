//! Gives the accepted change to the clusters that have missed it: those that were offline or paused, and those in no wave.
//!
//! A latecomer gets the change as a trial, and keeps it for good when it has voted yes. If the no votes would have rejected the
//! change, no further latecomer gets it. The change stays accepted then, because a cluster that returns after weeks must not roll
//! the whole fleet back. Only a user does that.

use super::Planner;
use super::members::Cluster;
use super::poll::{Observations, Role};
use crate::readiness::evidence::Standing;
use crate::rollouts::policy::Policy;
use crate::rollouts::record::Phase;

fn is_catching_up(cluster: &Cluster<'_>) -> bool {
    cluster.held.iter().any(|held| held.entry.is_catching_up())
}

impl Planner<'_> {
    pub(super) fn serve_latecomers(&mut self, policy: &Policy, observations: &Observations) {
        if let Some(change) = self.state.change.as_ref().filter(|change| change.phase == Phase::Accepted) {
            self.take_hotfix(change);
        }
        if self.held().all(|held| held.entry.late.is_none()) {
            self.next.halt = None;
            return;
        }
        if let Some(doubt) = self.doubt(observations) {
            self.notes.latecomers_wait_for = Some(doubt.to_owned());
            return;
        }

        let poll = self.poll_accepted(observations);
        let rejection = self.rejection(&poll);
        let admission = self.admit(&poll, None);
        let is_halted = self.state.halt.is_some();
        self.notes.latecomers_wait_for = match &self.state.halt {
            Some(reason) => Some(format!("latecomers have rejected it: {reason}")),
            None => admission.limit.map(|limit| self.explain(&poll, limit)),
        };

        for (cluster, role) in self.clusters.iter_mut().zip(&poll.roles).filter(|(it, _)| is_catching_up(it))
        {
            let standing = match role {
                Role::Voting(verdict) => verdict.standing,
                Role::Outside | Role::Due | Role::Offline { .. } => Standing::Waiting,
            };
            if standing == Standing::Failed && !is_halted && self.next.halt.is_none() {
                self.next.halt.clone_from(&rejection);
            }
            for held in cluster.held.iter_mut().filter(|held| held.entry.is_catching_up()) {
                if standing == Standing::Proven {
                    held.entry.catch_up();
                } else if is_halted && policy.rolls_back {
                    held.entry.withdraw();
                }
            }
        }
        if is_halted {
            return;
        }
        for index in admission.clusters {
            for held in &mut self.clusters[index].held {
                // The open change may have admitted the cluster in the same plan.
                if held.entry.next.as_ref().is_none_or(|next| !next.is_given)
                    && let Some(late) = held.entry.late.clone()
                {
                    held.entry.step_to(late);
                }
            }
        }
    }
}
