use jiff::SignedDuration;
use serde_json::json;
use tiphys_rules::pause::{Command, Schedule};

use super::Stage::*;
use super::*;

/// Midnight at the beginning of 2026, in UTC.
const NOW: Timestamp = Timestamp::constant(1_767_225_600, 0);

fn pause(version: u64) -> Record {
    let mut pause = Record::new(Command::Pause, NOW);
    pause.version = version;
    pause.updated_by = "ann".to_owned();
    pause
}

/// Returns the state after a principal has sent these pauses.
fn told(fleet: &[Record]) -> KnownPauses {
    KnownPauses { fleet: fleet.to_vec(), is_known: true, is_supported: true, ..KnownPauses::default() }
}

/// A machine with a cluster whose answers the test chooses. By default, the agent is managed and everything works.
struct Bench {
    machine: PauseMachine,
    at: Instant,
    has_changed: bool,
    has_copies: bool,
    is_replaced: bool,
    config_map: Option<Vec<Record>>,
    write: WriteOutcome,
    are_watches_current: bool,
    can_reset: bool,
    unfinished: Unfinished,
}

/// Everything that one pass has asked for.
#[derive(Default)]
struct Transcript {
    stages: Vec<Stage>,
    effects: Vec<Effect>,
    delay: Duration,
}

impl Transcript {
    fn acknowledgement(&self) -> Option<&Acknowledgement> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Acknowledge(acknowledgement) => Some(acknowledgement),
            _ => None,
        })
    }

    fn confirmed(&self) -> &[u64] {
        self.acknowledgement().unwrap().versions.as_deref().unwrap()
    }

    fn windows(&self) -> Option<Vec<u64>> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::SetWindows(pauses) => Some(pauses.iter().map(|pause| pause.version).collect()),
            _ => None,
        })
    }

    fn has(&self, effect: &Effect) -> bool {
        self.effects.contains(effect)
    }
}

impl Bench {
    fn new() -> Self {
        let at = Instant::now();
        let setup = Setup { settings: PauseSettings::default(), stops_argocd: true, has_selector: false };
        let restored =
            Restored { stored: Vec::new(), read_at: at, is_from_windows: false, was_stopped: false };
        Self {
            machine: PauseMachine::new(setup, restored),
            at,
            has_changed: false,
            has_copies: false,
            is_replaced: false,
            config_map: None,
            write: WriteOutcome::Done,
            are_watches_current: true,
            can_reset: true,
            unfinished: Unfinished::default(),
        }
    }

    fn pass(&mut self, known: KnownPauses) -> Transcript {
        let mut transcript = Transcript::default();
        let mut observation = Observation::Pauses { known, now: NOW, has_changed: self.has_changed };
        loop {
            let step = self.machine.step(observation, self.at);
            transcript.effects.extend(step.effects);
            observation = match step.next {
                CheckingCopies => Observation::Copies { exist: self.has_copies },
                ReadingStored if self.is_replaced => Observation::Replaced,
                ReadingStored => Observation::StoredPauses(self.config_map.clone()),
                PreparingWrite => Observation::ProgressBeforeWrite { is_drained: self.unfinished.is_empty() },
                Writing => Observation::Written(self.write),
                CheckingWatches => Observation::Watches { are_current: self.are_watches_current },
                ResettingHaltedSyncs => Observation::HaltedSyncsReset { is_complete: self.can_reset },
                MeasuringProgress => Observation::Progress(self.unfinished.clone()),
                Sleeping(delay) => return Transcript { delay, ..transcript },
            };
            transcript.stages.push(step.next);
        }
    }
}

/// Changes the bench for one row of a table.
type Arrange = fn(&mut Bench);

fn open_project() -> Unfinished {
    Unfinished { open_projects: vec!["shop".to_owned()], ..Unfinished::default() }
}

fn running_sync() -> Unfinished {
    Unfinished { syncs: vec!["shop".to_owned()], ..Unfinished::default() }
}

#[test]
fn new_pause_is_applied_then_stored_then_confirmed() {
    let pass = Bench::new().pass(told(&[pause(1)]));
    assert_eq!(pass.stages, [PreparingWrite, Writing, ResettingHaltedSyncs, MeasuringProgress]);
    let expected = [
        Effect::SetPauses(vec![pause(1)]),
        Effect::SetWindows(vec![pause(1)]),
        Effect::AnnounceStop { is_stopped: true },
        Effect::SetNotReady(with_cause("paused by ann", "")),
        Effect::MarkApplied,
        Effect::RecordProgress { is_drained: true, may_deploy: false },
        Effect::Acknowledge(pass.acknowledgement().unwrap().clone()),
    ];
    assert_eq!(pass.effects, expected);
}

#[test]
fn acknowledgement_has_the_released_json() {
    let known = KnownPauses { local: vec![pause(0)], ..told(&[pause(3), pause(2)]) };
    let mut expected = json!({
        "version": 3,
        "versions": [3, 2],
        "local": [pause(0)],
        "witnessed": [pause(3), pause(2)],
        "unfinished": {"open_projects": [], "syncs": []},
        "has_selector": false,
        "is_polling": false,
    });
    assert_eq!(json!(Bench::new().pass(known.clone()).acknowledgement()), expected);

    let mut bench = Bench::new();
    bench.machine.setup.stops_argocd = false;
    bench.machine.setup.has_selector = true;
    bench.machine.setup.settings.polling = Some(Duration::from_secs(1));
    expected["unfinished"] = json!(null);
    expected["has_selector"] = json!(true);
    expected["is_polling"] = json!(true);
    assert_eq!(json!(bench.pass(known).acknowledgement()), expected);
}

#[test]
fn pause_is_confirmed_only_if_the_cluster_is_seen() {
    let cases: [(&str, Arrange, &[u64]); 5] = [
        ("all works", |_| {}, &[1]),
        ("the write fails", |bench| bench.write = WriteOutcome::Failed, &[]),
        ("only the write is refused", |bench| bench.write = WriteOutcome::Refused, &[1]),
        (
            "the watches are refused, too",
            |bench| {
                bench.write = WriteOutcome::Refused;
                bench.are_watches_current = false;
            },
            &[],
        ),
        ("old messages remain", |bench| bench.can_reset = false, &[]),
    ];
    for (case, arrange, expected) in cases {
        let mut bench = Bench::new();
        arrange(&mut bench);
        assert_eq!(bench.pass(told(&[pause(1)])).confirmed(), expected, "{case}");
    }
}

#[test]
fn expired_or_unknown_pause_is_not_confirmed() {
    let expired = Record { until: Some(NOW), ..pause(2) };
    let pass = Bench::new().pass(told(&[pause(1), expired]));
    assert_eq!(pass.confirmed(), [1]);
    assert!(pass.has(&Effect::SetPauses(vec![pause(1)])));

    let pass = Bench::new().pass(KnownPauses { is_known: false, ..told(&[pause(1)]) });
    assert!(pass.confirmed().is_empty());
    assert!(!pass.stages.contains(&PreparingWrite));
}

#[test]
fn acknowledgement_is_repeated_only_with_news() {
    let cases: [(&str, Arrange, bool); 3] = [
        ("nothing is new", |_| {}, false),
        ("the connection is new", |bench| bench.has_changed = true, true),
        ("a sync has begun", |bench| bench.unfinished = running_sync(), true),
    ];
    for (case, arrange, is_sent) in cases {
        let mut bench = Bench::new();
        bench.pass(told(&[pause(1)]));
        arrange(&mut bench);
        assert_eq!(bench.pass(told(&[pause(1)])).acknowledgement().is_some(), is_sent, "{case}");
    }
    let without_control = KnownPauses { is_supported: false, ..told(&[]) };
    assert_eq!(Bench::new().pass(without_control).acknowledgement(), None);
}

#[test]
fn windows_stay_untouched_while_in_doubt() {
    let unknown = || KnownPauses { is_known: false, ..told(&[pause(1)]) };
    let refused = || KnownPauses { is_supported: false, ..told(&[pause(1)]) };
    let autonomous: Arrange = |bench| bench.machine.setup.stops_argocd = false;
    let with_copies: Arrange = |bench| {
        bench.machine.setup.stops_argocd = false;
        bench.has_copies = true;
    };
    let disabled: Arrange = |bench| {
        bench.machine.setup.stops_argocd = false;
        bench.machine.setup.settings.is_enabled = false;
        bench.has_copies = true;
    };
    let cases: [(&str, Arrange, KnownPauses, _); 7] = [
        ("unknown pauses", |_| {}, unknown(), None),
        ("pauses from windows", |bench| bench.machine.is_from_windows = true, unknown(), Some(vec![1])),
        ("managed, disconnected", |bench| bench.has_copies = true, refused(), Some(vec![1])),
        ("autonomous, disconnected", autonomous, refused(), Some(vec![])),
        ("wrong mode", with_copies, refused(), None),
        ("accepted in the new mode", with_copies, told(&[pause(1)]), Some(vec![])),
        ("pauses are disabled", disabled, refused(), Some(vec![])),
    ];
    for (case, arrange, known, expected) in cases {
        let mut bench = Bench::new();
        arrange(&mut bench);
        assert_eq!(bench.pass(known).windows(), expected, "{case}");
    }
}

#[test]
fn windows_open_after_the_held_changes() {
    let second = Duration::from_secs(1);
    let cases: [(Option<Duration>, &[Record], &[u64]); 4] = [
        (None, &[], &[]),
        (Some(Duration::ZERO), &[], &[]),
        (Some(second), &[], &[1]),
        (Some(second), &[pause(1)], &[1]),
    ];
    for (time_left, fleet, expected) in cases {
        let mut bench = Bench::new();
        bench.pass(told(&[pause(1)]));
        let releasing_until = time_left.map(|left| bench.at + left);
        let pass = bench.pass(KnownPauses { releasing_until, ..told(fleet) });
        assert_eq!(pass.windows().unwrap(), expected, "{time_left:?}");
        assert_eq!(pass.has(&Effect::AnnounceStop { is_stopped: false }), expected.is_empty());
        assert!(!pass.stages.contains(&ResettingHaltedSyncs));
    }
}

#[test]
fn schedule_has_one_window_also_while_inactive() {
    // The test's time is midnight. Each row has the start of an hour's pause, and whether it is active.
    for (start, is_active) in [("30 23 * * *", true), ("0 12 * * *", false)] {
        let schedule = Schedule::new(start, Duration::from_secs(3600), "UTC").unwrap();
        let fleet = [Record { schedule: Some(schedule), ..pause(1) }];
        let pass = Bench::new().pass(told(&fleet));
        assert_eq!(pass.windows(), Some(vec![1]), "{start}");
        assert_eq!(pass.has(&Effect::AnnounceStop { is_stopped: true }), is_active, "{start}");

        let mut autonomous = Bench::new();
        autonomous.machine.setup.stops_argocd = false;
        assert_eq!(autonomous.pass(told(&fleet)).windows(), Some(vec![]), "{start}");
    }
}

#[test]
fn fleet_pauses_are_stored_and_active_ones_are_in_force() {
    let at_noon = Schedule::new("0 12 * * *", Duration::from_secs(3600), "UTC").unwrap();
    let fleet = [pause(1), Record { schedule: Some(at_noon), ..pause(2) }];
    let mut bench = Bench::new();
    bench.pass(KnownPauses { local: vec![pause(0)], ..told(&fleet) });
    assert_eq!(bench.machine.fleet_pauses(), fleet);
    assert_eq!(bench.machine.pauses_in_force(), [pause(1), pause(0)]);
}

#[test]
fn end_of_pause_is_logged_once() {
    let ended = Effect::LogEnd(vec![pause(1)]);
    let expired = Record { until: Some(NOW), ..pause(1) };
    for (fleet, is_logged) in
        [(vec![], true), (vec![expired], true), (vec![pause(2)], true), (vec![pause(1)], false)]
    {
        let mut bench = Bench::new();
        bench.pass(told(&[pause(1)]));
        assert_eq!(bench.pass(told(&fleet)).has(&ended), is_logged, "{fleet:?}");
        assert!(!bench.pass(told(&fleet)).has(&ended), "{fleet:?}");
    }
}

#[test]
fn restart_after_resume_lets_argocd_go_on() {
    let mut bench = Bench::new();
    bench.machine.is_stopped = true;
    assert!(bench.pass(told(&[])).has(&Effect::AnnounceStop { is_stopped: false }));
}

#[test]
fn readiness_fails_unless_pause_or_agent_opts_out() {
    // Each row has `fails_readiness`, `keep_ready`, and whether the agent is ready.
    for (fails_readiness, keep_ready, is_ready) in
        [(true, false, false), (true, true, true), (false, false, true)]
    {
        let mut bench = Bench::new();
        bench.machine.setup.settings.fails_readiness = fails_readiness;
        let pass = bench.pass(told(&[Record { keep_ready, ..pause(1) }]));
        assert_eq!(pass.has(&Effect::SetReady), is_ready, "{fails_readiness} {keep_ready}");
    }
}

#[test]
fn config_map_is_written_again_only_with_a_reason() {
    use WriteOutcome::{Done, Failed, Refused};
    let later: Arrange = |bench| bench.at += CHECK_INTERVAL;
    let deleted: Arrange = |bench| {
        bench.at += CHECK_INTERVAL;
        bench.config_map = Some(Vec::new());
    };
    let replaced: Arrange = |bench| {
        bench.at += CHECK_INTERVAL;
        bench.is_replaced = true;
    };
    let drained: Arrange = |bench| bench.unfinished = Unfinished::default();
    // Each row has the outcome of the first write, a change after it, and the stages of the next pass but its last.
    let cases: [(WriteOutcome, Arrange, &[Stage]); 8] = [
        (Done, |_| {}, &[]),
        (Done, later, &[ReadingStored]),
        (Done, deleted, &[ReadingStored, PreparingWrite, Writing]),
        (Failed, |_| {}, &[PreparingWrite, Writing]),
        (Refused, |_| {}, &[PreparingWrite, CheckingWatches]),
        (Refused, drained, &[PreparingWrite, Writing]),
        (Refused, later, &[ReadingStored, PreparingWrite, Writing]),
        (Refused, replaced, &[ReadingStored, PreparingWrite, CheckingWatches]),
    ];
    for (row, (first_write, arrange, expected)) in cases.into_iter().enumerate() {
        let mut bench = Bench::new();
        bench.unfinished = open_project();
        bench.write = first_write;
        bench.pass(told(&[pause(1)]));

        bench.write = Done;
        arrange(&mut bench);
        assert_eq!(
            bench.pass(told(&[pause(1)])).stages,
            [expected, &[MeasuringProgress]].concat(),
            "row {row}"
        );
        assert!(!bench.pass(told(&[pause(1)])).stages.contains(&ReadingStored), "row {row}");
    }
}

#[test]
fn progress_tells_whether_the_cluster_may_deploy() {
    // Each row ends with `is_drained` and `may_deploy`.
    let cases: [(&str, Arrange, bool, bool); 5] = [
        ("all is stopped", |_| {}, true, false),
        ("a sync runs", |bench| bench.unfinished = running_sync(), false, false),
        ("a project is open", |bench| bench.unfinished = open_project(), false, true),
        ("projects may be hidden", |bench| bench.machine.setup.has_selector = true, true, true),
        ("Argo CD is not stopped", |bench| bench.machine.setup.stops_argocd = false, true, true),
    ];
    for (case, arrange, is_drained, may_deploy) in cases {
        let mut bench = Bench::new();
        arrange(&mut bench);
        assert!(
            bench.pass(told(&[pause(1)])).has(&Effect::RecordProgress { is_drained, may_deploy }),
            "{case}"
        );
    }
}

#[test]
fn delay_depends_on_the_work_that_is_left() {
    let shallow = || Record { depth: Depth::Agents, ..pause(1) };
    let expiring = Record { until: Some(NOW + SignedDuration::from_secs(3)), ..shallow() };
    let cases = [
        (vec![], WriteOutcome::Done, IDLE_DELAY),
        (vec![pause(1)], WriteOutcome::Done, FIRST_POLL_DELAY),
        (vec![shallow()], WriteOutcome::Done, CHECK_INTERVAL),
        (vec![shallow()], WriteOutcome::Refused, CHECK_INTERVAL),
        (vec![shallow()], WriteOutcome::Failed, FIRST_POLL_DELAY),
        (vec![expiring], WriteOutcome::Done, Duration::from_secs(3)),
    ];
    for (fleet, write, expected) in cases {
        let mut bench = Bench { write, ..Bench::new() };
        assert_eq!(bench.pass(told(&fleet)).delay, expected, "{fleet:?} {write:?}");
    }
}

#[test]
fn poll_delay_doubles_until_the_next_change() {
    let mut bench = Bench::new();
    for expected in [10, 20, 40, 80, 160, 320, 640, 1000, 1000] {
        assert_eq!(bench.pass(told(&[pause(1)])).delay, Duration::from_millis(expected));
    }
    bench.has_changed = true;
    assert_eq!(bench.pass(told(&[pause(1)])).delay, FIRST_POLL_DELAY);
}
