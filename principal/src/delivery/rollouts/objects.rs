//! The custom resources `ProgressiveRollout` and `RolloutRecord`. Their specs are kept as JSON and parsed object by
//! object, so that a mistake in one object does not fail the watch of all.

use std::borrow::Cow;

use k8s_openapi::NamespaceResourceScope;
use kube::api::ObjectMeta;
use kube::core::TypeMeta;
use kube::{Resource, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tiphys_model::AgentName;
use tiphys_rules::rollouts::record::{Entries, Entry, State};
use tiphys_rules::rollouts::{RECORDS, ROLLOUTS};

/// The start of the name of the record with an agent's entries: the spec that its cluster gets of each Application.
const OF_AGENT: &str = "agent.";
/// The start of the name of the record with a rollout's state.
const OF_ROLLOUT: &str = "rollout.";

/// Declares a namespaced custom resource with an untyped spec and status. `$api` is its group, version, kind and
/// plural.
macro_rules! custom_resource {
    ($name:ident, $api:expr) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub(super) struct $name {
            #[serde(flatten)]
            types: Option<TypeMeta>,
            pub(super) metadata: ObjectMeta,
            #[serde(default)]
            pub(super) spec: Value,
            #[serde(default, skip_serializing_if = "Value::is_null")]
            pub(super) status: Value,
        }

        impl Resource for $name {
            type DynamicType = ();
            type Scope = NamespaceResourceScope;

            fn group((): &()) -> Cow<'_, str> {
                $api.0.into()
            }

            fn version((): &()) -> Cow<'_, str> {
                $api.1.into()
            }

            fn kind((): &()) -> Cow<'_, str> {
                $api.2.into()
            }

            fn plural((): &()) -> Cow<'_, str> {
                $api.3.into()
            }

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

custom_resource!(ProgressiveRollout, ROLLOUTS);
custom_resource!(RolloutRecord, RECORDS);

pub(super) fn name_of_entries(agent: &AgentName) -> String {
    format!("{OF_AGENT}{agent}")
}

pub(super) fn name_of_state(rollout: &str) -> String {
    format!("{OF_ROLLOUT}{rollout}")
}

pub(super) fn agent_of(record: &str) -> Option<AgentName> {
    AgentName::new(record.strip_prefix(OF_AGENT)?).ok()
}

pub(super) fn rollout_of(record: &str) -> Option<&str> {
    record.strip_prefix(OF_ROLLOUT)
}

impl RolloutRecord {
    fn new(metadata: ObjectMeta, spec: Value) -> Self {
        Self { types: Some(TypeMeta::resource::<Self>()), metadata, spec, status: Value::Null }
    }

    pub(super) fn of_entries(metadata: ObjectMeta, entries: &Entries) -> Self {
        Self::new(metadata, json!({ "applications": entries }))
    }

    pub(super) fn of_state(metadata: ObjectMeta, state: &State) -> Self {
        Self::new(metadata, json!(state))
    }

    /// Reads this as an agent's record, and returns its entries. An unreadable entry is skipped with a warning; it is
    /// recovered later from the rollout's annotation on the cluster's copy.
    pub(super) fn entries(&self) -> Entries {
        let mut entries = Entries::new();
        for (key, entry) in self.spec["applications"].as_object().into_iter().flatten() {
            match Entry::deserialize(entry) {
                Ok(entry) => {
                    entries.insert(key.clone(), entry);
                }
                Err(error) => self.warn(&error),
            }
        }
        entries
    }

    /// Reads this as a rollout's record, and returns its state. An unreadable record gives the initial state, with a
    /// warning: the rollout then starts anew, and each cluster keeps its spec.
    pub(super) fn state(&self) -> State {
        State::deserialize(&self.spec).inspect_err(|error| self.warn(error)).unwrap_or_default()
    }

    fn warn(&self, error: &serde_json::Error) {
        tracing::warn!(record = self.name_any(), %error, "a part of a RolloutRecord is unreadable, and will be replaced");
    }
}
