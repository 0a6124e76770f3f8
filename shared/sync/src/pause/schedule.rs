//! Repeated pauses, in the syntax of Argo CD's sync windows.

use std::time::Duration;

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tiphys_core::value;

/// Longest duration, in seconds. Argo CD looks for the last start within it.
const MAX_DURATION: u64 = 31 * 24 * 3600;
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

/// The fields of a sync window that say when it is open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Schedule {
    /// Minute, hour, day of the month, month and day of the week, as for cron.
    pub schedule: String,
    pub duration: String,
    pub time_zone: String,
}

impl Schedule {
    /// # Errors
    /// The field that Argo CD would not accept, and why.
    pub fn new(schedule: &str, duration: Duration, time_zone: &str) -> Result<Self, String> {
        if !(60..=MAX_DURATION).contains(&duration.as_secs()) {
            return Err("a scheduled pause takes from one minute to 31 days".to_owned());
        }
        if !Starts::parse(schedule)?.has_any_day() {
            // Argo CD would take the window for one that is always open.
            return Err(format!("no month has the day of the schedule {schedule}"));
        }
        let zone =
            zone(time_zone).ok_or_else(|| format!("{time_zone} is no time zone, such as Europe/Berlin"))?;
        Ok(Self {
            schedule: schedule.to_owned(),
            duration: format!("{}m", duration.as_secs().div_ceil(60)),
            // Argo CD's names are case-sensitive.
            time_zone: zone.iana_name().unwrap_or("UTC").to_owned(),
        })
    }

    /// The duration as people write it.
    pub fn length(&self) -> String {
        match self.duration.strip_suffix('m').and_then(|minutes| minutes.parse::<u64>().ok()) {
            Some(minutes) if minutes % 60 == 0 => format!("{}h", minutes / 60),
            Some(minutes) if minutes > 60 => format!("{}h{}m", minutes / 60, minutes % 60),
            _ => self.duration.clone(),
        }
    }

    /// Decides as Argo CD does, so that both hold at the same time. It adds the zone's present offset to all times, which
    /// moves a window that contains a change to or from summer time.
    pub(super) fn is_active(&self, now: Timestamp) -> bool {
        let (Ok(starts), Ok(duration), Some(zone)) =
            (Starts::parse(&self.schedule), value::duration(&self.duration), zone(&self.time_zone))
        else {
            return false;
        };
        let end = now.to_zoned(zone).datetime();
        let begin = SignedDuration::try_from(duration).ok().and_then(|length| end.checked_sub(length).ok());
        begin.is_some_and(|begin| starts.any_between(begin, end))
    }
}

fn zone(name: &str) -> Option<TimeZone> {
    if name.is_empty() || name == "UTC" { Some(TimeZone::UTC) } else { TimeZone::get(name).ok() }
}

/// The minutes at which a pause starts. A set is a bit for each number.
struct Starts {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// With a star in one of the day fields, both must match, otherwise one of them.
    has_star: bool,
}

impl Starts {
    fn parse(text: &str) -> Result<Self, String> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(format!("{text:?} does not have the five fields of a schedule, such as 0 22 * * *"));
        };
        let (days, any_day) = set(days, 1, 31, &[])?;
        let (weekdays, any_weekday) = set(weekdays, 0, 6, &WEEKDAYS)?;
        Ok(Self {
            minutes: set(minutes, 0, 59, &[])?.0,
            hours: set(hours, 0, 23, &[])?.0,
            days,
            months: set(months, 1, 12, &MONTHS)?.0,
            weekdays,
            has_star: any_day || any_weekday,
        })
    }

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

    /// True if a start is later than `begin` and earlier than `end`.
    fn any_between(&self, begin: DateTime, end: DateTime) -> bool {
        let days = std::iter::successors(Some(begin.date()), |day| day.tomorrow().ok());
        days.take_while(|day| *day <= end.date()).filter(|day| self.has_day(*day)).any(|day| {
            let hours = (0..24).filter(|hour| has(self.hours, *hour));
            let mut times = hours.flat_map(|hour| {
                (0..60)
                    .filter(|minute| has(self.minutes, *minute))
                    .map(move |minute| day.at(hour, minute, 0, 0))
            });
            times.any(|start| begin < start && start < end)
        })
    }
}

fn has(set: u64, number: i8) -> bool {
    set & (1 << number) != 0
}

/// Reads a field: numbers, names and ranges, with steps. Returns its set, and true if it contains a star without a step.
fn set(field: &str, min: u32, max: u32, names: &[&str]) -> Result<(u64, bool), String> {
    let number = |text: &str| {
        let named = names.iter().position(|name| name.eq_ignore_ascii_case(text));
        let value = named.map_or_else(|| text.parse().ok(), |index| Some(index as u32 + min));
        value.filter(|value| (min..=max).contains(value)).ok_or_else(|| {
            format!("{text:?} in the schedule's field {field:?} is no number from {min} to {max}")
        })
    };
    let (mut numbers, mut has_star) = (0, false);
    for part in field.split(',') {
        let (range, step) = match part.split_once('/') {
            None => (part, None),
            Some((range, step)) => {
                let step = step.parse::<usize>().ok().filter(|step| *step > 0);
                (range, Some(step.ok_or_else(|| format!("the schedule's field {field:?} has a wrong step"))?))
            }
        };
        let (first, last) = match range.split_once('-') {
            _ if range == "*" || range == "?" => {
                has_star |= step.is_none_or(|step| step == 1);
                (min, max)
            }
            Some((first, last)) => (number(first)?, number(last)?),
            // As in cron, 5/10 means from 5 on.
            None => (number(range)?, if step.is_some() { max } else { number(range)? }),
        };
        if first > last {
            return Err(format!("the range {range} in the schedule ends before it begins"));
        }
        numbers |= (first..=last).step_by(step.unwrap_or(1)).fold(0, |numbers, number| numbers | 1 << number);
    }
    Ok((numbers, has_star))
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
