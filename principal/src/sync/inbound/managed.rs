//! Handles events from managed agents, mainly the status of Applications.

use tiphys_core::model::argocd::annotation;
use tiphys_core::model::event::{Failure, Payload};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventKind, Kind, Object, ResourceKey, SourceUid, Target};
use tiphys_core::process::clock;
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::topic::Outcome;

use super::status;
use crate::routing::mapping::Rule;
use crate::sync::SyncTopic;

impl SyncTopic {
    pub(super) async fn managed(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::Application, EventKind::StatusUpdate, Payload::Object(application)) => {
                self.status_update(event, application).await
            }
            (Target::Application, EventKind::Delete, Payload::Object(application)) => {
                self.finish_deletion(application).await
            }
            (Target::Application, EventKind::Error, Payload::Failure(failure)) => self.failed(failure).await,
            (Target::ResourceResync, _, Payload::SyncedResourceList(list)) => {
                self.sync.resync.compare_names(&self.agent, list);
                Outcome::Done
            }
            (Target::ResourceResync, _, Payload::RequestUpdate(request)) => {
                self.sync.resync.compare_resource(&self.agent, request);
                Outcome::Done
            }
            (target, kind, _) => Outcome::Refused(format!("a managed agent may not send {kind} of {target}")),
        }
    }

    /// The control plane's key for the Application that an event is about.
    fn application_key(&self, incoming: &Object) -> Result<ResourceKey, Outcome> {
        let name = incoming.name();
        if name.is_empty() {
            return Err(Outcome::Refused("the application has no name".to_owned()));
        }
        let (inventory, agent) = (&self.sync.inventory, &self.agent.name);
        // Without destination-based mapping, the status also comes back of an Application that is no longer sent.
        let is_its = |own: &Object| match inventory.mapping.by_destination {
            true => inventory.concerns(Kind::Application, own, agent),
            false => inventory.mapping.holds(Rule::NamesAgent, Kind::Application, own, agent, None),
        };
        let key = self.sync.inventory.key_of(&self.agent, Kind::Application, incoming.namespace(), name);
        match self.sync.inventory.stores.applications().get(&key) {
            None if !inventory.mapping.by_destination => Ok(key),
            Some(own) if is_its(&own) => Ok(key),
            // The same result as for a missing Application, so that an agent learns nothing about those of other
            // agents.
            _ => Err(Outcome::Done),
        }
    }

    async fn status_update(&self, event: &Event, incoming: &Object) -> Outcome {
        let held_key =
            self.sync.inventory.key_of(&self.agent, Kind::Application, incoming.namespace(), incoming.name());
        self.sync.removals.set_status(&self.agent.name, &held_key, incoming);
        let key = match self.application_key(incoming) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let original = self.sync.inventory.stores.applications().get(&key);
        let is_ours = incoming.annotation(annotation::PRINCIPAL_UID) == Some(&self.sync.principal_uid);
        let incoming = &*self.with_conditions(&key, event, incoming);
        let take = |existing: Option<&Object>, pending| status::take_status(existing, incoming, pending);
        let outcome = self.with_requests(&key, event, incoming, take).await;
        if let Some(original) = original.filter(|original| is_ours && !original.is_deleting()) {
            self.sync.inventory.holds.on_status(&self.agent.name, &original, incoming);
        }
        self.sync.inventory.holds.on_application();
        if let Outcome::Refused(reason) = &outcome {
            let message = format!("the status from agent {} cannot be stored: {reason}", self.agent.name);
            self.reconcile(&key, |existing| status::set_failure(existing, &message, clock::now())).await;
        }
        outcome
    }

    async fn finish_deletion(&self, incoming: &Object) -> Outcome {
        let key = match self.application_key(incoming) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        // The copy may have belonged to another agent, whose original exists.
        let originals = self.sync.inventory.stores.applications().all();
        let is_over = |uid: &SourceUid| !originals.iter().any(|it| it.uid() == uid.0 && !it.is_deleting());
        if let Some(uid) = incoming.source_uid().filter(is_over) {
            self.sync.removals.finish(&self.agent.name, &key, &uid);
        }
        self.reconcile(&key, |existing| status::finish_deletion(existing, incoming)).await
    }

    async fn failed(&self, failure: &Failure) -> Outcome {
        let mut named =
            Object::new(&failure.resource_name, &tiphys_kube::kinds::api_resource(Kind::Application));
        named.metadata.namespace = Some(failure.resource_namespace.clone());
        let key = match self.application_key(&named) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        // An agent with this feature has reported it with its acknowledgement already.
        if !self.features.has(Feature::Refusals)
            && let Some(object) = self.sync.inventory.stores.applications().get(&key)
        {
            let news = &self.sync.inventory.agents.event_recorder;
            news.resource_refused(&self.agent.name, Kind::Application, &object, &failure.message);
        }
        let message = format!("agent {}: {}", self.agent.name, failure.message);
        self.reconcile(&key, |existing| status::set_failure(existing, &message, clock::now())).await
    }
}
