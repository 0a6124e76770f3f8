//! The differences that a change makes in specs and in rendered manifests, as approvers see them.
//!
//! No type of this module that can be serialized holds a value of a Secret.

mod fields;
mod manifests;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_model::Object;

pub use self::manifests::{Comparison, Rendering};
use crate::pinning::Spec;
use crate::rollouts::record::{Entry, State};

/// The most lines that are shown of one resource or spec.
const MAX_LINES_OF_RESOURCE: usize = 200;

/// The differences between a rollout's newest change and the accepted one before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diff {
    /// The number of the change.
    pub change: u64,
    pub summary: String,
    pub groups: Vec<Group>,
    /// Number of Applications that are still being rendered, and are in no group yet. Repeat the request until it is 0.
    pub pending: usize,
}

/// Applications in which the change makes the same differences.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    /// The `NAMESPACE/NAME` of each Application at the control plane.
    pub applications: Vec<String>,
    /// The differences in their specs.
    pub spec: Resource,
    /// The resources whose manifests differ.
    pub resources: Vec<Resource>,
    /// Why the manifests were not compared. If this is set, the empty list of resources says nothing.
    pub problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resource {
    /// The kind, group, namespace and name, as in `Deployment.apps shop/web`.
    pub name: String,
    pub effect: Effect,
    /// The fields that differ. A removed resource has none.
    pub fields: Vec<Field>,
    /// Number of lines that are left out, because the list would be too long.
    pub omitted_lines: usize,
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Effect {
    Added,
    Changed,
    Removed,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Field {
    /// The place in the resource, such as `spec.containers[name=web].image`.
    pub path: String,
    /// The old lines of the value begin with `-`, and the new ones with `+`. Those of a Secret have only asterisks.
    pub lines: Vec<String>,
    /// True if any commit changes the field, because its value is random or contains the ID of the commit.
    pub is_volatile: bool,
}

impl Resource {
    /// Builds the differences of a resource from the first `limit` lines of its fields.
    fn new(name: String, effect: Effect, all: Vec<Field>, limit: usize) -> Self {
        let mut room = limit.min(MAX_LINES_OF_RESOURCE);
        let mut fields = Vec::new();
        let mut omitted_lines = 0;
        for mut field in all {
            let shown = field.lines.len().min(room);
            omitted_lines += field.lines.len() - shown;
            room -= shown;
            if shown > 0 {
                field.lines.truncate(shown);
                fields.push(field);
            }
        }
        Self { name, effect, fields, omitted_lines }
    }

    /// Returns the differences between two specs of an Application.
    pub fn of_specs(old: &Spec, new: &Spec) -> Self {
        let old = fields::leaves(&json!(old));
        let new = fields::leaves(&json!(new));
        let fields = fields::differing(&old, &new, |_| false);
        Self::new("Application spec".to_owned(), Effect::Changed, fields, MAX_LINES_OF_RESOURCE)
    }
}

/// The specs of one Application before and after a rollout's newest change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub old: Spec,
    pub new: Spec,
    /// Why the control plane must not render the old spec, or cannot.
    pub problem: Option<&'static str>,
}

impl Step {
    /// Returns `None` if the rollout has no change, or that leaves this Application's spec as it is.
    pub fn of(state: &State, entry: &Entry, original: &Object) -> Option<Self> {
        let change = state.change.as_ref()?;
        let next = entry.next_of(change);
        let (old, new) = match next {
            Some(next) => (entry.newest_accepted().clone(), next.spec.clone()),
            None => (entry.replaced_by(change)?, entry.newest_accepted().clone()),
        };
        if old == new {
            return None;
        }

        // Only the first spec of an entry can come from its cluster, and acceptance erases the note of that.
        let may_be_reported =
            if next.is_some() { entry.is_reported && entry.late.is_none() } else { entry.formers.len() == 1 };
        let baseline = change.replaces.as_ref().map_or(&state.revisions, |replaced| &replaced.revisions);
        let original = Spec::of_application(original);
        let problem = if old.floats() {
            Some("the Application had no exact revision before this change")
        } else if may_be_reported && original.pinned(baseline).as_ref() != Some(&old) {
            Some(
                "the earlier spec may be known only from the cluster's report, and the control plane renders no such spec",
            )
        } else {
            None
        };
        Some(Self { old, new, problem })
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::Value;

    use super::*;
    use crate::pinning::Revisions;
    use crate::rollouts::record::{Next, Phase};

    fn source(path: &str, revision: &str) -> Value {
        json!({"source": {"repoURL": "https://example.com/shop", "path": path, "targetRevision": revision}})
    }

    fn spec(path: &str, digit: &str) -> Spec {
        Spec::of(&source(path, &digit.repeat(40)))
    }

    fn original() -> Object {
        serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": source("web", "main")})).unwrap()
    }

    /// Returns the state of an open change from commit 1 to commit 2.
    fn open_change() -> State {
        let branch = Spec::of(&source("web", "main")).branches().flatten().next().unwrap();
        let at = |digit: &str| Revisions::from([(branch.clone(), digit.repeat(40))]);
        let change = json!({
            "number": 1, "id": "a", "summary": "", "revisions": at("2"), "isRetry": false, "phase": "open",
            "since": "2026-01-01T00:00:00Z",
        });
        serde_json::from_value(json!({"mode": "holding", "revisions": at("1"), "change": change})).unwrap()
    }

    #[test]
    fn step_from_a_spec_that_a_cluster_has_named_has_a_problem() {
        for (reported, is_rendered) in
            [(spec("web", "1"), true), (spec("other", "1"), false), (spec("web", "3"), false)]
        {
            let mut state = open_change();
            let mut entry = Entry::new("shop", reported.clone(), Timestamp::UNIX_EPOCH);
            entry.is_reported = true;
            entry.next = Some(Next::new(state.change.as_ref().unwrap(), spec("web", "2")));
            let open = Step::of(&state, &entry, &original()).unwrap();
            assert_eq!([&open.old, &open.new], [&reported, &spec("web", "2")]);
            assert_eq!(open.problem.is_none(), is_rendered);

            state.accept(Timestamp::UNIX_EPOCH);
            entry.accept(state.change.as_ref().unwrap());
            entry.catch_up();
            assert_eq!(Step::of(&state, &entry, &original()), Some(open));
        }
    }

    #[test]
    fn application_that_the_change_leaves_alone_has_no_step() {
        let state = open_change();
        let mut entry = Entry::new("shop", spec("web", "2"), Timestamp::UNIX_EPOCH);
        assert_eq!(Step::of(&state, &entry, &original()), None);
        entry.next = Some(Next::new(state.change.as_ref().unwrap(), spec("web", "2")));
        assert_eq!(Step::of(&state, &entry, &original()), None);
    }

    #[test]
    fn change_accepted_by_an_earlier_release_lacks_former_specs() {
        let mut state = open_change();
        let mut change = state.change.clone().unwrap();
        assert!(!change.lacks_former_specs());
        change.phase = Phase::Accepted;
        assert!(change.lacks_former_specs());

        state.accept(Timestamp::UNIX_EPOCH);
        assert!(!state.change.unwrap().lacks_former_specs());
    }

    #[test]
    fn edited_spec_shows_its_fields() {
        let shown = Resource::of_specs(&spec("web", "1"), &spec("next", "1"));
        let lines = vec!["- web".to_owned(), "+ next".to_owned()];
        assert_eq!(shown.fields, [Field { path: "source.path".to_owned(), lines, is_volatile: false }]);
    }
}
