//! Remote commands: records runs, and delivers them to the runners of the agents that are connected here.
//!
//! ```text
//! operator API ─▶ store (ConfigMaps) ─▶ delivery ══ tunnel ══▶ agent ─▶ runner
//!                   ▲                       │
//!                   └────── outcomes ───────┘
//! ```

mod audit;
mod config_map;
mod delivery;
pub(crate) mod metrics;
mod revocation;
pub(crate) mod routes;
pub(crate) mod runner;
mod store;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use serde::de::DeserializeOwned;
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::agent::some_of;
use tiphys_model::selector::{Selector, SyntaxError};
use tiphys_runs::runner::{Caller, Command, StartError};
use tiphys_runs::{
    AgentSessions, MAX_AGENTS, Name, Offered, Outcome, Report, Run, Selection, State, View, Wait,
};
use tiphys_sync::session::features::Feature;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::revocation::Reviews;
use self::runner::Runner;
use self::store::{Store, WriteMode};
use crate::component::Component;
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::Agents;
use crate::routing::pauses::PauseStatus;
use crate::servers::Principal;

/// How many runners are asked at the same time when a request concerns many agents.
const MAX_CONCURRENT_REQUESTS: usize = 256;
/// How often the records of old runs are deleted.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why no run can be started on the agents that a request names or selects.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("no agent is named {0}; `tiphys status` lists them")]
    UnknownAgents(String),
    #[error("{0}")]
    InvalidSelector(SyntaxError),
    #[error("no agent is chosen; selectors use the labels of the agents' cluster Secrets")]
    Empty,
    #[error("{0} agents are chosen, and a run has at most {MAX_AGENTS}; divide them by selectors")]
    TooMany(usize),
}

/// The component that records the runs of remote commands, and delivers them to the agents' runners. A run is one execution of a
/// command on a set of agents.
pub(crate) struct Runs {
    store: Store,
    agents: Arc<Agents>,
    pauses: Arc<dyn PauseStatus>,
    registry: Arc<AgentRegistry>,
    /// Checks again and again that users still have the permission for their waiting runs, followed output and terminals.
    reviews: Reviews,
    /// Whether the principal offers remote commands to agents, which it does only with `--web-port`. Otherwise it neither
    /// watches nor delivers runs.
    is_offered: bool,
    /// A reference to this value, for the tasks that deliver runs.
    this: Weak<Self>,
}

#[tonic::async_trait]
impl Component for Runs {
    async fn run(&self, cancel: CancellationToken) {
        if self.is_offered
            && let Some(runs) = self.this.upgrade()
        {
            cancel.run_until_cancelled(runs.keep_delivering()).await;
        }
    }
}

impl Runs {
    /// Creates the component, which stores runs in `namespace`.
    pub(crate) fn new(
        client: kube::Client,
        namespace: String,
        principal: &Principal,
        registry: Arc<AgentRegistry>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            store: Store::new(client.clone(), namespace, principal.issuer.clone()),
            agents: Arc::clone(&principal.agents),
            pauses: Arc::clone(&principal.pauses),
            registry,
            reviews: Reviews::new(client),
            is_offered: principal.features.has(Feature::Runner),
            this: Weak::clone(this),
        })
    }

    /// Returns the summaries of up to `limit` runs, newest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<View> {
        self.store.newest(limit)
    }

    /// Watches the records of runs, delivers each unfinished run in a task of its own, and deletes old records.
    ///
    /// Dropping the future ends the deliveries. Commands that have started keep running on their runners.
    async fn keep_delivering(self: Arc<Self>) {
        let deliver = async {
            let mut deliveries = JoinSet::new();
            loop {
                tokio::select! {
                    biased;
                    record = self.store.next_opened() => {
                        deliveries.spawn(delivery::deliver(Arc::clone(&self), record));
                    }
                    Some(_) = deliveries.join_next() => {}
                }
            }
        };
        let clean_up = async {
            loop {
                tokio::time::sleep(CLEAN_UP_INTERVAL).await;
                self.store.delete_expired().await;
            }
        };
        tokio::join!(self.store.follow(), deliver, clean_up);
    }

    /// Returns those of `names` that the registry does not list as agents. An agent that is only disconnected is not among them.
    pub(crate) fn unknown<'a>(&self, names: impl IntoIterator<Item = &'a AgentName>) -> Vec<&'a AgentName> {
        names.into_iter().filter(|name| !self.registry.is_listed(name)).collect()
    }

    /// Fails if one of `names` is not that of a known agent.
    pub(crate) fn require_known<'a>(
        &self,
        names: impl IntoIterator<Item = &'a AgentName>,
    ) -> Result<(), SelectionError> {
        let unknown = self.unknown(names);
        if unknown.is_empty() {
            return Ok(());
        }
        Err(SelectionError::UnknownAgents(some_of(unknown)))
    }

    /// Returns the agents that a selection chooses, each with whether it is connected to any principal. Agents that it names
    /// explicitly are returned even if they do not exist: `require_known` checks that.
    ///
    /// # Errors
    /// If the selector is invalid, or if it chooses no agent or too many.
    pub(crate) fn select(&self, selection: &Selection) -> Result<BTreeMap<AgentName, bool>, SelectionError> {
        let chosen: Vec<AgentName> = match selection {
            Selection::All => self.registry.listed().into_keys().collect(),
            Selection::Selector(text) => {
                let selector = Selector::parse(text).map_err(SelectionError::InvalidSelector)?;
                let known = self.registry.listed().into_keys();
                known.filter(|name| selector.matches(&self.registry.clusters().labels(name))).collect()
            }
            Selection::Agents(names) => names.iter().cloned().collect(),
        };
        if chosen.is_empty() {
            return Err(SelectionError::Empty);
        }
        if chosen.len() > MAX_AGENTS {
            return Err(SelectionError::TooMany(chosen.len()));
        }

        let mut selected = BTreeMap::new();
        for name in chosen {
            let is_connected = self.agents.get_connected(&name).is_some();
            selected.insert(name, is_connected);
        }
        Ok(selected)
    }

    /// Returns a run as clients see it. Beyond the stored record, it shows which unfinished agents are disconnected.
    pub(crate) fn view(&self, run: &Run) -> View {
        let mut view = run.view();
        let is_queued = view.until.is_some();
        for (name, outcome) in &mut view.agents {
            if outcome.state.is_final() || self.agents.get_connected(name).is_some() {
                continue;
            }
            if outcome.state == State::Running {
                let since = self.agents.get(name).and_then(|agent| agent.disconnected_since());
                outcome.away_since = Some(since.unwrap_or(self.store.started));
            } else if is_queued {
                // Without a queue, a disconnected agent has only a short time to return, and clients just wait for that.
                outcome.waits_for.get_or_insert(Wait::Away);
            }
        }
        view
    }

    /// Performs a dry run: asks the runners whether they would start `run`, and neither records nor starts it.
    ///
    /// In the result, an agent that would start is waiting without a reason. The others show why they would not.
    pub(crate) async fn check(&self, mut run: Run) -> View {
        let reports = self.ask_for_verdicts(&run).await;
        let read_only = is_read_only(&reports);

        // The answers are applied as if all agents could start at once, and as if no time had passed.
        run.plan.max_parallel = u32::MAX;
        run.progress = clock::now();
        run.apply(&reports, clock::now());
        for outcome in run.agents.values_mut().filter(|outcome| outcome.state == State::Running) {
            *outcome = Outcome::default();
        }
        View { read_only: Some(read_only), ..run.view() }
    }

    /// Asks the runner of each connected agent of a run whether it would start the command. Disconnected agents get no report,
    /// and one whose connection fails is reported as waiting for its return.
    async fn ask_for_verdicts(&self, run: &Run) -> Vec<(AgentName, Report)> {
        let ask = async |name: AgentName| {
            let runner = self.runner(&name).ok()?;
            let report = runner.check(run).await.unwrap_or_else(|failure| {
                Report::Hindered(StartError { waits_for: Some(Wait::Away), message: failure.to_string() })
            });
            Some((name, report))
        };
        let requests: Vec<_> = run.agents.keys().cloned().map(ask).collect();
        let reports: Vec<_> =
            stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        reports.into_iter().flatten().collect()
    }

    /// Records the cancellation of a run, after which the deliveries stop its running commands. If the record's signature is
    /// invalid, nothing is recorded, and only the returned view shows the runners' answers.
    ///
    /// Agents whose outcome is unknown have no delivery, but may still run the command, so their runners are asked
    /// directly. If one of them cannot be reached, the cancellation stays recorded, and an error names the agent.
    pub(crate) async fn cancel(&self, id: &Name, caller: &Caller) -> Result<View, store::Error> {
        // A record without a valid signature is never written, but its commands may still run.
        let mut record = Arc::clone(&self.store.get(id).await?.borrow());
        let is_writable = !record.run.invalid_signature;
        if is_writable {
            let cancel = |run: &mut Run| {
                run.cancel(&caller.user, clock::now());
                Ok(WriteMode::IfChanged)
            };
            record = self.store.update(id, cancel).await?;
        }

        let Cancellations { reports, unreached } = self.cancel_where_unknown(&record.run, caller).await;
        let view = if is_writable {
            let add_outcomes = |run: &mut Run| {
                run.apply(&reports, clock::now());
                Ok(WriteMode::IfChanged)
            };
            self.view(&self.store.update(id, add_outcomes).await?.run)
        } else {
            let mut shown = record.run.clone();
            shown.apply(&reports, clock::now());
            self.view(&shown)
        };

        let Some(cause) = unreached.values().next() else { return Ok(view) };
        Err(store::Error::Conflict(format!(
            "run {id} starts nowhere any more, but may still run on {} until its timeout: {cause}. Cancel it again later, or there \
             with --local",
            some_of(unreached.keys())
        )))
    }

    /// Tells the runner of each agent whose outcome is unknown to cancel the run.
    async fn cancel_where_unknown(&self, run: &Run, caller: &Caller) -> Cancellations {
        let ask = async |name: AgentName| {
            let answer = match self.runner(&name) {
                Ok(runner) => runner.cancel(run, caller.clone()).await,
                Err(failure) => Err(failure),
            };
            (name, answer)
        };
        let unknown = run.agents.iter().filter(|(_, outcome)| outcome.state == State::Unknown);
        let requests: Vec<_> = unknown.map(|(name, _)| ask(name.clone())).collect();
        let answers: Vec<_> =
            stream::iter(requests).buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;

        let mut cancellations = Cancellations::default();
        for (name, answer) in answers {
            match answer {
                Ok(Some(outcome)) => cancellations.reports.push((name, Report::Ended(outcome))),
                // The runner does not know the run.
                Ok(None) => {}
                Err(failure) => {
                    cancellations.unreached.insert(name, failure);
                }
            }
        }
        cancellations
    }

    /// Asks the runners of all agents for their sessions, the named workspaces in which commands can run. An agent that cannot
    /// be asked is listed with the reason. Agents without sessions or without a runner are left out.
    pub(crate) async fn sessions(&self) -> Vec<AgentSessions> {
        let ask = async |agent: AgentName| match self.get_from_runner(&agent, "/sessions").await {
            Ok(sessions) => AgentSessions { agent, sessions, problem: None },
            Err(runner::Failure::NoRunner(_)) => AgentSessions { agent, sessions: Vec::new(), problem: None },
            Err(failure) => AgentSessions { agent, sessions: Vec::new(), problem: Some(failure.to_string()) },
        };
        let requests: Vec<_> = self.registry.listed().into_keys().map(ask).collect();
        let mut answers: Vec<_> = stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS).collect().await;
        answers.retain(|answer| !answer.sessions.is_empty() || answer.problem.is_some());
        answers
    }

    /// Asks the runners of all agents for their commands, and groups the agents by command and description. Agents that
    /// cannot be asked come last, grouped by the reason, in entries without a command.
    pub(crate) async fn commands(&self) -> Vec<Offered> {
        let ask = async |name: AgentName| {
            let commands = self.get_from_runner::<Vec<Command>>(&name, "/commands").await;
            (name, commands)
        };
        let requests: Vec<_> = self.registry.listed().into_keys().map(ask).collect();
        let mut answers = stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS);

        let mut by_command: BTreeMap<(String, String), Vec<AgentName>> = BTreeMap::new();
        let mut by_failure: BTreeMap<String, Vec<AgentName>> = BTreeMap::new();
        while let Some((agent, commands)) = answers.next().await {
            match commands {
                Ok(commands) => {
                    for command in commands {
                        let about = command.problem.unwrap_or(command.about);
                        by_command.entry((command.name, about)).or_default().push(agent.clone());
                    }
                }
                Err(failure) => by_failure.entry(failure.to_string()).or_default().push(agent),
            }
        }

        let mut offered = Vec::new();
        for ((name, about), agents) in by_command {
            offered.push(Offered { command: Some(name), about, agents });
        }
        for (about, agents) in by_failure {
            offered.push(Offered { command: None, about, agents });
        }
        offered
    }

    /// Returns the client for the runner of an agent. Fails if the agent is connected to no principal.
    fn runner(&self, name: &AgentName) -> Result<Runner, runner::Failure> {
        let agent = self.agents.get_connected(name).ok_or_else(runner::Failure::disconnected)?;
        Ok(Runner::of(agent, &self.pauses))
    }

    /// Sends a GET request to the runner of an agent, on behalf of no particular user.
    async fn get_from_runner<T: DeserializeOwned>(
        &self,
        agent: &AgentName,
        path: &str,
    ) -> Result<T, runner::Failure> {
        let runner = self.runner(agent)?;
        runner.get(path, Caller::default()).await
    }
}

/// The answers of the runners that were told to cancel a run.
#[derive(Default)]
struct Cancellations {
    /// The final outcomes that runners have reported.
    reports: Vec<(AgentName, Report)>,
    /// The agents whose runner could not be asked, with the reason.
    unreached: BTreeMap<AgentName, runner::Failure>,
}

/// Returns true if some runner would start the command, now or after a wait, and it is read-only on all that would.
fn is_read_only(reports: &[(AgentName, Report)]) -> bool {
    let mut would_start_somewhere = false;
    for (_, report) in reports {
        let Report::Checked(verdict) = report else { continue };
        let is_refused = verdict.obstacle.as_ref().is_some_and(|error| error.waits_for.is_none());
        if is_refused {
            continue;
        }
        if !verdict.read_only {
            return false;
        }
        would_start_somewhere = true;
    }
    would_start_somewhere
}
