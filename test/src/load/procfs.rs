//! Memory and CPU time of a process, from /proc.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use serde::Serialize;

use super::latency::round;

/// Unit of CPU time in /proc: always 100 per second for user space on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// Resident memory, in kilobytes.
    pub resident_kb: u64,
    /// Peak resident memory, in kilobytes.
    pub peak_kb: u64,
    /// Resident memory that belongs to no file, in kilobytes.
    pub own_kb: u64,
    pub cpu: Duration,
}

pub fn sample(pid: u32) -> anyhow::Result<Sample> {
    let status = read(pid, "status")?;
    let stat = read(pid, "stat")?;
    Ok(Sample {
        resident_kb: kilobytes(&status, "VmRSS:")?,
        peak_kb: kilobytes(&status, "VmHWM:")?,
        own_kb: kilobytes(&status, "RssAnon:")?,
        cpu: cpu(&stat).ok_or_else(|| anyhow!("/proc/{pid}/stat has an unknown form"))?,
    })
}

pub fn sample_self() -> anyhow::Result<Sample> {
    sample(std::process::id())
}

fn read(pid: u32, file: &str) -> anyhow::Result<String> {
    let path = format!("/proc/{pid}/{file}");
    fs::read_to_string(&path)
        .with_context(|| format!("cannot read {path}: is {pid} the pid of a running process?"))
}

fn kilobytes(status: &str, name: &str) -> anyhow::Result<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.trim().strip_suffix(" kB"))
        .and_then(|number| number.trim().parse().ok())
        .ok_or_else(|| anyhow!("/proc/PID/status has no {name} line"))
}

/// Fields 14 and 15. The search starts after the last parenthesis, because field 2, the command, can contain any
/// characters.
fn cpu(stat: &str) -> Option<Duration> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace().skip(11);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some(Duration::from_secs_f64((user + system) / TICKS_PER_SECOND))
}

/// Usage of a process between two samples.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Cost {
    /// Resident memory at the end, in megabytes of 1,000,000 bytes.
    pub resident_mb: f64,
    /// Peak resident memory, in the same unit.
    pub peak_mb: f64,
    /// CPU time used in between, in seconds.
    pub cpu_s: f64,
    /// The CPU time as a percentage of one core.
    pub cpu_percent: f64,
}

impl Cost {
    /// `elapsed`: time between the two samples.
    pub fn between(before: &Sample, after: &Sample, elapsed: Duration) -> Self {
        let cpu = after.cpu.saturating_sub(before.cpu).as_secs_f64();
        let megabytes = |kb: u64| round(kb as f64 * 1024.0 / 1_000_000.0);
        Self {
            resident_mb: megabytes(after.resident_kb),
            peak_mb: megabytes(after.peak_kb),
            cpu_s: round(cpu),
            cpu_percent: round(100.0 * cpu / elapsed.as_secs_f64().max(1e-9)),
        }
    }
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.1} MB resident (peak {:.1} MB), {:.2} s of a processor = {:.1} % of a core",
            self.resident_mb, self.peak_mb, self.cpu_s, self.cpu_percent
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn own_process_has_memory_and_cpu_time() {
        let before = sample_self().unwrap();
        assert!(before.resident_kb > 100 && before.peak_kb >= before.resident_kb);
        let error = sample(u32::MAX).unwrap_err().to_string();
        assert!(error.contains("running process"), "{error}");
    }

    #[test]
    fn command_name_may_contain_parentheses() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 0 0 20";
        assert_eq!(cpu(stat), Some(Duration::from_secs(2)));
    }

    #[test]
    fn cost_is_difference_of_samples() {
        let sample =
            |kb, secs| Sample { resident_kb: kb, peak_kb: kb, own_kb: kb, cpu: Duration::from_secs(secs) };
        let cost = Cost::between(&sample(1000, 1), &sample(2000, 3), Duration::from_secs(4));
        assert_eq!((cost.cpu_s, cost.cpu_percent, cost.resident_mb), (2.0, 50.0, 2.048));
    }
}
