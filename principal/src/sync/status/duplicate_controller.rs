//! Shows that the control plane's own application controller handles an Application of an agent, too.
//!
//! With mapping by namespace, an agent gets the Applications in its namespace even if their destination is `in-cluster`. A
//! controller at the control plane that reads this namespace deploys them a second time, to the control plane.
//!
//! The principal cannot prevent that, because it learns of the controller only from its writes, when it has begun to deploy. So
//! the agent keeps the Application, and the Application gets a condition. The two controllers write statuses of the same form,
//! and only the API server's `managedFields` tell who wrote one.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::api::ObjectMeta;
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::informer::Change;
use tiphys_kube::kinds;
use tiphys_model::argocd::{self, Application, Condition, DUPLICATE_CONTROLLER};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::sync::ownership::Decision;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, ResourceChange};
use crate::routing::mapping::{Mapping, named};
use crate::sync::spec::inventory::Inventory;

/// The name under which the API server records the writes of Argo CD's application controller.
const MANAGER: &str = "argocd-application-controller";
/// The age up to which a write shows that a controller runs. `managedFields` also name controllers that have long been
/// stopped. The time is this long because it is taken from the API server's clock.
const RECENT: SignedDuration = SignedDuration::from_mins(5);
/// How many Applications are checked at the same time.
const WORKERS: usize = 4;
/// The delay before a failed check is first repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Why the condition of an Application could not be updated.
#[derive(Debug, thiserror::Error)]
enum UpdateError {
    #[error(transparent)]
    ReadManagers(#[from] kube::Error),
    #[error(transparent)]
    WriteCondition(#[from] tiphys_sync::backend::Error),
}

/// The component that adds the condition when the control plane's controller has written an agent's Application, and removes
/// it when users have corrected the destination. A controller can be quiet for any time, so its silence ends nothing.
pub(crate) struct DuplicateController {
    client: kube::Client,
    inventory: Arc<Inventory>,
    /// The Applications to check, each with the state that the watch has reported.
    queue: WorkQueue<ResourceKey, Arc<Object>>,
}

#[tonic::async_trait]
impl Component for DuplicateController {
    fn on_resource(&self, change: &ResourceChange<'_>) {
        let ResourceChange {
            kind: Kind::Application,
            change: Change::Applied { old: Some(old), new },
            is_mirror: false,
        } = change
        else {
            return;
        };
        let needs_check = if self.inventory.mapping().is_for_direct_cluster(new) {
            self.connected_owner(new).is_some() && !has_condition(new)
        } else {
            named(old) != named(new) && has_condition(new)
        };
        if needs_check {
            self.queue.enqueue(new.key(Kind::Application), Arc::clone(new));
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, seen: Arc<Object>| async move {
            match self.update(&key, &seen).await {
                Ok(()) => Progress::Done,
                Err(error) => {
                    tracing::warn!(%key, %error, "cannot show whether two controllers handle an application; retrying");
                    Progress::Failed
                }
            }
        };
        self.queue.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

impl DuplicateController {
    pub(crate) fn new(client: kube::Client, inventory: Arc<Inventory>) -> Self {
        Self { client, inventory, queue: WorkQueue::default() }
    }

    /// Returns the managed agent of an Application if it is connected to this principal. Other principals must not check the
    /// Application, because to them each of its statuses is the write of another process.
    fn connected_owner(&self, application: &Object) -> Option<AgentName> {
        let name = self.inventory.mapping().owner_of_original(application)?;
        let is_connected = self.inventory.managed(&name)?.connected_since().is_some();
        is_connected.then_some(name)
    }

    /// Removes the condition if the state `seen` has a correct destination. Otherwise adds it if a controller has written that
    /// state.
    async fn update(&self, key: &ResourceKey, seen: &Arc<Object>) -> Result<(), UpdateError> {
        let mapping = self.inventory.mapping();
        let reconciler = self.inventory.reconciler();
        if !mapping.is_for_direct_cluster(seen) {
            // The watch reports this write, so the agent is asked for a status that replaces the other controller's.
            reconciler.apply_unrecorded(key, |existing| remove_condition(mapping, existing)).await?;
            return Ok(());
        }

        let Some(agent) = self.connected_owner(seen) else { return Ok(()) };
        if !reconciler.is_written_elsewhere(key, seen).await {
            return Ok(());
        }
        // The informer does not keep `managedFields`.
        let api = kinds::api(&self.client, Kind::Application, Some(&key.namespace));
        let Some(stored) = api.get_metadata_opt(&key.name).await? else { return Ok(()) };
        let now = clock::now();
        if !has_recent_controller_status(&stored.metadata, now) {
            return Ok(());
        }

        tracing::warn!(%key, %agent, "the control plane's application controller also handles an agent's application");
        let message = message(&agent, mapping.clusters.names(&agent).name());
        reconciler.apply(key, |existing| add_condition(mapping, existing, &message, now)).await?;
        Ok(())
    }
}

/// Returns true if Argo CD's application controller has recently written an object, and owns a part of its status. It owns no
/// status of a child that it has only created for an app of apps.
fn has_recent_controller_status(metadata: &ObjectMeta, now: Timestamp) -> bool {
    metadata.managed_fields.iter().flatten().any(|entry| {
        entry.manager.as_deref() == Some(MANAGER)
            && entry.fields_v1.as_ref().is_some_and(|fields| fields.0.get("f:status").is_some())
            && entry.time.as_ref().is_some_and(|time| now.duration_since(time.0) < RECENT)
    })
}

/// Returns the text of the condition. `cluster` is the name of the agent's cluster in Argo CD.
fn message(agent: &AgentName, cluster: &str) -> String {
    format!(
        "both agent {agent} and the control plane's application controller have handled this application, so it may be deployed \
         twice: replace the cluster in spec.destination with the name {cluster}; deleting the application would delete both \
         workloads"
    )
}

fn has_condition(application: &Object) -> bool {
    Application::of(application).status().conditions().any(is_duplicate)
}

fn is_duplicate(condition: Condition<'_>) -> bool {
    condition.kind() == DUPLICATE_CONTROLLER
}

/// Returns the Application's condition, or `None` if it has none or its destination has been corrected.
fn valid_condition<'a>(mapping: &Mapping, application: &'a Object) -> Option<Condition<'a>> {
    if !mapping.is_for_direct_cluster(application) {
        return None;
    }
    Application::of(application).condition(DUPLICATE_CONTROLLER)
}

/// Returns the write that adds the condition, unless the Application has it or its destination has been corrected.
fn add_condition(mapping: &Mapping, existing: Option<&Object>, message: &str, now: Timestamp) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if !mapping.is_for_direct_cluster(existing) || has_condition(existing) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    argocd::add_condition(&mut next, argocd::condition(DUPLICATE_CONTROLLER, message, now));
    Decision::Replace(Box::new(next))
}

/// Returns the write that removes the condition from an Application whose destination has been corrected.
fn remove_condition(mapping: &Mapping, existing: Option<&Object>) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if mapping.is_for_direct_cluster(existing) || !has_condition(existing) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    next.edit_status(|status| argocd::replace_conditions(status, is_duplicate, None));
    Decision::Replace(Box::new(next))
}

/// Returns the agent's copy `incoming` with the condition of its original, so that its status does not remove that. The
/// control plane's controller keeps the condition by itself, as it keeps all whose type it does not know.
pub(crate) fn keep_condition<'a>(
    mapping: &Mapping,
    original: Option<&Object>,
    incoming: &'a Object,
) -> Cow<'a, Object> {
    let mut incoming = Cow::Borrowed(incoming);
    // During an outage, `incoming` has been given the original's status, and so has the condition already.
    if let Some(condition) = original.and_then(|original| valid_condition(mapping, original))
        && !has_condition(&incoming)
    {
        argocd::add_condition(incoming.to_mut(), condition.json().clone());
    }
    incoming
}

/// Returns true if the control plane's controller replaces each status from the agent at once, so that restoring it would never
/// end. It does so if the destination has a name, because the agent's copy was compared with a URL.
pub(crate) fn is_status_always_replaced(mapping: &Mapping, application: &Object) -> bool {
    let has_name = !Application::of(application).spec().destination().name().is_empty();
    has_name && valid_condition(mapping, application).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER};

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn application(destination: &Value) -> Object {
        let status = json!({"conditions": [{"type": "SyncError"}]});
        let metadata = json!({"name": "shop", "namespace": "edge"});
        let object = json!({"metadata": metadata, "spec": {"destination": destination}, "status": status});
        serde_json::from_value(object).unwrap()
    }

    fn with_condition(destination: &Value) -> Object {
        let mut object = application(destination);
        argocd::add_condition(&mut object, argocd::condition(DUPLICATE_CONTROLLER, "twice", NOW));
        object
    }

    #[test]
    fn only_recent_status_of_the_controller_is_evidence() {
        let status = json!({"f:status": {"f:reconciledAt": {}}});
        for (manager, fields, age, expected) in [
            (MANAGER, &status, 1, true),
            // The API server's clock is ahead.
            (MANAGER, &status, -60, true),
            (MANAGER, &status, 3600, false),
            (MANAGER, &json!({"f:spec": {}}), 1, false),
            ("argocd-server", &status, 1, false),
        ] {
            let time = NOW - SignedDuration::from_secs(age);
            let entry = json!({"manager": manager, "fieldsV1": fields, "time": time.to_string()});
            let metadata: ObjectMeta = serde_json::from_value(json!({"managedFields": [entry]})).unwrap();
            assert_eq!(has_recent_controller_status(&metadata, NOW), expected, "{manager} {fields} {age}");
        }
    }

    #[test]
    fn condition_stays_while_destination_is_in_cluster() {
        let mapping = Mapping::for_tests();
        for destination in [json!({"name": IN_CLUSTER}), json!({"server": IN_CLUSTER_SERVER})] {
            let plain = application(&destination);
            let shown = with_condition(&destination);
            let added = add_condition(&mapping, Some(&plain), "twice", NOW);
            assert_eq!(added, Decision::Replace(Box::new(shown.clone())));
            assert_eq!(add_condition(&mapping, Some(&shown), "twice", Timestamp::MAX), Decision::Nothing);
            assert_eq!(remove_condition(&mapping, Some(&shown)), Decision::Nothing);
            assert_eq!(*keep_condition(&mapping, Some(&shown), &plain), shown);
            assert_eq!(*keep_condition(&mapping, Some(&shown), &shown), shown);
            assert_eq!(*keep_condition(&mapping, Some(&plain), &plain), plain);
        }
    }

    #[test]
    fn condition_ends_with_corrected_destination() {
        let mapping = Mapping::for_tests();
        let plain = application(&json!({"name": "edge"}));
        let shown = with_condition(&json!({"name": "edge"}));
        assert_eq!(add_condition(&mapping, Some(&plain), "twice", NOW), Decision::Nothing);
        assert_eq!(*keep_condition(&mapping, Some(&shown), &plain), plain);
        assert_eq!(remove_condition(&mapping, Some(&shown)), Decision::Replace(Box::new(plain)));
    }

    #[test]
    fn status_is_given_up_only_for_named_destination() {
        for (object, expected) in [
            (with_condition(&json!({"name": IN_CLUSTER})), true),
            (with_condition(&json!({"server": IN_CLUSTER_SERVER})), false),
            (with_condition(&json!({"name": "edge"})), false),
            (application(&json!({"name": IN_CLUSTER})), false),
        ] {
            assert_eq!(is_status_always_replaced(&Mapping::for_tests(), &object), expected, "{object:?}");
        }
    }
}
