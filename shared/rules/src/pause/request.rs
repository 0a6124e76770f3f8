//! Checks commands before they enter the log.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::selector::Selector;

use super::{Command, Depth, GLOBAL, Ramp, Record, SCHEDULE, Schedule, in_order, newest_time, relevant};

/// Maximum length in bytes of each text in a command.
const MAX_TEXT: usize = 1024;
/// How long an Application is exempt from pauses if the request has no `for`.
const PASS_LENGTH: Duration = Duration::from_secs(600);

/// The parameters that users give with a command, not checked yet. They have the form of a URL's query.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    pub reason: String,
    pub updated_by: String,
    /// The name of the pause to begin or to end. `None` means `global`, or `schedule` if the request has a schedule.
    pub name: Option<String>,
    /// A label selector for the agents, or `None` for all agents.
    pub selector: Option<String>,
    pub depth: Depth,
    /// Length of the pause, of each pause of a schedule, or of an exemption. A pause without one lasts until it is resumed.
    #[serde(rename = "for")]
    pub length: Option<String>,
    /// A cron expression for the starts of a recurring pause.
    pub schedule: Option<String>,
    pub time_zone: Option<String>,
    /// True if manual syncs and writes through the resource proxy are to be refused, too.
    pub strict: bool,
    /// True if the paused agents are to go on reporting that they are ready.
    pub keep_ready: bool,
    /// The pace at which a resume reaches the agents, such as `10%/5m`. With `None`, all resume at once.
    pub ramp: Option<String>,
    /// Refuse the command if the log has a newer one than this.
    pub if_version: Option<u64>,
    /// The Application to exempt, as `NAMESPACE/NAME` at the control plane.
    pub application: String,
    /// Names of the pauses that agents follow although the log lacks them. The caller fills this in; users cannot set it.
    #[serde(skip)]
    pub unlogged: Vec<String>,
}

/// The reason for which a command is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("{parameter}: {message}")]
    Parameter { parameter: &'static str, message: String },
    #[error("no pause is named {0}")]
    NoSuchPause(String),
    #[error("a newer command, {}, has version {}", newest.command.as_str(), newest.version)]
    Outdated { newest: Box<Record> },
}

impl Invalid {
    fn parameter(parameter: &'static str, message: impl ToString) -> Self {
        Self::Parameter { parameter, message: message.to_string() }
    }
}

impl Request {
    /// Checks the request against the log. Returns the record to append, which still has the version of the newest command.
    ///
    /// # Errors
    /// [`Invalid`], for the first mistake that is found.
    pub fn check(self, command: Command, log: &[Record], now: Timestamp) -> Result<Record, Invalid> {
        self.check_text_lengths()?;
        self.check_parameters_belong_to(command)?;
        if command == Command::Shutdown && self.reason.trim().is_empty() {
            return Err(Invalid::parameter("reason", "a shutdown needs one"));
        }
        let selector = self.checked_selector()?;
        let length = self.checked_length()?;
        check_version(log, self.if_version)?;
        let name = self.checked_name()?;

        let standing: Vec<Record> = relevant(log, now).into_iter().filter(Record::is_pause).collect();
        if command == Command::Running && self.is_unknown_pause(&name, log, &standing, now) {
            return Err(Invalid::NoSuchPause(name));
        }
        let ramp = self.ramp.as_deref().map(str::parse::<Ramp>).transpose();
        let ramp = ramp.map_err(|mistake| Invalid::parameter("ramp", mistake))?;
        let schedule = self.checked_schedule(length)?;

        let lifetime = if command == Command::Pass {
            self.check_exemption(log, &standing, now)?;
            Some(length.unwrap_or(PASS_LENGTH))
        } else if schedule.is_some() {
            // The length is that of each of its pauses. The schedule itself does not expire.
            None
        } else {
            length
        };
        let until = lifetime.map(|lifetime| now.checked_add(lifetime)).transpose();
        let until = until.map_err(|_| Invalid::parameter("for", "too long"))?;

        let record = Record {
            version: log.last().map_or(0, |record| record.version),
            reason: self.reason,
            updated_by: self.updated_by,
            name,
            selector,
            depth: self.depth,
            until,
            schedule,
            strict: self.strict,
            keep_ready: self.keep_ready,
            ramp,
            application: self.application,
            after: Some(newest_time(log)),
            ..Record::new(command, now)
        };
        check_no_pause_is_weakened(&record, &standing, now)?;
        Ok(record)
    }

    fn check_text_lengths(&self) -> Result<(), Invalid> {
        for (parameter, text) in [
            ("reason", self.reason.as_str()),
            ("updated_by", &self.updated_by),
            ("selector", self.selector.as_deref().unwrap_or_default()),
            ("application", &self.application),
        ] {
            if text.len() > MAX_TEXT {
                return Err(Invalid::parameter(parameter, format!("longer than {MAX_TEXT} bytes")));
            }
        }
        Ok(())
    }

    /// Refuses a parameter that has no meaning for this command.
    fn check_parameters_belong_to(&self, command: Command) -> Result<(), Invalid> {
        let is_pause = command == Command::Pause;
        for (parameter, is_misplaced) in [
            ("for", self.length.is_some() && command == Command::Running),
            ("schedule", self.schedule.is_some() && !is_pause),
            ("time_zone", self.time_zone.is_some() && self.schedule.is_none()),
            ("strict", self.strict && !is_pause),
            ("keep_ready", self.keep_ready && !is_pause),
            ("depth", self.depth != Depth::default() && !is_pause),
            ("ramp", self.ramp.is_some() && command != Command::Running),
            ("application", !self.application.is_empty() && command != Command::Pass),
        ] {
            if is_misplaced {
                return Err(Invalid::parameter(parameter, "it belongs to another command"));
            }
        }
        Ok(())
    }

    /// Returns the label selector, which is empty for all agents.
    fn checked_selector(&self) -> Result<String, Invalid> {
        // An empty parameter probably comes from an unset variable in a script, and must not select the whole fleet.
        if self.selector.as_ref().is_some_and(|selector| selector.trim().is_empty()) {
            return Err(Invalid::parameter("selector", "empty; leave it out for all agents"));
        }
        let selector = self.selector.clone().unwrap_or_default();
        Selector::parse(&selector).map_err(|mistake| Invalid::parameter("selector", mistake))?;
        Ok(selector)
    }

    fn checked_length(&self) -> Result<Option<Duration>, Invalid> {
        let Some(text) = &self.length else { return Ok(None) };
        let length = super::length(text).map_err(|mistake| Invalid::parameter("for", mistake))?;
        if length.is_zero() {
            return Err(Invalid::parameter("for", "it must be longer than 0"));
        }
        Ok(Some(length))
    }

    /// Returns the name of the pause, or the default name if the request gives none.
    fn checked_name(&self) -> Result<String, Invalid> {
        let default = if self.schedule.is_some() { SCHEDULE } else { GLOBAL };
        let name = self.name.as_deref().unwrap_or(default);
        if name.is_empty() || name.len() > MAX_TEXT {
            return Err(Invalid::parameter("name", format!("from 1 to {MAX_TEXT} bytes")));
        }
        Ok(name.to_owned())
    }

    /// Returns true if a resume with this name is probably a mistake.
    ///
    /// A resume may rightly find nothing to end, because somebody else was faster, or only agents know of the pause. It is
    /// refused only if its name is unknown while other pauses stand, one of which the user is likely to mean.
    fn is_unknown_pause(&self, name: &str, log: &[Record], standing: &[Record], now: Timestamp) -> bool {
        let was_used = log.iter().any(|record| record.is_pause() && Some(&record.name) == self.name.as_ref());
        let is_known = was_used
            || standing.iter().any(|pause| pause.name == name)
            || self.unlogged.iter().any(|unlogged| unlogged == name);
        // A resume with the default name is no mistake beside a schedule that is not active.
        let may_mean_another = standing.iter().any(|pause| name != GLOBAL || pause.is_paused(now));
        !is_known && may_mean_another
    }

    fn checked_schedule(&self, length: Option<Duration>) -> Result<Option<Schedule>, Invalid> {
        let Some(starts) = &self.schedule else { return Ok(None) };
        let Some(length) = length else {
            return Err(Invalid::parameter("for", "a schedule needs the length of its pauses"));
        };
        let zone = self.time_zone.as_deref().unwrap_or("UTC");
        Schedule::new(starts, length, zone)
            .map(Some)
            .map_err(|mistake| Invalid::parameter("schedule", mistake))
    }

    /// Checks that an Application can be exempted: it is named correctly, and a pause is in force, but no strict one. The
    /// selectors of the pauses are ignored, so a strict pause of any agent refuses the exemption.
    fn check_exemption(&self, log: &[Record], standing: &[Record], now: Timestamp) -> Result<(), Invalid> {
        let is_name = |part: &str| !part.is_empty() && !part.contains('/');
        let parts = self.application.split_once('/');
        if !parts.is_some_and(|(namespace, name)| is_name(namespace) && is_name(name)) {
            return Err(Invalid::parameter("application", "write it as NAMESPACE/NAME"));
        }
        if relevant(log, now).iter().any(|pause| pause.strict && pause.is_paused(now)) {
            return Err(Invalid::parameter("application", "a strict pause refuses all syncs; end it first"));
        }
        if self.unlogged.is_empty() && !standing.iter().any(|pause| pause.is_paused(now)) {
            return Err(Invalid::parameter("application", "no pause is in force; sync it in Argo CD"));
        }
        Ok(())
    }
}

/// Refuses a new schedule that would replace one that is pausing agents now, unless it pauses them now, too, and at least as
/// strictly.
fn check_no_pause_is_weakened(record: &Record, standing: &[Record], now: Timestamp) -> Result<(), Invalid> {
    for old in standing.iter().filter(|old| record.may_replace(old) && old.is_paused(now)) {
        let is_as_strict = record.strict || !old.strict;
        let is_as_deep = record.depth == old.depth || record.depth == Depth::Syncs;
        if !(record.is_paused(now) && is_as_strict && is_as_deep) {
            let message = format!(
                "the schedule {} of version {} pauses at the moment, and this one would end that: choose another name, or resume first",
                old.name, old.version
            );
            return Err(Invalid::parameter("name", message));
        }
    }
    Ok(())
}

/// Refuses a command if the log has a newer one than the caller knows.
///
/// # Errors
/// [`Invalid::Outdated`], or [`Invalid::Parameter`] if there is no such version.
pub fn check_version(log: &[Record], known: Option<u64>) -> Result<(), Invalid> {
    let newest = log.last().map_or(0, |record| record.version);
    if known.is_some_and(|known| known > newest) {
        return Err(Invalid::parameter("if_version", format!("the newest command has version {newest}")));
    }
    match log.last().filter(|newest| known.is_some_and(|known| newest.version > known)) {
        Some(newest) => Err(Invalid::Outdated { newest: Box::new(newest.clone()) }),
        None => Ok(()),
    }
}

/// Returns the records that undo the last pause, shutdown or resume: for a resume the pauses that it ended, and for a pause the
/// schedules that it replaced, followed by a resume. The caller adds their author.
///
/// The result is empty if that command is an undo itself, because two people may try to undo the same command.
pub fn undo(log: &[Record], now: Timestamp) -> Vec<Record> {
    let newest = log.last().map_or(0, |record| record.version);
    let log: &[Record] = &in_order(log).cloned().collect::<Vec<_>>();
    // Exemptions need no undoing, and are skipped.
    let Some(position) = log.iter().rposition(|record| record.command != Command::Pass) else {
        return Vec::new();
    };
    let last = &log[position];
    let before = &log[..position];
    if last.undoes.is_some() {
        return Vec::new();
    }
    let new_record = |record: Record| Record {
        version: newest,
        timestamp: now,
        updated_by: String::new(),
        authenticated_as: String::new(),
        undoes: Some(last.version),
        after: Some(newest_time(log)),
        ..record
    };
    // Both selectors apply, because agents that the undone command did not select may be running for another reason.
    let restore = |pause: Record| {
        let selector = match (pause.selector.as_str(), last.selector.as_str()) {
            (one, "") | ("", one) => one.to_owned(),
            (one, other) if one == other => one.to_owned(),
            (one, other) => format!("{one},{other}"),
        };
        new_record(Record { selector, ..pause })
    };
    let earlier = relevant(before, now).into_iter();
    match last.command {
        Command::Running => earlier.filter(|pause| last.is_end_of(pause)).map(restore).collect(),
        Command::Pause | Command::Shutdown => {
            let resume = new_record(Record {
                command: Command::Running,
                until: None,
                schedule: None,
                ends: Some(last.version),
                ..last.clone()
            });
            earlier.filter(|pause| last.may_replace(pause)).map(restore).chain([resume]).collect()
        }
        Command::Pass => Vec::new(),
    }
}
