//! The numbers of events and the memory, which the live view and the summary show.

use serde::Serialize;

/// The numbers of protocol events (not Kubernetes Events) that all principals together have sent to and received from agents.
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
