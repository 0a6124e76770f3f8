//! The live view of the demo.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::fleet::Fleet;
use super::ledger::{Ledger, Percentiles};
use super::summary::{Memory, megabytes};
use super::{applications, reverts};
use crate::failure::Failure;
use crate::output::{self, Screen, Table, TerminalSize, counted};

/// Time between two frames on a terminal.
const FRAME: Duration = Duration::from_millis(500);
/// Time between two lines if stdout is not a terminal.
const LINE: Duration = Duration::from_secs(5);
/// Number of lines about reverted changes and child processes that stay on the terminal.
const NOTICES: usize = 4;
/// Lines above the frame, which should stay on the terminal.
const INVITATION_LINES: usize = 12;
/// Lines of a frame besides the table's rows and the notices, and the cursor's line.
const FRAME_LINES: usize = 8;
/// Rows that are shown even if the terminal is too small for the lines above.
const MIN_ROWS: usize = 3;

/// Shows the fleet until the future is dropped, and changes an application at each interval. `rollout` is a line about it.
pub(super) async fn show(
    change_every: Duration,
    fleet: &Fleet,
    ledger: &Ledger,
    rollout: watch::Receiver<String>,
) -> Result<(), Failure> {
    tokio::select! {
        ended = draw(fleet, ledger, rollout) => ended,
        failed = change(change_every, fleet, ledger) => failed,
    }
}

async fn change(every: Duration, fleet: &Fleet, ledger: &Ledger) -> Result<(), Failure> {
    if every.is_zero() {
        std::future::pending::<()>().await;
    }
    let mut ticks = interval(every.max(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut turn = 0usize;
    loop {
        ticks.tick().await;
        let keys = ledger.keys();
        // A large prime step spreads the changes over all clusters.
        turn = turn.wrapping_add(7919);
        if let Some(key) = keys.get(turn.checked_rem(keys.len()).unwrap_or_default()) {
            applications::change(fleet, ledger, key.clone()).await?;
        }
    }
}

async fn draw(fleet: &Fleet, ledger: &Ledger, mut rollout: watch::Receiver<String>) -> Result<(), Failure> {
    let interactive = output::is_interactive();
    let mut ticks = interval(if interactive { FRAME } else { LINE });
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reverts = reverts::lines(fleet);
    let mut notices = VecDeque::new();
    let mut screen = Screen::default();
    loop {
        let notice = tokio::select! {
            _ = ticks.tick() => None,
            Some(line) = reverts.next() => Some(line),
            line = fleet.members.notice() => Some(line),
            Ok(()) = rollout.changed(), if !interactive => Some(rollout.borrow().clone()),
        };
        if !interactive {
            output::line(&notice.unwrap_or_else(|| headline(fleet, ledger)))?;
            continue;
        }
        notices.extend(notice);
        if notices.len() > NOTICES {
            notices.pop_front();
        }
        let terminal = output::terminal_size();
        let frame = frame(fleet, ledger, &rollout.borrow(), notices.make_contiguous(), terminal);
        output::text(&screen.draw(&frame, terminal))?;
    }
}

fn frame(
    fleet: &Fleet,
    ledger: &Ledger,
    rollout: &str,
    notices: &[String],
    terminal: TerminalSize,
) -> String {
    let rows = terminal.rows.saturating_sub(INVITATION_LINES + FRAME_LINES + NOTICES).max(MIN_ROWS);
    let mut table = table(fleet, ledger, rows);
    table.fit(terminal.columns);
    let rest = fleet.clusters.len().saturating_sub(rows);
    let more = if rest > 0 { format!("and {rest} more\n") } else { String::new() };
    format!(
        "{}\n{}\n{rollout}\n\n{}\n{more}\n{}\n",
        headline(fleet, ledger),
        measurements(fleet, ledger),
        table.render(output::colours_on_stdout()),
        notices.join("\n")
    )
}

fn headline(fleet: &Fleet, ledger: &Ledger) -> String {
    let (counts, agents) = (ledger.counts(), fleet.members.agents());
    let applications: usize = counts.values().map(|counts| counts.applications).sum();
    let returned: usize = counts.values().map(|counts| counts.returned).sum();
    let connected = agents.iter().filter(|agent| agent.is_connected).count();
    let queued: usize = agents.iter().map(|agent| agent.queued_down).sum();
    format!(
        "{}: {connected} of {} connected, {returned} of {} in sync, {queued} queued",
        fleet.active_site().map_or("no site is active", |site| &site.name),
        // Users can add agents.
        counted(fleet.clusters.len().max(agents.len()), "agent"),
        counted(applications, "application")
    )
}

fn measurements(fleet: &Fleet, ledger: &Ledger) -> String {
    let (delivery, round_trip) = ledger.delivery_and_round_trip();
    let times = |times: Percentiles| format!("p50 {:.1} p99 {:.1} ms", times.p50, times.p99);
    let memory = megabytes(Memory::total(&fleet.members.memory()).now);
    format!("delivery {}, round trip {}, {memory}", times(delivery), times(round_trip))
}

/// Lists disconnected agents first, then those with the longest queues.
fn table(fleet: &Fleet, ledger: &Ledger, rows: usize) -> Table {
    let counts = ledger.counts();
    let mut agents = fleet.members.agents();
    agents.sort_by_key(|agent| (agent.is_connected, std::cmp::Reverse(agent.queued_down)));
    let header = ["AGENT", "STATE", "APPS", "ARRIVED", "IN SYNC", "QUEUE DOWN", "QUEUE UP"];
    Table::of(header, agents.iter().take(rows), |agent| {
        let counts = counts.get(&agent.name).copied().unwrap_or_default();
        let state = if agent.is_connected { "connected" } else { "away" };
        [
            agent.name.clone(),
            state.to_owned(),
            counts.applications.to_string(),
            counts.delivered.to_string(),
            counts.returned.to_string(),
            agent.queued_down.to_string(),
            agent.queued_up.to_string(),
        ]
    })
}
