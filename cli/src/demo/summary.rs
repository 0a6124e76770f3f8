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
    converged: bool,
    seconds: Seconds,
    /// From the write at the control plane to the arrival on the cluster.
    delivery_ms: Percentiles,
    /// From the write at the control plane to the arrival of the status there.
    round_trip_ms: Percentiles,
    events: Events,
    memory_bytes: Memory,
}

/// Duration of each phase.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Seconds {
    pub(super) start: f64,
    pub(super) connect: f64,
    pub(super) write: f64,
    pub(super) converge: f64,
    pub(super) total: f64,
}

/// Events that the principal has sent and received.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Events {
    pub(super) sent: u64,
    pub(super) received: u64,
}

/// Memory of the whole process: every API server, the principal and all agents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Memory {
    pub(super) now: u64,
    pub(super) peak: u64,
}

impl Memory {
    /// As reported by Linux; zero on other systems.
    pub(super) fn of_this_process() -> Self {
        std::fs::read_to_string("/proc/self/status").map(|text| Self::parse(&text)).unwrap_or_default()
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
    pub(super) fn new(
        fleet: &Fleet,
        ledger: &Ledger,
        apps: usize,
        seconds: Seconds,
        converged: bool,
    ) -> Self {
        let (delivery_ms, round_trip_ms) = ledger.delivery_and_round_trip();
        Self {
            agents: fleet.clusters.len(),
            applications: fleet.clusters.len() * apps,
            converged,
            seconds,
            delivery_ms,
            round_trip_ms,
            events: fleet.events(),
            memory_bytes: Memory::of_this_process(),
        }
    }

    pub(super) fn text(&self) -> String {
        let Self { seconds, events, .. } = self;
        let percentiles = |what: &Percentiles| {
            format!("p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms", what.p50, what.p99, what.max)
        };
        let result = match self.converged {
            true => "converged: specs went out, statuses came back",
            false => "did NOT converge",
        };
        let (applications, clusters) =
            (counted(self.applications, "application"), counted(self.agents, "cluster"));
        [
            format!("{applications} on {clusters} {result}"),
            format!(
                "  time        {:.1} s: start {:.1}, connect {:.1}, write {:.1}, converge {:.1}",
                seconds.total, seconds.start, seconds.connect, seconds.write, seconds.converge
            ),
            format!("  delivery    {}", percentiles(&self.delivery_ms)),
            format!("  round trip  {}", percentiles(&self.round_trip_ms)),
            format!("  events      {} sent, {} received by the principal", events.sent, events.received),
            format!("  memory      {} at most, for the whole process", megabytes(self.memory_bytes.peak)),
        ]
        .join("\n")
    }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_from_proc_status() {
        let status = "Name:\ttiphys\nVmHWM:\t   20480 kB\nVmRSS:\t   10240 kB\n";
        assert_eq!(Memory::parse(status), Memory { now: 10_485_760, peak: 20_971_520 });
        assert_eq!(Memory::parse(""), Memory::default());
        assert_eq!(megabytes(20_971_520), "21 MB");
    }
}
