//! Problems that keep the principal from serving agents while the embedded API server is up.

use std::path::Path;

use tiphys_core::process::options::Problems;
use tiphys_core::process::readiness::{Condition, Readiness};

use super::kubeconfig;
use crate::output;

/// Reports why the principal of an embedded control plane cannot serve agents yet, such as an unusable Secret: on the terminal,
/// in the log and at `/readyz`, each time the problems change.
pub(crate) struct ErrorReporter {
    condition: Condition,
    kubeconfig: String,
    reported: Problems,
}

impl ErrorReporter {
    pub(crate) fn new(folder: &Path, readiness: &Readiness) -> Self {
        let condition = readiness.condition("principal", "its Secrets are being read");
        let kubeconfig = kubeconfig(folder).display().to_string();
        Self { condition, kubeconfig, reported: Problems::default() }
    }

    /// Reports the problems, unless they are the same as at the last call.
    pub(crate) fn report(&mut self, problems: Problems) {
        if problems == self.reported {
            return;
        }
        let texts: Vec<&str> = problems.0.iter().map(|problem| problem.message.as_str()).collect();
        self.condition.not_ready(texts.join("; "));
        for problem in &problems.0 {
            tracing::error!(error = problem.message, remedy = problem.remedy, "agents are not served yet");
        }
        output::tell("error: ", &format!("agents are not served yet: {problems}"));
        output::say(&format!(
            "The control plane's API server is running: use kubectl --kubeconfig {}. Agents are served as soon as this is fixed.",
            self.kubeconfig
        ));
        self.reported = problems;
    }
}
