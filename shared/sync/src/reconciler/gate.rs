//! The interfaces through which features of a managed agent hold back specs and deletions of Applications, and merges of
//! ConfigMaps.
//!
//! The mirror keeps the state that the owner wants, so a resync finds no difference while a gate holds that back.

use std::fmt::Debug;
use std::sync::Arc;

use serde_json::Value;
use tiphys_model::argocd::Operation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::mirror::Desired;
use tiphys_rules::sync::operations;
use tiphys_rules::sync::ownership::Decision;

use super::Reconciler;

/// Decides how much of an Application's desired state is written now. When its answer changes for another reason than a call of
/// these methods, the feature has to call [`Reconciler::mark`].
pub trait Gate: Debug + Send + Sync {
    /// Returns the state that the Application may have now, or `None` if it must be left as it is. The reconciler calls this for
    /// each decision, and holds no lock of the mirror or the stores meanwhile.
    fn allowed(&self, key: &ResourceKey, desired: Desired, existing: Option<&Object>) -> Option<Desired>;

    /// Hears of an operation that is about to be set on an Application. Returns true if that may have changed the allowed state.
    fn on_operation(&self, key: &ResourceKey, operation: Operation<'_>) -> bool;
}

/// Decides whether the control plane's entries are merged into one of the cluster's ConfigMaps now. When it allows a merge that it
/// has refused, the feature has to call [`Reconciler::mark`].
pub trait MergeGate: Debug + Send + Sync {
    /// Returns false if the ConfigMap of this kind must be left as it is. The reconciler calls this for each decision, and holds no
    /// lock of the mirror or the stores meanwhile.
    fn allows(&self, kind: Kind, wanted: &Object) -> bool;
}

impl Reconciler {
    /// Sets the gate for merged ConfigMaps. A reconciler has only one: further calls are ignored.
    pub fn set_merge_gate(&self, gate: Arc<dyn MergeGate>) {
        self.merge_gate.get_or_init(|| gate);
    }

    /// Sets the gate for Applications. A reconciler has only one: further calls are ignored.
    pub fn set_gate(&self, gate: Arc<dyn Gate>) {
        self.gate.get_or_init(|| gate);
    }

    /// Returns the state that a resource may have now, or `None` if it must be left as it is.
    pub(super) fn allowed(&self, key: &ResourceKey, existing: Option<&Object>) -> Option<Desired> {
        let desired = self.mirror.lock().desired_for(key, existing)?;
        if key.kind.merged_entries().is_some()
            && let Desired::Present(wanted) = &desired
            && self.merge_gate.get().is_some_and(|gate| !gate.allows(key.kind, wanted))
        {
            return None;
        }
        match self.gate.get() {
            Some(gate) if key.kind == Kind::Application => gate.allowed(key, desired, existing),
            Some(_) | None => Some(desired),
        }
    }

    /// Like [`operations::set_operation`], but the same write has the spec with which the operation is to run. That reverts a local
    /// edit, and has what the gate allows because of this operation. With the held spec, automated sync would undo the operation.
    pub fn set_operation(
        &self,
        key: &ResourceKey,
        existing: &Object,
        operation: &Value,
        request: Option<&str>,
    ) -> Decision {
        let decision = operations::set_operation(existing, operation, request);
        let Decision::Replace(started) = &decision else { return decision };
        let is_released =
            self.gate.get().is_some_and(|gate| gate.on_operation(key, Operation::new(operation)));
        if let Decision::Replace(wanted) = self.decide(key, Some(&**started))
            && (is_released || wanted.field("spec") != started.field("spec"))
        {
            return Decision::Replace(wanted);
        }
        decision
    }
}
