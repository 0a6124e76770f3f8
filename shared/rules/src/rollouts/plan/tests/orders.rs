//! In any order of events, a wave deploys only commits that were healthy in the waves before it, and within the limits. Only a
//! rollback takes a cluster back.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::agent::Database;
use super::*;
use crate::rollouts::command;
use crate::rollouts::record::At;

const SIZES: [usize; 3] = [2, 2, 1];
const SITES: usize = 5;

#[derive(Clone, Debug)]
enum Event {
    Push(Option<usize>),
    EditPath(&'static str),
    Pass {
        edits: usize,
    },
    Deliver(usize),
    Reconcile(usize),
    Report(usize),
    Run(usize),
    Wait(i64),
    Connect(usize, bool),
    Pause(usize, bool),
    Health(usize, Option<&'static str>),
    BreakDatabase(usize, bool),
    RestartAgent(usize),
    Give(Command),
    /// A second principal reads the control plane, and plans from that later.
    Read,
    PassLate,
    Kill,
    BackUp,
    Restore,
    DeleteRollout,
    Apply,
    /// While no principal runs: a running one writes them again.
    LoseState,
    LoseEntries(usize),
    DeleteApplication(usize),
    CreateApplication(usize),
}

impl Event {
    /// Returns true for a rollback, and for the loss of an Application or of the rollout's records.
    fn may_take_back(&self) -> bool {
        matches!(
            self,
            Self::Give(Command::Rollback { .. })
                | Self::Restore
                | Self::LoseState
                | Self::LoseEntries(_)
                | Self::DeleteApplication(_)
        )
    }
}

fn database() -> impl Strategy<Value = Option<Database>> {
    prop::sample::select(vec![None, Some(Database::SameBranch), Some(Database::Fixed)])
}

fn event() -> impl Strategy<Value = Event> {
    let site = || 0..SITES;
    let no = Command::Vote(command::Vote { is_yes: false, ..Default::default() });
    let plain = [Event::Read, Event::PassLate, Event::Kill, Event::BackUp, Event::Restore, Event::Apply];
    prop_oneof![
        6 => prop::option::of(0..2usize).prop_map(Event::Push),
        2 => prop::sample::select(vec!["blue", "green"]).prop_map(Event::EditPath),
        12 => (1..=SITES).prop_map(|edits| Event::Pass { edits }),
        6 => site().prop_map(Event::Deliver),
        6 => site().prop_map(Event::Reconcile),
        6 => site().prop_map(Event::Report),
        12 => (1..16usize).prop_map(Event::Run),
        4 => (1..70i64).prop_map(Event::Wait),
        4 => (site(), prop::bool::weighted(0.7)).prop_map(|(site, is)| Event::Connect(site, is)),
        2 => (site(), prop::bool::weighted(0.3)).prop_map(|(site, is)| Event::Pause(site, is)),
        2 => prop::sample::select(vec![no, rollback(), Command::Propose]).prop_map(Event::Give),
        12 => prop::sample::select(plain.to_vec()),
        1 => prop::sample::select(vec![Event::DeleteRollout, Event::LoseState]),
        2 => (site(), prop::bool::weighted(0.4)).prop_map(|(site, is)| Event::BreakDatabase(site, is)),
        1 => site().prop_map(Event::RestartAgent),
        1 => site().prop_map(Event::LoseEntries),
        1 => site().prop_map(Event::DeleteApplication),
        2 => site().prop_map(Event::CreateApplication),
    ]
}

struct Run {
    fleet: Fleet,
    backup: Stored,
    second: (Stored, Memory),
}

impl Run {
    fn take(&mut self, event: Event) {
        let fleet = &mut self.fleet;
        match event {
            Event::Push(bad_from_wave) => fleet.push(bad_from_wave),
            Event::EditPath(path) => fleet.edit_path(path),
            Event::Pass { edits } => _ = fleet.pass(edits),
            Event::Deliver(site) => fleet.deliver(site),
            Event::Reconcile(site) => fleet.reconcile(site),
            Event::Report(site) => fleet.report(site),
            Event::Run(seconds) => fleet.run(seconds),
            Event::Wait(seconds) => fleet.wait(seconds),
            Event::Connect(site, is_connected) => fleet.sites[site].agent.is_connected = is_connected,
            Event::Pause(site, is_paused) => fleet.sites[site].agent.is_paused = is_paused,
            Event::Health(site, health) => fleet.sites[site].health = health,
            Event::BreakDatabase(site, is_broken) => fleet.sites[site].local.is_database_broken = is_broken,
            Event::RestartAgent(site) => fleet.sites[site].local.order.clear(),
            // A refusal is as good as the command.
            Event::Give(command) => _ = fleet.command(&command),
            Event::Read => self.second.0 = fleet.stored.clone(),
            Event::PassLate => {
                let (view, memory) = &mut self.second;
                fleet.plan_from(view, memory).into_iter().for_each(|plan| fleet.write(view, plan, SITES));
            }
            Event::Kill => fleet.memory = Memory::default(),
            Event::BackUp => self.backup = fleet.stored.clone(),
            Event::Restore => {
                fleet.stored = self.backup.clone();
                self.second.0 = self.backup.clone();
            }
            Event::DeleteRollout => fleet.stored.records.rollouts.clear(),
            Event::Apply => fleet.apply(),
            Event::LoseState => (fleet.stored.records.states, fleet.memory) = Default::default(),
            Event::LoseEntries(site) => {
                fleet.stored.records.entries.remove(&fleet.sites[site].name);
                fleet.memory = Memory::default();
            }
            Event::DeleteApplication(site) => _ = fleet.stored.applications.remove(&fleet.key(site)),
            Event::CreateApplication(site) if fleet.original(site).is_none() => fleet.create(site),
            Event::CreateApplication(_) => {}
        }
    }
}

fn check(rolls_back: bool, database: Option<Database>, events: Vec<Event>) -> Result<(), TestCaseError> {
    let fleet = Fleet::new(&SIZES, &json!({"onReject": if rolls_back { "rollback" } else { "keep" }}));
    let fleet = fleet.depending_on(database);
    let may_go_back = rolls_back || events.iter().any(Event::may_take_back);
    let (backup, second) = (fleet.stored.clone(), (fleet.stored.clone(), Memory::default()));
    let mut run = Run { fleet, backup, second };
    let mend = (0..SITES).flat_map(|it| {
        [
            Event::Connect(it, true),
            Event::Pause(it, false),
            Event::BreakDatabase(it, false),
            Event::CreateApplication(it),
        ]
    });
    // A user's no holds until a proposal.
    let end =
        [Event::Run(2 * ENOUGH), Event::Push(None), Event::Give(Command::Propose), Event::Run(2 * ENOUGH)];
    let mut was_offline = false;
    for event in events.into_iter().chain([Event::Apply]).chain(mend).chain(end) {
        run.take(event);
        let Fleet { sites, proven, stored, .. } = &run.fleet;
        // Without a rollout, an Application that no cluster has follows its branch.
        if stored.records.rollouts.is_empty() && sites.iter().any(|site| site.copy.is_none()) {
            return Ok(());
        }
        // The middle wave is passed over while all its clusters are offline.
        let can_vote = |site: usize| sites[site].agent.is_connected && run.fleet.original(site).is_some();
        was_offline |= !(0..SITES).any(|site| sites[site].wave == 1 && can_vote(site));
        for site in sites {
            prop_assert!(
                may_go_back || site.deployed.is_sorted(),
                "{} has gone back: {:?}",
                site.name,
                site.deployed
            );
            let waves = if was_offline { site.wave.min(1) } else { site.wave };
            let is_proven = |commit: &u32| (0..waves).all(|wave| proven.contains(&(wave, *commit)));
            prop_assert!(
                site.deployed.iter().all(is_proven),
                "{} has deployed {:?}",
                site.name,
                site.deployed
            );
        }
    }
    let (head, (_, runs)) = (run.fleet.head, run.fleet.after(0));
    prop_assert_eq!(runs, [head; SITES], "{:#?}", run.fleet.status());
    Ok(())
}

/// Runs events without restores, and checks each step at which the planner gives a commit to a cluster.
fn check_limits(rolls_back: bool, events: Vec<Event>) -> Result<(), TestCaseError> {
    const LIMIT: usize = 2;
    let on_reject = if rolls_back { "rollback" } else { "keep" };
    let fleet = Fleet::new(&[1, 4, 3], &json!({"maxParallel": LIMIT, "quorum": 50, "onReject": on_reject}));
    let second = (fleet.stored.clone(), Memory::default());
    let mut run = Run { backup: fleet.stored.clone(), fleet, second };
    let given = |fleet: &Fleet, site: usize| -> u32 {
        fleet.entry(site).unwrap().pinned().targets()[0][..7].parse().unwrap()
    };
    let is_healthy = |site: &Site, commit: u32| {
        let health = &site.copy.as_ref().unwrap().field("status").unwrap()["health"]["status"];
        site.deployed.last() == Some(&commit) && health == "Healthy"
    };
    for event in events {
        let Event::Run(seconds) = event else {
            run.take(event);
            continue;
        };
        let fleet = &mut run.fleet;
        for _ in 0..seconds {
            for site in 0..fleet.sites.len() {
                fleet.reconcile(site);
                fleet.report(site);
            }
            let before: Vec<u32> = (0..fleet.sites.len()).map(|site| given(fleet, site)).collect();
            fleet.pass(usize::MAX);
            for (index, site) in fleet.sites.iter().enumerate().filter(|(_, site)| site.wave > 0) {
                let commit = given(fleet, index);
                // A pin to the commit that a returning cluster already runs gives it nothing.
                if commit <= before[index] || site.deployed.last() == Some(&commit) {
                    continue;
                }
                let having = (0..fleet.sites.len())
                    // The same plan can make a cluster a scout, whose status then says nothing about its pin.
                    .filter(|it| given(fleet, *it) == commit && fleet.entry(*it).unwrap().at == At::Pinned)
                    .map(|it| &fleet.sites[it]);
                let online = having.filter(|it| {
                    it.agent.is_connected
                        && it.copy.as_ref().unwrap().data["spec"]["source"]["targetRevision"] != BRANCH
                });
                for wave in 0..site.wave {
                    let asked = online.clone().filter(|it| it.wave == wave);
                    let healthy = asked.clone().filter(|it| is_healthy(it, commit)).count();
                    prop_assert!(
                        2 * healthy >= asked.count(),
                        "{} gets {commit} without wave {wave}",
                        site.name
                    );
                }
                let unhealthy = online.filter(|it| !is_healthy(it, commit)).count();
                prop_assert!(unhealthy <= LIMIT, "{unhealthy} clusters are unhealthy with {commit}");
            }
            for site in 0..fleet.sites.len() {
                fleet.deliver(site);
            }
            fleet.wait(1);
        }
    }
    Ok(())
}

fn event_of_limits() -> impl Strategy<Value = Event> {
    let site = || 0..8usize;
    let health = prop::sample::select(vec![None, None, Some("Progressing"), Some("Degraded")]);
    prop_oneof![
        2 => prop::option::weighted(0.3, 0..3usize).prop_map(Event::Push),
        8 => (1..25usize).prop_map(Event::Run),
        4 => (site(), prop::bool::weighted(0.6)).prop_map(|(site, is)| Event::Connect(site, is)),
        2 => (site(), prop::bool::weighted(0.4)).prop_map(|(site, is)| Event::Pause(site, is)),
        2 => (site(), health).prop_map(|(site, health)| Event::Health(site, health)),
    ]
}

proptest! {
    // The seed is fixed, so that a failure can be repeated. For a search, set PROPTEST_RNG_SEED and PROPTEST_CASES.
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(2), ..ProptestConfig::with_cases(24) })]

    #[test]
    fn every_cluster_gets_a_change_within_the_limits(rolls_back: bool, events in prop::collection::vec(event_of_limits(), 0..60)) {
        check_limits(rolls_back, events)?;
    }

    #[test]
    fn later_waves_deploy_only_proven_commits(rolls_back: bool, database in database(), events in prop::collection::vec(event(), 0..120)) {
        check(rolls_back, database, events)?;
    }

    #[test]
    fn only_a_rollback_takes_a_cluster_back(database in database(), mut events in prop::collection::vec(event(), 0..120)) {
        events.retain(|event| !event.may_take_back());
        check(false, database, events)?;
    }
}

#[test]
fn cluster_may_keep_a_change_that_it_got_before_an_outage() {
    // In one of these seconds, the cluster has got the change, and has not reported that.
    for seconds in 20..25 {
        let mut events = vec![Event::Push(None), Event::Run(seconds), Event::Connect(5, false)];
        events.extend((1..4).map(|site| Event::Health(site, Some("Degraded"))));
        events.extend([Event::Run(ENOUGH), Event::Connect(5, true), Event::Run(5)]);
        assert_eq!(check_limits(false, events).map_err(|it| it.to_string()), Ok(()), "{seconds}");
    }
}

#[test]
fn latecomer_does_not_wait_for_a_scout_that_looks_for_a_fix() {
    let mut events = vec![Event::Connect(3, false), Event::Push(None), Event::Run(24)];
    events.extend([Event::Health(0, Some("Degraded")), Event::Push(None), Event::Run(17)]);
    events.extend([Event::Connect(3, true), Event::Run(7)]);
    assert_eq!(check_limits(true, events).map_err(|it| it.to_string()), Ok(()));
}

#[test]
fn dependent_scout_keeps_its_commit_through_a_proposal() {
    let no = Command::Vote(command::Vote { is_yes: false, ..Default::default() });
    let proposal =
        [Event::Push(None), Event::Run(16), Event::Give(no), Event::Kill, Event::Give(Command::Propose)];
    for seconds in 0..4 {
        for fault in [Event::Kill, Event::RestartAgent(0), Event::Connect(0, false), Event::Pause(0, true)] {
            let events = [&proposal[..], &[Event::Run(seconds), fault.clone(), Event::Run(70)]].concat();
            let outcome = check(false, Some(Database::SameBranch), events).map_err(|it| it.to_string());
            assert_eq!(outcome, Ok(()), "{fault:?} after {seconds} s");
        }
    }
}
