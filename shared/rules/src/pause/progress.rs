//! Deployments that go on in a cluster during a pause. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tiphys_model::Object;
use tiphys_model::argocd::{Application, OperationPhase, ProjectSpec, project_of};
use tiphys_model::object::ObjectExt as _;

use super::windows::{forbids_manual_syncs, is_stopped};
use super::{Command, Record};

/// Start of Argo CD's message in an operation that waits for a sync window.
const BLOCKED: &str = "Sync operation blocked by sync window";
/// Maximum length in bytes of a name or text that an agent reports.
const MAX_NAME: usize = 253;

/// The AppProjects and syncs that a pause has not stopped on a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Unfinished {
    /// The AppProjects that lack the pause's sync windows. Only those that Applications use count, except before a shutdown.
    pub open_projects: Vec<String>,
    /// The Applications with a sync that can still change the cluster.
    pub syncs: Vec<String>,
}

impl Unfinished {
    /// Maximum number of names in each list.
    pub const MAX: usize = 10;

    /// Finds the AppProjects of a cluster that lack the sync windows of `pauses`, and the Applications whose syncs go on. The
    /// result is empty if none of the pauses is meant to stop Argo CD.
    ///
    /// `sees_all` means that `projects` is complete. Otherwise an AppProject that is not among them may exist, and counts
    /// as open.
    pub fn find(
        applications: &[Arc<Object>],
        projects: &[Arc<Object>],
        sees_all: bool,
        pauses: &[Record],
    ) -> Self {
        if pauses.iter().all(|pause| pause.window().is_none()) {
            return Self::default();
        }
        let is_strict = pauses.iter().any(|pause| pause.strict && pause.window().is_some());
        let projects: BTreeMap<&str, &Object> =
            projects.iter().map(|project| (project.name(), &**project)).collect();
        let mut used: BTreeSet<&str> =
            applications.iter().map(|application| project_of(application)).collect();
        // After a shutdown, no agent is there to close a project that comes into use.
        if pauses.iter().any(|pause| pause.command == Command::Shutdown) {
            used.extend(projects.keys());
        }
        let is_open = |name: &&str| match projects.get(name) {
            Some(project) => !is_stopped(project, pauses),
            None => !sees_all,
        };
        let goes_on = |application: &&Arc<Object>| {
            let project = projects.get(project_of(application));
            let allows_manual =
                project.is_none_or(|project| !forbids_manual_syncs(ProjectSpec::of(project).json()));
            is_syncing(application, allows_manual && !is_strict)
        };
        let syncs = applications.iter().filter(goes_on).map(|application| application.name());
        Self::of(used.into_iter().filter(is_open), syncs)
    }

    /// Builds the lists from the first [`Self::MAX`] names of each, and shortens long names.
    pub fn of<T: AsRef<str>>(
        open_projects: impl IntoIterator<Item = T>,
        syncs: impl IntoIterator<Item = T>,
    ) -> Self {
        let name = |name: T| shortened(name.as_ref());
        Self {
            open_projects: open_projects.into_iter().take(Self::MAX).map(name).collect(),
            syncs: syncs.into_iter().take(Self::MAX).map(name).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.open_projects.is_empty() && self.syncs.is_empty()
    }
}

/// Returns true if the Application has a sync that can still change the cluster during a pause. `allows_manual` means that
/// the sync windows let manual syncs through.
pub fn is_syncing(application: &Object, allows_manual: bool) -> bool {
    let view = Application::of(application);
    let Some(operation) = view.operation() else { return false };
    if operation.sync().is_dry_run() {
        return false;
    }
    let awaits_retry = view.operation_finished_at().is_some();
    match view.operation_phase() {
        Some(OperationPhase::Terminating) => false,
        _ if allows_manual && !operation.is_automated() => true,
        Some(OperationPhase::Running) => !is_blocked(application) && !awaits_retry,
        // The phase is that of the previous operation: Argo CD has yet to start this one.
        _ => true,
    }
}

/// Returns true if Argo CD has reported that the Application's sync waits for a sync window. Argo CD changes this message
/// only after the sync's next step, so the window may have opened since.
pub fn is_blocked(application: &Object) -> bool {
    let application = Application::of(application);
    application.operation_phase() == Some(OperationPhase::Running)
        && application.operation_message().starts_with(BLOCKED)
}

/// Shortens a name or text from an agent and removes its control characters, so that it fits on one line of a report.
pub fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_NAME)].replace(char::is_control, "")
}

/// A pause that an agent follows although the log lacks it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Unlogged {
    pub version: u64,
    pub name: String,
}

impl From<&Record> for Unlogged {
    fn from(pause: &Record) -> Self {
        Self { version: pause.version, name: shortened(&pause.name) }
    }
}

impl Record {
    /// Returns a pause that an agent has reported in a form of bounded size: texts are shortened, and selector, schedule and
    /// the fields of other commands are dropped.
    #[must_use]
    pub fn shortened(&self) -> Self {
        Self {
            version: self.version,
            name: shortened(&self.name),
            reason: shortened(&self.reason),
            updated_by: shortened(&self.updated_by),
            depth: self.depth,
            until: self.until,
            strict: self.strict,
            keep_ready: self.keep_ready,
            ..Self::new(self.command, self.timestamp)
        }
    }
}

/// A pause that is in force, in the form in which it is listed for scripts.
#[derive(Debug, Serialize, schemars::JsonSchema)]
pub struct ListedPause {
    #[serde(flatten)]
    pub pause: Record,
    /// If the log lacks the pause, the agents that follow it nevertheless.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agents: Vec<String>,
}

impl ListedPause {
    /// Lists the pauses of the log, followed by those that only agents know, each with the agents that report it.
    pub fn all<'a>(
        logged: Vec<Record>,
        agents: impl IntoIterator<Item = (&'a str, &'a Details)>,
    ) -> Vec<Self> {
        let mut of_agents = BTreeMap::new();
        for (agent, details) in agents {
            for pause in &details.agent_pauses {
                let listed = of_agents.entry((pause.version, pause.timestamp, &pause.name, &pause.reason));
                let new = || Self { pause: pause.clone(), agents: Vec::new() };
                listed.or_insert_with(new).agents.push(agent.to_owned());
            }
        }
        let logged = logged.into_iter().map(|pause| Self { pause, agents: Vec::new() });
        logged.chain(of_agents.into_values()).collect()
    }
}

/// The facts that operators need about an agent besides its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Details {
    #[serde(flatten)]
    pub unfinished: Unfinished,
    pub unlogged_pauses: Vec<Unlogged>,
    /// The pauses in force at the agent that the log lacks. Some were lost from the log; those with the version 0 were set at
    /// the agent itself.
    pub agent_pauses: Vec<Record>,
    /// True if the cluster may still deploy: a label selector may hide Applications from the agent, the agent is dormant and
    /// has not stopped Argo CD, or it is only a candidate.
    pub may_deploy: bool,
    /// Why the connected agent cannot use its cluster's API server or, on a machine without Kubernetes, its runner.
    pub cluster_problem: Option<String>,
    /// Why the connected agent takes its cluster's application controller for stalled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stall: Option<String>,
    /// By how many seconds the connected agent's clock is ahead of the principal's. It is absent if the two agree.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_offset_seconds: Option<i64>,
}
