//! Deletes old output, and older records.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, SystemTime};

use tiphys_keeper::{CAST, EVENTS, STDERR, STDOUT};
use tiphys_runs::Name;

use crate::run::RECORD;

const OUTPUT_AGE: Duration = Duration::from_hours(7 * 24);
const RECORD_AGE: Duration = Duration::from_hours(30 * 24);
/// Records that are listed. They stay at any age, because the clock of a machine can jump by years when it is first set.
pub(crate) const NEWEST: usize = 100;
/// Old output is deleted until these bytes of the disk are free.
const WANTED_FREE: u64 = 64 << 20;
const OUTPUT: [&str; 3] = [STDOUT, STDERR, CAST];

/// The runs of a journal, each with the time of its record.
pub(crate) fn newest_first(journal: &Path) -> io::Result<Vec<(Name, SystemTime)>> {
    let mut runs = Vec::new();
    for entry in fs::read_dir(journal)? {
        let entry = entry?;
        let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        match fs::metadata(entry.path().join(RECORD)).or_else(|_| entry.metadata()) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => runs.push((id, found?.modified()?)),
        }
    }
    runs.sort_by_key(|(_, recorded)| std::cmp::Reverse(*recorded));
    Ok(runs)
}

pub(crate) fn output_size(directory: &Path) -> u64 {
    OUTPUT.iter().filter_map(|name| fs::metadata(directory.join(name)).ok()).map(|file| file.len()).sum()
}

/// Removes a file that may be missing.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

pub(crate) fn shortage(journal: &Path) -> io::Result<u64> {
    Ok(WANTED_FREE.saturating_sub(tiphys_keeper::free_bytes(&fs::File::open(journal)?)?))
}

/// Deletes expired records and output, and the oldest output while there is too much of it or the disk is short of space.
/// The output of a running command always stays, and that of the last one to finish stays until it expires.
///
/// Returns the bytes of output that stay, without those of running commands.
pub(crate) fn sweep(journal: &Path, max_output: u64) -> io::Result<u64> {
    let mut ended = Vec::new();
    for (place, (id, recorded)) in newest_first(journal)?.into_iter().enumerate() {
        let directory = journal.join(id.as_str());
        // The directory changes last when the run is tidied up, or its output deleted.
        let changed = fs::metadata(&directory)?.modified()?;
        if directory.join(EVENTS).try_exists()? {
            continue;
        }
        let size = output_size(&directory);
        if size > 0 {
            ended.push((changed, size, directory));
        } else if place >= NEWEST && is_older(recorded, RECORD_AGE) {
            fs::remove_dir_all(directory)?;
        }
    }
    ended.sort_by_key(|(changed, ..)| *changed);
    let mut kept: u64 = ended.iter().map(|(_, size, _)| size).sum();
    // Some room is made, so that not every run needs a sweep.
    let goal = if kept > max_output { max_output - max_output / 8 } else { max_output };
    let goal = goal.min(kept.saturating_sub(shortage(journal)?));
    for (changed, size, directory) in &ended {
        let is_newest = *size == kept;
        if is_older(*changed, OUTPUT_AGE) || kept > goal && !is_newest {
            OUTPUT.iter().try_for_each(|name| remove(&directory.join(name)))?;
            kept -= size;
        }
    }
    Ok(kept)
}

fn is_older(time: SystemTime, age: Duration) -> bool {
    time.elapsed().is_ok_and(|elapsed| elapsed > age)
}
