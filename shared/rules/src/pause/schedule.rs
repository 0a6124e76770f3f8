//! Repeated pauses, in the syntax of Argo CD's sync windows.

use std::time::Duration;

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tiphys_model::argocd::SyncWindow;
use tiphys_model::value;

/// Maximum length of a scheduled pause, in seconds. Argo CD searches this far back for the start of a window.
const MAX_DURATION: u64 = 31 * 24 * 3600;
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The times of a recurring pause, as the fields of an Argo CD sync window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Schedule {
    /// When each pause begins, in cron's syntax: minute, hour, day of the month, month and day of the week.
    pub schedule: String,
    pub duration: String,
    pub time_zone: String,
}

/// The reason for which a schedule is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSchedule {
    #[error("a scheduled pause takes from one minute to 31 days")]
    Length,
    #[error("no month has the day of the schedule {0}")]
    NoSuchDay(String),
    #[error("{0} is no time zone, such as Europe/Berlin")]
    TimeZone(String),
    #[error("{0:?} does not have the five fields of a schedule, such as 0 22 * * *")]
    FieldCount(String),
    #[error("{text:?} in the schedule's field {field:?} is no number from {min} to {max}")]
    Number { text: String, field: String, min: u32, max: u32 },
    #[error("the schedule's field {0:?} has a wrong step")]
    Step(String),
    #[error("the range {0} in the schedule ends before it begins")]
    ReversedRange(String),
}

impl Schedule {
    /// Builds a schedule from a cron expression, the length of each pause and a time zone, which is UTC if empty. The length is
    /// rounded up to minutes.
    ///
    /// # Errors
    /// If one of them is invalid, the length is not from one minute to 31 days, or the expression names a day that no month has.
    pub fn new(schedule: &str, duration: Duration, time_zone: &str) -> Result<Self, InvalidSchedule> {
        if !(60..=MAX_DURATION).contains(&duration.as_secs()) {
            return Err(InvalidSchedule::Length);
        }
        if !Starts::parse(schedule)?.has_any_day() {
            // Argo CD would take the window for one that is always open.
            return Err(InvalidSchedule::NoSuchDay(schedule.to_owned()));
        }
        let zone = zone(time_zone).ok_or_else(|| InvalidSchedule::TimeZone(time_zone.to_owned()))?;
        Ok(Self {
            schedule: schedule.to_owned(),
            duration: format!("{}m", duration.as_secs().div_ceil(60)),
            // Argo CD's names are case-sensitive.
            time_zone: zone.iana_name().unwrap_or("UTC").to_owned(),
        })
    }

    pub(crate) fn of_window(window: SyncWindow<'_>) -> Self {
        Self {
            schedule: window.schedule().to_owned(),
            duration: window.duration().to_owned(),
            time_zone: window.time_zone().to_owned(),
        }
    }

    /// Returns the length of each pause as users would write it, such as `1h30m` for `90m`.
    pub fn length(&self) -> String {
        match self.duration.strip_suffix('m').and_then(|minutes| minutes.parse::<u64>().ok()) {
            Some(minutes) if minutes % 60 == 0 => format!("{}h", minutes / 60),
            Some(minutes) if minutes > 60 => format!("{}h{}m", minutes / 60, minutes % 60),
            _ => self.duration.clone(),
        }
    }

    /// Returns true if one of the schedule's pauses is in force at `now`. A schedule that cannot be parsed is never in force.
    ///
    /// This decides exactly as Argo CD does for a sync window, so that both hold at the same time. Argo CD adds the zone's
    /// present offset to all times, which moves a window that contains a change to or from summer time.
    pub(crate) fn is_active(&self, now: Timestamp) -> bool {
        let Ok(starts) = Starts::parse(&self.schedule) else { return false };
        let Ok(duration) = value::go_duration(&self.duration) else { return false };
        let Some(zone) = zone(&self.time_zone) else { return false };
        let end = now.to_zoned(zone).datetime();
        let begin = SignedDuration::try_from(duration).ok().and_then(|length| end.checked_sub(length).ok());
        begin.is_some_and(|begin| starts.any_between(begin, end))
    }
}

fn zone(name: &str) -> Option<TimeZone> {
    if name.is_empty() || name == "UTC" { Some(TimeZone::UTC) } else { TimeZone::get(name).ok() }
}

/// A parsed cron expression. Each field is a set of numbers, in which bit `n` stands for the number `n`.
struct Starts {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// True if `days` or `weekdays` was a star. As in cron, a date must then match both fields, and otherwise only one.
    has_star: bool,
}

impl Starts {
    fn parse(text: &str) -> Result<Self, InvalidSchedule> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(InvalidSchedule::FieldCount(text.to_owned()));
        };
        let days = parse_field(days, 1, 31, &[])?;
        let weekdays = parse_field(weekdays, 0, 6, &WEEKDAYS)?;
        Ok(Self {
            minutes: parse_field(minutes, 0, 59, &[])?.numbers,
            hours: parse_field(hours, 0, 23, &[])?.numbers,
            days: days.numbers,
            months: parse_field(months, 1, 12, &MONTHS)?.numbers,
            weekdays: weekdays.numbers,
            has_star: days.has_star || weekdays.has_star,
        })
    }

    /// Returns false if the schedule never starts because its day does not exist, such as the 30th of February.
    fn has_any_day(&self) -> bool {
        // 2024 has a 29th of February.
        let days = std::iter::successors(Some(Date::constant(2024, 1, 1)), |day| day.tomorrow().ok());
        let mut year = days.take_while(|day| day.year() == 2024);
        !self.has_star || year.any(|day| has(self.months, day.month()) && has(self.days, day.day()))
    }

    fn has_day(&self, date: Date) -> bool {
        let day = has(self.days, date.day());
        let weekday = has(self.weekdays, date.weekday().to_sunday_zero_offset());
        has(self.months, date.month()) && if self.has_star { day && weekday } else { day || weekday }
    }

    /// Returns true if a pause starts later than `begin` and earlier than `end`.
    fn any_between(&self, begin: DateTime, end: DateTime) -> bool {
        let days = std::iter::successors(Some(begin.date()), |day| day.tomorrow().ok());
        for day in days.take_while(|day| *day <= end.date()).filter(|day| self.has_day(*day)) {
            for hour in (0..24).filter(|hour| has(self.hours, *hour)) {
                for minute in (0..60).filter(|minute| has(self.minutes, *minute)) {
                    let start = day.at(hour, minute, 0, 0);
                    if begin < start && start < end {
                        return true;
                    }
                }
            }
        }
        false
    }
}

fn has(set: u64, number: i8) -> bool {
    set & (1 << number) != 0
}

/// One of the five fields of a cron expression.
struct CronField {
    /// The numbers that match, as bits.
    numbers: u64,
    /// True if the field contains a star without a step.
    has_star: bool,
}

/// Parses a field of a cron expression: numbers, names, ranges and stars, each with an optional `/STEP`, separated by commas.
/// `names` stand for the numbers from `min` on.
fn parse_field(field: &str, min: u32, max: u32, names: &[&str]) -> Result<CronField, InvalidSchedule> {
    let number = |text: &str| {
        let value = match names.iter().position(|name| name.eq_ignore_ascii_case(text)) {
            Some(index) => Some(index as u32 + min),
            None => text.parse().ok(),
        };
        match value {
            Some(value) if (min..=max).contains(&value) => Ok(value),
            _ => Err(InvalidSchedule::Number { text: text.to_owned(), field: field.to_owned(), min, max }),
        }
    };

    let mut numbers = 0;
    let mut has_star = false;
    for part in field.split(',') {
        let (range, step) = match part.split_once('/') {
            None => (part, None),
            Some((range, step)) => match step.parse::<usize>() {
                Ok(step) if step > 0 => (range, Some(step)),
                _ => return Err(InvalidSchedule::Step(field.to_owned())),
            },
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" || range == "?" => {
                has_star |= step.is_none_or(|step| step == 1);
                (min, max)
            }
            Some((first, last)) => (number(first)?, number(last)?),
            // As in cron, 5/10 means from 5 on.
            None if step.is_some() => (number(range)?, max),
            None => (number(range)?, number(range)?),
        };
        if first > last {
            return Err(InvalidSchedule::ReversedRange(range.to_owned()));
        }
        for matching in (first..=last).step_by(step.unwrap_or(1)) {
            numbers |= 1 << matching;
        }
    }
    Ok(CronField { numbers, has_star })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_active(schedule: &str, hours: u64, zone: &str, now: &str) -> bool {
        let schedule = Schedule::new(schedule, Duration::from_secs(hours * 3600), zone).unwrap();
        schedule.is_active(now.parse().unwrap())
    }

    /// Expected values are those of Argo CD's `SyncWindow.active`.
    #[test]
    fn schedule_is_active_as_in_argo_cd() {
        for (schedule, hours, zone, now, expected) in [
            ("0 22 * * *", 8, "UTC", "2026-03-10T22:00:01Z", true),
            ("0 22 * * *", 8, "UTC", "2026-03-10T21:59:59Z", false),
            ("0 22 * * *", 8, "UTC", "2026-03-11T05:59:59Z", true),
            ("0 22 * * *", 8, "UTC", "2026-03-11T06:00:01Z", false),
            ("0 22 * * *", 8, "Europe/Berlin", "2026-01-10T21:00:01Z", true),
            ("0 22 * * *", 8, "Europe/Berlin", "2026-01-10T20:59:59Z", false),
            ("0 18 * * fri", 62, "UTC", "2026-03-15T12:00:00Z", true),
            ("0 18 * * 5", 62, "UTC", "2026-03-16T12:00:00Z", false),
            // Without a star, one of the day fields suffices.
            ("0 0 13 * fri", 24, "UTC", "2026-03-20T12:00:00Z", true),
            ("0 0 13 * *", 24, "UTC", "2026-03-20T12:00:00Z", false),
            ("*/15 9-17/4 ? dec,JAN 1-5", 1, "UTC", "2026-01-05T13:50:00Z", true),
            ("0 0 24 12 *", 24 * 10, "UTC", "2027-01-02T23:00:00Z", true),
        ] {
            assert_eq!(is_active(schedule, hours, zone, now), expected, "{schedule} at {now}");
        }
    }

    #[test]
    fn invalid_schedule_is_refused() {
        let day = Duration::from_secs(3600);
        for wrong in [
            "",
            "* * * *",
            "60 * * * *",
            "* * 0 * *",
            "* * * * 7",
            "5-1 * * * *",
            "*/0 * * * *",
            "@daily",
            "a * * * *",
            "0 0 31 2,4 *",
        ] {
            Schedule::new(wrong, day, "UTC").unwrap_err();
        }
        Schedule::new("* * * * *", day, "Europe/Berlyn").unwrap_err();
        assert_eq!(Schedule::new("* * * * *", day, "europe/berlin").unwrap().time_zone, "Europe/Berlin");
        Schedule::new("* * * * *", Duration::ZERO, "UTC").unwrap_err();
    }
}
