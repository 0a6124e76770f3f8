//! The samples of all installations, their medians, and the round trips that follow from those.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::load::latency::{median, round};

/// One value of one installation.
pub(super) struct Sample {
    name: &'static str,
    pub(super) value: f64,
    is_wait: bool,
}

impl Sample {
    /// The `name` ends with the unit.
    pub(super) fn new(name: &'static str, value: f64) -> Self {
        Self { name, value, is_wait: false }
    }

    /// A time for which a person has waited.
    pub(super) fn wait(name: &'static str, time: Duration) -> Self {
        Self { name, value: time.as_secs_f64() * 1000.0, is_wait: true }
    }
}

#[derive(Debug, Serialize)]
pub struct Report {
    /// The first is plain Argo CD, and the second Tiphys.
    installations: Vec<&'static str>,
    rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    section: String,
    name: &'static str,
    /// True if the samples are times in milliseconds, from which round trips are counted.
    is_wait: bool,
    /// The samples of each installation.
    samples: Vec<Vec<f64>>,
}

impl Row {
    /// Returns the median of each installation, or `None` for one to which the row does not apply.
    fn medians(&self) -> impl Iterator<Item = Option<f64>> {
        self.samples.iter().map(|samples| median(samples.iter().copied()))
    }
}

pub(super) fn section_of(round_trip: Duration) -> String {
    format!("round trip of {} ms", round_trip.as_millis())
}

impl Report {
    pub(super) fn new(installations: Vec<&'static str>) -> Self {
        Self { installations, rows: Vec::new() }
    }

    /// Adds the samples of one round of the installation with this index.
    pub(super) fn add(&mut self, section: &str, installation: usize, samples: &[Sample]) {
        for &Sample { name, value, is_wait } in samples {
            let known = self.rows.iter().position(|row| row.section == section && row.name == name);
            let index = known.unwrap_or_else(|| {
                let samples = vec![Vec::new(); self.installations.len()];
                self.rows.push(Row { section: section.to_owned(), name, is_wait, samples });
                self.rows.len() - 1
            });
            self.rows[index].samples[installation].push(round(value));
        }
    }

    /// Adds a section with the round trips of each wait: its growth from the `near` link to the `far` one, divided by theirs.
    pub(super) fn count_round_trips(&mut self, near: Duration, far: Duration) {
        let added_milliseconds = far.saturating_sub(near).as_secs_f64() * 1000.0;
        let waits = |round_trip| {
            let section = section_of(round_trip);
            self.rows.iter().filter(move |row| row.is_wait && row.section == section)
        };
        let count = |(at_near, at_far): (&Row, &Row)| {
            let growths = at_near.medians().zip(at_far.medians()).map(|(short, long)| Some(long? - short?));
            let trips = growths.map(|growth| Some(round(growth? / added_milliseconds)));
            let samples = trips.map(Vec::from_iter).collect();
            Row { section: "round trips".to_owned(), name: at_near.name, is_wait: false, samples }
        };
        let counted: Vec<Row> = waits(near).zip(waits(far)).map(count).collect();
        self.rows.extend(counted);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:40}", "medians")?;
        for name in &self.installations {
            write!(f, "{name:>10}")?;
        }
        write!(f, "{:>16}", "Tiphys / plain")?;
        for section in self.rows.chunk_by(|one, next| one.section == next.section) {
            write!(f, "\n{}", section[0].section)?;
            for row in section {
                let unit = if row.is_wait { ", ms" } else { "" };
                write!(f, "\n  {:38}", format!("{}{unit}", row.name))?;
                let medians: Vec<Option<f64>> = row.medians().collect();
                for median in &medians {
                    match median {
                        Some(median) => write!(f, "{median:10.1}")?,
                        None => write!(f, "{:>10}", "-")?,
                    }
                }
                if let [Some(plain), Some(tiphys), ..] = medians[..]
                    && plain >= 0.5
                {
                    write!(f, "{:16.3}", tiphys / plain)?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_follow_from_the_growth_of_a_wait() {
        let [near, far] = [100, 600].map(Duration::from_millis);
        let mut report = Report::new(vec!["plain", "Tiphys", "unmeasured"]);
        for round_trip in [near, far] {
            for (installation, trips) in [(0, 4), (1, 1)] {
                let wait = Sample::wait("sync", Duration::from_secs(2) + trips * round_trip);
                report.add(&section_of(round_trip), installation, &[Sample::new("link, kB", 7.0), wait]);
            }
        }
        report.count_round_trips(near, far);
        let [.., before, counted] = report.rows.as_slice() else { panic!("{report:?}") };
        assert_ne!(before.section, counted.section);
        assert_eq!((counted.name, counted.medians().collect()), ("sync", vec![Some(4.0), Some(1.0), None]));
    }
}
