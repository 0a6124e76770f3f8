//! The results of the phases, and their ratios to those of the baseline.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use super::Phase;
use super::etcd::Etcd;
use super::objects::Size;
use super::queries::Query;
use crate::load::latency::{Summary, round, show};
use crate::load::procfs::{Cost, Sample};

const SECONDS_PER_DAY: f64 = 86_400.0;

#[derive(Clone, Debug, Serialize)]
pub(super) struct Processes<T> {
    pub(super) etcd: T,
    pub(super) kube_apiserver: T,
    pub(super) argocd_server: T,
    pub(super) principal: T,
    /// This process, with all agents and their clusters.
    pub(super) benchmark: T,
}

/// The counters at the beginning or the end of a phase. [`Measurement`] explains them.
pub(super) struct Reading {
    pub(super) at: Instant,
    pub(super) processes: Processes<Sample>,
    pub(super) etcd: Etcd,
    pub(super) comparisons: u64,
    pub(super) application_writes: u64,
    pub(super) link_bytes: u64,
    pub(super) sessions: u64,
    pub(super) unacknowledged: usize,
}

/// The times for which a person waits.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Waits<T> {
    /// Until the control plane's API server has answered the request for a sync. No principal takes part in that.
    pub(super) sync_stored: T,
    /// Until the cluster has the operation.
    pub(super) sync_on_cluster: T,
    /// Until the control plane shows that the sync has succeeded.
    pub(super) sync_result: T,
    /// Until the control plane shows a change of health on a cluster.
    pub(super) health: T,
}

/// The results that only some phases have.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Details {
    /// The time from the start of the principal until all agents are connected.
    pub(super) connected_s: Option<f64>,
    /// The time from the commit until the control plane shows it for all Applications.
    pub(super) shown_s: Option<f64>,
    pub(super) waits: Option<Waits<Option<Summary>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) queries: Vec<Query>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct Measurement {
    principal: &'static str,
    pub(super) phase: Phase,
    duration_s: f64,
    /// Argo CD's comparisons on all clusters.
    comparisons: u64,
    /// All writes at the control plane, also those that kube-apiserver makes for itself.
    writes: u64,
    application_writes: u64,
    /// The bytes of all agents in both directions, with TLS and without the headers of TCP/IP.
    link_bytes: u64,
    link_mb_per_agent_and_day: f64,
    /// The sessions that agents have opened. While the principal runs, any of them is a sign of overload.
    sessions: u64,
    /// The messages in the agents' outboxes at the end.
    unacknowledged: usize,
    etcd_mb: f64,
    etcd_in_use_mb: f64,
    processes: Processes<Cost>,
    #[serde(flatten)]
    details: Details,
}

impl Measurement {
    pub(super) fn between(
        principal: &'static str,
        phase: Phase,
        agents: usize,
        before: &Reading,
        after: &Reading,
        details: Details,
    ) -> Self {
        let duration = after.at - before.at;
        let cost = |of: fn(&Processes<Sample>) -> &Sample| {
            Cost::between(of(&before.processes), of(&after.processes), duration)
        };
        let link_bytes = after.link_bytes - before.link_bytes;
        let agent_days = agents as f64 * duration.as_secs_f64() / SECONDS_PER_DAY;
        Self {
            principal,
            phase,
            duration_s: seconds(duration),
            comparisons: after.comparisons - before.comparisons,
            writes: after.etcd.revision - before.etcd.revision,
            application_writes: after.application_writes - before.application_writes,
            link_bytes,
            link_mb_per_agent_and_day: round(megabytes(link_bytes) / agent_days),
            sessions: after.sessions - before.sessions,
            unacknowledged: after.unacknowledged,
            etcd_mb: round(megabytes(after.etcd.bytes)),
            etcd_in_use_mb: round(megabytes(after.etcd.bytes_in_use)),
            processes: Processes {
                etcd: cost(|all| &all.etcd),
                kube_apiserver: cost(|all| &all.kube_apiserver),
                argocd_server: cost(|all| &all.argocd_server),
                principal: cost(|all| &all.principal),
                benchmark: cost(|all| &all.benchmark),
            },
            details,
        }
    }

    /// Returns the CPU time of the principal, kube-apiserver and etcd together.
    fn cpu_s(&self) -> f64 {
        let Processes { etcd, kube_apiserver, principal, .. } = &self.processes;
        principal.cpu_s + kube_apiserver.cpu_s + etcd.cpu_s
    }

    fn sync_p99_ms(&self) -> Option<f64> {
        Some(self.details.waits.as_ref()?.sync_on_cluster.as_ref()?.p99_ms)
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {}: {:.1} s", self.principal, self.phase.name(), self.duration_s)?;
        if let Some(connected_s) = self.details.connected_s {
            writeln!(f, "  all agents connected after {connected_s:.1} s")?;
        }
        if let Some(shown_s) = self.details.shown_s {
            writeln!(f, "  all Applications show the commit after {shown_s:.1} s")?;
        }
        if let Some(waits) = &self.details.waits {
            writeln!(f, "  sync, until stored:         {}", show(waits.sync_stored.as_ref()))?;
            writeln!(f, "  sync, until on the cluster: {}", show(waits.sync_on_cluster.as_ref()))?;
            writeln!(f, "  sync, until result shown:   {}", show(waits.sync_result.as_ref()))?;
            writeln!(f, "  health, until shown:        {}", show(waits.health.as_ref()))?;
        }
        for Query { query, duration_ms } in &self.details.queries {
            writeln!(f, "  {duration_ms:5.0} ms for {query}")?;
        }

        let Self { comparisons, writes, application_writes, sessions, unacknowledged, .. } = self;
        writeln!(
            f,
            "  {comparisons} comparisons, {writes} writes, {application_writes} of them of Applications"
        )?;
        write!(f, "  links: {:.2} MB", megabytes(self.link_bytes))?;
        if matches!(self.phase, Phase::Rest | Phase::PlainRest) {
            write!(f, " = {:.1} MB a day for each agent", self.link_mb_per_agent_and_day)?;
        }
        writeln!(f, "; {sessions} new sessions; {unacknowledged} messages unacknowledged at the end")?;
        writeln!(
            f,
            "  etcd's database: {:.1} MB, {:.1} MB of them in use",
            self.etcd_mb, self.etcd_in_use_mb
        )?;

        let Processes { etcd, kube_apiserver, argocd_server, principal, benchmark } = &self.processes;
        writeln!(f, "  etcd:           {etcd}")?;
        writeln!(f, "  kube-apiserver: {kube_apiserver}")?;
        writeln!(f, "  argocd-server:  {argocd_server}")?;
        writeln!(f, "  principal:      {principal}")?;
        write!(f, "  benchmark:      {benchmark}")
    }
}

/// The results of a phase, each divided by that of the baseline. A ratio is `None` if the baseline's result is zero or missing.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Ratios {
    phase: Phase,
    duration: Option<f64>,
    writes: Option<f64>,
    link_bytes: Option<f64>,
    /// The CPU time of the principal, kube-apiserver and etcd together.
    cpu: Option<f64>,
    principal_cpu: Option<f64>,
    /// The 99th percentile of the time until the cluster has a sync.
    sync_p99: Option<f64>,
}

impl Ratios {
    pub(super) fn of(measured: &Measurement, baseline: &Measurement) -> Self {
        let ratio = |result: fn(&Measurement) -> Option<f64>| {
            let divisor = result(baseline).filter(|divisor| *divisor > 0.0)?;
            Some(round(result(measured)? / divisor))
        };
        Self {
            phase: measured.phase,
            duration: ratio(|it| Some(it.duration_s)),
            writes: ratio(|it| Some(it.writes as f64)),
            link_bytes: ratio(|it| Some(it.link_bytes as f64)),
            cpu: ratio(|it| Some(it.cpu_s())),
            principal_cpu: ratio(|it| Some(it.processes.principal.cpu_s)),
            sync_p99: ratio(Measurement::sync_p99_ms),
        }
    }
}

impl fmt::Display for Ratios {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tiphys / baseline, {}:", self.phase.name())?;
        let ratios = [
            ("duration", self.duration),
            ("writes", self.writes),
            ("bytes on the links", self.link_bytes),
            ("CPU time of principal, kube-apiserver and etcd", self.cpu),
            ("CPU time of the principal", self.principal_cpu),
            ("sync until on the cluster, p99", self.sync_p99),
        ];
        for (name, ratio) in ratios {
            if let Some(ratio) = ratio {
                write!(f, "\n  {ratio:.3} × {name}")?;
            }
        }
        Ok(())
    }
}

/// As text, this is only a summary, because each measurement has been printed at the end of its phase.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    size: Size,
    application_bytes: usize,
    pub(super) measurements: Vec<Measurement>,
    pub(super) ratios: Vec<Ratios>,
}

impl Report {
    pub(super) fn new(size: Size) -> Self {
        let application_bytes = size.application(0).to_string().len();
        Self { size, application_bytes, measurements: Vec::new(), ratios: Vec::new() }
    }

    /// Returns the CPU time of a commit after the patch of the CRD, divided by that before it, if both were measured.
    fn cost_with_patch(&self) -> Option<f64> {
        let parts = self.measurements.split(|measurement| measurement.phase == Phase::PatchCrd);
        let mut commits =
            parts.map(|part| part.iter().rfind(|measurement| measurement.phase == Phase::Commit));
        let before = commits.next()??;
        Some(commits.next()??.cpu_s() / before.cpu_s())
    }

    /// Returns the first principal's CPU time at rest with globs, divided by that with plain names. Returns `None` unless both
    /// were measured, and the divisor is above zero.
    fn cost_of_globs(&self) -> Option<f64> {
        let cpu_s = |phase: Phase| {
            let measurement = self.measurements.iter().find(|measurement| measurement.phase == phase)?;
            Some(measurement.processes.principal.cpu_s)
        };
        let plain = cpu_s(Phase::PlainRest).filter(|plain| *plain > 0.0)?;
        Some(cpu_s(Phase::Rest)? / plain)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size { agents, applications, projects } = self.size;
        let bytes = self.application_bytes;
        write!(f, "{agents} agents, {applications} Applications of {bytes} bytes, {projects} AppProjects")?;
        if let Some(ratio) = self.cost_of_globs() {
            write!(f, "\nglobs / plain names, at rest: {ratio:.2} × CPU time of the principal")?;
        }
        if let Some(ratio) = self.cost_with_patch() {
            write!(f, "\npatched CRD, commit: {ratio:.2} × CPU time of principal, kube-apiserver and etcd")?;
        }
        for ratios in &self.ratios {
            write!(f, "\n{ratios}")?;
        }
        Ok(())
    }
}

pub(super) fn seconds(duration: Duration) -> f64 {
    round(duration.as_secs_f64())
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1_000_000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the measurement of ten seconds in which each process has used `cpu_s`, and argocd-server a minute.
    fn at_rest(writes: u64, cpu_s: u64) -> Measurement {
        let sample =
            |cpu_s| Sample { resident_kb: 1, peak_kb: 1, own_kb: 1, cpu: Duration::from_secs(cpu_s) };
        let reading = |at: Instant, writes: u64, cpu_s: u64, server_cpu_s: u64| Reading {
            at,
            processes: Processes {
                etcd: sample(cpu_s),
                kube_apiserver: sample(cpu_s),
                argocd_server: sample(server_cpu_s),
                principal: sample(cpu_s),
                benchmark: sample(cpu_s),
            },
            etcd: Etcd { revision: 100 + writes, bytes: 0, bytes_in_use: 0 },
            comparisons: 0,
            application_writes: writes,
            link_bytes: 0,
            sessions: 0,
            unacknowledged: 0,
        };
        let start = Instant::now();
        let before = reading(start, 0, 0, 0);
        let after = reading(start + Duration::from_secs(10), writes, cpu_s, 60);
        Measurement::between("a", Phase::Rest, 1, &before, &after, Details::default())
    }

    #[test]
    fn cost_of_globs_needs_both_phases_at_rest() {
        let mut report = Report::new(Size { agents: 1, applications: 2, projects: 1 });
        report.measurements.push(at_rest(0, 3));
        assert_eq!(report.cost_of_globs(), None);
        report.measurements.push(Measurement { phase: Phase::PlainRest, ..at_rest(0, 2) });
        assert_eq!(report.cost_of_globs(), Some(1.5));
    }

    #[test]
    fn ratios_leave_out_argocd_and_zero_baselines() {
        let expected = Ratios {
            phase: Phase::Rest,
            duration: Some(1.0),
            writes: Some(0.02),
            link_bytes: None,
            cpu: Some(0.125),
            principal_cpu: Some(0.125),
            sync_p99: None,
        };
        assert_eq!(Ratios::of(&at_rest(2, 1), &at_rest(100, 8)), expected);
    }
}
