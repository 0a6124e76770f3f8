//! Handles events from the principal.

mod autonomous;
mod keys;
mod operations;
mod watermark;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::json;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::event::{Payload, newest_change};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Counted;
use tiphys_core::model::{Event, EventKind, Kind, Mode, Object, ResourceKey, SourceUid, Target};
use tiphys_core::process::retry::retry;
use tiphys_sync::backend::Error;
use tiphys_sync::protocol::key_removal::KeyRemoval;
use tiphys_sync::protocol::mirror::{Deletion, Desired, Mirror};
use tiphys_sync::protocol::operations::derive_id;
use tiphys_sync::protocol::ownership::{self, Decision};
use tiphys_sync::protocol::resync::digest::{self, Scope};
use tiphys_sync::protocol::resync::exchange::{Query, Report};
use tiphys_sync::protocol::{annotations, closed_project, finalizers, rollout_mark};
use tiphys_sync::reconciler::{Cause, WRITE_TIMEOUT};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Renderer, SYNC_TARGETS, Topic};

use self::watermark::Watermark;
use crate::sync::SyncTopic;
use crate::sync::to_local::to_local;

impl SyncTopic {
    async fn dispatch(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::Application, EventKind::SetOperation, Payload::Object(object)) => {
                let request = object.annotation(annotation::OPERATION_REQUESTED);
                self.start_operation(object, request, event.principal_uid.as_deref()).await
            }
            (Target::Application, EventKind::TerminateOperation, Payload::Object(object)) => {
                self.terminate_operation(object, object.annotation(annotation::OPERATION_REQUESTED)).await
            }
            (Target::ResourceResync, EventKind::ResyncQuery, Payload::Document(document)) => {
                Outcome::of_document(document, |query: Query| self.resync.answer_query(&query))
            }
            (Target::ResourceResync, EventKind::ResyncReport, Payload::Document(document)) => {
                Outcome::of_document(document, |report: Report| self.resync.compare_report(&report))
            }
            _ => {
                let (kind, mode) = (Kind::from_target(&event.target), self.outbound.principal.mode);
                match kind.map_or(mode, |kind| kind.mode_at(mode)) {
                    Mode::Managed => self.managed(event).await,
                    Mode::Autonomous => self.autonomous(event).await,
                }
            }
        }
    }

    /// The local resource that an event is about, whatever its UID.
    fn local_object(&self, event: &Event) -> Option<(Kind, Arc<Object>)> {
        let kind = Kind::from_target(&event.target)?;
        let Payload::Object(object) = &event.payload else { return None };
        let key = self.key(kind, object).ok()?;
        Some((kind, self.outbound.reconciler.stores.of(kind).get(&key)?))
    }

    fn key(&self, kind: Kind, object: &Object) -> Result<ResourceKey, Outcome> {
        self.outbound
            .principal
            .namespaces
            .key(kind, object.namespace(), object.name())
            .map_err(|error| Outcome::Refused(error.to_string()))
    }

    async fn managed(&self, event: &Event) -> Outcome {
        if let (Some(kind), Payload::Object(object)) = (Kind::from_target(&event.target), &event.payload)
            && kind.info().counted == Counted::Keys
            && let Err(outcome) = self.check_keys(kind, event, object).await
        {
            return outcome;
        }
        match (Kind::from_target(&event.target), &event.kind, &event.payload) {
            (Some(kind), EventKind::Create | EventKind::SpecUpdate, Payload::Object(object)) => {
                self.accept_resource(kind, object, event.principal_uid.as_deref()).await
            }
            (Some(kind), EventKind::Delete, Payload::Object(object)) => {
                // The original's finalizers have finished when it is gone, so the copy is deleted without its workload.
                let released = object.annotation(annotation::RELEASED);
                let ending = Deletion {
                    released: released.is_some(),
                    is_elsewhere: released == Some(annotation::ELSEWHERE),
                    ..Deletion::keeping_workload(object.origin_uid())
                };
                self.accept_deletion(kind, object, ending, |mirror, key, ending| {
                    mirror.accept_deletion(&key, ending)
                })
                .await
            }
            _ => self.request(event),
        }
    }

    fn request(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::RequestResourceResync, _) => {
                self.resync.request_resync();
                Outcome::Done
            }
            (Target::ResourceResync, EventKind::ResponseSyncedResource, Payload::SyncedResource(named)) => {
                if let Some(kind) = Kind::parse(&named.kind)
                    && let Ok(key) =
                        self.outbound.principal.namespaces.key(kind, &named.namespace, &named.name)
                {
                    let held = self.outbound.reconciler.stores.of(kind).get(&key);
                    self.resync.request_update(&key, held.as_deref());
                }
                Outcome::Done
            }
            (target, kind, _) => {
                Outcome::Refused(format!("a managed agent does not accept {kind} for {target}"))
            }
        }
    }

    async fn accept_resource(&self, kind: Kind, incoming: &Object, principal_uid: Option<&str>) -> Outcome {
        if let Some(reason) = self.mapping_mismatch(kind, incoming) {
            return Outcome::Refused(reason);
        }
        let key = match self.key(kind, incoming) {
            Ok(key) => key,
            Err(outcome) if incoming.is_deleting() => return self.confirm_absence(incoming, outcome).await,
            Err(outcome) => return outcome,
        };
        let namespaces = &self.outbound.principal.namespaces;
        let remapped = kind == Kind::Application && namespaces.is_remapped(incoming.namespace());
        let agent = self.outbound.principal.agent_name.get();
        let mut local = to_local(
            kind,
            incoming,
            &key.namespace,
            (principal_uid, agent.as_deref()),
            remapped,
            &self.outbound.settings(),
        );
        // Only written into a new copy, because the cluster owns the status.
        if let Some(history) = incoming.at(&["status", "history"]) {
            local.set_field("status", Some(json!({ "history": history })));
        }
        if kind == Kind::AppProject && closed_project::is_closed(&local) {
            self.keep_permissions(&key, &mut local);
        }
        let local = Arc::new(local);
        let outdated = self.outdated_by_rollout(&key, incoming, principal_uid);
        if kind == Kind::Application && incoming.is_deleting() {
            let ending = Deletion {
                cascade: finalizers::cascade(incoming),
                spec: local.field("spec").filter(|_| outdated.is_none()).cloned(),
                skip_reconcile: local.annotation(annotation::SKIP_RECONCILE).map(str::to_owned),
                approved: ownership::is_deletion_approved(incoming),
                principal: principal_uid.filter(|uid| !uid.is_empty()).map(str::to_owned),
                began: self.adopts_for_deletion(&key, incoming),
                ..Deletion::keeping_workload(incoming.origin_uid())
            };
            // This is the newest original of this name, so copies of earlier ones must go, too.
            let accept = |mirror: &mut Mirror, key, ending| mirror.accept(key, Desired::Absent(ending));
            return self.accept_deletion(kind, incoming, ending, accept).await;
        }
        if let Some(reason) = outdated {
            // The principal learns from the status which spec the cluster has.
            self.outbound.send_status(&key, None);
            return Outcome::Refused(reason);
        }
        let reconciler = &self.outbound.reconciler;
        let existing = reconciler.stores.of(kind).get(&key);
        if kind.merged_entries().is_none()
            && existing
                .as_ref()
                .is_some_and(|here| here.source_uid().is_none() && here.uid() == incoming.origin_uid().0)
        {
            return Outcome::Refused(
                "the control plane has a copy of this, which this cluster owns: start the agent with --agent-mode autonomous"
                    .to_owned(),
            );
        }
        let keeps_own = ownership::keeps_own_project(existing.as_deref(), &local);
        if keeps_own || ownership::refuses_adoption(kind, existing.as_deref(), reconciler.policy(kind)) {
            let reason = match keeps_own {
                true => "it excludes this cluster or was deleted, so the cluster's own AppProject of this name counts".to_owned(),
                false => format!(
                    "an object of this name is there already, and its adoption policy is never: delete it there, or allow \
                     its adoption with the annotation {}: always",
                    annotation::ADOPTION_POLICY
                ),
            };
            // Written as soon as the cluster allows it. Until then, comparisons find no difference.
            reconciler.mirror.lock().accept(key.clone(), Desired::Present(local));
            // Gives the cluster its own AppProject back.
            reconciler.mark(key.clone(), Cause::Unwritten);
            self.outbound.report_failure(&key, &reason);
            return Outcome::Refused(reason);
        }
        // A Tiphys principal checks this before it accepts the agent. Projects and repositories may belong to several
        // agents.
        let other = existing.as_ref().filter(|_| kind == Kind::Application);
        let other = other.and_then(|here| here.annotation(annotation::AGENT));
        if let (Some(other), Some(agent)) = (other, agent)
            && *other != *agent
            && !self.outbound.principal.is_tiphys_principal()
        {
            if !self.outbound.principal.knows_peer_features() {
                return Outcome::Retry("the principal has not announced its features yet".to_owned());
            }
            return Outcome::Refused(format!(
                "the copy here belongs to agent {other}, but this agent connects as {agent}: use the certificate of {other}, or remove \
                 the annotation {} if the agent was renamed",
                annotation::AGENT
            ));
        }
        let source_uid = local.source_uid();
        let requests = annotations::requests(incoming);
        if requests.is_empty()
            && let Some(refusal) = reconciler.refused_before(&key, &local)
        {
            if refusal.is_lasting() {
                self.outbound.report_failure(&key, &refusal.reason);
            }
            return Outcome::Refused(refusal.reason);
        }
        let was_refused = reconciler.mirror.lock().refusal(&key).is_some();
        let accept = |mirror: &mut Mirror| mirror.accept(key.clone(), Desired::Present(local));
        let watermark = Watermark::default();
        let written = self.write(&key, accept, &requests, &watermark).await;
        if written.is_ok()
            && !requests.is_empty()
            && let Err(outcome) = watermark.wait(reconciler.stores.of(kind), &key).await
        {
            return outcome;
        }
        if let (Kind::AppProject, Some(existing)) = (kind, &existing) {
            self.late.check_project(&key, existing);
        }
        let outcome = match written {
            // The principal learns that a project allows less here.
            Ok(()) => match reconciler.mirror.lock().alteration(&key).filter(|it| it.is_narrowed) {
                Some(alteration) => Outcome::Refused(alteration.message()),
                None => Outcome::Done,
            },
            Err(error) if error.is_unavailable() => Outcome::Retry(error.to_string()),
            // The principal may send a newer state at once. This one is tried again in the background.
            Err(error) => Outcome::Refused(error.to_string()),
        };
        // The existing copy now belongs to a new original, which does not have its status yet, or the control plane still
        // shows the refusal.
        if was_refused || existing.is_some_and(|existing| existing.source_uid() != source_uid) {
            self.outbound.send_status(&key, source_uid.as_ref());
        }
        // An argocd-agent principal requests operations only by this field if the agent was disconnected at the time.
        match derive_id(incoming) {
            Some(request)
                if outcome == Outcome::Done
                    && kind == Kind::Application
                    && !self.outbound.principal.is_tiphys_principal() =>
            {
                self.start_operation(incoming, Some(&request), principal_uid).await
            }
            _ => outcome,
        }
    }

    /// Why an Application must keep the spec that a rollout has given it. Without a copy, no spec is older.
    fn outdated_by_rollout(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        principal_uid: Option<&str>,
    ) -> Option<String> {
        let reconciler = &self.outbound.reconciler;
        let copy = reconciler.stores.applications().get(key).filter(|it| !it.is_deleting())?;
        // The store may still have a copy that this agent has deleted.
        rollout_mark::refusal(&copy, incoming, principal_uid)
            .filter(|_| !reconciler.mirror.lock().has_tombstone(&copy.origin_uid()))
    }

    /// The start of an Application's deletion, unless the copy here belongs to another agent, or follows an original that has
    /// replaced this one.
    fn adopts_for_deletion(&self, key: &ResourceKey, incoming: &Object) -> Option<Timestamp> {
        let (reconciler, own) = (&self.outbound.reconciler, self.outbound.principal.agent_name.get());
        let copy = reconciler.stores.applications().get(key);
        let is_others = copy
            .is_some_and(|it| it.annotation(annotation::AGENT).is_some_and(|it| Some(it) != own.as_deref()));
        let mirror = reconciler.mirror.lock();
        let is_replaced = matches!(mirror.get(key), Some(Desired::Present(_)))
            && mirror.has_tombstone(&incoming.origin_uid());
        incoming
            .metadata
            .deletion_timestamp
            .as_ref()
            .filter(|_| !is_others && !is_replaced)
            .map(|time| time.0)
    }

    /// A closed AppProject allows what its copy did, except for sources, so that Argo CD deletes no more and no less.
    fn keep_permissions(&self, key: &ResourceKey, closed: &mut Object) {
        let mirror = self.outbound.reconciler.mirror.lock();
        if let Some(Desired::Present(copy)) = mirror.get(key)
            && copy.source_uid() == closed.source_uid()
            && let Some(mut spec) = copy.field("spec").cloned()
            && let Some(owner) = digest::original_digest(key.kind, Scope::Spec, closed)
        {
            closed_project::close(&mut spec);
            closed.set_field("spec", Some(spec));
            digest::write_checksums(key.kind, Scope::Spec, closed, owner);
        }
    }

    async fn accept_deletion(
        &self,
        kind: Kind,
        incoming: &Object,
        ending: Deletion,
        accept: impl FnOnce(&mut Mirror, ResourceKey, Deletion),
    ) -> Outcome {
        let key = match self.key(kind, incoming) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let source_uid = ending.uid.clone();
        let accept = |mirror: &mut Mirror| accept(mirror, key.clone(), ending);
        let done = match self.write(&key, accept, &BTreeMap::new(), &Watermark::default()).await {
            Ok(()) => self.report_if_absent(&key, source_uid).await,
            failed => failed,
        };
        // Only a finished deletion is acknowledged.
        done.map_or_else(|error| Outcome::Retry(error.to_string()), |()| Outcome::Done)
    }

    async fn report_if_absent(&self, key: &ResourceKey, uid: SourceUid) -> Result<(), Error> {
        let reconciler = &self.outbound.reconciler;
        if !retry(WRITE_TIMEOUT, Error::is_unavailable, || reconciler.has_copy(key, &uid)).await? {
            self.outbound.report_absent(key, uid);
        }
        Ok(())
    }

    /// Ends the deletion of an Application that this agent refuses, if the cluster has no copy of it.
    async fn confirm_absence(&self, incoming: &Object, refused: Outcome) -> Outcome {
        let key = incoming.key(Kind::Application);
        if key.name.is_empty() {
            return refused;
        }
        let uid = incoming.origin_uid();
        match self.outbound.reconciler.has_copy(&key, &uid).await {
            Ok(false) => {
                self.outbound.report_absent(&key, uid);
                Outcome::Done
            }
            Ok(true) | Err(_) => refused,
        }
    }

    /// Returns a reason if the two sides map Applications differently. A Tiphys principal refuses such agents.
    /// argocd-agent does not, but with the default mapping its namespaces have the names of agents.
    fn mapping_mismatch(&self, kind: Kind, incoming: &Object) -> Option<String> {
        let agent = self.outbound.principal.agent_name.get().filter(|name| !name.is_empty())?;
        let is_default = kind == Kind::Application && !self.outbound.principal.namespaces.keep_namespaces;
        (is_default && !incoming.namespace().is_empty() && *incoming.namespace() != *agent).then(|| {
            format!(
                "it is in namespace {} at the control plane, so the principal maps by destination: start this agent with \
                 --destination-based-mapping, too",
                incoming.namespace()
            )
        })
    }

    /// Accepts and writes a desired state, and passes on the user's requests to Argo CD, which removes each one when it is
    /// done.
    async fn write(
        &self,
        key: &ResourceKey,
        accept: impl FnOnce(&mut Mirror),
        requests: &BTreeMap<&str, &str>,
        watermark: &Watermark,
    ) -> Result<(), Error> {
        let reconciler = &self.outbound.reconciler;
        let decide = |existing: Option<&Object>| {
            watermark.read(existing);
            let decision = reconciler.decide(key, existing);
            // Requests are for copies only, not for the cluster's own Applications of the same name.
            match existing {
                Some(existing) if existing.source_uid().is_none() && decision == Decision::Nothing => {
                    decision
                }
                _ => annotations::add_requests(decision, existing, requests),
            }
        };
        let done = reconciler.accept(key, accept, decide).await;
        let refusal = reconciler.mirror.lock().refusal(key).filter(|refusal| refusal.is_lasting()).cloned();
        if let (Err(_), Some(refusal)) = (&done, refusal) {
            self.outbound.report_failure(key, &refusal.reason);
        }
        done.map(|done| watermark.written(&done))
    }
}

fn failed(error: &Error) -> Outcome {
    if error.is_transient() { Outcome::Retry(error.to_string()) } else { Outcome::Refused(error.to_string()) }
}

impl Topic for SyncTopic {
    fn targets(&self) -> &'static [Target] {
        &SYNC_TARGETS
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.outbound.principal.set_peer_features(peer);
        if self.outbound.principal.mode == Mode::Autonomous {
            self.replaced.check_replaced();
        }
        if !peer.has(Feature::Resync) {
            self.resync.compare_by_list();
            return None;
        }
        // The side that holds copies starts the resync.
        if self.outbound.principal.sent_kinds().is_empty() {
            return None;
        }
        self.resync.start_resync();
        self.resync_interval.map(tiphys_core::process::backoff::jittered)
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(&*self.outbound)
    }

    fn lane(&self, event: &Event) -> String {
        match &event.payload {
            Payload::Object(object) => format!("{}/{}/{}", event.target, object.namespace(), object.name()),
            _ => String::new(),
        }
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            if let Some(kind) = Kind::from_target(&event.target)
                && let Some(newest) = event.extensions.get(newest_change(kind))
                && let Ok(newest) = newest.parse()
            {
                // Not the maximum: the control plane may have been restored from an older state.
                self.outbound.principal.newest_changes.lock().insert(kind, newest);
            }
            let outcome = self.dispatch(&event).await;
            if let Outcome::Refused(reason) = &outcome
                && KeyRemoval::parse(reason).is_none()
                && let Some((kind, here)) = self.local_object(&event)
            {
                self.event_recorder.record_refusal(kind, &here, reason);
            }
            outcome
        })
    }
}
