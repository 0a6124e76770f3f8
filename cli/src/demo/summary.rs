//! The result of `demo --once`.

use serde::Serialize;

use super::fleet::Fleet;
use super::ledger::{Ledger, Percentiles};
use crate::output::counted;

/// Measurements of a run.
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

/// The numbers of events that the principals have sent and received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Events {
    pub(super) sent: u64,
    pub(super) received: u64,
}

impl Events {
    /// Reads the numbers from the principals' metrics. `total` returns the sum of a counter over all principals.
    pub(super) fn from_metrics(total: impl Fn(&str) -> u64) -> Self {
        Self { sent: total("principal_events_sent"), received: total("principal_events_received") }
    }
}

/// The resident memory of a process in bytes, or the sum over several processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Memory {
    pub(super) now: u64,
    pub(super) peak: u64,
}

impl Memory {
    /// Returns the memory of this process as Linux reports it, or zero on other systems.
    pub(super) fn of_this_process() -> Self {
        Self::read("/proc/self/status")
    }

    pub(super) fn of_child(pid: u32) -> Self {
        Self::read(&format!("/proc/{pid}/status"))
    }

    pub(super) fn total(all: &[Self]) -> Self {
        Self {
            now: all.iter().map(|memory| memory.now).sum(),
            peak: all.iter().map(|memory| memory.peak).sum(),
        }
    }

    fn read(path: &str) -> Self {
        std::fs::read_to_string(path).map(|text| Self::parse(&text)).unwrap_or_default()
    }

    fn parse(status: &str) -> Self {
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            let kilobytes: u64 =
                line.trim_start_matches(':').trim().strip_suffix("kB")?.trim().parse().ok()?;
            Some(kilobytes * 1024)
        };
        Self { now: field("VmRSS").unwrap_or_default(), peak: field("VmHWM").unwrap_or_default() }
    }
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

/// Formats an amount of memory in MB, or returns `None` for zero, which means that the system does not report it.
pub(super) fn megabytes(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format!("{} MB", bytes.div_ceil(1_000_000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_from_proc_status() {
        let status = "Name:\ttiphys\nVmHWM:\t   20480 kB\nVmRSS:\t   10240 kB\n";
        assert_eq!(Memory::parse(status), Memory { now: 10_485_760, peak: 20_971_520 });
        assert_eq!(Memory::parse(""), Memory::default());
        assert_eq!([20_971_520, 0].map(megabytes), [Some("21 MB".to_owned()), None]);
    }
}
