//! In any order of events, a dependent is never ahead of its dependencies, never goes back, and gets every change in the end.

use proptest::prelude::*;

use super::*;

/// Two roots, a chain below one, and two dependents with two dependencies each.
const APPLICATIONS: [(&str, &str); 5] = [("a", ""), ("b", ""), ("c", "a"), ("d", "c b"), ("e", "d a")];
/// The position of the first dependent in [`APPLICATIONS`].
const FIRST_DEPENDENT: usize = 2;

#[derive(Clone, Debug)]
enum Event {
    /// A commit, which breaks this Application or none.
    Push(Option<&'static str>),
    /// All specs get a new version. They arrive one by one against the order of dependency, beginning after this many.
    Edit(usize),
    /// Argo CD polls Git, or a user asks for a refresh.
    Refresh(&'static str),
    Reconcile(&'static str),
    Plan,
    Flush,
    /// All parts take a step, in each of this many seconds.
    Run(usize),
    Wait(i64),
    Restart,
    Sync(&'static str),
}

fn event() -> impl Strategy<Value = Event> {
    let name = |first: usize| (first..APPLICATIONS.len()).prop_map(|position| APPLICATIONS[position].0);
    prop_oneof![
        6 => prop::option::weighted(0.3, name(0)).prop_map(Event::Push),
        2 => (0..APPLICATIONS.len()).prop_map(Event::Edit),
        8 => name(0).prop_map(Event::Refresh),
        12 => name(0).prop_map(Event::Reconcile),
        12 => prop::sample::select(vec![Event::Plan, Event::Flush]),
        8 => (1..8usize).prop_map(Event::Run),
        3 => (1..8i64).prop_map(Event::Wait),
        2 => Just(Event::Restart),
        1 => name(FIRST_DEPENDENT).prop_map(Event::Sync),
    ]
}

struct Trial {
    cluster: Cluster,
    version: u32,
    /// The last release that a user has synced by hand, for each Application.
    forced: BTreeMap<&'static str, Release>,
}

impl Trial {
    fn play(&mut self, event: &Event) -> Result<(), TestCaseError> {
        match *event {
            Event::Push(broken) => self.cluster.push(broken.as_slice()),
            Event::Edit(first) => {
                self.version += 1;
                for (name, _) in APPLICATIONS.iter().rev().cycle().skip(first).take(APPLICATIONS.len()) {
                    self.cluster.set_version(name, self.version);
                    self.step()?;
                }
            }
            Event::Refresh(name) => self.cluster.refresh(name),
            Event::Reconcile(name) => self.cluster.reconcile(name),
            Event::Plan => {
                self.cluster.plan();
            }
            Event::Flush => self.cluster.flush(),
            Event::Run(seconds) => {
                for _ in 0..seconds {
                    self.step()?;
                    self.cluster.wait(1);
                }
            }
            Event::Wait(seconds) => self.cluster.wait(seconds),
            Event::Restart => self.cluster.restart(),
            Event::Sync(name) => {
                self.forced.insert(name, Release { commit: self.cluster.head, version: self.version });
                self.cluster.sync(name);
            }
        }
        self.check()
    }

    /// The dependents are reconciled first, so that none is checked against a later health of its dependencies.
    fn step(&mut self) -> Result<(), TestCaseError> {
        self.cluster.plan();
        self.cluster.flush();
        for (name, _) in APPLICATIONS.iter().rev() {
            self.cluster.reconcile(name);
            self.check()?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), TestCaseError> {
        for (name, dependencies) in APPLICATIONS {
            let commits = self.cluster.commits(name);
            prop_assert!(commits.is_sorted(), "{name} has gone back: {commits:?}");
            let runs = self.cluster.runs(name).unwrap();
            let forced = self.forced.get(name).copied().unwrap_or_default();
            for dependency in dependencies.split_whitespace() {
                let proven = self.cluster.workloads[dependency].proven.unwrap();
                let is_in_order = runs.commit <= proven.commit.max(forced.commit)
                    && runs.version <= proven.version.max(forced.version);
                prop_assert!(
                    is_in_order,
                    "{name} runs {runs:?}, but {dependency} has only proven {proven:?}"
                );
            }
        }
        Ok(())
    }

    /// Checks that a good commit reaches all Applications although only one finds it, and that nothing is written afterwards.
    fn finish(&mut self) -> Result<(), TestCaseError> {
        self.cluster.bad.clear();
        for event in [Event::Push(None), Event::Refresh("a"), Event::Run(ENOUGH)] {
            self.play(&event)?;
        }
        let newest = Release { commit: self.cluster.head, version: self.version };
        for (name, _) in APPLICATIONS {
            prop_assert_eq!(
                self.cluster.runs(name),
                Some(newest),
                "{}: {}",
                name,
                self.cluster.condition(name)
            );
        }
        let writes = self.cluster.writes;
        self.play(&Event::Run(10))?;
        prop_assert_eq!(self.cluster.writes, writes);
        prop_assert!(self.cluster.conditions.is_empty());
        Ok(())
    }
}

proptest! {
    // For a long run, set PROPTEST_CASES.
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn dependents_follow_in_order_and_converge(events in prop::collection::vec(event(), 0..80)) {
        let mut trial = Trial { cluster: Cluster::running(&APPLICATIONS), version: 0, forced: BTreeMap::new() };
        for event in &events {
            trial.play(event)?;
        }
        trial.finish()?;
    }
}
