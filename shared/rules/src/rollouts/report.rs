//! A rollout as the operator API, the commands and the web page show it.
//!
//! Commands also read the reports of earlier releases, so new fields have defaults.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use tiphys_model::AgentName;

use crate::pinning::is_named;
use crate::rollouts::record::{Decision, Unchanged};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Report {
    pub name: String,
    pub state: Stage,
    /// Why no change can begin or go on. If this is set, the rollout's condition `Ready` is false.
    pub problem: Option<Problem>,
    /// The risks in the setup of a rollout that do not stop it, each with its remedy.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The change in progress, or else the last one.
    pub change: Option<Change>,
    /// Why the change in progress does not go on, or why the next one has not begun. It is unset if the newest change has ended,
    /// and no other will begin by itself.
    pub waiting_for: Option<String>,
    /// True if the clusters of the open wave agree with the change, which now waits only for that wave's approvers.
    #[serde(default)]
    pub is_approval_due: bool,
    /// The waves in their order. Clusters that no wave selects follow in a last wave without a name.
    pub waves: Vec<Wave>,
    /// Number of Applications that the rollout pins.
    pub applications: usize,
    /// Number of pinned Applications that the rollout no longer selects. They stay as they are until they are released.
    pub unselected: usize,
    /// Describes a commit or edit that is newer than the change, and says why it waits.
    #[serde(default)]
    pub newer: Option<String>,
    /// The newer revisions that a user's no blocks until somebody proposes them.
    #[serde(default)]
    pub blocked: Vec<String>,
    /// The commands with which a user can move the rollout on.
    #[serde(default)]
    pub remedies: Vec<Remedy>,
    /// How the clusters fare with the newest accepted change.
    #[serde(default)]
    pub accepted: Accepted,
    /// The last changes, the newest first. The list includes the one in progress.
    #[serde(default)]
    pub history: Vec<PastChange>,
    /// The last revisions that have not become changes, because their manifests were the same.
    #[serde(default)]
    pub unchanged: Vec<Unchanged>,
}

/// A command that a user can give now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Remedy {
    /// The effect of the command, in words that can follow "to", such as `approve`.
    pub purpose: String,
    /// The command line, which names its change.
    pub command: String,
}

/// The clusters that run the newest accepted change, and those that have yet to get it. Clusters that are offline with it, or
/// have a newer change, are not counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Accepted {
    /// The number of the change, or 0 for the specs from before the first accepted change in the history.
    pub change: u64,
    /// The accepted revisions of the Applications. A very long list is cut off.
    pub revisions: Vec<String>,
    /// The exact revisions that may be meant for further Applications, because those of one chart or repository name different
    /// ones, as when staging is ahead of production.
    #[serde(default)]
    pub partial: Vec<String>,
    /// Number of clusters that are healthy with the change.
    pub healthy: usize,
    /// Number of clusters that have been given the change, and are neither healthy nor broken yet.
    pub pending: usize,
    /// The clusters on which the change is broken.
    pub broken: Vec<Broken>,
    /// Number of clusters that have not been given the change.
    pub late: usize,
    /// Why latecomers that are connected and not paused do not get the change.
    pub waiting_for: Option<String>,
    /// The numbers of the earlier changes to which the rollout can go back, the newest first.
    pub earlier: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Broken {
    pub agent: AgentName,
    pub reason: String,
}

/// One change in the history of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PastChange {
    pub number: u64,
    pub summary: String,
    /// The exact revisions that the change deploys.
    pub revisions: Vec<String>,
    /// The change is progressing, accepted, rejected or rolled back.
    pub state: Stage,
    /// When the change was captured, if that is recorded.
    pub began: Option<Timestamp>,
    /// When the change has reached its state. It is unset while the change is in progress.
    pub ended: Option<Timestamp>,
    /// Why the change was rejected.
    pub reason: Option<String>,
    /// The approvals and overrides of its waves.
    pub approvals: Vec<Approval>,
    /// The user's no, or rollback, that has ended the change.
    pub veto: Option<Decision>,
    /// The user's decision that has made the change a hotfix.
    pub hotfix: Option<Decision>,
}

/// A user's yes in one wave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Approval {
    pub wave: String,
    /// The approver for which the user has voted. It is unset if the user has overridden the wave.
    pub approver: Option<String>,
    pub user: String,
    /// When the user has voted, if that is recorded.
    pub time: Option<Timestamp>,
}

impl Report {
    /// Returns true if each cluster of the first wave is paused or offline, so that none can find a new commit.
    pub(crate) fn lacks_scout(&self) -> bool {
        self.waves.first().is_some_and(|wave| wave.clusters.iter().all(|it| it.is_paused || it.is_offline))
    }

    /// Returns the cluster that has to be resumed for a new commit to be found, if there is one.
    pub fn paused_scout(&self) -> Option<&AgentName> {
        let paused = self.waves.first()?.clusters.iter().filter(|cluster| cluster.is_paused);
        let best = paused.min_by_key(|cluster| (cluster.is_offline, !cluster.is_scout))?;
        self.lacks_scout().then_some(&best.agent)
    }

    /// Returns the state of the change that deploys a commit, digest or version, or `None` if the rollout has not seen that
    /// revision. The rollout never sees a commit that another one follows before a scout looks.
    pub fn state_of(&self, revision: &str) -> Option<Stage> {
        let is_among = |revisions: &[String]| revisions.iter().any(|it| is_named(it, revision));
        if is_among(&self.accepted.revisions) && !self.is_partial(revision) {
            return Some(Stage::Accepted);
        }
        if let Some(change) = self.change_with(revision) {
            return Some(change.state);
        }
        let is_baseline = |it: &Unchanged| it.change == 0 && is_named(&it.revision, revision);
        self.unchanged.iter().any(is_baseline).then_some(Stage::Accepted)
    }

    /// Returns the change that decides about a revision: an accepted one that has the revision or its manifests, or else the
    /// newest such one. For a partial revision, it is always the newest.
    pub fn change_with(&self, revision: &str) -> Option<&PastChange> {
        let has_it = |change: &&PastChange| {
            let same = self.unchanged.iter().filter(|it| it.change == change.number).map(|it| &it.revision);
            change.revisions.iter().chain(same).any(|it| is_named(it, revision))
        };
        let mut changes = self.history.iter().filter(has_it);
        if self.is_partial(revision) {
            return changes.next();
        }
        changes.min_by_key(|change| change.state != Stage::Accepted)
    }

    /// Returns true if a revision is among [`Accepted::partial`].
    pub fn is_partial(&self, revision: &str) -> bool {
        self.accepted.partial.iter().any(|it| is_named(it, revision))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Stage {
    /// The rollout has never been ready, and pins no Applications.
    Pending,
    /// The rollout pins its Applications, and has not seen a change yet.
    Idle,
    Progressing,
    Accepted,
    Rejected,
    RolledBack,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The reason in one word, as in the rollout's condition `Ready`.
    pub reason: String,
    /// The cause and its remedy.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    pub number: u64,
    /// A summary of the revisions before and after the change.
    pub summary: String,
    /// When the open wave was opened, or the change ended.
    pub since: Timestamp,
    /// The name of the open wave, or of the wave in which the change was rejected.
    pub wave: Option<String>,
    /// The ID of the open wave's proposal. A vote that names it cannot count for another proposal.
    pub proposal: Option<String>,
    /// The percentage of all clusters that vote yes. It is only displayed, and decides nothing.
    pub strength: usize,
    /// Why the change was rejected.
    pub reason: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Wave {
    pub name: String,
    pub state: WaveState,
    /// How many of the clusters that this wave asks must vote yes.
    pub quorum: usize,
    pub approvers: Vec<Approver>,
    /// The user who has passed the wave by hand, without the votes of its clusters.
    pub overridden_by: Option<String>,
    pub clusters: Vec<Cluster>,
    /// True if the wave has passed without votes, because all its clusters were offline.
    #[serde(default)]
    pub is_passed_over: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WaveState {
    /// The wave has not been opened for this change.
    Closed,
    Open,
    Passed,
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Approver {
    pub name: String,
    /// The user who has voted yes for this approver.
    pub approved_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    pub agent: AgentName,
    /// The cluster's vote, which is unset if it is not asked. A healthy cluster votes `wait` until its soak time is over.
    pub vote: Option<Vote>,
    /// The reason for the vote. Without a vote, it says why the cluster is not asked, is late, is not healthy, or is not back
    /// after a rollback.
    pub reason: String,
    /// The revisions that the cluster is given.
    pub revision: String,
    /// True if the cluster is a scout: it follows the branches, so that the rollout notices new commits. During a change, it
    /// does so only for a moment at a time.
    pub is_scout: bool,
    /// True if a pause keeps new pins from the cluster.
    #[serde(default)]
    pub is_paused: bool,
    /// True if the cluster is disconnected, or its application controller is stalled.
    #[serde(default)]
    pub is_offline: bool,
}

/// A vote on a change. A cluster votes no if one of its Applications does, and yes only if all of them do.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Vote {
    Yes,
    Wait,
    No,
}

impl Wave {
    pub fn count(&self, vote: Vote) -> usize {
        self.clusters.iter().filter(|cluster| cluster.vote == Some(vote)).count()
    }
}
