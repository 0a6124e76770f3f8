//! Records the actions of users, which determine the expected state.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tiphys_model::{Kind, Object};

use crate::simulation::deletion::{Step, Way};
use crate::simulation::workloads::Workloads;

/// Identifies a resource by agent, kind and its name on the owner's side.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub agent: String,
    pub kind: Kind,
    pub name: String,
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} of {}", self.kind, self.name, self.agent)
    }
}

/// Expected state of a resource, as the owner's users left it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owned {
    /// UID on the owner's side; `None` after the users deleted it.
    pub life: Option<String>,
    /// Last revision of an Application, or last description of a project.
    pub content: String,
    /// Last value of the users' label.
    pub label: String,
    /// Last value of the users' annotation.
    pub note: String,
}

/// An operation that users requested. Its content is unique.
#[derive(Clone, Debug)]
pub struct Operation {
    pub place: Place,
    /// UID of the Application for which it was requested.
    pub life: String,
    /// Number of starts on the cluster.
    pub started: u32,
    pub finished: bool,
    /// The Application was deleted on the other side before the operation finished, perhaps together with the request.
    pub disturbed: bool,
    /// Number of deletions of the Application on the other side since the request. Each can cause one repetition:
    /// accepted operations are marked on the Application, and the mark is lost if the agent is killed before it reports
    /// it.
    pub deletions: u32,
}

#[derive(Debug, Default)]
pub struct Ledger {
    content: Mutex<Content>,
}

#[derive(Clone, Debug, Default)]
pub struct Content {
    pub changes: u64,
    /// All resources that ever existed.
    pub owned: BTreeMap<Place, Owned>,
    /// Operations by content.
    pub operations: BTreeMap<String, Operation>,
    /// Operations that started without a request.
    pub unknown: Vec<String>,
    pub(super) workloads: Workloads,
    /// Workloads that were removed without a request.
    pub removed: Vec<String>,
    serial: u64,
}

impl Ledger {
    pub fn snapshot(&self) -> Content {
        self.content.lock().clone()
    }

    pub fn changes(&self) -> u64 {
        self.content.lock().changes
    }

    pub fn operations(&self) -> usize {
        self.content.lock().operations.len()
    }

    /// Number of resources that must exist.
    pub fn resources(&self) -> usize {
        self.content.lock().owned.values().filter(|owned| owned.life.is_some()).count()
    }

    /// Returns a text that was never used before.
    pub fn unique(&self, what: &str) -> String {
        let mut content = self.content.lock();
        content.serial += 1;
        format!("{what}-{}", content.serial)
    }

    /// Expected state of a resource; empty if it never existed.
    pub fn owned(&self, place: &Place) -> Owned {
        self.content.lock().owned.get(place).cloned().unwrap_or_default()
    }

    /// Records the state in which the owner's users left a resource.
    pub fn own(&self, place: &Place, owned: Owned) {
        let mut content = self.content.lock();
        content.changes += 1;
        content.owned.insert(place.clone(), owned);
    }

    /// Counts a change that does not affect the expected state.
    pub fn note_meddling(&self) {
        self.content.lock().changes += 1;
    }

    /// Records the deletion of a copy or mirrored Application, which can delete requested operations with it.
    pub fn disturb(&self, place: &Place) {
        let mut content = self.content.lock();
        for operation in content.operations.values_mut() {
            if operation.place == *place {
                operation.disturbed |= !operation.finished;
                operation.deletions += 1;
            }
        }
    }

    /// Records a restart with wrong or corrected options: requested operations may be lost or repeated.
    pub fn disturb_all(&self) {
        for operation in self.content.lock().operations.values_mut() {
            operation.disturbed |= !operation.finished;
            operation.deletions += 1;
        }
    }

    /// Records that users deleted an Application, the original or a copy. A cascading deletion that comes too late does not
    /// count, because it has no effect on the workload.
    pub(super) fn delete(&self, object: &Object, way: Way) {
        if !way.is_too_late(object) {
            self.content.lock().workloads.delete(object, way.cascades(object));
        }
    }

    /// Records that users confirmed the deletion of a copy with its workload.
    pub(super) fn confirm(&self, origin: &str) {
        self.content.lock().workloads.confirm(origin);
    }

    /// Records that Argo CD on an agent's cluster deployed an Application, or found it deployed.
    pub(super) fn deploy(&self, agent: &str, application: &Object) {
        self.content.lock().workloads.deploy(agent, application);
    }

    /// Records a deletion step of Argo CD on an agent's cluster.
    pub(super) fn finalize(&self, agent: &str, application: &Object, step: Step) {
        let mut content = self.content.lock();
        let wrong = content.workloads.finalize(agent, application, step);
        content.removed.extend(wrong);
    }

    /// True while an operation for the Application with this UID waits or runs.
    pub fn is_busy(&self, place: &Place, life: &str) -> bool {
        self.content
            .lock()
            .operations
            .values()
            .any(|it| it.place == *place && it.life == life && !it.finished && !it.disturbed)
    }

    /// Records an operation that users are about to request.
    pub fn ask(&self, content: &str, place: &Place, life: &str) {
        let operation = Operation {
            place: place.clone(),
            life: life.to_owned(),
            started: 0,
            finished: false,
            disturbed: false,
            deletions: 0,
        };
        let mut ledger = self.content.lock();
        ledger.changes += 1;
        ledger.operations.insert(content.to_owned(), operation);
    }

    /// Removes an operation that the API server did not accept.
    pub fn take_back(&self, content: &str) {
        let mut ledger = self.content.lock();
        if ledger.operations.remove(content).is_some() {
            ledger.changes -= 1;
        }
    }

    pub fn start(&self, content: &str) {
        let mut ledger = self.content.lock();
        match ledger.operations.get_mut(content) {
            Some(operation) => operation.started += 1,
            None => ledger.unknown.push(content.to_owned()),
        }
    }

    pub fn finish(&self, content: &str) {
        if let Some(operation) = self.content.lock().operations.get_mut(content) {
            operation.finished = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::simulation::deletion::CASCADE;

    #[test]
    fn late_cascade_excuses_no_removed_workload() {
        for (deleted_at, violations) in [(None, 0), (Some("2026-01-01T00:00:10Z"), 1)] {
            let metadata = json!({"name": "a", "uid": "1", "deletionTimestamp": deleted_at});
            let application: Object =
                serde_json::from_value(json!({"metadata": metadata, "spec": {}})).unwrap();
            let ledger = Ledger::default();
            ledger.deploy("edge", &application);
            ledger.delete(&application, Way::Cascade(CASCADE[0]));
            ledger.finalize("edge", &application, Step::Workload);
            assert_eq!(ledger.snapshot().removed.len(), violations, "{deleted_at:?}");
        }
    }
}
