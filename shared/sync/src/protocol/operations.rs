//! Operations, mostly syncs: users request them at the control plane, and clusters run them.
//!
//! A message that starts an operation can be lost or repeated, also by a restarted principal. So the principal gives
//! each operation an ID, and no cluster runs an ID twice. The ID is an entry in the operation's list `info`, which Argo
//! CD copies into the state of the operation. An annotation would be lost: the ApplicationSet controller removes
//! annotations that are not in its template.
//!
//! A message that ends an operation has its [`name`], because another operation may run when the message arrives.
//!
//! Operations are compared without empty fields: some parts and versions of Argo CD write them, others omit them.

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::packed_json::PackedJson;
use tiphys_core::model::{Object, go_json};

use super::ownership::Decision;
use super::resync::digest::Digest;

/// Name of the `info` entry with the ID.
const ID_ENTRY: &str = "tiphys.io/operation";
/// Prefix of the ID of an operation that a cluster runs and that the control plane only displays.
const SHOWN_PREFIX: &str = "shown";
/// Prefix of the ID of an operation that was a shown one before it got this ID. Users can have edited it. But a cluster can cause
/// the same, with a field that the API server prunes, so its content is nobody's request.
const ADOPTED_PREFIX: &str = "adopted.";
/// Field of the status with the state of the running operation, or else of the last one.
const STATE: &str = "operationState";

/// Operation of an Application at the control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requested<'a> {
    Nothing,
    /// The cluster runs it already.
    Running,
    /// Requested by a user, without an ID yet.
    WithoutId,
    /// Requested by a user, with its ID.
    WithId(&'a str),
}

/// An ID is only valid for the content that it was created for: an operation that replaced another one has no
/// valid ID.
pub fn requested(application: &Object) -> Requested<'_> {
    let Some(operation) = application.field("operation") else { return Requested::Nothing };
    match valid_id(application, operation) {
        Some(id) if id.starts_with(SHOWN_PREFIX) => Requested::Running,
        Some(id) => Requested::WithId(id),
        // Somebody has written the running operation again, as the ApplicationSet controller does, or an argocd-agent
        // principal that ran here before has sent it. Argo CD would not start it again either.
        None if is_running(application) && is_last(application, operation) => Requested::Running,
        None => Requested::WithoutId,
    }
}

fn valid_id<'a>(application: &'a Object, operation: &'a Value) -> Option<&'a str> {
    // Earlier releases took the digest with empty fields.
    let digests = [content_digest(operation), exact_digest(operation)];
    let is_its = |id: &&str| id.split('.').any(|part| digests.iter().any(|digest| digest == part));
    // Still earlier ones kept the ID in an annotation.
    let annotated = || application.annotation(annotation::OPERATION_REQUESTED).filter(is_its);
    id_of(operation).filter(is_its).or_else(annotated)
}

/// True if a user requested an operation that has no ID of its own yet. `old` is the state before the request, if known:
/// after a withdrawn operation, the same one is a new request, although the state of the last one shows no end. So is a
/// copy of the last operation, which has the last one's ID.
pub fn needs_id(old: Option<&Object>, new: &Object) -> bool {
    let old = old.filter(|old| old.field("operation").is_none());
    let is_added = old
        .zip(new.field("operation"))
        .is_some_and(|(old, operation)| valid_id(new, operation).is_none_or(|id| has_taken(old, id)));
    requested(new) == Requested::WithoutId || is_added
}

/// Name of the operation that a user sees in the field `operation`: its ID, or else the time at which it started.
pub fn name(application: &Object) -> Option<&str> {
    match requested(application) {
        Requested::WithId(id) => Some(id),
        Requested::Running => running_names(application).next(),
        Requested::Nothing | Requested::WithoutId => None,
    }
}

/// Name of the operation that a termination means. That is the running one, even if a requested one waits for its end.
pub fn terminated_name(application: &Object) -> Option<&str> {
    running_names(application).next().or_else(|| name(application))
}

/// ID of the running operation, if it has one, and the time at which it started.
fn running_names(application: &Object) -> impl Iterator<Item = &str> {
    let names = is_running(application)
        .then(|| [last_operation(application).and_then(id_of), started_at(application)]);
    names.into_iter().flatten().flatten()
}

/// True if the present operation has this name.
fn has_name(application: &Object, name: &str) -> bool {
    application.field("operation").and_then(id_of) == Some(name)
        || running_names(application).any(|running| running == name)
}

/// True if a user requested an operation that, as far as known here, the cluster has not started.
pub fn is_requested(application: &Object) -> bool {
    matches!(requested(application), Requested::WithoutId | Requested::WithId(_))
}

/// The requested operation, if no part of it can have come from the cluster. It need not have its ID yet.
pub fn written_by_user(application: &Object) -> Option<&Value> {
    application
        .field("operation")
        .filter(|it| is_requested(application) && !id_of(it).is_some_and(is_of_cluster))
}

fn is_of_cluster(id: &str) -> bool {
    id.starts_with(SHOWN_PREFIX) || id.starts_with(ADOPTED_PREFIX)
}

/// Adds an ID to the operation that a user requested, so that repeated requests start it only once. `used` is the ID that
/// it had when it was requested, if any.
pub fn assign_id(application: &Object, used: Option<&str>, unique: &str) -> Decision {
    match application.field("operation").filter(|operation| operation.is_object()) {
        Some(operation) if valid_id(application, operation).is_none_or(|id| Some(id) == used) => {
            let prefix = if id_of(operation).is_some_and(is_of_cluster) { ADOPTED_PREFIX } else { "" };
            let mut next = application.clone();
            next.set_field("operation", Some(with_id(operation, &format!("{prefix}{unique}"))));
            Decision::Replace(Box::new(next))
        }
        _ => Decision::Nothing,
    }
}

/// ID for an operation from a peer that sends none. It stays the same while the Application has the same operation and
/// the same last one.
pub fn derive_id(application: &Object) -> Option<String> {
    let operation = application.field("operation")?;
    let last = started_at(application).unwrap_or_default();
    Some(format!("{}.{last}.{}", application.uid(), content_digest(operation)))
}

/// The ID that earlier releases derived for the same operation.
fn earlier_id(operation: &Value, request: &str) -> Option<String> {
    Some(format!("{}{}", request.strip_suffix(&content_digest(operation))?, exact_digest(operation)))
}

/// Copies the cluster's running operation to the control plane, because users can only terminate an operation that they
/// see.
///
/// `pending` means that the cluster may not have received a user's request yet. The request is then kept.
pub fn copy_running_operation(application: &mut Object, on_cluster: &Object, pending: bool) {
    let operation = on_cluster.field("operation");
    let is_open = match requested(application) {
        Requested::WithoutId => pending || operation.is_some(),
        Requested::WithId(name) => operation.is_some() || (pending && !has_taken(on_cluster, name)),
        Requested::Nothing | Requested::Running => false,
    };
    if is_open {
        return;
    }
    let shown = operation.filter(|operation| operation.is_object() && is_running(on_cluster));
    application.set_field("operation", shown.map(|operation| with_id(operation, SHOWN_PREFIX)));
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations.remove(annotation::OPERATION_REQUESTED);
    }
}

/// Merges the cluster's status with changes that Argo CD's server makes for a user: it removes the state of the last
/// operation to start another, and sets the phase `Terminating` to stop the running one.
pub fn merge_status(application: &Object, on_cluster: &Object) -> Option<PackedJson> {
    let is_new = match requested(application) {
        Requested::WithoutId => true,
        Requested::WithId(name) => last_operation(on_cluster).and_then(id_of) != Some(name),
        Requested::Nothing | Requested::Running => false,
    };
    let mut merged = Object { status: on_cluster.status.clone(), ..Object::default() };
    if is_new && !has_state(application) {
        remove_state(&mut merged);
    } else if phase(application) == Some("Terminating")
        && phase(on_cluster) == Some("Running")
        && started_at(on_cluster) == started_at(application)
    {
        set_terminating(&mut merged);
    }
    merged.status
}

fn has_state(application: &Object) -> bool {
    application.status.as_ref().is_some_and(|status| status.has(&[STATE]))
}

fn remove_state(application: &mut Object) {
    if has_state(application) {
        application.edit_status(|status| _ = status.as_object_mut().map(|fields| fields.remove(STATE)));
    }
}

fn set_terminating(application: &mut Object) {
    application.edit_status(|status| status[STATE]["phase"] = json!("Terminating"));
}

/// Starts a requested operation, unless this cluster has already started it, is terminating another one, or deletes the
/// Application: Argo CD would sync it before the deletion.
///
/// `request` is the operation's ID; `None` if the requesting side sends none.
pub fn set_operation(existing: &Object, operation: &Value, request: Option<&str>) -> Decision {
    let is_taken = request.is_some_and(|request| is_taken(existing, operation, request));
    let is_terminating = is_running(existing) && phase(existing) == Some("Terminating");
    if is_taken || is_terminating || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    if let Some(request) = request.filter(|_| !is_generated(existing)) {
        next.annotate(annotation::OPERATION_TAKEN, request);
    }
    next.set_field("operation", Some(operation.clone()));
    // Argo CD would take the results of the last operation for results of this one, and skip the resources in them.
    if !is_running(existing) {
        remove_state(&mut next);
    }
    Decision::replace(existing, next)
}

/// Ends a requested operation that must not start. People see the reason as Argo CD shows its own.
pub fn fail_operation(
    existing: &Object,
    operation: &Value,
    request: Option<&str>,
    reason: &str,
    now: Timestamp,
) -> Decision {
    let is_taken = request.is_some_and(|request| is_taken(existing, operation, request));
    if is_taken || existing.field("operation").is_some() || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    if let Some(request) = request.filter(|_| !is_generated(existing)) {
        next.annotate(annotation::OPERATION_TAKEN, request);
    }
    let second = now.round(jiff::Unit::Second).unwrap_or(now).to_string();
    let state = json!({
        "operation": operation, "phase": "Error", "message": reason, "startedAt": second, "finishedAt": second,
        // Without a result, Argo CD would start no automated sync after it.
        "syncResult": { "revision": "" },
    });
    next.edit_status(|status| status[STATE] = state);
    Decision::replace(existing, next)
}

/// True while the cluster has another operation, which Argo CD has yet to start or to end. The same one need not wait: Argo
/// CD goes on with it, however often it is written.
pub fn must_wait(existing: &Object, operation: &Value, request: Option<&str>) -> bool {
    let Some(present) = existing.field("operation") else { return false };
    request.is_some_and(|request| !is_taken(existing, operation, request))
        && (phase(existing) == Some("Terminating") || !is_same(present, operation))
}

fn is_taken(existing: &Object, operation: &Value, request: &str) -> bool {
    let earlier = || earlier_id(operation, request).is_some_and(|request| has_taken(existing, &request));
    has_taken(existing, request) || earlier()
}

/// True from the start of the operation, also after its end.
pub fn has_taken(application: &Object, request: &str) -> bool {
    application.annotation(annotation::OPERATION_TAKEN) == Some(request)
        || [application.field("operation"), last_operation(application)]
            .into_iter()
            .flatten()
            .any(|it| id_of(it) == Some(request))
}

/// Terminates the operation of this name; any that runs if the requesting side sends no name.
pub fn terminate_operation(existing: &Object, name: Option<&str>) -> Decision {
    if let Some(name) = name {
        if !has_name(existing, name) {
            return Decision::Nothing;
        }
        // Argo CD has not started it.
        if !is_running(existing) {
            return withdraw_operation(existing, name);
        }
    }
    if phase(existing) != Some("Running") {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    set_terminating(&mut next);
    Decision::Replace(Box::new(next))
}

/// Removes the operation of this name, whether it runs or not. Argo CD then does not go on with it, and waits for none of
/// its hooks.
pub fn withdraw_operation(existing: &Object, name: &str) -> Decision {
    if !has_name(existing, name) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    next.set_field("operation", None);
    Decision::Replace(Box::new(next))
}

/// Phase of the running operation, or else of the last one.
pub fn phase(application: &Object) -> Option<&str> {
    application.at(&["status", STATE, "phase"])?.as_str()
}

/// True if a user has terminated the operation between these two states. An older status that comes back may show an
/// earlier operation that was terminated.
pub fn is_termination(old: &Object, new: &Object) -> bool {
    phase(new) == Some("Terminating")
        && phase(old).is_some_and(|phase| phase != "Terminating")
        && started_at(new) >= started_at(old)
}

/// Start of the running operation, or else of the last one.
pub fn started_at(application: &Object) -> Option<&str> {
    application.at(&["status", STATE, "startedAt"])?.as_str()
}

/// True if a user has removed the operation between these two states. Argo CD removes it when it has ended, and then
/// writes the time of its end. Users may remove the state of a running operation with it, or set its phase. After other changes of
/// the status, it remains unknown who did it.
pub fn is_withdrawal(old: &Object, new: &Object) -> bool {
    if old.field("operation").is_none() || new.field("operation").is_some() {
        return false;
    }
    let state = |application: &Object, field| application.at(&["status", STATE, field]).cloned();
    let is_state_edited = is_running(old)
        && (phase(new).is_none()
            || ["startedAt", "finishedAt"].iter().all(|it| state(old, *it) == state(new, *it)));
    let rest = |application: &Object| {
        let mut status = application.parse_status(&[]);
        if let Some(Value::Object(fields)) = status.as_mut().filter(|_| is_state_edited) {
            fields.remove(STATE);
        }
        status
    };
    equal_ignoring_empty_fields(rest(old).as_ref(), rest(new).as_ref())
}

pub fn removes_operation(existing: Option<&Object>, decision: &Decision) -> bool {
    let has_operation = existing.is_some_and(|existing| existing.field("operation").is_some());
    has_operation && matches!(decision, Decision::Replace(next) if next.field("operation").is_none())
}

/// Changes a decision so that it does not show an operation again that a user has withdrawn.
pub fn keep_withdrawn(existing: Option<&Object>, decision: Decision) -> Decision {
    match (existing, decision) {
        (Some(existing), Decision::Replace(mut next)) if existing.field("operation").is_none() => {
            next.set_field("operation", None);
            Decision::replace(existing, *next)
        }
        (_, decision) => decision,
    }
}

/// A state without `operation` is a remainder: Argo CD does not go on with it.
pub fn is_running(application: &Object) -> bool {
    application.field("operation").is_some() && matches!(phase(application), Some("Running" | "Terminating"))
}

/// True if the displayed state belongs to this operation.
fn is_last(application: &Object, operation: &Value) -> bool {
    last_operation(application).is_some_and(|last| is_same(last, operation))
}

/// The running operation, or else the last one, as its state has it.
fn last_operation(application: &Object) -> Option<&Value> {
    application.at(&["status", STATE, "operation"])
}

/// True if both are the same, whatever their IDs.
fn is_same(one: &Value, other: &Value) -> bool {
    equal_ignoring_empty_fields(Some(&without_id(one)), Some(&without_id(other)))
}

/// Some parts of Argo CD write empty fields, others omit them.
pub fn equal_ignoring_empty_fields(one: Option<&Value>, other: Option<&Value>) -> bool {
    one.and_then(without_empty) == other.and_then(without_empty)
}

fn without_empty(value: &Value) -> Option<Value> {
    match value {
        Value::Null | Value::Bool(false) => None,
        Value::String(text) => (!text.is_empty()).then(|| value.clone()),
        Value::Number(number) => (number.as_f64() != Some(0.0)).then(|| value.clone()),
        Value::Bool(true) => Some(value.clone()),
        Value::Array(items) => {
            // An empty item keeps its position.
            (!items.is_empty())
                .then(|| items.iter().map(|item| without_empty(item).unwrap_or_default()).collect())
        }
        Value::Object(fields) => {
            // Which strategy a sync has is said by an empty field.
            let strategy = |name: &str| matches!(name, "apply" | "hook").then(|| json!({}));
            let kept = fields.iter().filter_map(|(name, value)| {
                let kept = without_empty(value).or_else(|| strategy(name).filter(|_| value.is_object()));
                Some((name.clone(), kept?))
            });
            Some(kept.collect::<Value>())
                .filter(|kept| kept.as_object().is_some_and(|fields| !fields.is_empty()))
        }
    }
}

/// The ApplicationSet controller removes annotations that others add to such an Application.
pub(super) fn is_generated(application: &Object) -> bool {
    application.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "ApplicationSet")
}

fn is_id_entry(entry: &Value) -> bool {
    entry.get("name").and_then(Value::as_str) == Some(ID_ENTRY)
}

fn id_of(operation: &Value) -> Option<&str> {
    operation.get("info")?.as_array()?.iter().find(|entry| is_id_entry(entry))?.get("value")?.as_str()
}

fn with_id(operation: &Value, unique: &str) -> Value {
    // Earlier releases, which may run beside this one during an upgrade, look for the exact digest at the end.
    let id = format!("{unique}.{}.{}", content_digest(operation), exact_digest(operation));
    let name = json!({"name": ID_ENTRY, "value": id});
    let mut named = without_id(operation);
    match named.get_mut("info").and_then(Value::as_array_mut) {
        Some(info) => info.push(name),
        None => named["info"] = json!([name]),
    }
    named
}

fn without_id(operation: &Value) -> Value {
    let mut bare = operation.clone();
    if let Value::Object(fields) = &mut bare
        && let Some(Value::Array(info)) = fields.get_mut("info")
    {
        info.retain(|entry| !is_id_entry(entry));
        if info.is_empty() {
            fields.remove("info");
        }
    }
    bare
}

fn content_digest(operation: &Value) -> String {
    digest(&without_empty(&without_id(operation)).unwrap_or_default())
}

/// Digest with the empty fields, which differ between versions of Argo CD.
fn exact_digest(operation: &Value) -> String {
    digest(&without_id(operation))
}

fn digest(value: &Value) -> String {
    Digest::of(&[go_json::to_string(value).as_bytes()]).to_string()
}

#[cfg(test)]
mod tests;
