//! The steps that concern a team's ProgressiveRollout. People look at its status, and then name the change that they mean.

use std::time::Duration;

use anyhow::Context as _;
use kube::api::{DeleteParams, PostParams};
use tiphys_histories::history::Outcome;
use tiphys_histories::step::RolloutCommand;
use tiphys_rules::rollouts::report::{Report, Stage, WaveState};
use tokio::time::{sleep, timeout};

use super::super::manifests::{self, APPROVER, CANARY_WAVE};
use super::{LOOK_INTERVAL, Taken, Team};
use crate::installation::realm::ARGOCD;
use crate::installation::until_with_interval;
use crate::rollouts::rollouts;

/// People wait this long for a new rollout to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(40);
/// They wait this long for a rollout's status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

impl Team<'_> {
    pub(super) async fn steer_rollout(&self, command: RolloutCommand) -> anyhow::Result<Taken> {
        let head = self.intent.head.number;
        let revision = self.recorder.revision_of(head).context("the newest commit has no ID")?;
        let for_head = format!("--revision={revision} --timeout=20s");
        let report = self.rollout_report().await;
        let invocation = match command {
            RolloutCommand::Create => return Ok(self.create_rollout().await?.into()),
            RolloutCommand::Delete => return Ok(self.delete_rollout().await?.into()),
            RolloutCommand::Hotfix => {
                Some(Invocation::new("hotfix", format!("{for_head} --reason=incident --yes"), Some(head)))
            }
            RolloutCommand::Wait => Some(Invocation::new("wait", for_head, Some(head))),
            RolloutCommand::Approve => report.and_then(|report| self.approval(&report)),
            RolloutCommand::Propose => report.and_then(|report| proposal(&report)),
            RolloutCommand::Rollback => report.and_then(|report| self.rollback(&report)),
        };
        let Some(Invocation { verb, arguments, commit }) = invocation else {
            return Ok(Outcome::Skipped.into());
        };
        let line = format!("rollout {verb} {} {arguments}", self.recorder.team);
        Ok(Taken { outcome: self.fleet.tiphys(line.trim_end()).await?.outcome, commit })
    }

    /// Returns `None` if the principal is down, or knows no such rollout.
    pub(super) async fn rollout_report(&self) -> Option<Report> {
        let request =
            http::Request::get(format!("/api/rollouts/{}", self.recorder.team)).body(Vec::new()).ok()?;
        timeout(STATUS_TIMEOUT, self.fleet.operator_api.request(request)).await.ok()?.ok()
    }

    async fn create_rollout(&self) -> anyhow::Result<Outcome> {
        let rollout = manifests::rollout(&self.recorder.team, &self.intent.features);
        rollouts(&self.fleet.control.client(), ARGOCD).create(&PostParams::default(), &rollout).await?;
        let mut selected = self.intent.targets();
        selected.retain(|target| !self.intent.features.is_add_on(target.app));
        let is_ready = |report: Report| {
            report.state != Stage::Pending
                && report.problem.is_none()
                && report.applications >= selected.len()
        };
        let until_ready = async {
            while !self.rollout_report().await.is_some_and(is_ready) {
                sleep(LOOK_INTERVAL).await;
            }
        };
        Ok(match timeout(READY_TIMEOUT, until_ready).await {
            Ok(()) => Outcome::Done,
            Err(_) => Outcome::Failed("it is not ready".to_owned()),
        })
    }

    async fn delete_rollout(&self) -> anyhow::Result<Outcome> {
        // Without a release the clusters would stay pinned, so people try again while the principal is down.
        let line = format!("rollout release {} --yes", self.recorder.team);
        let release = async || self.fleet.tiphys(&line).await.is_ok_and(|exit| exit.outcome == Outcome::Done);
        until_with_interval("the release of the rollout", LOOK_INTERVAL, release).await?;
        rollouts(&self.fleet.control.client(), ARGOCD)
            .delete(&self.recorder.team, &DeleteParams::default())
            .await?;
        Ok(Outcome::Done)
    }

    fn approval(&self, report: &Report) -> Option<Invocation> {
        let number = report.change.as_ref()?.number;
        let arguments = format!("yes --as={APPROVER} --change={number} --wave={CANARY_WAVE}");
        needs_approval(report)
            .then(|| Invocation::new("vote", arguments, self.commit_of_change(report, number)))
    }

    fn rollback(&self, report: &Report) -> Option<Invocation> {
        let (arguments, restored) = match report.state {
            Stage::Progressing | Stage::Rejected => {
                (format!("--change={}", report.change.as_ref()?.number), report.accepted.change)
            }
            Stage::Accepted => {
                let earlier = *report.accepted.earlier.first()?;
                (format!("--to={earlier}"), earlier)
            }
            Stage::Pending | Stage::Idle | Stage::RolledBack | Stage::Released => return None,
        };
        Some(Invocation::new("rollback", arguments, self.commit_of_change(report, restored)))
    }

    fn commit_of_change(&self, report: &Report, number: u64) -> Option<u32> {
        let change = report.history.iter().find(|change| change.number == number)?;
        change.revisions.iter().filter_map(|revision| self.recorder.commit_of(revision)).max()
    }
}

/// A command line `tiphys rollout VERB NAME ARGUMENTS`, with the commit that it means.
struct Invocation {
    verb: &'static str,
    arguments: String,
    commit: Option<u32>,
}

impl Invocation {
    fn new(verb: &'static str, arguments: String, commit: Option<u32>) -> Self {
        Self { verb, arguments, commit }
    }
}

pub(super) fn needs_approval(report: &Report) -> bool {
    let open = report.waves.iter().filter(|wave| wave.state == WaveState::Open);
    open.flat_map(|wave| &wave.approvers).any(|approver| approver.approved_by.is_none())
}

/// Returns the `propose` that the status offers. A change in progress is replaced only if there is something newer.
fn proposal(report: &Report) -> Option<Invocation> {
    // The status does not offer to try a rejected commit again, which people do if they know that it is good.
    if matches!(report.state, Stage::Rejected | Stage::RolledBack) {
        return Some(Invocation::new(
            "propose",
            format!("--change={}", report.change.as_ref()?.number),
            None,
        ));
    }
    if report.state == Stage::Progressing && report.newer.is_none() {
        return None;
    }
    let start = format!("tiphys rollout propose {}", report.name);
    let arguments = report.remedies.iter().find_map(|remedy| remedy.command.strip_prefix(&start))?;
    Some(Invocation::new("propose", arguments.trim().to_owned(), None))
}
