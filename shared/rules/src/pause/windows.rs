//! Sync windows that stop Argo CD on the clusters during a pause. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tiphys_model::argocd::{ProjectSpec, SyncWindow};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};

use super::{Command, Depth, Record, Schedule};
use crate::sync::closed_project::is_closed;
use crate::sync::ownership::Decision;
use crate::sync::resync::digest::{self, Scope};

/// Longest sync window for which Argo CD computes the start correctly.
const MAX_WINDOW: Duration = Duration::from_secs(4380 * 3600);
/// A window begins this long before its pause, for clusters whose clock is late.
const HEAD_START: Duration = Duration::from_secs(24 * 3600);
/// Argo CD rejects projects with longer descriptions.
const MAX_DESCRIPTION: usize = 255;
/// The start of the description of a pause's window. The pause's version, a colon and its reason follow.
const DESCRIPTION: &str = "fleet paused, version ";
/// Marks a window that a principal has added. A mark is stored among the window's patterns for Applications, because every
/// version of the CRD keeps that field, and no Application's name matches it.
const BY_PRINCIPAL: &str = "tiphys.io/pause";
/// Marks a window that an agent has added, in the same way as [`BY_PRINCIPAL`].
const BY_AGENT: &str = "tiphys.io/pause-by-agent";

impl Record {
    /// Returns the `deny` sync window that stops Argo CD's syncs during this pause, or `None` for a pause of the depth
    /// `agents`, which only keeps back changes from the control plane.
    ///
    /// The window has no `syncOverrun`: with that, the retries of a failed sync go on, and may deploy new commits. The window
    /// of a schedule is always in the project, so it also works in a cluster that is disconnected.
    pub(super) fn window(&self) -> Option<Value> {
        if self.depth == Depth::Agents {
            return None;
        }
        let times = self.schedule.clone().or_else(|| self.times_until_end()).unwrap_or_else(always);
        let mut description = format!("{DESCRIPTION}{}: {}", self.version, self.reason);
        description.truncate(description.floor_char_boundary(MAX_DESCRIPTION));
        Some(json!({
            "kind": "deny",
            "schedule": times.schedule,
            "duration": times.duration,
            "manualSync": !self.strict,
            "timeZone": times.time_zone,
            "description": description,
        }))
    }

    /// Returns the times of a window that ends with this pause, or `None` if the pause has no end, or lasts too long for that.
    fn times_until_end(&self) -> Option<Schedule> {
        let start = self.timestamp.checked_sub(HEAD_START).ok()?.to_zoned(TimeZone::UTC);
        let length = Duration::try_from(self.until?.duration_since(start.timestamp())).ok()?;
        // The window begins with the minute, up to 59 seconds earlier.
        let minutes = length.as_secs().div_ceil(60) + 1;
        let schedule = format!("{} {} {} {} *", start.minute(), start.hour(), start.day(), start.month());
        let times = Schedule { schedule, duration: format!("{minutes}m"), time_zone: "UTC".to_owned() };
        (length < MAX_WINDOW).then_some(times)
    }
}

/// Returns the times of a window that is always in effect.
fn always() -> Schedule {
    Schedule { schedule: "* * * * *".to_owned(), duration: "1h".to_owned(), time_zone: "UTC".to_owned() }
}

fn has_mark(window: SyncWindow<'_>, mark: &str) -> bool {
    window.applications().any(|pattern| pattern == mark)
}

/// Returns the windows in an AppProject's `spec` that a principal or an agent has added for a pause.
fn pause_windows(spec: &Value) -> impl Iterator<Item = SyncWindow<'_>> {
    let windows = ProjectSpec::new(spec).sync_windows();
    windows.filter(|window| has_mark(*window, BY_PRINCIPAL) || has_mark(*window, BY_AGENT))
}

/// Returns true if an AppProject's `spec` has a window of a pause that denies at least as much as `wanted`.
fn has_window(spec: &Value, wanted: &Value) -> bool {
    pause_windows(spec).any(|window| {
        let has_same_times =
            ["kind", "schedule", "duration", "timeZone"].iter().all(|key| window.json()[key] == wanted[key]);
        has_same_times && (!window.allows_manual_sync() || SyncWindow::new(wanted).allows_manual_sync())
    })
}

/// Reconstructs the fleet's pauses from the windows that they have left in these AppProjects. Pauses that were set at the
/// agent itself are left out.
pub fn pauses_in_windows<'a>(projects: impl IntoIterator<Item = &'a Object>, now: Timestamp) -> Vec<Record> {
    let mut pauses = Vec::new();
    for project in projects {
        let spec = ProjectSpec::of(project).json();
        for window in pause_windows(spec) {
            let described =
                window.description().strip_prefix(DESCRIPTION).and_then(|rest| rest.split_once(": "));
            let (version, reason) = described.unwrap_or_default();
            let pause = Record {
                // The version 0 marks a pause that was set at the agent itself. An unreadable version must not look like that.
                version: version.parse().unwrap_or(1),
                reason: reason.to_owned(),
                updated_by: "its sync windows".to_owned(),
                schedule: Some(Schedule::of_window(window)),
                strict: !window.allows_manual_sync() && !forbids_manual_syncs(spec),
                ..Record::new(Command::Pause, now)
            };
            if pause.version > 0 && !pauses.contains(&pause) {
                pauses.push(pause);
            }
        }
    }
    pauses
}

/// Returns true if a pause has to refuse manual syncs in an AppProject with this `spec`, because the project has an `allow`
/// window without `manualSync`.
///
/// Argo CD ignores `allow` windows while a `deny` window is in effect. A pause that let manual syncs through would thus allow
/// them at times at which the project forbids them.
pub fn forbids_manual_syncs(spec: &Value) -> bool {
    ProjectSpec::new(spec).sync_windows().any(|window| window.is_allow() && !window.allows_manual_sync())
}

/// Returns true if this AppProject has the windows of all `pauses`, or needs none because it is closed: it denies all source
/// repositories, so Argo CD deploys nothing with it.
pub(super) fn is_stopped(project: &Object, pauses: &[Record]) -> bool {
    let spec = ProjectSpec::of(project).json();
    is_closed(project) || pauses.iter().filter_map(Record::window).all(|window| has_window(spec, &window))
}

/// Adds the windows of `pauses` that an AppProject's `spec` lacks. `mark` is `BY_PRINCIPAL` or `BY_AGENT`, and records which
/// side has added them.
fn add_marked(spec: &mut Value, pauses: &[Record], mark: &str) {
    let mut wanted: Vec<Value> = pauses.iter().filter_map(Record::window).collect();
    // Strict windows go first and make the others unnecessary: Argo CD rejects projects with two windows for the same times.
    wanted.sort_by_key(|window| SyncWindow::new(window).allows_manual_sync());
    for mut window in wanted {
        if forbids_manual_syncs(spec) {
            window["manualSync"] = Value::Bool(false);
        }
        if spec.is_object() && !has_window(spec, &window) {
            window["applications"] = json!(["*", mark]);
            let present = ProjectSpec::new(spec).sync_windows().map(|window| window.json().clone());
            spec["syncWindows"] = present.chain([window]).collect();
        }
    }
}

fn remove_marked(spec: &mut Value, mark: &str) {
    let Some(fields) = spec.as_object_mut() else { return };
    let Some(Value::Array(windows)) = fields.get_mut("syncWindows") else { return };
    let before = windows.len();
    windows.retain(|window| !has_mark(SyncWindow::new(window), mark));
    if before > 0 && windows.is_empty() {
        fields.remove("syncWindows");
    }
}

/// Adds the windows of `pauses` to the `spec` of an AppProject that a principal sends.
pub fn add_windows(spec: &mut Value, pauses: &[Record]) {
    add_marked(spec, pauses, BY_PRINCIPAL);
}

/// Returns an AppProject's `spec` without the windows that an agent has added.
pub fn without_agents_windows(spec: &Value) -> Value {
    let mut spec = spec.clone();
    remove_marked(&mut spec, BY_AGENT);
    spec
}

/// Changes an agent's decision about an AppProject, so that the project has the windows of `pauses`, whoever owns it, and none
/// of other pauses. So a decision to write nothing can become an update. A project that denies all sources gets no windows, and
/// a decision to delete stays as it is.
pub fn with_windows(decision: Decision, existing: Option<&Object>, pauses: &[Record]) -> Decision {
    match (decision, existing) {
        (Decision::Create(next), _) => Decision::Create(Box::new(replace_windows(*next, pauses))),
        (Decision::Replace(next), Some(existing)) => {
            Decision::replace(existing, replace_windows(*next, pauses))
        }
        (Decision::Nothing, Some(existing)) => {
            Decision::replace(existing, replace_windows(existing.clone(), pauses))
        }
        (decision @ (Decision::ReplaceThenDelete(_) | Decision::Delete), _) | (decision, None) => decision,
    }
}

/// Returns the AppProject with the windows of `pauses` in place of those of earlier pauses. A closed project gets none.
fn replace_windows(mut project: Object, pauses: &[Record]) -> Object {
    let Some(former) = project.field("spec") else { return project };
    let mut spec = without_agents_windows(former);
    // Older principals send windows of their own, and never remove them from a copy that is kept without its original.
    remove_marked(&mut spec, BY_PRINCIPAL);
    if !is_closed(&project) {
        add_marked(&mut spec, pauses, BY_AGENT);
    }
    if spec != *former {
        // The copy still stands for the same state of its original, so its checksums are renewed.
        let original = digest::original_digest(Kind::AppProject, Scope::Spec, &project);
        project.set_field("spec", Some(spec));
        if let Some(original) = original {
            digest::write_checksums(Kind::AppProject, Scope::Spec, &mut project, original);
        }
    }
    project
}
