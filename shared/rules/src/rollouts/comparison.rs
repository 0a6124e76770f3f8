//! The planner's questions about rendered manifests, and their answers.
//!
//! The planner renders nothing. Each plan lists the questions that it depends on, and the next snapshot brings the answers that
//! the control plane's repo-server has given meanwhile.

use std::collections::HashMap;

use tiphys_model::AgentName;

use crate::pinning::Spec;

/// Asks whether two specs of one Application have the same manifests. Both have exact revisions, so an answer stays true.
/// Neither of them rests on a cluster's word alone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    pub agent: AgentName,
    /// The `NAMESPACE/NAME` of the original, which has the project and the destination cluster for both specs.
    pub application: String,
    pub old: Spec,
    pub new: Spec,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComparisonResult {
    Same,
    Different,
    /// One of the specs could not be rendered, or they differ only in fields that any commit changes. The planner takes that
    /// for a change, but not for one that ends a user's no.
    Unknown,
}

/// The answers that the planner can use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Comparisons {
    /// The principal has no repo-server, so every answer is unknown.
    #[default]
    NotConfigured,
    /// The answers so far. The planner waits for a few minutes for those that are missing.
    Answered(HashMap<Question, ComparisonResult>),
}

impl Comparisons {
    /// Returns the answer to a question, or `None` if it is still to come.
    pub(crate) fn answer(&self, question: &Question) -> Option<ComparisonResult> {
        match self {
            Self::NotConfigured => Some(ComparisonResult::Unknown),
            Self::Answered(answers) => answers.get(question).copied(),
        }
    }
}
