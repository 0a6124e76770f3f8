//! Writes a history and its verdict down for a person.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use crate::checker::Verdict;
use crate::history::{Action, Fact, History, Observation, Outcome, Row, or_nothing};
use crate::step::Target;

pub struct Report<'a> {
    pub history: &'a History,
    pub verdict: &'a Verdict,
    pub detail: Detail,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// The steps and the workloads, up to the last violation.
    Short,
    /// Also skipped steps, syncs and changes of the status, up to the end.
    Full,
}

impl Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n{}", self.history.origin, self.history.features)?;
        for breach in self.verdict.breaches() {
            writeln!(f, "{breach} breaks promise {}", breach.promise())?;
        }
        for exception in &self.verdict.exceptions {
            writeln!(f, "needs the exception {exception}")?;
        }
        writeln!(f)?;
        for (at, line) in self.lines() {
            writeln!(f, "{:>6.1}s  {line}", at.as_secs_f64())?;
        }
        writeln!(f)?;
        for (target, versions) in self.versions() {
            writeln!(f, "{target} ran {}", versions.join(", "))?;
        }
        Ok(())
    }
}

impl Report<'_> {
    fn lines(&self) -> Vec<(Duration, String)> {
        let is_full = self.detail == Detail::Full;
        let mut lines =
            Vec::from_iter(self.history.notes.iter().map(|(at, note)| (*at, format!("-- {note}"))));
        for action in self.history.actions.iter().filter(|it| is_full || it.outcome != Outcome::Skipped) {
            lines.push((action.began, describe_action(action)));
        }
        let mut last_rows: BTreeMap<Target, &Row> = BTreeMap::new();
        for Observation { at, target, fact } in &self.history.observations {
            let is_shown = match fact {
                Fact::Runs(_) | Fact::ClaimDeleted | Fact::HookHangs => true,
                Fact::ClaimCreated
                | Fact::RefreshArrived
                | Fact::RefreshDone
                | Fact::HookEnded
                | Fact::ResultShown(_) => is_full,
                Fact::SyncArrived(request) => is_full || !request.is_automated,
                Fact::Listed(row) => is_full && last_rows.insert(*target, row) != Some(row),
            };
            if is_shown && !at.is_zero() {
                lines.push((*at, format!("    {target} {}", describe_fact(fact))));
            }
        }
        for violation in &self.verdict.violations {
            lines.push((violation.at, format!("!!! {violation}")));
        }
        lines.sort_by_key(|(at, _)| *at);
        if !is_full && let Some(last) = self.verdict.violations.last() {
            lines.retain(|(at, _)| *at <= last.at);
        }
        lines
    }

    fn versions(&self) -> BTreeMap<Target, Vec<String>> {
        let mut all: BTreeMap<Target, Vec<String>> = BTreeMap::new();
        for observation in &self.history.observations {
            if let Fact::Runs(workload) = observation.fact {
                let versions = all.entry(observation.target).or_default();
                versions.push(or_nothing(workload.map(|workload| workload.version)));
                versions.dedup();
            }
        }
        all
    }
}

fn describe_action(action: &Action) -> String {
    let step = format!("{}{}", action.step, describe_commit(action.commit));
    let seconds = action.ended.saturating_sub(action.began).as_secs();
    match &action.outcome {
        Outcome::Done => step,
        Outcome::Failed(message) => format!("{step} fails after {seconds}s: {message}"),
        Outcome::Skipped => format!("{step} has nothing to do"),
    }
}

fn describe_fact(fact: &Fact) -> String {
    match fact {
        Fact::Runs(workload) => format!("runs {}", or_nothing(*workload)),
        Fact::ClaimCreated => "gets a volume claim".to_owned(),
        Fact::ClaimDeleted => "has its volume claim deleted".to_owned(),
        Fact::SyncArrived(request) => {
            let kind = if request.is_automated { "an automated" } else { "a manual" };
            format!("gets {kind} sync{}", describe_commit(request.commit))
        }
        Fact::RefreshArrived => "is asked for a refresh".to_owned(),
        Fact::RefreshDone => "has been refreshed".to_owned(),
        Fact::HookHangs => "hangs in its hook".to_owned(),
        Fact::HookEnded => "has ended its hook".to_owned(),
        Fact::ResultShown(result) => format!("shows the result {} of {}", result.phase, result.finished_at),
        Fact::Listed(Row { sync, health, commit, message, .. }) => {
            format!("is listed as {sync}{}, {health}, {message:?}", describe_commit(*commit))
        }
    }
}

fn describe_commit(commit: Option<u32>) -> String {
    commit.map(|commit| format!(" (v{commit})")).unwrap_or_default()
}
