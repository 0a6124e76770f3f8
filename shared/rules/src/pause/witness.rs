//! Pauses that agents report although the log lacks them. A log can lose a pause by a failover to a standby, a restored
//! backup or a deleted ConfigMap. No I/O.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::{Command, Record, pauses};

/// Maximum number of the fleet's pauses that an agent reports back to the principal, in case the log has lost them. It reports
/// the newest ones. This does not limit how many pauses it follows.
pub const MAX_WITNESSED: usize = 16;

/// Returns the pauses that an agent has reported in `witnessed`, that `log` lacks, and that have neither expired nor been ended
/// by a later resume. They count for this agent only, so that it cannot pause others. A reported shutdown becomes a plain
/// pause.
pub fn unlogged(
    witnessed: &[Record],
    log: &BTreeMap<u64, Record>,
    agent: &str,
    labels: &BTreeMap<String, String>,
    now: Timestamp,
) -> Vec<Record> {
    let is_still_standing = |pause: &Record| {
        // The selector is ignored, because the cluster's labels may have been lost together with the log.
        let pause = Record { command: Command::Pause, selector: String::new(), ..pause.clone() };
        // Another site numbers its commands differently, and has another clock.
        let is_later =
            |record: &&Record| record.version >= pause.version || record.timestamp > pause.timestamp;
        let resumes = log.values().filter(|record| record.command == Command::Running).filter(is_later);
        !pauses([&pause].into_iter().chain(resumes), agent, labels, now).is_empty()
    };
    let is_lost = |pause: &&Record| !log.values().rev().any(|logged| is_same(logged, pause));
    let lost = witnessed.iter().filter(is_lost).filter(|pause| is_still_standing(pause));
    lost.map(|pause| Record { command: Command::Pause, ..pause.clone() }).collect()
}

/// Returns true if a logged record is this pause. One of version and time may differ: a copy at another site may have another
/// version, and a restored record another time.
fn is_same(logged: &Record, pause: &Record) -> bool {
    logged.is_pause()
        && (logged.version == pause.version || logged.timestamp == pause.timestamp)
        && logged.name == pause.name
        && logged.selector == pause.selector
        && logged.reason == pause.reason
        && logged.updated_by == pause.updated_by
        && logged.depth == pause.depth
        && logged.strict == pause.strict
}
