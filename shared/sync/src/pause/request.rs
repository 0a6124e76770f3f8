//! Checks commands before they enter the log.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_core::model::selector::Selector;

use super::{Command, Depth, GLOBAL, Ramp, Record, SCHEDULE, Schedule, in_order, newest_time, relevant};

/// Longest text, in bytes.
const MAX_TEXT: usize = 1024;
/// Time for which an Application is exempt without a length.
const PASS_LENGTH: Duration = Duration::from_secs(600);

/// A command with the parameters that users give. All are texts, as in the query of a URL.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    pub reason: String,
    pub updated_by: String,
    pub name: Option<String>,
    /// `None`: all agents.
    pub selector: Option<String>,
    pub depth: Depth,
    /// Length of the pause.
    #[serde(rename = "for")]
    pub length: Option<String>,
    pub schedule: Option<String>,
    pub time_zone: Option<String>,
    pub strict: bool,
    pub keep_ready: bool,
    pub ramp: Option<String>,
    /// Refuse the command if the log has a newer one than this.
    pub if_version: Option<u64>,
    /// Namespace and name at the control plane.
    pub application: String,
    /// Names of the pauses that agents keep although the log lacks them. It is no parameter.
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
    /// Returns the record to append to `log`, with the version of the newest command.
    ///
    /// # Errors
    /// [`Invalid`]
    pub fn check(self, command: Command, log: &[Record], now: Timestamp) -> Result<Record, Invalid> {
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
        let is_pause = command == Command::Pause;
        let is_other = [
            ("for", self.length.is_some() && command == Command::Running),
            ("schedule", self.schedule.is_some() && !is_pause),
            ("time_zone", self.time_zone.is_some() && self.schedule.is_none()),
            ("strict", self.strict && !is_pause),
            ("keep_ready", self.keep_ready && !is_pause),
            ("depth", self.depth != Depth::default() && !is_pause),
            ("ramp", self.ramp.is_some() && command != Command::Running),
            ("application", !self.application.is_empty() && command != Command::Pass),
        ];
        if let Some((parameter, _)) = is_other.into_iter().find(|(_, is_other)| *is_other) {
            return Err(Invalid::parameter(parameter, "it belongs to another command"));
        }
        if command == Command::Shutdown && self.reason.trim().is_empty() {
            return Err(Invalid::parameter("reason", "a shutdown needs one"));
        }
        // As from a variable of a script that is not set.
        if self.selector.as_ref().is_some_and(|selector| selector.trim().is_empty()) {
            return Err(Invalid::parameter("selector", "empty; leave it out for all agents"));
        }
        let selector = self.selector.unwrap_or_default();
        Selector::parse(&selector).map_err(|mistake| Invalid::parameter("selector", mistake))?;
        let length = self.length.as_deref().map(super::length).transpose();
        let length = length.map_err(|mistake| Invalid::parameter("for", mistake))?;
        if length.is_some_and(|length| length.is_zero()) {
            return Err(Invalid::parameter("for", "it must be longer than 0"));
        }
        check_version(log, self.if_version)?;
        let usual = if self.schedule.is_some() { SCHEDULE } else { GLOBAL };
        let was_used = log.iter().any(|record| record.is_pause() && Some(&record.name) == self.name.as_ref());
        let name = self.name.unwrap_or_else(|| usual.to_owned());
        if name.is_empty() || name.len() > MAX_TEXT {
            return Err(Invalid::parameter("name", format!("from 1 to {MAX_TEXT} bytes")));
        }
        // A resume may find nothing to end: somebody was faster, or only agents know of the pause. Beside other pauses, a
        // name that nobody has used is rather a mistake.
        let standing: Vec<Record> = relevant(log, now).into_iter().filter(Record::is_pause).collect();
        let is_mistaken = standing.iter().all(|pause| pause.name != name)
            && standing.iter().any(|pause| name != GLOBAL || pause.is_paused(now));
        if command == Command::Running && is_mistaken && !was_used && !self.unlogged.contains(&name) {
            return Err(Invalid::NoSuchPause(name));
        }
        let ramp = self.ramp.as_deref().map(str::parse::<Ramp>).transpose();
        let ramp = ramp.map_err(|mistake| Invalid::parameter("ramp", mistake))?;
        let schedule = match (&self.schedule, length) {
            (None, _) => None,
            (Some(_), None) => {
                return Err(Invalid::parameter("for", "a schedule needs the length of its pauses"));
            }
            (Some(schedule), Some(length)) => {
                let zone = self.time_zone.as_deref().unwrap_or("UTC");
                let schedule = Schedule::new(schedule, length, zone);
                Some(schedule.map_err(|mistake| Invalid::parameter("schedule", mistake))?)
            }
        };
        let length = match command {
            Command::Pass => {
                let is_name = |part: &str| !part.is_empty() && !part.contains('/');
                if !self
                    .application
                    .split_once('/')
                    .is_some_and(|(namespace, name)| is_name(namespace) && is_name(name))
                {
                    return Err(Invalid::parameter("application", "write it as NAMESPACE/NAME"));
                }
                if relevant(log, now).iter().any(|pause| pause.strict && pause.is_paused(now)) {
                    return Err(Invalid::parameter(
                        "application",
                        "a strict pause refuses all syncs; end it first",
                    ));
                }
                if self.unlogged.is_empty() && !standing.iter().any(|pause| pause.is_paused(now)) {
                    return Err(Invalid::parameter(
                        "application",
                        "no pause is in force; sync it in Argo CD",
                    ));
                }
                Some(length.unwrap_or(PASS_LENGTH))
            }
            _ => length.filter(|_| schedule.is_none()),
        };
        let until = match length {
            None => None,
            Some(length) => {
                let until = now.checked_add(length);
                Some(until.map_err(|_| Invalid::parameter("for", "too long"))?)
            }
        };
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
        let is_weakened = |old: &Record| {
            let goes_on = record.is_paused(now)
                && record.strict >= old.strict
                && (record.depth == old.depth || record.depth == Depth::Syncs);
            record.may_replace(old) && old.is_paused(now) && !goes_on
        };
        if let Some(old) = standing.iter().find(|old| is_weakened(old)) {
            let message = format!(
                "the schedule {} of version {} pauses at the moment, and this one would end that: choose another name, or resume first",
                old.name, old.version
            );
            return Err(Invalid::parameter("name", message));
        }
        Ok(record)
    }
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

/// The records that bring back the state before the last command: for a pause its end, and for a resume the pauses that
/// it ended. They have no author. Empty if that was neither, or an undo itself: two people may undo the same command.
pub fn undo(log: &[Record], now: Timestamp) -> Vec<Record> {
    let newest = log.last().map_or(0, |record| record.version);
    let log: &[Record] = &in_order(log).cloned().collect::<Vec<_>>();
    // An Application that passes needs no undoing.
    let Some(position) = log.iter().rposition(|record| record.command != Command::Pass) else {
        return Vec::new();
    };
    let (last, before) = (&log[position], &log[..position]);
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
    match last.command {
        Command::Running => {
            let ended = relevant(before, now).into_iter().filter(|pause| last.is_end_of(pause));
            // Agents that the resume did not select may be running for another reason.
            let selector = |pause: &Record| match (pause.selector.as_str(), last.selector.as_str()) {
                (one, "") | ("", one) => one.to_owned(),
                (one, other) => format!("{one},{other}"),
            };
            ended.map(|pause| new_record(Record { selector: selector(&pause), ..pause })).collect()
        }
        Command::Pause | Command::Shutdown => vec![new_record(Record {
            command: Command::Running,
            until: None,
            schedule: None,
            ends: Some(last.version),
            ..last.clone()
        })],
        Command::Pass => Vec::new(),
    }
}
