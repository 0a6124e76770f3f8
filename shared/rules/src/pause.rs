//! Fleet control: a log of commands, and the pauses that follow from it for each agent.

pub mod acknowledgement;
mod progress;
mod request;
mod schedule;
mod windows;
mod witness;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tiphys_model::selector::Selector;
use tiphys_model::value;

pub use self::progress::{Details, ListedPause, Unfinished, Unlogged, is_blocked, is_syncing, shortened};
pub use self::request::{Invalid, Request, check_version, undo};
pub use self::schedule::{InvalidSchedule, Schedule};
pub use self::windows::{
    add_windows, forbids_manual_syncs, pauses_in_windows, with_windows, without_agents_windows,
};
pub use self::witness::{MAX_WITNESSED, unlogged};

/// The name that a pause gets if its caller gives none.
pub const GLOBAL: &str = "global";
/// The name that a scheduled pause gets if its caller gives none. It differs from [`GLOBAL`], so that resuming an ordinary
/// pause does not remove a schedule.
pub const SCHEDULE: &str = "schedule";
/// Name of the ConfigMap in which an agent stores the pauses that it follows.
pub const STORED_PAUSES: &str = "tiphys-control-state";
/// Longest time for which the `deny` sync windows stay in place after a pause has ended, so that the changes that were kept
/// back during the pause reach the cluster before Argo CD syncs again.
pub const RELEASE_TIME: Duration = Duration::from_secs(120);
/// Longest interval of a [`Ramp`].
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Command {
    /// Resumes the fleet: it ends the pause of the same name.
    Running,
    Pause,
    /// A pause in which the agents stop working, too.
    Shutdown,
    /// Exempts one Application from all pauses for a limited time.
    Pass,
}

impl Command {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Pause => "pause",
            Self::Shutdown => "shutdown",
            Self::Pass => "pass",
        }
    }
}

/// The part of GitOps that a pause stops.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Depth {
    /// Changes from the control plane.
    Agents,
    /// Also new syncs by the clusters' own Argo CD.
    #[default]
    Syncs,
}

/// The pace at which agents resume in groups, one after the other. `10%/5m` means a tenth of the fleet every five minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Ramp {
    /// Size of a group in percent of the fleet, from 1 to 100.
    percent: u8,
    interval: Duration,
}

impl FromStr for Ramp {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| {
            format!("{text:?} is no share of the agents and an interval of up to a day, such as 10%/5m")
        })
    }
}

impl TryFrom<String> for Ramp {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Ramp> for String {
    fn from(ramp: Ramp) -> Self {
        ramp.to_string()
    }
}

impl fmt::Display for Ramp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%/{}s", self.percent, self.interval.as_secs())
    }
}

/// Returns an agent's position in the fleet, from 0 to 99. It is derived from a hash of the name, so all principals agree.
pub fn percentile(agent: &str) -> u32 {
    u32::from(Sha256::digest(agent)[0]) * 100 / 256
}

impl Ramp {
    fn parse(text: &str) -> Option<Self> {
        let (percent, interval) = text.split_once("%/")?;
        let percent: u8 = percent.parse().ok()?;
        let interval = length(interval).ok()?;
        let is_valid = (1..=100).contains(&percent) && interval <= MAX_INTERVAL;
        is_valid.then_some(Self { percent, interval })
    }

    /// Returns the time from the resume command until this agent resumes.
    fn delay(self, agent: &str) -> Duration {
        self.interval * (percentile(agent) / u32::from(self.percent))
    }

    /// Returns the time from the resume command until the last group resumes.
    fn length(self) -> Duration {
        self.interval * (99 / u32::from(self.percent))
    }
}

/// Parses the length of a pause or of an interval. A number from 1 to 59 without a unit is refused, because the user
/// probably did not mean seconds.
fn length(text: &str) -> Result<Duration, String> {
    if text.parse().is_ok_and(|number: u32| (1..60).contains(&number)) {
        return Err(format!("{text} has no unit; write {text}m, {text}h or {text}d"));
    }
    value::duration(text).map_err(|mistake| format!("{}; {}", mistake.message, mistake.remedy))
}

/// One command in the log of pauses, such as a pause or a resume. It never changes once it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Record {
    /// The command's position in the log. Versions have no gaps.
    pub version: u64,
    pub command: Command,
    pub timestamp: Timestamp,
    #[serde(default)]
    pub reason: String,
    /// The author as the caller has named it. This name is not verified.
    #[serde(default)]
    pub updated_by: String,
    /// The user that the API server authenticated; empty if the caller had none.
    #[serde(default)]
    pub authenticated_as: String,
    /// The name of the pause. A resume ends only pauses with its own name.
    pub name: String,
    /// Selects agents by the labels of their cluster Secrets; empty for all.
    #[serde(default)]
    pub selector: String,
    #[serde(default)]
    pub depth: Depth,
    /// When the pause or the exemption ends by itself.
    #[serde(default)]
    pub until: Option<Timestamp>,
    /// The pause is in force only at these times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// True if manual syncs and writes through the resource proxy are refused, too.
    #[serde(default, skip_serializing_if = "is_false")]
    pub strict: bool,
    /// True if agents go on reporting that they are ready.
    #[serde(default, skip_serializing_if = "is_false")]
    pub keep_ready: bool,
    /// The pace at which the agents resume. Only a resume has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ramp: Option<Ramp>,
    /// If this is set on a resume, it ends only the pause with this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends: Option<u64>,
    /// The Application that an exemption is for, as `NAMESPACE/NAME` at the control plane.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub application: String,
    /// The version of the command that this one undoes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<u64>,
    /// The time of the newest command that the author knew of. Records of earlier releases lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Timestamp>,
}

fn is_false(value: &bool) -> bool {
    !value
}

impl Record {
    /// Returns a command for all agents, which has neither a version nor an author yet.
    pub fn new(command: Command, timestamp: Timestamp) -> Self {
        Self {
            version: 0,
            command,
            timestamp,
            reason: String::new(),
            updated_by: String::new(),
            authenticated_as: String::new(),
            name: GLOBAL.to_owned(),
            selector: String::new(),
            depth: Depth::default(),
            until: None,
            schedule: None,
            strict: false,
            keep_ready: false,
            ramp: None,
            ends: None,
            application: String::new(),
            undoes: None,
            after: None,
        }
    }

    /// Returns true if the record's selector matches an agent whose cluster Secret has these labels. An empty selector matches
    /// all agents, and an invalid one matches none.
    pub fn is_for(&self, labels: &BTreeMap<String, String>) -> bool {
        Selector::parse(&self.selector).is_ok_and(|selector| selector.matches(labels))
    }

    /// Returns true until the record expires. A record without an end time never does.
    pub fn is_standing(&self, now: Timestamp) -> bool {
        self.until.is_none_or(|until| until > now)
    }

    /// Returns true if this is a pause that is in force: it has not expired, and its schedule, if any, is active.
    pub fn is_paused(&self, now: Timestamp) -> bool {
        self.is_pause()
            && self.is_standing(now)
            && self.schedule.as_ref().is_none_or(|schedule| schedule.is_active(now))
    }

    /// Returns true if this schedule would replace `other` for some agent: both are schedules of the same name, and some set of
    /// labels could match both selectors.
    pub fn may_replace(&self, other: &Self) -> bool {
        let own = Selector::parse(&self.selector).unwrap_or_default();
        let others = Selector::parse(&other.selector).unwrap_or_default();
        self.replaces(other) && own.may_overlap(&others)
    }

    /// Returns true if both records are schedules with the same name, of which the later one replaces the earlier.
    fn replaces(&self, other: &Self) -> bool {
        self.schedule.is_some() && other.schedule.is_some() && self.name == other.name
    }

    /// Returns true if this pause ends `pass`, a record that exempts one Application from pauses, because the pause is newer.
    /// An exemption applies only to the pauses that were in force when it was granted.
    pub fn ends_exemption(&self, pass: &Self) -> bool {
        pass.command == Command::Pass && self.version >= pass.version && self.timestamp >= pass.timestamp
    }

    /// Returns true if this resume applies to `pause`: it has the same name, and is not limited to another version. Selectors
    /// are not compared here, so the caller must check for which agents the resume counts.
    pub fn is_end_of(&self, pause: &Self) -> bool {
        self.name == pause.name
            && pause.is_pause()
            && self.ends.is_none_or(|version| version == pause.version)
    }

    /// Returns true if the command makes sense even if its selector matches no agent: it has no selector, or it is a resume
    /// and the log has a pause with the same selector.
    pub fn may_select_none(&self, log: &[Self]) -> bool {
        let is_end = |pause: &Self| pause.is_pause() && pause.selector == self.selector;
        self.selector.is_empty() || (self.command == Command::Running && log.iter().any(is_end))
    }

    pub fn is_pause(&self) -> bool {
        matches!(self.command, Command::Pause | Command::Shutdown)
    }

    /// Returns true if this resume is in effect for all agents that it selects: it has no ramp, or the time of the ramp's last
    /// group has come. This does not mean that the agents have received it.
    pub fn is_complete(&self, now: Timestamp) -> bool {
        self.ramp.is_none_or(|ramp| self.is_older_than(ramp.length(), now))
    }

    fn is_older_than(&self, age: Duration, now: Timestamp) -> bool {
        Duration::try_from(now.duration_since(self.timestamp)).is_ok_and(|passed| passed >= age)
    }
}

/// Returns the newest time in the log, which becomes [`Record::after`] of the next command.
fn newest_time(log: &[Record]) -> Timestamp {
    let times = log.iter().flat_map(|record| [Some(record.timestamp), record.after]);
    times.flatten().max().unwrap_or_default()
}

/// Returns the commands in the order in which they were given.
///
/// That differs from the order of versions only if two sites have accepted commands while they were disconnected. A command
/// never comes before one that its author knew of, whatever the clocks say.
fn in_order<'a>(log: impl IntoIterator<Item = &'a Record>) -> impl Iterator<Item = &'a Record> {
    let mut newest = Timestamp::MIN;
    let mut timed: Vec<(Timestamp, &Record)> = Vec::new();
    for record in log {
        let time = record.timestamp.max(record.after.unwrap_or(newest));
        newest = newest.max(time);
        timed.push((time, record));
    }
    timed.sort_by_key(|(time, _)| *time);
    timed.into_iter().map(|(_, record)| record)
}

/// Returns the commands on which the fleet's state still depends, in the order in which they were given. It leaves out
/// expired commands, replaced schedules, pauses that have ended for all their agents, and resumes with nothing left to end.
pub fn relevant<'a>(log: impl IntoIterator<Item = &'a Record>, now: Timestamp) -> Vec<Record> {
    let mut relevant: Vec<&Record> = Vec::new();
    for record in in_order(log) {
        relevant.retain(|older| !(record.replaces(older) && record.selector == older.selector));
        if record.command == Command::Running && record.is_complete(now) {
            let covers = |older: &Record| record.selector.is_empty() || record.selector == older.selector;
            relevant.retain(|older| !(record.is_end_of(older) && covers(older)));
        }
        if record.command != Command::Running || relevant.iter().any(|older| record.is_end_of(older)) {
            relevant.push(record);
        }
    }
    relevant.into_iter().filter(|record| record.is_standing(now)).cloned().collect()
}

/// Returns the pauses among these records that are in force.
pub fn in_force(records: &[Record], now: Timestamp) -> Vec<Record> {
    records.iter().filter(|record| record.is_paused(now)).cloned().collect()
}

/// Returns the time until one of these pauses may begin or end without a command, or `None` if none can.
pub fn next_change(records: &[Record], now: Timestamp) -> Option<Duration> {
    // Schedules begin and end with a minute.
    let minute = records.iter().any(|record| record.schedule.is_some()).then(|| {
        let passed = now.as_millisecond().rem_euclid(60_000).unsigned_abs();
        Duration::from_millis(60_001 - passed)
    });
    let ends = records.iter().filter_map(|record| Duration::try_from(record.until?.duration_since(now)).ok());
    ends.filter(|left| !left.is_zero()).chain(minute).min()
}

/// Replays `log` for one agent, and returns the pauses that apply to it, including scheduled ones that are not active at
/// present. `log` must be in the order of [`relevant`]. Only commands whose selector matches the agent's `labels` count.
///
/// Pauses add up, even under one name. The one exception is a schedule, which replaces an earlier schedule of its name.
///
/// A pause ends when it expires, or by a later resume of its name that selects the agent. A resume ends all pauses of that
/// name, unless it names one version. With a ramp, it counts only once this agent's turn has come.
pub fn pauses<'a>(
    log: impl IntoIterator<Item = &'a Record>,
    agent: &str,
    labels: &BTreeMap<String, String>,
    now: Timestamp,
) -> Vec<Record> {
    let mut pauses: Vec<&Record> = Vec::new();
    for record in log.into_iter().filter(|record| record.is_for(labels)) {
        match record.command {
            Command::Running => {
                // A resume without a ramp takes effect at once, even if its author's clock is ahead.
                if record.ramp.is_none_or(|ramp| record.is_older_than(ramp.delay(agent), now)) {
                    pauses.retain(|pause| !record.is_end_of(pause));
                }
            }
            Command::Pause | Command::Shutdown => {
                pauses.retain(|pause| !record.replaces(pause));
                pauses.push(record);
            }
            Command::Pass => {}
        }
    }
    pauses.into_iter().filter(|pause| pause.is_standing(now)).cloned().collect()
}

#[cfg(test)]
mod tests;
