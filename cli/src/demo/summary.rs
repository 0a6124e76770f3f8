//! The result of `demo --once`.

use serde::Serialize;

use super::fleet::Fleet;
use super::ledger::{Ledger, Percentiles};
use super::measurements::{Events, Memory, megabytes};
use crate::output::counted;

/// The result of `demo --once`, which is printed as text or JSON: whether all Applications converged, how long that took, and
/// the events and the memory that it needed.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Summary {
    agents: usize,
    applications: usize,
    processes: usize,
    converged: bool,
    seconds: Seconds,
    /// The time from a write at the control plane to its arrival on the cluster.
    delivery_ms: Percentiles,
    /// The time from a write at the control plane to the arrival of its status there.
    round_trip_ms: Percentiles,
    events: Events,
    memory_bytes: Memory,
}

/// The duration of each phase of the demo, in seconds.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Seconds {
    pub(super) start: f64,
    pub(super) connect: f64,
    pub(super) write: f64,
    pub(super) converge: f64,
    pub(super) total: f64,
}

impl Summary {
    /// Collects the measurements of a run in which each cluster got `apps` applications.
    pub(super) async fn new(
        fleet: &Fleet,
        ledger: &Ledger,
        apps: usize,
        seconds: Seconds,
        converged: bool,
    ) -> Self {
        let (delivery_ms, round_trip_ms) = ledger.delivery_and_round_trip();
        let memory = fleet.members.memory();
        Self {
            agents: fleet.clusters.len(),
            applications: fleet.clusters.len() * apps,
            processes: memory.len(),
            converged,
            seconds,
            delivery_ms,
            round_trip_ms,
            events: fleet.members.events().await,
            memory_bytes: Memory::total(&memory),
        }
    }

    /// Formats the measurements for people.
    pub(super) fn text(&self) -> String {
        let Self { seconds, events, .. } = self;
        let percentiles = |what: &Percentiles| {
            format!("p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms", what.p50, what.p99, what.max)
        };
        let result =
            if self.converged { "converged: specs went out, statuses came back" } else { "did NOT converge" };
        let applications = counted(self.applications, "application");
        let clusters = counted(self.agents, "cluster");
        let (principals, processes) = match self.processes {
            1 => ("the principal", "the whole process".to_owned()),
            count => ("the principals", format!("all {count} processes")),
        };
        [
            format!("{applications} on {clusters} {result}"),
            format!(
                "  time        {:.1} s: start {:.1}, connect {:.1}, write {:.1}, converge {:.1}",
                seconds.total, seconds.start, seconds.connect, seconds.write, seconds.converge
            ),
            format!("  delivery    {}", percentiles(&self.delivery_ms)),
            format!("  round trip  {}", percentiles(&self.round_trip_ms)),
            format!("  events      {} sent, {} received by {principals}", events.sent, events.received),
            match megabytes(self.memory_bytes.peak) {
                Some(peak) => format!("  memory      {peak} at most, for {processes}"),
                None => "  memory      measured only on Linux".to_owned(),
            },
        ]
        .join("\n")
    }
}
