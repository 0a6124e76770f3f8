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
pub(crate) mod revocation;
pub(crate) mod runner;
pub(crate) mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tiphys_core::model::AgentName;
use tiphys_core::model::agent::some_of;
use tiphys_core::model::selector::Selector;
use tiphys_core::process::clock;
use tiphys_runs::runner::{Caller, Command, StartError};
use tiphys_runs::{
    AgentSessions, MAX_AGENTS, Name, Offered, Outcome, Report, Run, Selection, State, View, Wait,
};
use tokio::task::JoinSet;

use self::revocation::Reviews;
use self::runner::Runner;
use self::store::{Record, Store};
use crate::agents::Agents;
use crate::registry::AgentRegistry;

/// In front of `/COMMAND/AGENT`, the URL of the permissions for a command.
pub(crate) const RUN_URL: &str = "/tiphys/run";
/// Runners that are asked at the same time for one question.
const AT_ONCE: usize = 256;
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Runs {
    pub(crate) store: Store,
    pub(crate) agents: Arc<Agents>,
    pub(crate) registry: Arc<AgentRegistry>,
    pub(crate) reviews: Reviews,
}

impl Runs {
    /// Dropping the future ends the deliveries. The commands go on.
    pub(crate) async fn run(self: Arc<Self>) {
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

    /// The names that belong to no agent.
    pub(crate) fn unknown<'a>(&self, names: impl IntoIterator<Item = &'a AgentName>) -> Vec<&'a AgentName> {
        names.into_iter().filter(|name| !self.registry.is_listed(name)).collect()
    }

    pub(crate) fn require_known<'a>(
        &self,
        names: impl IntoIterator<Item = &'a AgentName>,
    ) -> Result<(), String> {
        match self.unknown(names).as_slice() {
            [] => Ok(()),
            unknown => Err(format!(
                "no agent is named {}; `tiphys status` lists them",
                some_of(unknown.iter().copied())
            )),
        }
    }

    /// The chosen agents, and whether each is connected.
    ///
    /// # Errors
    /// No agent is chosen, or too many.
    pub(crate) fn select(&self, selection: &Selection) -> Result<BTreeMap<AgentName, bool>, String> {
        let listed = || self.registry.listed().into_keys();
        let chosen: Vec<AgentName> = match selection {
            Selection::All => listed().collect(),
            Selection::Selector(text) => {
                let selector = Selector::parse(text)?;
                listed().filter(|name| selector.matches(&self.registry.clusters.labels(name))).collect()
            }
            Selection::Agents(names) => names.iter().cloned().collect(),
        };
        match chosen.len() {
            0 => {
                Err("no agent is chosen; selectors use the labels of the agents' cluster Secrets".to_owned())
            }
            count if count > MAX_AGENTS => Err(format!(
                "{count} agents are chosen, and a run has at most {MAX_AGENTS}; divide them by selectors"
            )),
            _ => Ok(chosen
                .into_iter()
                .map(|name| (name.clone(), self.agents.get_connected(&name).is_some()))
                .collect()),
        }
    }

    /// The run with the present connections of its agents.
    pub(crate) fn view(&self, run: &Run) -> View {
        let mut view = run.view();
        for (name, outcome) in view.agents.iter_mut().filter(|(_, outcome)| !outcome.state.is_final()) {
            if self.agents.get_connected(name).is_some() {
                continue;
            }
            match outcome.state {
                State::Running => {
                    let since = self.agents.get(name).and_then(|agent| agent.disconnected_since());
                    outcome.away_since = Some(since.unwrap_or(self.store.started));
                }
                // Without a queue it has only a short time to return, and clients wait for that.
                _ if view.until.is_some() => outcome.waits_for = outcome.waits_for.or(Some(Wait::Away)),
                _ => {}
            }
        }
        view
    }

    /// Asks the runners whether they would start a run that is not recorded.
    pub(crate) async fn check(&self, mut run: Run) -> View {
        let asked: Vec<AgentName> = run.agents.keys().cloned().collect();
        let ask = async |name: AgentName| {
            let runner = Runner::find(&self.agents, &name).ok()?;
            let report = runner.check(&run).await.unwrap_or_else(|message| {
                Report::Hindered(StartError { waits_for: Some(Wait::Away), message })
            });
            Some((name, report))
        };
        let asking: Vec<_> = asked.into_iter().map(ask).collect();
        let reports: Vec<_> = stream::iter(asking).buffer_unordered(AT_ONCE).collect().await;
        let reports: Vec<_> = reports.into_iter().flatten().collect();
        let would_start = |(_, report): &(_, Report)| match report {
            Report::Checked(verdict) if verdict.obstacle.as_ref().is_none_or(|it| it.waits_for.is_some()) => {
                Some(verdict.read_only)
            }
            _ => None,
        };
        let read_only = reports.iter().filter_map(would_start).reduce(|all, one| all && one);
        (run.plan.max_parallel, run.progress) = (u32::MAX, clock::now());
        run.apply(&reports, clock::now());
        for outcome in run.agents.values_mut().filter(|outcome| outcome.state == State::Running) {
            *outcome = Outcome::default();
        }
        View { read_only: Some(read_only.unwrap_or_default()), ..run.view() }
    }

    /// Cancels a run. Where its outcome is unknown it may still run, so those runners are asked, too.
    pub(crate) async fn cancel(&self, id: &Name, caller: &Caller) -> Result<View, store::Error> {
        let cancel = |run: &mut Run| {
            run.cancel(&caller.user, clock::now());
            Ok(false)
        };
        // A record without a valid signature is never written, but its commands may still run.
        let known = Arc::clone(&self.store.get(id).await?.borrow());
        let is_frozen = known.run.invalid_signature;
        let first = if is_frozen { known } else { self.store.update(id, cancel).await? };
        let Record { run, .. } = &*first;
        let ask = async |name: AgentName| {
            let asked = async { Runner::find(&self.agents, &name)?.cancel(run, caller.clone()).await }.await;
            (name, asked)
        };
        let unknown = run.agents.iter().filter(|(_, outcome)| outcome.state == State::Unknown);
        let asking: Vec<_> = unknown.map(|(name, _)| ask(name.clone())).collect();
        let (mut reports, mut unreached) = (Vec::new(), BTreeMap::new());
        for (name, asked) in stream::iter(asking).buffer_unordered(AT_ONCE).collect::<Vec<_>>().await {
            match asked {
                Ok(outcome) => reports.extend(outcome.map(|outcome| (name, Report::Ended(outcome)))),
                Err(failure) => _ = unreached.insert(name, failure),
            }
        }
        let correct = |run: &mut Run| {
            run.apply(&reports, clock::now());
            Ok(false)
        };
        let last = if is_frozen {
            let mut shown = run.clone();
            shown.apply(&reports, clock::now());
            self.view(&shown)
        } else {
            self.view(&self.store.update(id, correct).await?.run)
        };
        let Some(cause) = unreached.values().next() else { return Ok(last) };
        Err(store::Error::Conflict(format!(
            "run {id} starts nowhere any more, but may still run on {} until its timeout: {cause}. Cancel it again later, or there \
             with --local",
            some_of(unreached.keys())
        )))
    }

    /// Leaves out the agents that have no sessions, or no runner.
    pub(crate) async fn sessions(&self) -> Vec<AgentSessions> {
        let ask = async |agent: AgentName| {
            let asked =
                async { Runner::find(&self.agents, &agent)?.get("/sessions", Caller::default()).await };
            let (sessions, problem) = match asked.await {
                Ok(sessions) => (sessions, None),
                Err(runner::Failure::NoRunner(_)) => (Vec::new(), None),
                Err(failure) => (Vec::new(), Some(failure.to_string())),
            };
            AgentSessions { agent, sessions, problem }
        };
        let asking: Vec<_> = self.registry.listed().into_keys().map(ask).collect();
        let mut all: Vec<_> = stream::iter(asking).buffered(AT_ONCE).collect().await;
        all.retain(|it| !it.sessions.is_empty() || it.problem.is_some());
        all
    }

    /// The commands of all agents, and then the agents that do not tell theirs.
    pub(crate) async fn commands(&self) -> Vec<Offered> {
        let ask = async |name: AgentName| {
            let commands = match Runner::find(&self.agents, &name) {
                Ok(runner) => runner.get::<Vec<Command>>("/commands", Caller::default()).await,
                Err(failure) => Err(failure),
            };
            (name, commands)
        };
        let asking: Vec<_> = self.registry.listed().into_keys().map(ask).collect();
        let mut answers = stream::iter(asking).buffered(AT_ONCE);
        let mut offered: BTreeMap<(bool, Option<String>, String), Vec<AgentName>> = BTreeMap::new();
        while let Some((agent, commands)) = answers.next().await {
            let keys = match commands {
                Ok(commands) => {
                    let about = |it: Command| (false, Some(it.name), it.problem.unwrap_or(it.about));
                    commands.into_iter().map(about).collect()
                }
                Err(failure) => vec![(true, None, failure.to_string())],
            };
            for key in keys {
                offered.entry(key).or_default().push(agent.clone());
            }
        }
        offered.into_iter().map(|((_, command, about), agents)| Offered { command, about, agents }).collect()
    }
}
