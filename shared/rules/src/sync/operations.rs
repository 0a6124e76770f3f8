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
//!
//! In Argo CD 3.4 to 3.6, `SetAppOperation` and `Server.TerminateOperation` write users' requests, and `createOrUpdateInCluster`
//! those of an ApplicationSet. `processRequestedAppOperation` starts or resumes an operation, and `setOperationState` ends it.

pub mod waiting;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use tiphys_model::argocd::field::{OPERATION, OPERATION_STATE};
use tiphys_model::argocd::overlay::{NO_EARLIER_FAILURE, is_mere_refusal, shows_queued_sync};
use tiphys_model::argocd::{
    Application, Operation, OperationPhase, annotation, is_generated, time_text, unstarted_state,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::packed_json::PackedJson;
use tiphys_model::{Object, go_json};

use super::ownership::Decision;
use super::resync::digest::Digest;
use crate::earlier_releases;

/// Name of the entry in an operation's list `info` that holds the ID by which a cluster avoids running the operation twice.
const ID_ENTRY: &str = "tiphys.io/operation";
/// Prefix of the ID of an operation that a cluster runs and that the control plane only displays.
const SHOWN_PREFIX: &str = "shown";
/// Prefix of such an ID until Argo CD has started the operation. It begins with [`SHOWN_PREFIX`].
const STARTING_PREFIX: &str = "shown-starting";
/// Prefix of the ID of an operation that had a shown ID before, and whose content has changed since. A user may have
/// edited it. But a cluster can cause the same change, with a field that the API server prunes, so its content is not
/// trusted as a user's request.
const ADOPTED_PREFIX: &str = "adopted.";

/// The meaning of the field `operation` of an Application at the control plane: it is empty, only displays the operation that the
/// cluster runs, or holds a user's request, with or without its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requested<'a> {
    /// The Application has no operation.
    Nothing,
    /// The field shows an operation that the cluster runs already, or is about to start.
    Running,
    /// A user has requested the operation, and the principal has not given it an ID yet.
    WithoutId,
    /// A user has requested the operation, and it has this ID.
    WithId(&'a str),
}

/// Classifies the operation of an Application at the control plane.
///
/// An ID is only valid for the content that it was created for, so an operation that was edited or replaced counts as
/// one without an ID.
pub fn requested(application: &Object) -> Requested<'_> {
    let Some(operation) = operation_of(application) else { return Requested::Nothing };
    match valid_id(application, operation) {
        Some(id) if id.starts_with(SHOWN_PREFIX) => Requested::Running,
        Some(id) => Requested::WithId(id),
        // Somebody has written the running operation again, as the ApplicationSet controller does, or an argocd-agent
        // principal that ran here before has sent it. Argo CD would not start it again either.
        None if is_running(application) && is_last(application, operation) => Requested::Running,
        // The API server may have pruned a field of the cluster's operation, and no state tells that it is the same one.
        None if !has_state(application) && is_starting(operation) => Requested::Running,
        None => Requested::WithoutId,
    }
}

fn is_starting(operation: &Value) -> bool {
    id_of(operation).is_some_and(|id| id.starts_with(STARTING_PREFIX))
}

/// Returns the field `operation` as raw JSON, because operations are copied and compared as a whole.
fn operation_of(application: &Object) -> Option<&Value> {
    Application::of(application).operation().map(Operation::json)
}

fn has_operation(application: &Object) -> bool {
    Application::of(application).has_operation()
}

fn has_phase(application: &Object, phase: OperationPhase) -> bool {
    Application::of(application).operation_phase() == Some(phase)
}

/// Returns the ID of an operation, or `None` if it has none that contains the digest of its present content.
fn valid_id<'a>(application: &'a Object, operation: &'a Value) -> Option<&'a str> {
    // The IDs of earlier releases have only the exact digest.
    let digests = [content_digest(operation), exact_digest(operation)];
    let matches_content = |id: &&str| id.split('.').any(|part| digests.iter().any(|digest| digest == part));
    let annotated = || earlier_releases::annotated_operation_id(application).filter(matches_content);
    id_of(operation).filter(matches_content).or_else(annotated)
}

/// Returns true if a user requested an operation that has no ID of its own yet.
///
/// `old` is the Application before the request, if known. It reveals two more cases: an operation that is requested again
/// after it was withdrawn, although its state shows no end; and a copy of the last operation, with that one's ID.
pub fn needs_id(old: Option<&Object>, new: &Object) -> bool {
    let is_added = match (old, operation_of(new)) {
        (Some(old), Some(operation)) if !has_operation(old) => {
            valid_id(new, operation).is_none_or(|id| has_taken(old, id))
        }
        _ => false,
    };
    requested(new) == Requested::WithoutId || is_added
}

/// Returns the name of the operation that a user sees in the field `operation`: its ID, or else the time at which it started.
/// Returns `None` if the field is empty, or has a request without an ID.
pub fn name(application: &Object) -> Option<&str> {
    match requested(application) {
        Requested::WithId(id) => Some(id),
        Requested::Running => running_names(application).next(),
        Requested::Nothing | Requested::WithoutId => None,
    }
}

/// Returns the name of the operation that a user means to terminate. That is the running one, even if a requested one
/// waits for its end.
pub fn terminated_name(application: &Object) -> Option<&str> {
    running_names(application).next().or_else(|| name(application))
}

/// Returns the name of the operation that a withdrawal is about. One that comes from the cluster may have an ID that is not
/// valid for its content, because a rollout or the agent has adapted that.
pub fn withdrawn_name(application: &Object) -> Option<&str> {
    name(application).or_else(|| operation_of(application).and_then(id_of))
}

/// Returns the names of the running operation: its ID, if it has one, and then the time at which it started.
fn running_names(application: &Object) -> impl Iterator<Item = &str> {
    let names = if is_running(application) {
        [last_operation(application).and_then(id_of), started_at(application)]
    } else {
        [None, None]
    };
    names.into_iter().flatten()
}

/// Returns true if the requested or the running operation has this name.
fn has_name(application: &Object, name: &str) -> bool {
    operation_of(application).and_then(id_of) == Some(name)
        || running_names(application).any(|running| running == name)
}

/// Returns true if a user requested an operation that, as far as the control plane knows, the cluster has not started.
pub fn is_requested(application: &Object) -> bool {
    matches!(requested(application), Requested::WithoutId | Requested::WithId(_))
}

/// Returns the operation that a user has requested, which need not have its ID yet. Returns `None` if no operation is requested,
/// or if it began as the display of the cluster's operation, so that a part of it may have come from the cluster.
pub fn written_by_user(application: &Object) -> Option<&Value> {
    let operation = operation_of(application)?;
    let is_users = is_requested(application) && !id_of(operation).is_some_and(is_of_cluster);
    is_users.then_some(operation)
}

fn is_of_cluster(id: &str) -> bool {
    id.starts_with(SHOWN_PREFIX) || id.starts_with(ADOPTED_PREFIX)
}

/// Decides to add an ID, made from `unique` and the operation's digests, to a requested operation, so that repeated messages
/// start it only once. An operation that has a valid ID keeps it, unless that equals `used`, the ID that it already carried
/// when the user requested it. The remnant of an operation that has ended is removed instead.
pub fn assign_id(application: &Object, used: Option<&str>, unique: &str) -> Decision {
    match operation_of(application).filter(|operation| operation.is_object()) {
        Some(operation) if is_remnant(operation) => {
            let mut next = application.clone();
            next.set_field(OPERATION, None);
            Decision::Replace(Box::new(next))
        }
        Some(operation) if valid_id(application, operation).is_none_or(|id| Some(id) == used) => {
            let prefix = if id_of(operation).is_some_and(is_of_cluster) { ADOPTED_PREFIX } else { "" };
            let mut next = application.clone();
            next.set_field(OPERATION, Some(with_id(operation, &format!("{prefix}{unique}"))));
            Decision::Replace(Box::new(next))
        }
        _ => Decision::Nothing,
    }
}

/// Returns true if a requester has written its open operation again, and has thereby removed the ID.
///
/// Kargo and the ApplicationSet controller do that until they see the operation start. Argo CD alone runs it once, because such a
/// write changes nothing for it.
pub fn is_repeated(old: &Object, new: &Object) -> bool {
    let has_same_content =
        operation_of(old).zip(operation_of(new)).is_some_and(|(old, new)| is_same(old, new));
    has_same_content && is_requested(old) && requested(new) == Requested::WithoutId
}

/// Decides to give a [repeated](is_repeated) operation the ID that it had in `former`. Returns `None` if it had none, or is another
/// operation.
pub fn restore_id(application: &Object, former: &Object) -> Option<Decision> {
    if !is_repeated(former, application) || requested(former) == Requested::WithoutId {
        return None;
    }
    let mut next = application.clone();
    next.set_field(OPERATION, operation_of(former).cloned());
    Some(Decision::Replace(Box::new(next)))
}

/// Returns true if an operation has nothing but its `info`, so that Argo CD would fail it as invalid.
///
/// The ApplicationSet controller patches `info` alone when it finds an ID in the operation that it has requested. If that
/// operation ends just before the patch, only this list is left.
fn is_remnant(operation: &Value) -> bool {
    operation.as_object().is_some_and(|fields| fields.len() == 1 && fields.contains_key("info"))
}

/// Derives an ID for an operation from a peer that sends none. The ID stays the same as long as the Application has the
/// same requested operation and the same last operation. Returns `None` if the Application has no operation.
pub fn derive_id(application: &Object) -> Option<String> {
    let operation = operation_of(application)?;
    let last = started_at(application).unwrap_or_default();
    Some(format!("{}.{last}.{}", application.uid(), content_digest(operation)))
}

/// Copies the cluster's running operation into `application`, the object at the control plane, because users can only terminate
/// an operation that they see. If none runs on the cluster, the field `operation` is removed.
///
/// Argo CD removes the state of the last operation in the write that sets the next one. That one is shown at once, too, because
/// `argocd app sync` crashes on an Application that has neither an operation nor its state.
///
/// A user's request in that field is kept instead while the cluster has an operation, or if `pending` says that the cluster may
/// not have received the request yet.
pub fn copy_running_operation(application: &mut Object, on_cluster: &Object, pending: bool) {
    let operation = operation_of(on_cluster);
    let keeps_request = match requested(application) {
        Requested::WithoutId => pending || operation.is_some(),
        Requested::WithId(name) => operation.is_some() || (pending && !has_taken(on_cluster, name)),
        Requested::Nothing | Requested::Running => false,
    };
    if keeps_request {
        return;
    }
    let shown = match operation.filter(|operation| operation.is_object()) {
        Some(operation) if is_running(on_cluster) => Some(with_id(operation, SHOWN_PREFIX)),
        Some(operation) if !has_state(on_cluster) => Some(with_id(operation, STARTING_PREFIX)),
        Some(_) | None => None,
    };
    application.set_field(OPERATION, shown);
    earlier_releases::remove_annotated_operation_id(application);
}

/// Returns the status that `application` at the control plane gets: that of `on_cluster`, but without undoing two edits of Argo
/// CD's server that the cluster has not seen yet. The server removes the state of the last operation to start another, and sets
/// the phase `Terminating` to stop the running one. Returns `None` if the cluster has no status.
///
/// The state of an operation that the cluster runs is never removed, because it shows why the requested one waits.
pub fn merge_status(application: &Object, on_cluster: &Object) -> Option<PackedJson> {
    let has_unstarted_request = match requested(application) {
        Requested::WithoutId => true,
        Requested::WithId(name) => last_operation(on_cluster).and_then(id_of) != Some(name),
        Requested::Nothing | Requested::Running => false,
    };
    let mut merged = Object { status: on_cluster.status.clone(), ..Object::default() };
    if has_unstarted_request && !has_state(application) && !is_running(on_cluster) {
        remove_state(&mut merged);
    } else if has_phase(application, OperationPhase::Terminating)
        && has_phase(on_cluster, OperationPhase::Running)
        && started_at(on_cluster) == started_at(application)
    {
        set_terminating(&mut merged);
    }
    merged.status
}

fn has_state(application: &Object) -> bool {
    application.status.as_ref().is_some_and(|status| status.has(&[OPERATION_STATE]))
}

fn remove_state(application: &mut Object) {
    if has_state(application) {
        application.edit_status(|status| {
            if let Value::Object(fields) = status {
                fields.remove(OPERATION_STATE);
            }
        });
    }
}

fn set_terminating(application: &mut Object) {
    application.edit_status(|status| status[OPERATION_STATE]["phase"] = json!(OperationPhase::Terminating));
}

/// Notes in an annotation that the cluster has taken the operation with the ID `request`. An Application of an
/// ApplicationSet gets no annotation, because its controller would remove that.
fn note_taken(application: &mut Object, request: Option<&str>) {
    if let Some(request) = request
        && !is_generated(application)
    {
        application.annotate(annotation::OPERATION_TAKEN, request);
    }
}

/// Decides to set a requested operation on the cluster's Application, also in the place of a running one (see `must_wait`).
/// Decides nothing if the cluster has already started it, is terminating an operation, or deletes the Application: Argo CD
/// would sync it before the deletion.
///
/// `request` is the operation's ID; `None` if the requesting side sends none.
pub fn set_operation(existing: &Object, operation: &Value, request: Option<&str>) -> Decision {
    let is_taken = request.is_some_and(|request| is_taken(existing, operation, request));
    let is_terminating = is_running(existing) && has_phase(existing, OperationPhase::Terminating);
    if is_taken || is_terminating || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    note_taken(&mut next, request);
    next.set_field(OPERATION, Some(operation.clone()));
    // Argo CD would take the results of the last operation for results of this one, and skip the resources in them.
    if !is_running(existing) {
        remove_state(&mut next);
    }
    Decision::replace(existing, next)
}

/// Records a requested operation as failed without starting it. Users see `reason` where Argo CD shows its own errors.
/// Decides nothing if the cluster has taken the request already, has another operation, or deletes the Application.
///
/// This replaces the result of the last sync. Rollouts and dependents must neither miss a failed hook there nor take the refusal
/// for one, so the message says if there was none.
pub fn fail_operation(
    existing: &Object,
    operation: &Value,
    request: Option<&str>,
    reason: &str,
    now: Timestamp,
) -> Decision {
    let is_taken = request.is_some_and(|request| is_taken(existing, operation, request));
    if is_taken || has_operation(existing) || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    note_taken(&mut next, request);
    let ending = if has_failed_sync(existing) { "" } else { NO_EARLIER_FAILURE };
    let state = unstarted_state(operation, &OperationPhase::Error, &format!("{reason}{ending}"), now);
    next.edit_status(|status| status[OPERATION_STATE] = state);
    Decision::replace(existing, next)
}

fn has_failed_sync(application: &Object) -> bool {
    let status = Application::of(application).status();
    let Some(last) = status.operation_state() else { return false };
    last.phase().is_some_and(|phase| phase.has_failed()) && !is_mere_refusal(last)
}

/// Returns true if a requested operation has to wait because the cluster has another one that has not ended.
///
/// An operation with the same content waits only if the present one is terminating: otherwise Argo CD goes on with it, however
/// often it is written. A request never waits if it has no ID (`request` is `None`), or the cluster has started it already.
pub fn must_wait(existing: &Object, operation: &Value, request: Option<&str>) -> bool {
    let Some(present) = operation_of(existing) else { return false };
    request.is_some_and(|request| !is_taken(existing, operation, request))
        && (has_phase(existing, OperationPhase::Terminating) || !is_same(present, operation))
}

/// Like [`has_taken`], but also recognises the ID that an earlier release derived for the operation.
fn is_taken(existing: &Object, operation: &Value, request: &str) -> bool {
    if has_taken(existing, request) {
        return true;
    }
    let earlier_id = earlier_releases::derived_operation_id(request, &content_digest(operation), || {
        exact_digest(operation)
    });
    earlier_id.is_some_and(|id| has_taken(existing, &id))
}

/// Returns true if the Application has, or last had, the operation with the ID `request`. That is so from the moment at which the
/// operation is set, even before Argo CD starts it, and stays so after its end.
pub fn has_taken(application: &Object, request: &str) -> bool {
    application.annotation(annotation::OPERATION_TAKEN) == Some(request)
        || operation_of(application).and_then(id_of) == Some(request)
        || (last_operation(application).and_then(id_of) == Some(request) && !shows_queued_sync(application))
}

/// Terminates the operation with this name, or any running operation if the requesting side sends no name. A named operation
/// that Argo CD has not started yet is removed instead.
pub fn terminate_operation(existing: &Object, name: Option<&str>) -> Decision {
    if let Some(name) = name {
        if !has_name(existing, name) {
            return Decision::Nothing;
        }
        // Argo CD has not started the operation, so it is enough to remove it.
        if !is_running(existing) {
            return Decision::Replace(Box::new(without_operation(existing)));
        }
    }
    if !has_phase(existing, OperationPhase::Running) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    set_terminating(&mut next);
    Decision::Replace(Box::new(next))
}

/// What becomes of the state of a running operation that is withdrawn. It must not stay `Running`, because nothing would end that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithdrawnState {
    /// The user has removed the state, too, so automated sync tries the same commit again.
    Removed,
    FailedAt(Timestamp),
}

/// Removes the operation of this name, whether it runs or not. Argo CD then does not go on with it, and waits for none of
/// its hooks.
pub fn withdraw_operation(existing: &Object, name: &str, state: WithdrawnState) -> Decision {
    if !has_name(existing, name) {
        return Decision::Nothing;
    }
    let mut next = without_operation(existing);
    match state {
        _ if !is_running(existing) => {}
        WithdrawnState::Removed => remove_state(&mut next),
        WithdrawnState::FailedAt(now) => next.edit_status(|status| {
            let state = &mut status[OPERATION_STATE];
            state["phase"] = json!(OperationPhase::Failed);
            state["message"] = json!("Operation removed at the control plane");
            state["finishedAt"] = json!(time_text(now));
            // Without a result, Argo CD would start no automated sync for any later commit.
            if state["syncResult"].is_null() {
                state["syncResult"] = json!({"revision": ""});
            }
        }),
    }
    Decision::Replace(Box::new(next))
}

fn without_operation(application: &Object) -> Object {
    let mut next = application.clone();
    next.set_field(OPERATION, None);
    next
}

/// Returns true if a user has terminated the operation between these two states. The start times are compared, because
/// an older status that comes back may show an earlier operation that was terminated.
pub fn is_termination(old: &Object, new: &Object) -> bool {
    has_phase(new, OperationPhase::Terminating)
        && Application::of(old).operation_phase().is_some_and(|phase| phase != OperationPhase::Terminating)
        && started_at(new) >= started_at(old)
}

/// Returns the start time of the running operation, or else of the last one.
pub fn started_at(application: &Object) -> Option<&str> {
    Application::of(application).operation_started_at()
}

/// Returns true if a user, and not Argo CD, has removed the operation between these two states.
///
/// Argo CD removes an operation when it has ended, and writes the time of its end. A user leaves the status as it is,
/// removes the state of the running operation, or sets its phase. After any other change of the status it is unknown who
/// removed the operation, and this returns false.
pub fn is_withdrawal(old: &Object, new: &Object) -> bool {
    if !has_operation(old) || has_operation(new) {
        return false;
    }
    let is_state_edited = is_running(old)
        && (Application::of(new).operation_phase().is_none() || have_same_operation_times(old, new));
    let compared_status = |application: &Object| {
        let mut status = application.parse_status(&[]);
        if is_state_edited && let Some(Value::Object(fields)) = &mut status {
            fields.remove(OPERATION_STATE);
        }
        status
    };
    equal_ignoring_empty_fields(compared_status(old).as_ref(), compared_status(new).as_ref())
}

fn have_same_operation_times(one: &Object, other: &Object) -> bool {
    started_at(one) == started_at(other)
        && Application::of(one).operation_finished_at() == Application::of(other).operation_finished_at()
}

/// Returns true if the decision takes the field `operation` away from the existing Application.
pub fn removes_operation(existing: Option<&Object>, decision: &Decision) -> bool {
    existing.is_some_and(has_operation) && matches!(decision, Decision::Replace(next) if !has_operation(next))
}

/// Takes the field `operation` out of an update if `existing` has none, so that the cluster's status does not bring back an
/// operation that a user has withdrawn. Other decisions are returned as they are.
pub fn keep_withdrawn(existing: Option<&Object>, decision: Decision) -> Decision {
    match (existing, decision) {
        (Some(existing), Decision::Replace(mut next)) if !has_operation(existing) => {
            next.set_field(OPERATION, None);
            Decision::replace(existing, *next)
        }
        (_, decision) => decision,
    }
}

/// Returns true if Argo CD is running or terminating an operation. A running state without the field `operation` is a
/// leftover, which Argo CD does not go on with. A queued sync only looks as if it ran.
pub fn is_running(application: &Object) -> bool {
    has_operation(application)
        && matches!(
            Application::of(application).operation_phase(),
            Some(OperationPhase::Running | OperationPhase::Terminating)
        )
        && !shows_queued_sync(application)
}

/// Returns true if the operation state in the Application's status belongs to this operation.
fn is_last(application: &Object, operation: &Value) -> bool {
    last_operation(application).is_some_and(|last| is_same(last, operation))
}

/// Returns the running operation, or else the last one, as the status records it.
fn last_operation(application: &Object) -> Option<&Value> {
    Application::of(application).last_operation().map(Operation::json)
}

/// Returns true if both operations have the same content, whatever their IDs.
pub fn is_same(one: &Value, other: &Value) -> bool {
    equal_ignoring_empty_fields(Some(&without_id(one)), Some(&without_id(other)))
}

/// Compares two JSON values without their empty fields, which some parts of Argo CD write and others omit.
pub fn equal_ignoring_empty_fields(one: Option<&Value>, other: Option<&Value>) -> bool {
    one.and_then(without_empty) == other.and_then(without_empty)
}

/// Returns `value` without the fields that are null, false, zero or empty, or `None` if nothing is left of it.
fn without_empty(value: &Value) -> Option<Value> {
    match value {
        Value::Null | Value::Bool(false) => None,
        Value::String(text) => (!text.is_empty()).then(|| value.clone()),
        Value::Number(number) => (number.as_f64() != Some(0.0)).then(|| value.clone()),
        Value::Bool(true) => Some(value.clone()),
        Value::Array(items) if items.is_empty() => None,
        // An empty item keeps its position.
        Value::Array(items) => {
            Some(items.iter().map(|item| without_empty(item).unwrap_or_default()).collect())
        }
        Value::Object(fields) => {
            let mut kept = Map::new();
            for (name, value) in fields {
                if let Some(value) = without_empty(value) {
                    kept.insert(name.clone(), value);
                } else if matches!(name.as_str(), "apply" | "hook") && value.is_object() {
                    // These empty objects have a meaning: they choose the strategy of a sync.
                    kept.insert(name.clone(), json!({}));
                }
            }
            if kept.is_empty() { None } else { Some(Value::Object(kept)) }
        }
    }
}

fn is_id_entry(entry: &Value) -> bool {
    entry.get("name").and_then(Value::as_str) == Some(ID_ENTRY)
}

/// Returns the ID in an operation's list `info`. This reads raw JSON, because an entry without a value is no ID.
pub fn id_of(operation: &Value) -> Option<&str> {
    let entries = operation.get("info")?.as_array()?;
    let id_entry = entries.iter().find(|entry| is_id_entry(entry))?;
    id_entry.get("value")?.as_str()
}

/// Returns the operation with a new ID, which consists of `unique` and the digests of its content.
fn with_id(operation: &Value, unique: &str) -> Value {
    let id = format!("{unique}.{}", content_digest(operation));
    let id = earlier_releases::with_exact_digest(&id, &exact_digest(operation));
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

/// Returns the digest of an operation including its empty fields, which differ between versions of Argo CD.
fn exact_digest(operation: &Value) -> String {
    digest(&without_id(operation))
}

fn digest(value: &Value) -> String {
    Digest::of(&[go_json::to_string(value).as_bytes()]).to_string()
}

#[cfg(test)]
mod tests;
