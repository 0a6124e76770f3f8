//! The live view of the demo.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use super::agent::AgentState;
use super::fleet::Fleet;
use super::ledger::{Counts, Ledger, Percentiles};
use super::measurements::{Memory, megabytes};
use super::{applications, reverts};
use crate::failure::Failure;
use crate::output::{self, Screen, Table, TerminalSize, counted};

/// Time between two frames on a terminal.
const FRAME: Duration = Duration::from_millis(500);
/// Time between two headlines with the fleet's totals, which replace the live view if stdout is not a terminal.
const LINE: Duration = Duration::from_secs(5);
/// The most lines about reverted changes and child processes that stay on the terminal.
const NOTICES: usize = 4;
/// The number of notices for which the table leaves room, even if it has to hide agents for that.
const MIN_NOTICES: usize = 2;
/// The number of lines that a frame needs besides the table's rows and the notices, including the line of the cursor.
const FRAME_LINES: usize = 6;
/// The number of rows that the table has even if the suggested commands then scroll off the terminal.
const MIN_ROWS: usize = 3;

/// Shows the fleet until the future is dropped, and changes one application every `change_every`, or none if that is zero.
/// `rollout` has the current line about the rollout.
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

/// Changes one application at each interval, and returns only on failure. With an interval of zero, it changes none.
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

/// Redraws the view on a terminal, or else prints a headline at intervals and each notice as it comes. Returns only if stdout
/// fails.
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

/// Returns the text of one frame: the totals, the line about the rollout, the table of agents, and the newest notices.
fn frame(
    fleet: &Fleet,
    ledger: &Ledger,
    rollout: &str,
    notices: &[String],
    terminal: TerminalSize,
) -> String {
    let mut agents = agents(fleet, ledger);
    let layout = Layout::new(&fleet.invitation(), agents.len(), terminal);
    let hidden = agents.split_off(layout.agents).len();
    let mut table = table(fleet, &agents);
    table.fit(terminal.columns);

    let mut lines = vec![headline(fleet, ledger), measurements(fleet, ledger), rollout.to_owned()];
    lines.extend([String::new(), table.render(output::colours_on_stdout())]);
    if hidden > 0 {
        lines.push(format!("and {hidden} more"));
    }
    lines.extend_from_slice(&notices[notices.len().saturating_sub(layout.notices)..]);
    lines.join("\n")
}

/// How many agents and notices a frame can show without scrolling the suggested commands above it off the terminal.
#[derive(Debug, PartialEq, Eq)]
struct Layout {
    agents: usize,
    notices: usize,
}

impl Layout {
    fn new(invitation: &str, agents: usize, terminal: TerminalSize) -> Self {
        let height = |line: &str| line.chars().count().div_ceil(terminal.columns).max(1);
        let above: usize = invitation.split('\n').map(height).sum();
        let free = terminal.rows.saturating_sub(above + FRAME_LINES);
        let rows = free.saturating_sub(MIN_NOTICES).max(MIN_ROWS).min(agents);
        // The last row counts the hidden agents.
        let shown = if rows < agents { rows - 1 } else { rows };
        Self { agents: shown, notices: free.saturating_sub(rows).clamp(1, NOTICES) }
    }
}

fn headline(fleet: &Fleet, ledger: &Ledger) -> String {
    let counts = ledger.counts();
    let agents = fleet.members.agents();
    let applications: usize = counts.values().map(|counts| counts.applications).sum();
    let returned: usize = counts.values().map(|counts| counts.returned).sum();
    let connected = agents.iter().filter(|agent| agent.is_connected).count();
    let queued: usize = agents.iter().map(|agent| agent.queued_down).sum();
    format!(
        "{}: {connected} of {} connected, {returned} of {} delivered, {queued} queued",
        fleet.active_site().map_or("no site is active", |site| &site.name),
        // The principals know more agents than the demo has started if users have added some.
        counted(fleet.labels.len().max(agents.len()), "agent"),
        counted(applications, "app")
    )
}

fn measurements(fleet: &Fleet, ledger: &Ledger) -> String {
    let (delivery, round_trip) = ledger.delivery_and_round_trip();
    let times = |times: Percentiles| format!("p50 {:.1} p99 {:.1} ms", times.p50, times.p99);
    let memory = megabytes(Memory::total(&fleet.members.memory()).now);
    let memory = memory.map(|memory| format!(", {memory}")).unwrap_or_default();
    format!("delivery {}, round trip {}{memory}", times(delivery), times(round_trip))
}

/// Returns each agent with the counts of its applications, problems first: disconnected agents, then those with degraded
/// applications, then those with long queues.
fn agents(fleet: &Fleet, ledger: &Ledger) -> Vec<(AgentState, Counts)> {
    let mut counts = ledger.counts();
    let mut agents = fleet.members.agents();
    // After a failover, the principals of the other site have never seen the disconnected agent, so its row is added here.
    if let Some(cluster) = &fleet.disconnected
        && counts.contains_key(&cluster.name)
        && agents.iter().all(|agent| agent.name != cluster.name)
    {
        let name = cluster.name.clone();
        agents.push(AgentState { name, is_connected: false, queued_down: 0, queued_up: 0 });
    }
    let with_counts = |agent: AgentState| {
        let counts = counts.remove(&agent.name).unwrap_or_default();
        (agent, counts)
    };
    let mut agents: Vec<_> = agents.into_iter().map(with_counts).collect();
    // Queues of up to two changes count as equal. Some change is always on its way, and must not shuffle the rows.
    agents.sort_by_key(|(agent, counts)| {
        (agent.is_connected, counts.degraded.is_empty(), Reverse(agent.queued_down.max(2)))
    });
    agents
}

fn table(fleet: &Fleet, agents: &[(AgentState, Counts)]) -> Table {
    let header = ["AGENT", "STATE", "LABELS", "APPS", "QUEUED", "DEGRADED"];
    let list = |items: &[String]| if items.is_empty() { "-".to_owned() } else { items.join(",") };
    Table::of(header, agents, |(agent, counts)| {
        let labels = fleet.labels.get(&agent.name).into_iter().flatten();
        let labels: Vec<_> = labels.map(|(key, value)| format!("{key}={value}")).collect();
        // The row names the cluster already, and the whole names would not fit into 80 columns.
        let degraded = counts.degraded.iter().map(|name| fleet.mapping.service(name, &agent.name));
        let degraded: Vec<_> = degraded.map(str::to_owned).collect();
        [
            agent.name.clone(),
            if agent.is_connected { "connected" } else { "disconnected" }.to_owned(),
            list(&labels),
            counts.applications.to_string(),
            (agent.queued_down + agent.queued_up).to_string(),
            list(&degraded),
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layout_leaves_room_for_the_invitation() {
        let layout = |width, agents, rows| {
            let invitation = format!("{}{}", "x".repeat(width), "\n".repeat(10));
            let Layout { agents, notices } =
                Layout::new(&invitation, agents, TerminalSize { rows, columns: 80 });
            (agents, notices)
        };
        assert_eq!(layout(80, 4, 24), (4, 3));
        assert_eq!(layout(81, 4, 24), (4, 2), "a long path wraps");
        assert_eq!(layout(80, 200, 24), (4, 2), "one row counts the others");
        assert_eq!(layout(80, 4, 50), (4, NOTICES));
        assert_eq!(layout(80, 4, 5), (2, 1));
        assert_eq!(layout(80, 0, 5), (0, 1));
    }
}
