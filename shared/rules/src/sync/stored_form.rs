//! The form in which an API server stores a desired state. It drops fields that its CRD lacks, and its policies change
//! others. No I/O.

use serde_json::{Value, json};
use tiphys_model::Kind;

use super::closed_project::close;
use super::resync::digest::Scope;

/// The spec or data that a copy keeps if its API server drops or changes fields of the desired one, with the affected fields. It
/// is the stored form or, for an AppProject that would allow too much in that form, a narrower one.
#[derive(Clone, Debug, PartialEq)]
pub struct Fitted {
    pub content: Value,
    /// Paths of the desired fields that are missing or have another value, such as `syncPolicy.automated`.
    pub lost: Vec<String>,
    /// True if the content was made to allow less than the desired one, because the stored form would have allowed more.
    pub is_narrowed: bool,
}

/// Whether a field of an AppProject allows something, denies something or does neither. This decides how to keep the project from
/// allowing more if the API server drops a part of that field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Each item allows something. An item that lost a field would allow more, so it is left out.
    Allows,
    /// Each item denies something. An item that lost a field denies more.
    Denies,
    /// The field neither allows nor denies anything.
    Informs,
}

/// The effect of each known field of an AppProject. A field that is not listed counts as a restriction: without it, or
/// without a part of it, a project would allow more.
pub(super) const EFFECTS: [(&str, Effect); 10] = [
    ("clusterResourceBlacklist", Effect::Denies),
    ("clusterResourceWhitelist", Effect::Allows),
    ("description", Effect::Informs),
    ("destinations", Effect::Allows),
    ("namespaceResourceBlacklist", Effect::Denies),
    ("namespaceResourceWhitelist", Effect::Allows),
    ("orphanedResources", Effect::Informs),
    ("roles", Effect::Allows),
    ("sourceNamespaces", Effect::Allows),
    ("sourceRepos", Effect::Allows),
];

/// Fields that a sync window can lose without allowing more.
const HARMLESS_IN_WINDOWS: [&str; 3] = ["description", "manualSync", "syncOverrun"];

/// The fields of an Application's spec that name the deployed sources.
const SOURCES: [&str; 3] = ["source", "sources", "sourceHydrator"];

/// Fields of `source` that the CRDs of all versions of Argo CD have.
const BASIC_SOURCE: [&str; 4] = ["chart", "path", "repoURL", "targetRevision"];

/// Maximum number of lost fields that a message names.
const MAX_NAMED: usize = 5;

/// Returns the content to keep when an API server turns `desired` into `stored`. That is the stored content, except for a
/// managed agent's AppProject, which is narrowed if it would allow more than the desired one.
pub fn fit(kind: Kind, scope: Scope, desired: &Value, stored: &Value) -> Fitted {
    let mut lost = Vec::new();
    find_lost(desired, Some(stored), "", &mut lost);
    if (kind, scope) == (Kind::AppProject, Scope::Spec)
        && !lost.is_empty()
        && let Some(content) = narrowed(desired, stored)
    {
        return Fitted { content, lost, is_narrowed: true };
    }
    Fitted { content: stored.clone(), lost, is_narrowed: false }
}

/// Returns the paths of the fields in an Application's sources that `stored` lacks. Without one of them, such as
/// `source.tagPrefix`, Argo CD would deploy something else. Changed values are not listed, because a policy may change
/// them on purpose, for example to a mirror of the repository.
pub fn dropped_sources(desired: &Value, stored: &Value) -> Vec<String> {
    let mut dropped = Vec::new();
    for field in SOURCES {
        if let Some(desired) = desired.get(field) {
            find_dropped(desired, stored.get(field), field, &mut dropped);
        }
    }
    dropped
}

/// Returns true if the `desired` spec adds a field to a source that the cluster's CRD may lack. `stored` is the
/// Application's present spec on the cluster, if it exists.
pub fn may_drop_sources(desired: &Value, stored: Option<&Value>) -> bool {
    let no_source = json!({"source": {}});
    let is_basic =
        |path: &String| path.strip_prefix("source.").is_some_and(|field| BASIC_SOURCE.contains(&field));
    !dropped_sources(desired, stored.unwrap_or(&no_source)).iter().all(is_basic)
}

/// Adds the paths of the non-empty values in `desired` that `stored` lacks altogether. `path` is that of `desired`.
fn find_dropped(desired: &Value, stored: Option<&Value>, path: &str, dropped: &mut Vec<String>) {
    match (desired, stored) {
        (_, None) if is_zero(desired) => {}
        (_, None) => dropped.push(path.to_owned()),
        (Value::Object(desired), Some(Value::Object(stored))) => {
            for (name, value) in desired {
                find_dropped(value, stored.get(name), &format!("{path}.{name}"), dropped);
            }
        }
        (Value::Array(desired), Some(Value::Array(stored))) => {
            for (index, value) in desired.iter().enumerate() {
                find_dropped(value, stored.get(index), &format!("{path}[{index}]"), dropped);
            }
        }
        (_, Some(_)) => {}
    }
}

/// Joins the first few paths for a message to users.
pub fn list(paths: &[String]) -> String {
    let mut named = paths.iter().take(MAX_NAMED).cloned().collect::<Vec<_>>().join(", ");
    if paths.len() > MAX_NAMED {
        named.push_str(", …");
    }
    named
}

impl Fitted {
    /// Returns a message that tells users which fields were lost, and why.
    pub fn message(&self) -> String {
        let named = list(&self.lost);
        if self.is_narrowed {
            format!(
                "the CRD of AppProjects on this cluster lacks {named}: the project allows less here until the \
                 CRDs of the control plane's version of Argo CD, or of a newer one, are installed on this cluster"
            )
        } else {
            format!(
                "the API server of this cluster does not store {named} as the control plane has it: its CRD is \
                 older, or a policy changes it"
            )
        }
    }
}

/// Adds the paths of the values in `desired` that `stored` lacks or has changed. `path` is that of `desired`.
fn find_lost(desired: &Value, stored: Option<&Value>, path: &str, lost: &mut Vec<String>) {
    match (desired, stored) {
        (Value::Object(desired), Some(Value::Object(stored))) => {
            for (name, value) in desired {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                find_lost(value, stored.get(name), &path, lost);
            }
        }
        (Value::Array(desired), Some(Value::Array(stored))) if desired.len() == stored.len() => {
            for (index, (value, stored)) in desired.iter().zip(stored).enumerate() {
                find_lost(value, Some(stored), &format!("{path}[{index}]"), lost);
            }
        }
        (_, None) if is_zero(desired) => {}
        (_, Some(stored)) if stored == desired => {}
        _ => lost.push(path.to_owned()),
    }
}

/// Returns true for values that Argo CD does not distinguish from missing ones. An empty object is not among them, because
/// `automated: {}` turns automated sync on.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::Bool(true) | Value::Object(_) => false,
    }
}

/// Returns true if `stored` has all values of `desired`. It may have more.
fn is_whole(desired: &Value, stored: Option<&Value>) -> bool {
    let mut lost = Vec::new();
    find_lost(desired, stored, "", &mut lost);
    lost.is_empty()
}

/// Returns the stored AppProject without the items that allow more than the desired one, or `None` if it allows no more.
/// If a restriction was lost that removing items cannot make up for, the project is closed instead: it then denies all sources.
fn narrowed(desired: &Value, stored: &Value) -> Option<Value> {
    let mut next = stored.clone();
    let mut must_close = false;
    for (field, value) in desired.as_object()? {
        let stored_value = stored.get(field);
        let wanted = items(Some(value));
        let present = items(stored_value);
        match effect_of(field) {
            Some(Effect::Informs) => {}
            Some(Effect::Allows) => {
                let damaged: Vec<&Value> = wanted.iter().filter(|item| !is_whole_in(item, present)).collect();
                if damaged.is_empty() {
                    continue;
                }
                let is_intact = |stored: &&Value| wanted.iter().any(|item| is_whole(item, Some(stored)));
                let intact: Vec<Value> = present.iter().filter(is_intact).cloned().collect();
                // A pattern such as !https://example.com denies. And Argo CD takes an empty list of namespaced kinds for
                // one that allows all.
                must_close |= damaged.iter().any(|item| has_denial(item))
                    || (field == "namespaceResourceWhitelist" && intact.is_empty());
                next[field] = Value::Array(intact);
            }
            Some(Effect::Denies) => {
                let is_denied = |item: &Value| present.iter().any(|stored| is_whole(stored, Some(item)));
                must_close |= !wanted.iter().all(is_denied);
            }
            None if field == "syncWindows" => {
                must_close |= !wanted.iter().all(|window| is_window_stored(window, present));
            }
            None => must_close |= !is_whole(value, stored_value),
        }
    }
    if must_close {
        next = stored.clone();
        close(&mut next);
    }
    (next != *stored).then_some(next)
}

fn effect_of(field: &str) -> Option<Effect> {
    EFFECTS.iter().find(|(name, _)| *name == field).map(|(_, effect)| *effect)
}

fn items(list: Option<&Value>) -> &[Value] {
    list.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Returns true if one of the `stored` items has all values of the `desired` item.
fn is_whole_in(desired: &Value, stored: &[Value]) -> bool {
    stored.iter().any(|item| is_whole(desired, Some(item)))
}

/// Returns true if one of the `stored` sync windows forbids at least as much as the `desired` one.
fn is_window_stored(desired: &Value, stored: &[Value]) -> bool {
    let mut essential = desired.clone();
    if let Value::Object(fields) = &mut essential {
        fields.retain(|name, _| !HARMLESS_IN_WINDOWS.contains(&name.as_str()));
    }
    is_whole_in(&essential, stored)
}

/// Returns true if an item of an AppProject's list contains a negated pattern, such as `!kube-system`.
pub(super) fn has_denial(value: &Value) -> bool {
    match value {
        Value::String(text) => text.starts_with('!'),
        Value::Array(items) => items.iter().any(has_denial),
        Value::Object(fields) => fields.values().any(has_denial),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
