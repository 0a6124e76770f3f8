//! The problems that the checks of `validate` find, each with its remedy.

use jiff::Timestamp;
use serde::Serialize;
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

use super::check::Check;
use super::snapshot::Facts;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Severity {
    /// Something does not work.
    Error,
    /// Something will fail soon, or may not work as intended.
    Warning,
}

/// A problem and its remedy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) check: Check,
    pub(super) severity: Severity,
    /// The side that has the problem: `control plane` or `agent`.
    pub(super) side: &'static str,
    /// The problem, including the name of the object.
    pub(super) what: String,
    pub(super) remedy: String,
}

/// Collects the findings about one side, which is the control plane or an agent's cluster.
pub(super) struct Findings<'a> {
    pub(super) side: &'static str,
    /// The state of the cluster that is being checked.
    pub(super) facts: &'a Facts,
    pub(super) now: Timestamp,
    pub(super) all: Vec<Finding>,
}

impl Findings<'_> {
    pub(super) fn error(&mut self, check: Check, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(Severity::Error, check, what.into(), remedy.into());
    }

    pub(super) fn warn(&mut self, check: Check, what: impl Into<String>, remedy: impl Into<String>) {
        self.add(Severity::Warning, check, what.into(), remedy.into());
    }

    fn add(&mut self, severity: Severity, check: Check, what: String, remedy: String) {
        self.all.push(Finding { check, severity, side: self.side, what, remedy });
    }
}

/// The Applications that share one problem: their number, and the first of them as an example for the message.
#[derive(Default)]
pub(super) struct Affected {
    pub(super) count: usize,
    pub(super) example: String,
}

impl Affected {
    pub(super) fn add(&mut self, application: &Object) {
        if self.count == 0 {
            self.example = format!("{}/{}", application.namespace(), application.name());
        }
        self.count += 1;
    }
}
