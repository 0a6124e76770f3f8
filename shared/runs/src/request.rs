//! Checks the requests of operators before they are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Not;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tiphys_model::selector::Selector;
use tiphys_model::{AgentName, value};

use super::{CommandRequest, Name};

/// Maximum number of agents in a run. Their outcomes have to fit into a ConfigMap.
pub const MAX_AGENTS: usize = 4000;
/// Maximum size of a [`CommandRequest`], in bytes of JSON.
pub const MAX_ORDER: usize = 8 << 10;
/// The longest time for which a run may wait for disconnected or paused agents.
pub(super) const MAX_QUEUE: Duration = Duration::from_hours(7 * 24);
/// Maximum number of agents that run a command at once, if the request has no `max_parallel`.
const DEFAULT_MAX_PARALLEL: u32 = 50;

/// The body of `POST /api/runs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    /// The ID of the run. A repeated request with the same ID returns the same run. By default, the ID is random.
    pub id: Option<Name>,
    /// Name of the command file; optional with `session`.
    pub command: Option<Name>,
    /// Values of the command's parameters, by name.
    pub parameters: BTreeMap<String, String>,
    /// The words that replace `{args}`; in a session, the program and its arguments.
    pub args: Vec<String>,
    /// Run on these agents.
    pub agents: Vec<AgentName>,
    /// Run on the agents whose cluster Secrets match this label selector.
    pub selector: Option<String>,
    /// Run on all agents.
    pub all: bool,
    /// Disconnected and paused agents can start within this time, up to `7d`.
    pub queue_for: Option<String>,
    /// Maximum number of agents that run it concurrently; 50 if not given.
    pub max_parallel: Option<u32>,
    /// No more agents start after this number of failures.
    pub stop_after: Option<u32>,
    /// A shorter timeout than that of the command file, such as `30s`.
    pub timeout: Option<String>,
    /// Why the command is run. This text appears in the audit log and in the list of runs.
    pub reason: String,
    /// Allocate a terminal with this width and height.
    pub terminal: Option<[u16; 2]>,
    /// The command waits for input, which the caller sends to each agent.
    #[serde(skip_serializing_if = "Not::not")]
    pub stdin: bool,
    /// Run in the session of this name.
    pub session: Option<Name>,
    /// Dry run: only ask the runners whether they would start it.
    pub check: bool,
}

/// The body of `POST /api/runs/ID/again`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Again {
    /// The ID of the new run. By default, it is derived from the ID of the first run.
    pub id: Option<Name>,
    /// Also run the command again on the agents where it has failed, or where its outcome is unknown.
    pub failed: bool,
    /// Leave out the agents where the command was refused or cancelled.
    #[serde(skip_serializing_if = "Not::not")]
    pub missed: bool,
    /// Disconnected and paused agents can start within this time; as in the first run if not given.
    pub queue_for: Option<String>,
    /// Dry run: only ask the runners whether they would start it.
    pub check: bool,
}

/// How the user has selected the agents of a run: by their names, by a label selector for their cluster Secrets, or all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Selection {
    Agents(BTreeSet<AgentName>),
    Selector(String),
    All,
}

/// A [`Request`] that has been validated, with its defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The command that each selected agent's runner is asked to start.
    pub order: CommandRequest,
    pub selection: Selection,
    /// For how long after the run's creation disconnected and paused agents can still start. With 0, the run does not wait for
    /// them.
    pub queue_seconds: u64,
    pub max_parallel: u32,
    /// No more agents start once the command has failed, or has an unknown outcome, on this many. Running ones go on. With
    /// `None`, failures do not stop the run.
    pub stop_after: Option<u32>,
}

/// Parses a duration such as `30s` or `7d`. Any number but 0 needs a unit, because `--queue-for 3` is more likely to mean days
/// than seconds.
pub fn length(text: &str) -> Result<Duration, String> {
    if text.parse::<f64>().is_ok_and(|number| number != 0.0) {
        return Err(format!("{text} has no unit; write {text}s, {text}m, {text}h or {text}d"));
    }
    value::duration(text).map_err(|mistake| mistake.to_string())
}

pub(super) fn queue_seconds(text: &str) -> Result<u64, String> {
    match length(text).map_err(|mistake| format!("queue_for: {mistake}"))? {
        length if length > MAX_QUEUE => Err("queue_for: at most 7d".to_owned()),
        length => Ok(length.as_secs()),
    }
}

impl Request {
    /// Validates the request, and returns the plan of its run.
    ///
    /// # Errors
    /// The mistake, with its remedy.
    pub fn plan(&self) -> Result<Plan, String> {
        let timeout = self.timeout.as_deref().map(length).transpose();
        let timeout = timeout.map_err(|mistake| format!("timeout: {mistake}"))?;
        if timeout.is_some_and(|timeout| timeout.as_secs() == 0) {
            return Err("timeout: at least 1s".to_owned());
        }
        if self.max_parallel == Some(0) || self.stop_after == Some(0) {
            return Err("max_parallel and stop_after must be at least 1".to_owned());
        }
        let order = CommandRequest {
            command: self.command.clone().ok_or("no command is given; `tiphys run --list` shows them")?,
            parameters: self.parameters.clone(),
            args: self.args.clone(),
            timeout_seconds: timeout.map(|timeout| timeout.as_secs()),
            terminal: self.terminal,
            stdin: self.stdin && self.terminal.is_none(),
            session: self.session.clone(),
            reason: self.reason.clone(),
        };
        if serde_json::to_vec(&order).map_err(|error| error.to_string())?.len() > MAX_ORDER {
            return Err(
                "parameters, arguments and reason have more than 8 KiB; put the rest into the command's file"
                    .to_owned(),
            );
        }
        let selection = self.selection()?;
        if order.terminal.is_some() && !matches!(&selection, Selection::Agents(agents) if agents.len() == 1) {
            return Err("a terminal needs exactly one agent".to_owned());
        }
        Ok(Plan {
            order,
            selection,
            queue_seconds: self.queue_for.as_deref().map_or(Ok(0), queue_seconds)?,
            max_parallel: self.max_parallel.unwrap_or(DEFAULT_MAX_PARALLEL),
            stop_after: self.stop_after,
        })
    }

    /// Returns how the agents are selected, without looking them up. Exactly one of `agents`, `selector` and `all` must be given.
    fn selection(&self) -> Result<Selection, String> {
        match (self.agents.as_slice(), &self.selector, self.all) {
            ([], None, false) => Err("no agent is chosen; give agents, a selector or all".to_owned()),
            ([], None, true) => Ok(Selection::All),
            (agents, None, false) => Ok(Selection::Agents(agents.iter().cloned().collect())),
            // An empty selector probably comes from an unset variable in a script, and must not select the whole fleet.
            ([], Some(selector), false) if selector.trim().is_empty() => {
                Err("the selector is empty; for all agents, give all".to_owned())
            }
            ([], Some(selector), false) if selector.len() > MAX_ORDER => {
                Err("the selector has more than 8 KiB".to_owned())
            }
            ([], Some(selector), false) => {
                Selector::parse(selector).map_err(|mistake| format!("selector: {mistake}"))?;
                Ok(Selection::Selector(selector.clone()))
            }
            _ => Err("give only one of agents, selector and all".to_owned()),
        }
    }
}
