//! Applications without an agent to report their status, because their destination leads nowhere or has just changed.
//!
//! The principal writes what Argo CD's application controller would: that the state is unknown, and why. The copy and the
//! workload stay where they are until the destination leads to another cluster. Argo CD ends the deletion of such an
//! Application without touching its workload, and so does the principal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey, argocd};
use tiphys_core::process::clock;
use tiphys_core::process::options::without_credentials;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tiphys_kube::write_result::WriteResult;
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::protocol::resync::digest::{self, Scope};
use tiphys_sync::protocol::resync::tree::Leaf;
use tiphys_sync::protocol::{finalizers, operations};
use tiphys_sync::session::features::Feature;
use tokio_util::sync::CancellationToken;

use crate::agents::{Agent, SessionHandle};
use crate::component::{Component, ResourceChange};
use crate::registry::AgentRegistry;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::clusters::Destination;
use crate::routing::mapping::{is_copy_of_agents, name_or_server, named};
use crate::sync::inventory::Inventory;
use crate::sync::removals::Removals;

/// Type of Argo CD's condition.
const INVALID_SPEC: &str = "InvalidSpecError";
const WORKERS: usize = 8;
/// Pause before a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for agents to connect again, before those without a cluster Secret count as removed.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Destinations {
    inventory: Arc<Inventory>,
    removals: Arc<Removals>,
    pub(super) registry: Arc<AgentRegistry>,
    /// Applications whose status no agent reports, in the state that showed this, with the reason if they lead nowhere.
    queue: WorkQueue<ResourceKey, (Arc<Object>, Option<String>)>,
    /// The cluster Secrets and the names of all known agents have been read. Until then, changes are ignored.
    is_ready: AtomicBool,
}

#[tonic::async_trait]
impl Component for Destinations {
    async fn run(&self, cancel: CancellationToken) {
        self.write_statuses(cancel).await;
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        let ResourceChange {
            kind: Kind::Application,
            change: Change::Applied { old, new },
            is_mirror: false,
        } = change
        else {
            return;
        };
        let before = old.as_ref().and_then(|old| self.inventory.mapping.owner_of_original(old));
        let after = self.inventory.mapping.owner_of_original(new);
        if before != after && old.as_ref().is_some_and(|old| named(old) != named(new)) {
            self.removals.application_moved(&new.key(Kind::Application), before.as_ref(), after.as_ref());
        }
        if !is_copy_of_agents(new) {
            self.check_destination(old.as_ref(), new, before.as_ref(), after.as_ref());
        }
    }

    fn on_cluster(&self, agent: &AgentName) {
        self.update_former_names(agent);
        if !self.inventory.mapping.by_destination
            || (self.inventory.managed(agent).is_none() && self.inventory.mapping.clusters.has(agent))
        {
            return;
        }
        for application in self.inventory.stores.applications().all() {
            if self.inventory.mapping.owner_of_original(&application).is_none_or(|owner| owner == *agent) {
                self.report_invalid(&application);
            }
        }
    }

    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        self.inventory.mapping.clusters.set_namespace(&session.agent.name, &claims.namespace);
        self.update_former_names(&session.agent.name);
    }
}

impl Destinations {
    pub(crate) fn new(
        inventory: Arc<Inventory>,
        removals: Arc<Removals>,
        registry: Arc<AgentRegistry>,
    ) -> Self {
        Self { inventory, removals, registry, queue: WorkQueue::default(), is_ready: AtomicBool::default() }
    }

    /// Like [`Mapping::destination`](crate::routing::mapping::Mapping::destination), but an agent that a destination names has
    /// to exist: the name may be a typing error.
    fn destination(&self, application: &Object) -> Destination {
        match self.inventory.mapping.destination(application) {
            Destination::Agent(agent)
                if self.inventory.mapping.by_destination && !self.registry.is_known(&agent) =>
            {
                Destination::no_such_name(agent.as_str())
            }
            found => found,
        }
    }

    /// True if users have changed the destination of an Application from the agent's cluster to another one. `original` does
    /// not lead to the agent. Without a change by users, a cluster Secret or an option leads it elsewhere, perhaps by mistake.
    pub(crate) fn is_moved(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        original: &Object,
        reported: Option<&Leaf>,
    ) -> bool {
        match self.destination(original) {
            Destination::Nowhere(_) | Destination::Unread => false,
            Destination::Agent(_) | Destination::Other => {
                self.removals.has_moved(&agent.name, key)
                    || reported.is_some_and(|copy| self.was_destination(agent, original, copy))
            }
        }
    }

    /// True if the agent has the copy of an Application that differs from the present one only in its destination, which was
    /// the agent's cluster. This shows what users changed while no principal ran.
    fn was_destination(&self, agent: &Agent, present: &Object, copy: &Leaf) -> bool {
        let cluster = self.inventory.mapping.clusters.names(&agent.name);
        if named(present).is_none_or(|named| cluster.is_meant_by(named)) {
            return false;
        }
        let names = cluster.names.into_iter().map(|name| ("name", name));
        let servers =
            cluster.server.into_iter().chain(cluster.other_servers).map(|server| ("server", server));
        names.chain(servers).any(|(field, text)| {
            let mut former = present.clone();
            let destination = former.data.pointer_mut("/spec/destination").and_then(Value::as_object_mut);
            if let Some(destination) = destination {
                destination.retain(|field, _| field != "name" && field != "server");
                destination.insert(field.to_owned(), json!(text));
            }
            let seen = self.inventory.seen_by(agent, Kind::Application, &former);
            digest::digest(Kind::Application, Scope::Spec, &seen) == copy.digest
        })
    }

    /// Called when an agent keeps the copy of an Application that leads elsewhere.
    pub(crate) fn report_kept(&self, agent: &Agent, key: &ResourceKey, original: &Arc<Object>) {
        let cluster = match self.destination(original) {
            Destination::Unread => return,
            Destination::Nowhere(why) => return self.report_unrouted(original, Some(why)),
            // Somebody else may report the status since, who knows more.
            _ if self.removals.held_keys(&agent.name).contains(key) => return,
            Destination::Agent(other) => format!("the cluster of agent {other}"),
            Destination::Other => "a cluster without an agent".to_owned(),
        };
        let why = format!(
            "application destination {} is {cluster}, but agent {} keeps the application, because the principal has not seen a \
             change of the destination",
            named(original).map(name_or_server).unwrap_or_default(),
            agent.name
        );
        self.report_unrouted(original, Some(why));
    }

    /// Called for each change of an original. `before` and `after` are its agents.
    fn check_destination(
        &self,
        old: Option<&Arc<Object>>,
        new: &Arc<Object>,
        before: Option<&AgentName>,
        after: Option<&AgentName>,
    ) {
        if !self.is_ready.load(Ordering::Relaxed)
            || !self.inventory.mapping.is_synchronised(Kind::Application, new)
        {
            return;
        }
        // A comparison finds what has changed before the start.
        let is_news = old.map_or_else(
            || !self.inventory.stores.applications().is_listing(),
            |old| named(old) != named(new),
        );
        match self.destination(new) {
            Destination::Nowhere(why) => {
                // After a restart, an argocd-agent without a cluster Secret is unknown until it connects.
                let is_ending = new.is_deleting() && (after.is_none() || is_marked(new));
                if is_news || is_ending || (is_marked(new) && operations::is_requested(new)) {
                    self.report_unrouted(new, Some(why));
                }
            }
            Destination::Agent(_) if before.is_some() && before != after => self.report_unrouted(new, None),
            Destination::Agent(agent)
                if is_news
                    && self.inventory.mapping.is_shown_elsewhere(new, &agent)
                    && self.inventory.managed(&agent).is_some() =>
            {
                let name = self.inventory.mapping.clusters.names(&agent);
                self.inventory.agents.event_recorder.shown_elsewhere(&agent, new, name.name());
            }
            Destination::Agent(_) | Destination::Other | Destination::Unread => {}
        }
    }

    /// The agents that may have the copy of an Application whose destination leads nowhere: those that keep one, and those to
    /// which it led until a cluster Secret was changed. Not those that would delete the workload with the copy.
    pub(crate) fn former_agents(&self, application: &Object) -> Vec<Arc<Agent>> {
        let Some(named) = named(application).filter(|_| self.leads_nowhere(application)) else {
            return Vec::new();
        };
        let mut names = self.removals.agents_keeping(&application.origin_uid());
        match self.inventory.mapping.by_destination {
            true => names.extend(self.removals.agents_called(name_or_server(named))),
            false => names.extend(AgentName::new(application.namespace())),
        }
        let agents = names.iter().filter_map(|name| self.inventory.managed(name));
        agents.filter(|agent| agent.has(Feature::OriginalFinalizers)).collect()
    }

    fn leads_nowhere(&self, application: &Object) -> bool {
        self.inventory.mapping.is_synchronised(Kind::Application, application)
            && matches!(self.destination(application), Destination::Nowhere(_))
    }

    /// Finds the former names by which AppProjects still restrict an agent's cluster: all while it has no cluster Secret, and
    /// otherwise those that Applications use. Argo CD alone would deploy nothing for these.
    pub(crate) fn update_former_names(&self, agent: &AgentName) {
        let clusters = &self.inventory.mapping.clusters;
        let present = clusters.names(agent);
        let is_used = |former: &ClusterNames| {
            let is_unrouted = |named: &Value| former.is_meant_by(named) && !present.is_meant_by(named);
            self.inventory
                .stores
                .applications()
                .all()
                .iter()
                .any(|application| named(application).is_some_and(is_unrouted))
        };
        let mut former = self.removals.known_names(agent, &self.inventory.mapping);
        former.retain(|former| former.names != present.names || former.server != present.server);
        former.retain(|former| !clusters.has(agent) || is_used(former));
        clusters.set_former_names(agent, former);
    }

    /// Reports an original whose destination leads nowhere.
    fn report_invalid(&self, application: &Arc<Object>) {
        if self.inventory.mapping.is_synchronised(Kind::Application, application)
            && !self.inventory.is_mirror(Kind::Application, application)
            && let Destination::Nowhere(why) = self.destination(application)
        {
            self.report_unrouted(application, Some(why));
        }
    }

    fn report_unrouted(&self, application: &Arc<Object>, why: Option<String>) {
        // It may quote a URL, and is shown in the log and in an Event.
        let why = why.map(|why| without_credentials(&why));
        if self.decide_about_unrouted(application, why.as_deref(), Timestamp::UNIX_EPOCH) != Decision::Nothing
        {
            self.queue.enqueue(application.key(Kind::Application), (Arc::clone(application), why));
        }
    }

    /// Like [`without_agent`]. A sync that waits fails as in Argo CD: otherwise it would start at some time after the correction.
    fn decide_about_unrouted(&self, existing: &Object, why: Option<&str>, now: Timestamp) -> Decision {
        let is_waiting = operations::is_requested(existing) && !operations::is_running(existing);
        match (without_agent(existing, why, now), why, existing.field("operation")) {
            (Decision::Nothing, Some(why), Some(operation)) if is_waiting && self.leads_nowhere(existing) => {
                let mut next = existing.clone();
                next.set_field("operation", None);
                operations::fail_operation(&next, operation, None, why, now)
            }
            (decision, ..) => decision,
        }
    }

    /// Writes the status of queued Applications, until cancelled.
    async fn write_statuses(&self, cancel: CancellationToken) {
        self.is_ready.store(true, Ordering::Relaxed);
        // An earlier process may have ended before their deletion, or had another mapping.
        for application in self.inventory.stores.applications().all() {
            if !self.inventory.mapping.by_destination
                || (application.is_deleting() && is_marked(&application))
            {
                self.report_invalid(&application);
            }
        }
        // An argocd-agent without a cluster Secret is unknown until it connects.
        let report_others = async {
            tokio::time::sleep(RECONNECT_TIME).await;
            self.inventory
                .stores
                .applications()
                .all()
                .iter()
                .for_each(|application| self.report_invalid(application));
        };
        let work = |key: ResourceKey, (seen, why): (Arc<Object>, Option<String>)| async move {
            let decide = |existing: Option<&Object>| match existing {
                // Somebody has changed it meanwhile, or an agent has reported its status.
                Some(existing) if named(existing) == named(&seen) && existing.status == seen.status => {
                    self.decide_about_unrouted(existing, why.as_deref(), clock::now())
                }
                _ => Decision::Nothing,
            };
            // The watch reports the change, because a deletion may have to be finished after it.
            match (self.inventory.reconciler.apply_unrecorded(&key, decide).await, why) {
                (Ok(WriteResult::Unchanged), _) | (Ok(_), None) => {}
                (Ok(_), Some(_)) if seen.is_deleting() => {
                    tracing::info!(%key, "the deletion of an application without a workload has ended")
                }
                (Ok(_), Some(why)) => {
                    tracing::warn!(%key, why, "an application has no valid destination; its copy and its workload are kept");
                    self.inventory.agents.event_recorder.leads_nowhere(&seen, &why);
                }
                (Err(error), _) => {
                    tracing::warn!(%key, %error, "cannot write the status of an application without an agent; retrying");
                    return false;
                }
            }
            true
        };
        tokio::join!(
            cancel.run_until_cancelled(report_others),
            self.queue.run(WORKERS, RETRY_DELAY, cancel.clone(), work)
        );
    }
}

/// True if an agent has reported a status, so that the Application may have a workload.
fn has_status(application: &Object) -> bool {
    application.parse_status(&["sync", "comparedTo"]).is_some()
}

/// True if the destination was invalid when the status was written last.
fn is_marked(application: &Object) -> bool {
    !has_status(application) && invalid_spec(application).is_some()
}

fn invalid_spec(application: &Object) -> Option<&Value> {
    let conditions = application.at(&["status", "conditions"])?.as_array()?;
    conditions.iter().find(|condition| condition.get("type") == Some(&json!(INVALID_SPEC)))
}

/// The Application as Argo CD shows it if nobody knows its state, for example because its destination is invalid. History
/// and last operation stay. Ends its deletion, unless an agent has reported a status since.
fn without_agent(existing: &Object, why: Option<&str>, now: Timestamp) -> Decision {
    let mut next = existing.clone();
    if existing.is_deleting() && !has_status(existing) && why.is_some() {
        finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    } else {
        let condition = why.map(|why| match invalid_spec(existing) {
            Some(known) if known.get("message") == Some(&json!(why)) => known.clone(),
            _ => argocd::condition(INVALID_SPEC, why, now),
        });
        next.edit_status(|status| {
            match condition {
                Some(condition) => status["conditions"] = json!([condition]),
                None => _ = status.as_object_mut().map(|fields| fields.remove("conditions")),
            }
            status["sync"] = json!({"status": "Unknown"});
            status["health"] = json!({"status": "Unknown"});
        });
    }
    if next == *existing { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application(deleting: bool) -> Object {
        let mut value = json!({
            "metadata": {"name": "a", "namespace": "team", "uid": "u", "finalizers": ["resources-finalizer.argocd.argoproj.io", "x/y"]},
            "spec": {"destination": {"name": "egde"}},
            "status": {"sync": {"status": "Synced", "comparedTo": {}}, "health": {"status": "Healthy"}, "history": [{"id": 3}]},
        });
        if deleting {
            value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(value).unwrap()
    }

    fn replaced(decision: Decision) -> Object {
        match decision {
            Decision::Replace(object) => *object,
            other => panic!("expected a replacement, got {other:?}"),
        }
    }

    #[test]
    fn invalid_destination_gets_one_condition() {
        let shown = replaced(without_agent(&application(false), Some("no cluster"), Timestamp::UNIX_EPOCH));
        let status = json!({
            "sync": {"status": "Unknown"}, "health": {"status": "Unknown"}, "history": [{"id": 3}],
            "conditions": [{"type": "InvalidSpecError", "message": "no cluster", "lastTransitionTime": "1970-01-01T00:00:00Z"}],
        });
        assert_eq!(shown.field("status"), Some(&status));
        assert_eq!(without_agent(&shown, Some("no cluster"), Timestamp::MAX), Decision::Nothing);
    }

    #[test]
    fn deletion_without_destination_ends() {
        let shown = replaced(without_agent(&application(true), Some("no cluster"), Timestamp::UNIX_EPOCH));
        assert_eq!(shown.metadata.finalizers.as_ref().map(Vec::len), Some(2));
        let ended = replaced(without_agent(&shown, Some("no cluster"), Timestamp::UNIX_EPOCH));
        assert_eq!(ended.metadata.finalizers, Some(vec!["x/y".to_owned()]));
    }

    #[test]
    fn moved_application_keeps_only_its_history() {
        let moved = replaced(without_agent(&application(false), None, Timestamp::UNIX_EPOCH));
        let status =
            json!({"sync": {"status": "Unknown"}, "health": {"status": "Unknown"}, "history": [{"id": 3}]});
        assert_eq!(moved.field("status"), Some(&status));
    }
}
