//! Deployments that go on in a cluster during a pause. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::project_of;
use tiphys_core::model::object::ObjectExt as _;

use super::windows::{forbids_manual_syncs, is_stopped};
use super::{Command, Record};
use crate::protocol::operations;

/// Start of Argo CD's message in an operation that waits for a sync window.
const BLOCKED: &str = "Sync operation blocked by sync window";
/// Longest name or text, in bytes.
const MAX_NAME: usize = 253;

/// The reasons for which a cluster does not stand still.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Unfinished {
    /// AppProjects that Applications use, or any before a shutdown, that lack the sync windows.
    pub open_projects: Vec<String>,
    /// Applications with a sync that goes on.
    pub syncs: Vec<String>,
}

impl Unfinished {
    /// Most names in each list.
    pub const MAX: usize = 10;

    /// Looks at a cluster during `pauses`. `sees_all`: an AppProject that is not among `projects` does not exist.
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
        let projects: BTreeMap<&str, &Object> = projects.iter().map(|it| (it.name(), &**it)).collect();
        let mut used: BTreeSet<&str> =
            applications.iter().map(|application| project_of(application)).collect();
        // After a shutdown, no agent is there to close a project that comes into use.
        if pauses.iter().any(|pause| pause.command == Command::Shutdown) {
            used.extend(projects.keys());
        }
        let is_open = |name: &&str| projects.get(name).map_or(!sees_all, |it| !is_stopped(it, pauses));
        let goes_on = |application: &&Arc<Object>| {
            let project = projects.get(project_of(application));
            let allows_manual = project.is_none_or(|it| !forbids_manual_syncs(&it.data["spec"]));
            is_syncing(application, allows_manual && !is_strict)
        };
        let syncs = applications.iter().filter(goes_on).map(|application| application.name());
        Self::of(used.into_iter().filter(is_open), syncs)
    }

    /// With the first names of each list.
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

/// True unless Argo CD has ended the Application's sync, or will apply nothing more of it during a pause.
pub fn is_syncing(application: &Object, allows_manual: bool) -> bool {
    let operation = &application.data["operation"];
    if operation.is_null() || operation["sync"]["dryRun"] == true {
        return false;
    }
    let awaits_retry = application.at(&["status", "operationState", "finishedAt"]).is_some();
    match operations::phase(application) {
        Some("Terminating") => false,
        _ if allows_manual && operation["initiatedBy"]["automated"] != true => true,
        Some("Running") => !is_blocked(application) && !awaits_retry,
        // The state is that of the last operation.
        _ => true,
    }
}

/// True if Argo CD has said that the Application's sync waits for a window. It changes the message only after the sync's
/// next step, so the window may be open since.
pub fn is_blocked(application: &Object) -> bool {
    let message = || application.at(&["status", "operationState", "message"]).and_then(Value::as_str);
    operations::phase(application) == Some("Running")
        && message().is_some_and(|message| message.starts_with(BLOCKED))
}

/// A name or text from an agent, fit for one line of a report.
pub fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_NAME)].replace(char::is_control, "")
}

/// A pause that an agent keeps although the log lacks it.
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
    /// A pause that an agent has reported, without parts of any length.
    #[must_use]
    pub fn shortened(&self) -> Self {
        let [name, reason, updated_by] =
            [&self.name, &self.reason, &self.updated_by].map(|text| shortened(text));
        let Self { version, depth, until, strict, keep_ready, .. } = *self;
        let plain = Self::new(self.command, self.timestamp);
        Self { version, name, reason, updated_by, depth, until, strict, keep_ready, ..plain }
    }
}

/// A pause in force, as scripts get it.
#[derive(Debug, Serialize, schemars::JsonSchema)]
pub struct ListedPause {
    #[serde(flatten)]
    pub pause: Record,
    /// The agents that follow it, if the log lacks it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub agents: Vec<String>,
}

impl ListedPause {
    /// The pauses of the log, and then those that only agents know.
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
    /// Its pauses in force that the log lacks: lost ones, and its own, which have the version 0.
    pub agent_pauses: Vec<Record>,
    /// A label selector may hide Applications from it, or it is dormant and has not stopped Argo CD.
    pub may_deploy: bool,
    /// Why it cannot use its cluster's API server, while it is connected.
    pub cluster_problem: Option<String>,
}
