//! Sync windows that stop Argo CD on the clusters during a pause. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};

use super::{Command, Depth, Record, Schedule};
use crate::protocol::closed_project::is_closed;
use crate::protocol::ownership::Decision;
use crate::protocol::resync::digest::{self, Scope};

/// Longest sync window for which Argo CD computes the start correctly.
const MAX_WINDOW: Duration = Duration::from_secs(4380 * 3600);
/// A window begins this long before its pause, for clusters whose clock is late.
const HEAD_START: Duration = Duration::from_secs(24 * 3600);
/// Argo CD rejects projects with longer descriptions.
const MAX_DESCRIPTION: usize = 255;
/// A description goes on with the version of its pause, a colon and the reason.
const DESCRIPTION: &str = "fleet paused, version ";
/// Marks of the windows that a principal and an agent have added. They stand among the patterns of Applications, which every
/// CRD keeps and no name matches.
const BY_PRINCIPAL: &str = "tiphys.io/pause";
const BY_AGENT: &str = "tiphys.io/pause-by-agent";

impl Record {
    /// The sync window that stops Argo CD during this pause. `None` if the pause lets it go on.
    ///
    /// It has no `syncOverrun`: with that, the retries of a failed sync go on, and may deploy new commits. The window of a
    /// schedule is always there, so it also works in a cluster that is cut off.
    pub(super) fn window(&self) -> Option<Value> {
        if self.depth == Depth::Agents {
            return None;
        }
        let (schedule, duration, zone) = match &self.schedule {
            Some(it) => (it.schedule.clone(), it.duration.clone(), it.time_zone.as_str()),
            None => {
                let always = || ("* * * * *".to_owned(), "1h".to_owned());
                let (schedule, duration) = self.ending_window().unwrap_or_else(always);
                (schedule, duration, "UTC")
            }
        };
        let mut description = format!("{DESCRIPTION}{}: {}", self.version, self.reason);
        description.truncate(description.floor_char_boundary(MAX_DESCRIPTION));
        Some(json!({
            "kind": "deny",
            "schedule": schedule,
            "duration": duration,
            "manualSync": !self.strict,
            "timeZone": zone,
            "description": description,
        }))
    }

    /// Schedule and duration of a window that ends with the pause. `None` if that is never, or too late for a window.
    fn ending_window(&self) -> Option<(String, String)> {
        let start = self.timestamp.checked_sub(HEAD_START).ok()?.to_zoned(TimeZone::UTC);
        let length = Duration::try_from(self.until?.duration_since(start.timestamp())).ok()?;
        // The window begins with the minute, up to 59 seconds earlier.
        let minutes = length.as_secs().div_ceil(60) + 1;
        let schedule = format!("{} {} {} {} *", start.minute(), start.hour(), start.day(), start.month());
        (length < MAX_WINDOW).then(|| (schedule, format!("{minutes}m")))
    }
}

fn windows(spec: &Value) -> &[Value] {
    spec["syncWindows"].as_array().map_or(&[], Vec::as_slice)
}

fn has_mark(window: &Value, mark: &str) -> bool {
    window["applications"].as_array().is_some_and(|patterns| patterns.iter().any(|it| it == mark))
}

/// True if an AppProject's `spec` has a window of a pause that denies at least what `wanted` does.
fn has_window(spec: &Value, wanted: &Value) -> bool {
    windows(spec).iter().any(|window| {
        (has_mark(window, BY_PRINCIPAL) || has_mark(window, BY_AGENT))
            && ["kind", "schedule", "duration", "timeZone"].iter().all(|key| window[key] == wanted[key])
            && (window["manualSync"] != true || wanted["manualSync"] == true)
    })
}

/// Pauses with the same windows as those that the fleet's pauses have left in these AppProjects.
pub fn pauses_in_windows<'a>(projects: impl IntoIterator<Item = &'a Object>, now: Timestamp) -> Vec<Record> {
    let mut pauses = Vec::new();
    for spec in projects.into_iter().filter_map(|project| project.field("spec")) {
        for window in windows(spec).iter().filter(|it| has_mark(it, BY_PRINCIPAL) || has_mark(it, BY_AGENT)) {
            let text = |key: &str| window[key].as_str().unwrap_or_default();
            let described =
                text("description").strip_prefix(DESCRIPTION).and_then(|rest| rest.split_once(": "));
            let (version, reason) = described.unwrap_or_default();
            let [schedule, duration, time_zone] =
                ["schedule", "duration", "timeZone"].map(|key| text(key).to_owned());
            let pause = Record {
                // Only the version 0 says that it was set at the agent itself.
                version: version.parse().unwrap_or(1),
                reason: reason.to_owned(),
                updated_by: "its sync windows".to_owned(),
                schedule: Some(Schedule { schedule, duration, time_zone }),
                strict: window["manualSync"] != true && !forbids_manual_syncs(spec),
                ..Record::new(Command::Pause, now)
            };
            if pause.version > 0 && !pauses.contains(&pause) {
                pauses.push(pause);
            }
        }
    }
    pauses
}

/// True if a pause has to refuse manual syncs in an AppProject with this `spec`. Argo CD ignores `allow` windows while a `deny`
/// window is open, so manual syncs would be allowed at times at which the project forbids them.
pub fn forbids_manual_syncs(spec: &Value) -> bool {
    windows(spec).iter().any(|window| window["kind"] == "allow" && window["manualSync"] != true)
}

/// True if Argo CD starts no automated sync with this AppProject during these pauses.
pub(super) fn is_stopped(project: &Object, pauses: &[Record]) -> bool {
    let spec = &project.data["spec"];
    is_closed(project) || pauses.iter().filter_map(Record::window).all(|window| has_window(spec, &window))
}

fn add_marked(spec: &mut Value, pauses: &[Record], mark: &str) {
    let mut wanted: Vec<Value> = pauses.iter().filter_map(Record::window).collect();
    // Strict ones first: Argo CD rejects projects with two windows for the same times.
    wanted.sort_by_key(|window| window["manualSync"] == true);
    for mut window in wanted {
        if forbids_manual_syncs(spec) {
            window["manualSync"] = Value::Bool(false);
        }
        if spec.is_object() && !has_window(spec, &window) {
            window["applications"] = json!(["*", mark]);
            spec["syncWindows"] = windows(spec).iter().cloned().chain([window]).collect();
        }
    }
}

fn remove_marked(spec: &mut Value, mark: &str) {
    let Some(fields) = spec.as_object_mut() else { return };
    let Some(Value::Array(windows)) = fields.get_mut("syncWindows") else { return };
    let before = windows.len();
    windows.retain(|window| !has_mark(window, mark));
    if before > 0 && windows.is_empty() {
        fields.remove("syncWindows");
    }
}

/// Adds the windows of `pauses` to the `spec` of an AppProject that a principal sends.
pub fn add_windows(spec: &mut Value, pauses: &[Record]) {
    add_marked(spec, pauses, BY_PRINCIPAL);
}

/// An AppProject's `spec` without the windows that an agent has added.
pub fn without_agents_windows(spec: &Value) -> Value {
    let mut spec = spec.clone();
    remove_marked(&mut spec, BY_AGENT);
    spec
}

/// Changes an agent's decision about an AppProject, so that the project has the windows of `pauses`, whoever owns it, and none
/// of other pauses.
pub fn with_windows(decision: Decision, existing: Option<&Object>, pauses: &[Record]) -> Decision {
    let close = |mut project: Object| {
        let Some(former) = project.field("spec") else { return project };
        let mut spec = without_agents_windows(former);
        // Older principals send their own, and never take them from a copy that is kept without its original.
        remove_marked(&mut spec, BY_PRINCIPAL);
        if !is_closed(&project) {
            add_marked(&mut spec, pauses, BY_AGENT);
        }
        if spec != *former {
            // The copy still stands for the same state of its original.
            let original = digest::original_digest(Kind::AppProject, Scope::Spec, &project);
            project.set_field("spec", Some(spec));
            if let Some(original) = original {
                digest::write_checksums(Kind::AppProject, Scope::Spec, &mut project, original);
            }
        }
        project
    };
    match (decision, existing) {
        (Decision::Create(next), _) => Decision::Create(Box::new(close(*next))),
        (Decision::Replace(next), Some(existing)) => Decision::replace(existing, close(*next)),
        (Decision::Nothing, Some(existing)) => Decision::replace(existing, close(existing.clone())),
        (decision @ (Decision::ReplaceThenDelete(_) | Decision::Delete), _) | (decision, None) => decision,
    }
}
