//! Keeps the order between this cluster's Applications, which their annotation `tiphys.io/depends-on` asks for.
//!
//! [`Order`] makes all decisions. The reconciler asks it before each write, and the loop here tells the reconciler when a wait has
//! ended. Neither needs the principal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tiphys_model::argocd::{Operation, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::dependencies::{Graph, Order, Plan, retries_former_spec};
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_rules::sync::mirror::Desired;
use tiphys_rules::sync::operations::terminate_operation;
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::reconciler::{Cause, Gate, Reconciler};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Context, ResourceChange, WaitingFor};
use crate::fleet::sessions::namespaces::Namespaces;
use crate::fleet::sessions::principal::Principal;

/// The shortest time between two plans. Each looks at all dependents, and hundreds of them can change at once.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two checks of whether this process has taken over from another replica of the agent.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);
/// The number of refreshes, and of terminations, that are requested at the same time.
const WORKERS: usize = 4;

/// A function that sets or removes two conditions in the status that is reported for a copy: the one about its dependencies, and the
/// one about its pin.
pub(crate) type SetCondition = Box<dyn Fn(&ResourceKey, Option<Value>, Option<Value>) + Send + Sync>;

/// The order, as the reconciler, the informer and the loop share it.
#[derive(Debug)]
struct SharedOrder {
    /// The loop reads the mirror and the store while it holds this lock, so nobody may take it while holding theirs.
    order: Mutex<Order>,
    principal: Arc<Principal>,
    /// Wakes the loop.
    changed: Notify,
}

impl SharedOrder {
    /// Locks the order. While this process is passive, another replica of the agent moves the pins, so nothing is remembered.
    fn lock(&self) -> MutexGuard<'_, Order> {
        let mut order = self.order.lock();
        if self.principal.is_passive() {
            order.clear();
            self.changed.notify_one();
        }
        order
    }

    /// Wakes the loop if a dependent or a dependency has changed, by this process or by others.
    fn on_change(&self, change: &Change) {
        let key = change.object().key(Kind::Application);
        let mut order = self.lock();
        if !order.concerns(&key) {
            return;
        }
        if let Change::Applied { old, new } = change
            && has_refresh(new)
            && !old.as_deref().is_some_and(has_refresh)
        {
            order.on_refresh(&key);
        }
        self.changed.notify_one();
    }
}

impl Gate for SharedOrder {
    /// Also wakes the loop, because each change of a desired state leads here, even if nothing is written for it.
    fn allowed(&self, key: &ResourceKey, desired: Desired, existing: Option<&Object>) -> Option<Desired> {
        let mut order = self.lock();
        let was_concerned = order.concerns(key);
        let allowed = order.allowed(key, desired, existing);
        if was_concerned || order.concerns(key) {
            self.changed.notify_one();
        }
        allowed
    }

    fn on_operation(&self, key: &ResourceKey, operation: Operation<'_>) -> bool {
        self.lock().on_operation(key, operation)
    }
}

/// The component of a managed agent that holds back dependents and the deletions of their dependencies. Without dependents, it
/// never wakes.
pub(crate) struct Dependencies {
    shared: Arc<SharedOrder>,
    reconciler: Arc<Reconciler>,
    set_condition: SetCondition,
    /// The Applications that got a condition from the last plan.
    shown: Mutex<BTreeSet<ResourceKey>>,
    refreshes: WorkQueue<ResourceKey, ()>,
    terminations: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for Dependencies {
    /// Finds the dependencies before the agent connects, because a deletion of one could be the first event.
    async fn ready(&self, _: WaitingFor<'_>) {
        self.plan();
    }

    async fn run(&self, cancel: CancellationToken) {
        let refresh = |key: ResourceKey, ()| async move {
            self.reconciler.request_refresh(&key).await;
            true
        };
        let terminate = |key: ResourceKey, ()| async move {
            self.terminate_retries(&key).await;
            true
        };
        // No request is repeated, so the queues need no delay.
        let refreshes = self.refreshes.run(WORKERS, Duration::ZERO, cancel.clone(), refresh);
        let terminations = self.terminations.run(WORKERS, Duration::ZERO, cancel.clone(), terminate);
        tokio::join!(refreshes, terminations, cancel.run_until_cancelled(self.keep_order()));
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        if change.kind == Kind::Application {
            self.shared.on_change(change.change);
        }
    }
}

impl Dependencies {
    /// Creates the component, and makes it the gate of `reconciler`. That has to happen before the informers start.
    pub(crate) fn new(context: &Context, reconciler: Arc<Reconciler>, set_condition: SetCondition) -> Self {
        let shared = Arc::new(SharedOrder {
            order: Mutex::new(Order::new(!context.serves_manifests())),
            principal: Arc::clone(context.principal()),
            changed: Notify::new(),
        });
        reconciler.set_gate(shared.clone());
        let observer = Arc::clone(&shared);
        reconciler.stores.applications().observe_own_writes(move |change| observer.on_change(change));
        Self {
            shared,
            reconciler,
            set_condition,
            shown: Mutex::default(),
            refreshes: WorkQueue::default(),
            terminations: WorkQueue::default(),
        }
    }

    /// Plans after each change, and whenever a plan has asked for the next one. Never returns.
    async fn keep_order(&self) {
        let mut next = None;
        loop {
            let changed = self.shared.changed.notified();
            match next {
                Some(next) => {
                    // A timeout leads to a plan, too.
                    let _ = tokio::time::timeout(clock::until(next), changed).await;
                }
                None => changed.await,
            }
            while self.shared.principal.is_passive() {
                self.shared.order.lock().clear();
                tokio::time::sleep(TAKEOVER_INTERVAL).await;
            }
            next = self.plan();
            tokio::time::sleep(MIN_INTERVAL).await;
        }
    }

    /// Makes one plan, and queues its work. Returns when the next one is due, unless that takes a change.
    fn plan(&self) -> Option<Timestamp> {
        let Plan { writes, refreshes, terminations, conditions, pins, next } = self.decide();
        for key in writes {
            self.reconciler.mark(key, Cause::Unwritten);
        }
        for key in refreshes {
            self.refreshes.enqueue(key, ());
        }
        for key in terminations {
            self.terminations.enqueue(key, ());
        }
        self.show(conditions, pins);
        next
    }

    /// Terminates a dependent's sync if that still waits to retry a former spec. A failure is only logged, because the sync's next
    /// attempt leads to another plan.
    async fn terminate_retries(&self, key: &ResourceKey) {
        let decide = |existing: Option<&Object>| match existing {
            Some(copy) if retries_former_spec(copy) => terminate_operation(copy, None),
            Some(_) | None => Decision::Nothing,
        };
        if let Err(error) = self.reconciler.apply(key, decide).await {
            tracing::warn!(%key, %error, "cannot terminate the sync of a dependent's former commit");
        }
    }

    /// Reads the Applications under the lock of the order, so that a plan is never based on older states than the gate has seen.
    fn decide(&self) -> Plan {
        let namespaces = self.shared.principal.namespaces();
        let mut order = self.shared.lock();
        let applications = self.reconciler.stores.applications().all();
        let find = |dependent: &Object, name: &str| locate(namespaces, dependent, name);
        let graph = Graph::new(&self.reconciler.mirror.lock(), &applications, find);
        order.plan(&graph, self.reconciler.is_paused(), clock::now())
    }

    /// Gives the Applications these conditions, and takes those of the last plan from all others.
    fn show(&self, mut conditions: BTreeMap<ResourceKey, Value>, mut pins: BTreeMap<ResourceKey, Value>) {
        let present: BTreeSet<ResourceKey> = conditions.keys().chain(pins.keys()).cloned().collect();
        let former = std::mem::replace(&mut *self.shown.lock(), present.clone());
        for key in former.union(&present) {
            (self.set_condition)(key, conditions.remove(key), pins.remove(key));
        }
    }
}

/// Returns the key on this cluster for a name in the annotation of the copy `dependent`. The name is `NAME` for the dependent's own
/// namespace, or `NAMESPACE/NAME` with the namespace at the control plane. Returns `None` if this cluster gets no Applications from
/// that namespace.
fn locate(namespaces: &Namespaces, dependent: &Object, name: &str) -> Option<ResourceKey> {
    let Some((namespace, name)) = name.split_once('/') else {
        return Some(ResourceKey::new(Kind::Application, dependent.namespace(), name));
    };
    let is_of_other_agent = !namespaces.are_kept()
        && dependent.annotation(annotation::AGENT).is_some_and(|agent| agent != namespace);
    if is_of_other_agent { None } else { namespaces.key(Kind::Application, namespace, name).ok() }
}

#[cfg(test)]
mod tests {
    use tiphys_model::pattern::NamePattern;

    use super::*;

    #[test]
    fn name_is_located_as_the_control_plane_spells_it() {
        let by_namespace = Namespaces::new("argocd".to_owned(), false, Vec::new());
        let by_destination =
            Namespaces::new("argocd".to_owned(), true, vec![NamePattern::new("team-*").unwrap()]);
        by_destination.set_control_plane("hub");
        // Each row has the mapping, the namespace of the dependent's copy, the name, and the namespace of the dependency's copy.
        for (namespaces, own, name, expected) in [
            (&by_namespace, "argocd", "db", Some("argocd")),
            (&by_namespace, "argocd", "edge-1/db", Some("argocd")),
            (&by_namespace, "argocd", "edge-2/db", None),
            (&by_destination, "team-a", "db", Some("team-a")),
            (&by_destination, "team-a", "team-b/db", Some("team-b")),
            (&by_destination, "team-a", "hub/db", Some("argocd")),
            (&by_destination, "team-a", "other/db", None),
        ] {
            let mut dependent = Object::default();
            dependent.metadata.namespace = Some(own.to_owned());
            dependent.annotate(annotation::AGENT, "edge-1");
            let expected = expected.map(|namespace| ResourceKey::new(Kind::Application, namespace, "db"));
            assert_eq!(locate(namespaces, &dependent, name), expected, "{name} in {own}");
        }
    }
}
