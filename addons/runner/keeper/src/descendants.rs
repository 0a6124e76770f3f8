//! Finds processes in `/proc`. Process groups do not suffice: any process can leave its own.

use std::fs;

use rustix::process::{Pid, Signal, getpid, kill_process, kill_process_group};

/// Each living process with its parent. Empty without `/proc`.
fn processes() -> Vec<(Pid, Pid)> {
    let read = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The name of the program stands in parentheses, and may have any byte.
        let fields = str::from_utf8(stat.rsplit(|byte| *byte == b')').next()?).ok()?;
        Some((pid, Pid::from_raw(fields.split_whitespace().nth(1)?.parse().ok()?)?))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

fn with_descendants(mut found: Vec<Pid>, mut others: Vec<(Pid, Pid)>) -> Vec<Pid> {
    let mut next = 0;
    while let Some(&pid) = found.get(next) {
        found.extend(others.extract_if(.., |(_, parent)| *parent == pid).map(|(child, _)| child));
        next += 1;
    }
    found
}

/// Signals all descendants of this process; without `/proc`, the process group `group`.
pub(crate) fn signal(group: Pid, signals: &[Signal]) {
    let processes = processes();
    // Errors mean that a process has ended, or belongs to another account. The caller waits for all to end.
    if processes.is_empty() {
        signals.iter().for_each(|signal| _ = kill_process_group(group, *signal));
    }
    for pid in with_descendants(vec![getpid()], processes).into_iter().skip(1) {
        signals.iter().for_each(|signal| _ = kill_process(pid, *signal));
    }
}

/// Kills the processes with `variable` (`NAME=value`) in their environment, and their descendants. Returns their number.
///
/// This is for the orphans of a supervisor that was killed. Unlike a recorded process id, the variable cannot have passed to
/// a stranger.
pub fn kill_marked(variable: &str) -> usize {
    let processes = processes();
    let is_marked = |pid: &Pid| {
        let environment = fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).unwrap_or_default();
        *pid != getpid() && environment.split(|byte| *byte == 0).any(|entry| entry == variable.as_bytes())
    };
    let marked = processes.iter().map(|(pid, _)| *pid).filter(is_marked).collect();
    let found = with_descendants(marked, processes);
    found.into_iter().filter(|pid| *pid != getpid() && kill_process(*pid, Signal::KILL).is_ok()).count()
}
