//! Collects the histories of a round while it runs.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_histories::history::{Action, Fact, History, Observation};
use tiphys_histories::intent::HookFault;
use tiphys_histories::step::Target;
use tokio::time::{Instant, sleep};

use super::Scenario;

/// The length to which commands abbreviate a commit.
const SHORT_HASH: usize = 7;

/// The time of a round, which stands at zero during the setup.
#[derive(Clone, Default)]
pub(super) struct Clock(Arc<OnceLock<Instant>>);

impl Clock {
    pub(super) fn start(&self) {
        self.0.get_or_init(Instant::now);
    }

    pub(super) fn now(&self) -> Duration {
        self.0.get().map_or(Duration::ZERO, Instant::elapsed)
    }

    pub(super) async fn sleep_until(&self, time: Duration) {
        sleep(time.saturating_sub(self.now())).await;
    }
}

pub(super) struct Recorders {
    pub(super) clock: Clock,
    all: Vec<Recorder>,
}

impl Recorders {
    pub(super) fn new(scenarios: &[Scenario]) -> Self {
        let clock = Clock::default();
        let recorder = |(number, scenario): (usize, &Scenario)| Recorder {
            team: format!("team{number}"),
            clock: clock.clone(),
            broken_hooks: Mutex::default(),
            revisions: Mutex::default(),
            history: Mutex::new(History {
                origin: scenario.origin.clone(),
                features: scenario.script.features.clone(),
                actions: Vec::new(),
                observations: Vec::new(),
                notes: Vec::new(),
                end: Duration::ZERO,
            }),
        };
        Self { all: (1..).zip(scenarios).map(recorder).collect(), clock }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Recorder> {
        self.all.iter()
    }

    pub(super) fn of_team(&self, team: &str) -> Option<&Recorder> {
        self.iter().find(|recorder| recorder.team == team)
    }
}

/// The record of one scenario.
pub(super) struct Recorder {
    /// The name of the team, of its rollout, and of the namespace of its workloads.
    pub(super) team: String,
    pub(super) clock: Clock,
    pub(super) broken_hooks: Mutex<BTreeMap<Target, HookFault>>,
    /// The IDs of the commits, the first one first.
    revisions: Mutex<Vec<String>>,
    history: Mutex<History>,
}

impl Recorder {
    pub(super) fn add_revision(&self, revision: String) {
        self.revisions.lock().push(revision);
    }

    pub(super) fn revision_of(&self, commit: u32) -> Option<String> {
        self.revisions.lock().get(commit.checked_sub(1)? as usize).cloned()
    }

    pub(super) fn commit_of(&self, revision: &str) -> Option<u32> {
        (1..)
            .zip(self.revisions.lock().iter())
            .find(|(_, known)| revision.len() >= SHORT_HASH && known.starts_with(revision))
            .map(|(commit, _)| commit)
    }

    pub(super) fn add_action(&self, action: Action) {
        let actions = &mut self.history.lock().actions;
        actions.insert(actions.partition_point(|earlier| earlier.began <= action.began), action);
    }

    pub(super) fn observe(&self, target: Target, fact: Fact) {
        let mut history = self.history.lock();
        history.observations.push(Observation { at: self.clock.now(), target, fact });
    }

    pub(super) fn note(&self, text: &str) {
        self.history.lock().notes.push((self.clock.now(), text.to_owned()));
    }

    /// Returns the history up to now.
    pub(super) fn history(&self) -> History {
        let history = self.history.lock().clone();
        History { end: self.clock.now(), ..history }
    }
}
