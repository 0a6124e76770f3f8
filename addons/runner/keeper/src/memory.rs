//! The memory limit of this process's cgroup, which the runner and all its commands share.

use std::fs;

/// Cgroups v1 show a number near the largest one where there is no limit.
const UNLIMITED: u64 = 1 << 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// In bytes.
    pub limit: Option<u64>,
    /// Number of processes that the kernel has killed for lack of memory.
    pub kills: u64,
}

impl Memory {
    /// `None` without cgroups.
    pub fn read() -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        Self::from_files(&own, |path| fs::read_to_string(path).ok())
    }

    fn from_files(own: &str, read: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let path = |mark: &str| own.lines().find_map(|line| Some(line.split_once(mark)?.1));
        let (root, path, [limit, events]) = match path(":memory:") {
            Some(path) => ("/sys/fs/cgroup/memory", path, ["limit_in_bytes", "oom_control"]),
            None => ("/sys/fs/cgroup", path("0::")?, ["max", "events"]),
        };
        // A container sees its own cgroup at the root.
        let file = |name| [path, ""].iter().find_map(|path| read(&format!("{root}{path}/memory.{name}")));
        let kills = file(events)?.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())?;
        Some(Self { limit: file(limit)?.trim().parse().ok().filter(|limit| *limit < UNLIMITED), kills })
    }

    /// For people: where the memory ends, and the remedy.
    pub fn shortage(self) -> String {
        match self.limit {
            Some(limit) => format!(
                "the runner and its commands share a memory limit of {} MiB; raise it, in the chart by runner.resources",
                limit >> 20
            ),
            None => "the machine is out of memory".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_and_kills_are_read_from_both_versions() {
        let read = |path: &str| {
            let content = match path.strip_prefix("/sys/fs/cgroup/")? {
                "memory/memory.limit_in_bytes" => "268435456\n",
                "memory/memory.oom_control" => "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
                "system.slice/runner/memory.max" => "max\n",
                "system.slice/runner/memory.events" => "oom 1\noom_kill 1\noom_group_kill 0\n",
                _ => return None,
            };
            Some(content.to_owned())
        };
        let container = Memory::from_files("5:cpu:/other\n4:memory:/kubepods/a\n0::/\n", read);
        assert_eq!(container, Some(Memory { limit: Some(256 << 20), kills: 2 }));
        let machine = Memory::from_files("0::/system.slice/runner\n", read);
        assert_eq!(machine, Some(Memory { limit: None, kills: 1 }));
        assert_eq!(Memory::from_files("0::/user.slice\n", read), None);
    }
}
