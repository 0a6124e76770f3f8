//! Views of an Application's status, and the functions that write its conditions.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::operation::{APPLICATION_SET_CONTROLLER, OperationState};
use super::source::{Revisions, Sources};
use super::spec::Destination;
use super::states::{HealthStatus, SyncStatus};
use super::view::{list, object, text, time, view};
use super::{field, is_application};
use crate::packed_json::PackedJson;
use crate::{Object, go_json};

/// Reads a compressed status. Each part is parsed at its first use, and freed with this value.
///
/// A parsed status is forty times as large as a compressed one, so keep this value only while you read it.
#[derive(Debug, Default)]
pub struct Status<'a> {
    packed: Option<&'a PackedJson>,
    /// The text of each top-level field, so that the status is decompressed only once.
    fields: OnceCell<BTreeMap<String, Box<RawValue>>>,
    comparison: OnceCell<Value>,
    health: OnceCell<Value>,
    operation_state: OnceCell<Value>,
    history: OnceCell<Value>,
    resources: OnceCell<Value>,
    conditions: OnceCell<Value>,
}

impl<'a> Status<'a> {
    pub fn new(packed: Option<&'a PackedJson>) -> Self {
        Self { packed, ..Self::default() }
    }

    /// Returns the result of the last comparison of Git with the cluster.
    pub fn sync(&self) -> Comparison<'_> {
        Comparison(self.comparison.get_or_init(|| self.parse(field::SYNC)))
    }

    pub fn health(&self) -> Health<'_> {
        Health(self.health.get_or_init(|| self.parse(field::HEALTH)))
    }

    /// Returns the progress of the running operation or the result of the last one, or `None` if the status has neither.
    pub fn operation_state(&self) -> Option<OperationState<'_>> {
        let state = self.operation_state.get_or_init(|| self.parse(field::OPERATION_STATE));
        object(state).map(OperationState::new)
    }

    /// Returns the successful syncs, the oldest first.
    pub fn history(&self) -> impl DoubleEndedIterator<Item = HistoryEntry<'_>> {
        let history = self.history.get_or_init(|| self.parse(field::HISTORY));
        list(history).iter().map(HistoryEntry)
    }

    /// Returns the resources that the Application manages.
    pub fn resources(&self) -> impl Iterator<Item = ResourceStatus<'_>> {
        let resources = self.resources.get_or_init(|| self.parse("resources"));
        list(resources).iter().map(ResourceStatus)
    }

    pub fn conditions(&self) -> impl Iterator<Item = Condition<'_>> {
        let conditions = self.conditions.get_or_init(|| self.parse(field::CONDITIONS));
        list(conditions).iter().map(Condition)
    }

    /// Returns true if the health of the resources is only in the resource tree, as is the default since Argo CD 3.0. Argo CD's
    /// server then reads that tree whenever it shows the Application.
    pub fn has_health_in_tree(&self) -> bool {
        self.parse("resourceHealthSource") == "appTree"
    }

    /// Returns true if Argo CD has rendered one of the sources with a config management plugin.
    pub fn has_plugin(&self) -> bool {
        let of_several = self.parse("sourceTypes");
        self.parse("sourceType") == "Plugin" || list(&of_several).iter().any(|kind| kind == "Plugin")
    }

    /// Returns when Argo CD has last compared the Application with the newest revisions.
    pub fn reconciled_at(&self) -> Option<Timestamp> {
        time(&self.parse(field::RECONCILED_AT))
    }

    /// Returns the same as [`OperationState::finished_at`], but does not parse the results of the operation, which are large.
    pub fn operation_finished_at(&self) -> Option<Timestamp> {
        let state = self.fields().get(field::OPERATION_STATE)?;
        let state: BTreeMap<String, &RawValue> = serde_json::from_str(state.get()).ok()?;
        let finished_at: Value = serde_json::from_str(state.get("finishedAt")?.get()).ok()?;
        time(&finished_at)
    }

    /// Returns all fields as one text, except for the times that Argo CD renews even if a comparison finds nothing.
    pub fn text_without_times(&self) -> String {
        let mut text = String::new();
        for (name, value) in self.fields_without_times() {
            text.extend([name, ":", &*value, ","]);
        }
        text
    }

    /// Returns true if two statuses differ at most in the times and the revisions of their comparisons. A commit that changes
    /// none of an Application's manifests has that effect.
    pub fn is_same_but_for_revision(&self, other: &Self) -> bool {
        self.fields_without_times_and_revisions() == other.fields_without_times_and_revisions()
    }

    /// Returns the text of each field, without `reconciledAt` and the times of conditions.
    ///
    /// Of several conditions with the same type, such as those about shared or excluded resources, Argo CD recognises only the
    /// first, and gives all others the time of each comparison.
    fn fields_without_times(&self) -> BTreeMap<&str, Cow<'_, str>> {
        let mut fields = BTreeMap::new();
        for (name, text) in self.fields() {
            fields.insert(name.as_str(), Cow::Borrowed(text.get()));
        }
        fields.remove(field::RECONCILED_AT);
        if let Some(conditions) = fields.get_mut(field::CONDITIONS) {
            *conditions = Cow::Owned(self.conditions_without_times());
        }
        fields
    }

    fn fields_without_times_and_revisions(&self) -> BTreeMap<&str, Cow<'_, str>> {
        let mut fields = self.fields_without_times();
        if let Some(comparison) = fields.get_mut(field::SYNC) {
            *comparison = Cow::Owned(self.comparison_without_revisions());
        }
        fields
    }

    fn conditions_without_times(&self) -> String {
        let mut conditions = self.parse(field::CONDITIONS);
        for condition in conditions.as_array_mut().into_iter().flatten() {
            if let Value::Object(fields) = condition {
                fields.remove("lastTransitionTime");
            }
        }
        go_json::to_string(&conditions)
    }

    fn comparison_without_revisions(&self) -> String {
        let mut comparison = self.parse(field::SYNC);
        if let Value::Object(fields) = &mut comparison {
            fields.remove("revision");
            fields.remove("revisions");
        }
        go_json::to_string(&comparison)
    }

    fn fields(&self) -> &BTreeMap<String, Box<RawValue>> {
        self.fields.get_or_init(|| self.packed.map(PackedJson::fields).unwrap_or_default())
    }

    fn parse(&self, name: &str) -> Value {
        let Some(text) = self.fields().get(name) else { return Value::Null };
        serde_json::from_str(text.get()).unwrap_or_default()
    }
}

view! {
    /// The field `status.sync`: the result of a comparison of Git with the cluster.
    Comparison
}

impl<'a> Comparison<'a> {
    pub fn status(self) -> Option<SyncStatus> {
        SyncStatus::read(&self.0["status"])
    }

    /// Returns the exact revisions that the cluster was compared with.
    pub fn revisions(self) -> Revisions<'a> {
        Revisions::new(self.0)
    }

    /// Returns the sources and the destination for which the last comparison was made, which can be older than the spec.
    /// Returns `None` until Argo CD has looked at the Application.
    pub fn compared_to(self) -> Option<ComparedTo<'a>> {
        object(&self.0[field::COMPARED_TO]).map(ComparedTo)
    }
}

view! {
    /// The parts of the spec that a comparison was made for.
    ComparedTo
}

impl<'a> ComparedTo<'a> {
    pub fn sources(self) -> Sources<'a> {
        Sources::new(self.0)
    }

    pub fn destination(self) -> Destination<'a> {
        Destination::new(&self.0["destination"])
    }
}

view! {
    /// The health of an Application or of one of its resources, with its cause.
    Health
}

impl<'a> Health<'a> {
    pub fn status(self) -> Option<HealthStatus> {
        HealthStatus::read(&self.0["status"])
    }

    pub fn message(self) -> &'a str {
        text(&self.0["message"])
    }
}

view! {
    /// One successful sync, to which users can roll back.
    HistoryEntry
}

impl<'a> HistoryEntry<'a> {
    /// Returns the number that `argocd app rollback` takes.
    pub fn id(self) -> Option<i64> {
        self.0["id"].as_i64()
    }

    /// Returns when the sync began, or when it ended if the entry does not say that.
    pub fn started_at(self) -> Option<Timestamp> {
        time(&self.0["deployStartedAt"]).or_else(|| self.deployed_at())
    }

    pub fn deployed_at(self) -> Option<Timestamp> {
        time(&self.0["deployedAt"])
    }

    /// Returns true if the ApplicationSet controller has requested this sync, as a step of a progressive sync.
    pub fn is_progressive_sync(self) -> bool {
        self.0["initiatedBy"]["username"] == APPLICATION_SET_CONTROLLER
    }

    pub fn revisions(self) -> Revisions<'a> {
        Revisions::new(self.0)
    }

    pub fn sources(self) -> Sources<'a> {
        Sources::new(self.0)
    }
}

view! {
    /// One resource that an Application manages.
    ResourceStatus
}

impl<'a> ResourceStatus<'a> {
    pub fn group(self) -> &'a str {
        text(&self.0["group"])
    }

    pub fn version(self) -> &'a str {
        text(&self.0["version"])
    }

    pub fn kind(self) -> &'a str {
        text(&self.0["kind"])
    }

    pub fn namespace(self) -> &'a str {
        text(&self.0["namespace"])
    }

    pub fn name(self) -> &'a str {
        text(&self.0["name"])
    }

    /// Returns whether the resource is on the cluster as it is in Git, or `None` if the status does not say, as for a hook,
    /// which Argo CD does not compare.
    pub fn sync_status(self) -> Option<SyncStatus> {
        SyncStatus::read(&self.0["status"])
    }

    pub fn health(self) -> Health<'a> {
        Health(&self.0[field::HEALTH])
    }

    /// Returns true if the resource has left Git, and is still on the cluster.
    pub fn requires_pruning(self) -> bool {
        self.0["requiresPruning"] == true
    }

    pub fn is_hook(self) -> bool {
        self.0["hook"] == true
    }

    /// Returns true if the resource is itself an Application, as in the app-of-apps pattern.
    pub fn is_application(self) -> bool {
        is_application(self.0)
    }
}

view! {
    /// An error, a warning or a notice in the status of an Application.
    Condition
}

impl<'a> Condition<'a> {
    /// Returns the field `type`, such as `ComparisonError`.
    pub fn kind(self) -> &'a str {
        text(&self.0["type"])
    }

    pub fn message(self) -> &'a str {
        text(&self.0["message"])
    }

    /// Returns the time since which the condition holds, as it is written in the status.
    pub fn last_transition_time(self) -> &'a str {
        text(&self.0["lastTransitionTime"])
    }

    /// Returns true if Argo CD shows the condition as an error, which it decides by the end of the type.
    pub fn is_error(self) -> bool {
        self.kind().ends_with("Error")
    }
}

/// Writes a time for the status of an Application. Like Argo CD, it cuts off fractions of a second, so that
/// the times of both can be compared.
pub fn time_text(time: Timestamp) -> String {
    format!("{time:.0}")
}

/// Builds a condition for the status of an Application.
pub fn condition(kind: &str, message: &str, since: Timestamp) -> Value {
    json!({ "type": kind, "message": message, "lastTransitionTime": time_text(since) })
}

/// Appends a condition to the status of an Application in memory, even if that already has one of the same type.
pub fn add_condition(application: &mut Object, condition: Value) {
    application.edit_status(|status| match status[field::CONDITIONS].as_array_mut() {
        Some(conditions) => conditions.push(condition),
        None => status[field::CONDITIONS] = json!([condition]),
    });
}

/// Removes the conditions for which `is_replaced` is true from a `status` in [`Object::edit_status`], and appends the `new` one.
/// The others keep their order. Like Argo CD, this writes no empty list.
pub fn replace_conditions(
    status: &mut Value,
    is_replaced: impl Fn(Condition<'_>) -> bool,
    new: Option<Value>,
) {
    let mut conditions = list(&status[field::CONDITIONS]).to_vec();
    conditions.retain(|condition| !is_replaced(Condition(condition)));
    conditions.extend(new);
    if !conditions.is_empty() {
        status[field::CONDITIONS] = Value::Array(conditions);
    } else if let Value::Object(fields) = status {
        fields.remove(field::CONDITIONS);
    }
}
