//! The record of one scenario: what was done, and what was seen. Times count from the start of the script, and the setup has zero.

use std::fmt::{self, Display};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::script::Features;
use crate::step::{Operation, Step, Target};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct History {
    /// Where the script has come from: a seed and a number, or a file.
    pub origin: String,
    pub features: Features,
    /// The actions in the order in which they began.
    pub actions: Vec<Action>,
    /// The observations in the order of their times.
    pub observations: Vec<Observation>,
    /// Remarks for a person, with their times. The checker does not read them.
    #[serde(default)]
    pub notes: Vec<(Duration, String)>,
    pub end: Duration,
}

/// A step that was taken. A fault lasts from `began` to `ended`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Action {
    pub step: Step,
    pub began: Duration,
    pub ended: Duration,
    pub outcome: Outcome,
    /// The commit that the step has made, asked for, approved or gone back to.
    pub commit: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command has exited with 0.
    Done,
    /// The command has failed or timed out with this message.
    Failed(String),
    /// No command was given, because there was nothing to approve, for example.
    Skipped,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Observation {
    pub at: Duration,
    pub target: Target,
    pub fact: Fact,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// The Deployment on the cluster has changed to this, or is gone.
    Runs(Option<Workload>),
    ClaimCreated,
    ClaimDeleted,
    /// The Application on the cluster has got an operation.
    SyncArrived(SyncRequest),
    /// The Application on the cluster has got a request for a refresh.
    RefreshArrived,
    RefreshDone,
    /// The hook of a sync has begun, and does not end.
    HookHangs,
    /// A hook has ended, or is deleted.
    HookEnded,
    /// The Application at the control plane shows another result of a sync.
    ResultShown(SyncResult),
    /// `tiphys apps` has shown the Application.
    Listed(Row),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub version: Version,
    pub is_healthy: bool,
}

/// The numbers of the commit and of the spec's edit from which a workload was rendered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub commit: u32,
    pub edit: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The commit, if the operation names one.
    pub commit: Option<u32>,
    /// True if a controller has requested it, and not a person.
    pub is_automated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncResult {
    pub phase: String,
    /// The time as Argo CD writes it. All processes share one clock, so these texts have the order of their times.
    pub finished_at: String,
    /// The ID of a sync that was requested at the control plane.
    pub id: Option<String>,
    /// True for the principal's failure of a sync that the cluster has not confirmed.
    pub is_unconfirmed: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    pub sync: String,
    pub health: String,
    pub commit: Option<u32>,
    #[serde(default)]
    pub is_problem: bool,
    /// All explanations that the row has.
    pub message: String,
}

impl Action {
    /// Returns false if no command was given, or Argo CD has refused a termination. Other commands can fail after their effect.
    pub fn may_have_effect(&self) -> bool {
        match self.outcome {
            Outcome::Done => true,
            Outcome::Failed(_) => !matches!(self.step, Step::On(Operation::Terminate, _)),
            Outcome::Skipped => false,
        }
    }
}

impl Version {
    /// Returns true if neither the commit nor the edit is older than that of `other`.
    pub(crate) fn includes(self, other: Self) -> bool {
        self.commit >= other.commit && self.edit >= other.edit
    }
}

impl Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}", self.commit)?;
        if self.edit > 0 {
            write!(f, "+edit{}", self.edit)?;
        }
        Ok(())
    }
}

impl Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.version, if self.is_healthy { "" } else { " (unhealthy)" })
    }
}

/// Describes a workload or a version that may be missing.
pub(crate) fn or_nothing(value: Option<impl Display>) -> String {
    value.map_or_else(|| "nothing".to_owned(), |value| value.to_string())
}
