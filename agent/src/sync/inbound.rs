//! Handles events from the principal.

pub(super) mod watermark;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::json;
use tiphys_core::process::retry::retry_as_asked;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{annotation, field};
use tiphys_model::event::{Payload, newest_change};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Counted;
use tiphys_model::{Event, EventKind, Kind, Mode, Object, ResourceKey, SourceUid, Target};
use tiphys_rules::sync::key_removal::KeyRemoval;
use tiphys_rules::sync::mirror::{Deletion, Desired, Mirror};
use tiphys_rules::sync::operations::derive_id;
use tiphys_rules::sync::ownership::{self, Decision};
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_rules::sync::resync::exchange::{Query, Report};
use tiphys_rules::sync::{annotations, closed_project, finalizers, rollout_mark};
use tiphys_sync::backend::Error;
use tiphys_sync::reconciler::{Cause, WRITE_TIMEOUT};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Renderer, SYNC_TARGETS, Topic};

use self::watermark::Watermark;
use crate::sync::SyncTopic;
use crate::sync::spec::to_local::to_local;

impl SyncTopic {
    /// Passes an event to its handler. Operations and hash-tree resyncs work alike in both modes. All other events depend on
    /// which side owns their kind.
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
                let agent_mode = self.outbound.principal.mode();
                let mode = match Kind::from_target(&event.target) {
                    Some(kind) => kind.mode_at(agent_mode),
                    None => agent_mode,
                };
                match mode {
                    Mode::Managed => self.handle_managed(event).await,
                    Mode::Autonomous => self.handle_autonomous(event).await,
                }
            }
        }
    }

    /// Returns the local resource with the name that an event is about, even if it has another UID. Returns `None` if the event
    /// carries no resource, its namespace is not allowed, or the informer has none of that name.
    fn local_object(&self, event: &Event) -> Option<(Kind, Arc<Object>)> {
        let kind = Kind::from_target(&event.target)?;
        let Payload::Object(object) = &event.payload else { return None };
        let key = self.key(kind, object).ok()?;
        Some((kind, self.outbound.reconciler.stores.of(kind).get(&key)?))
    }

    /// Returns the local key for a resource of the control plane. Returns a refusal if it has no name, or for an Application in a
    /// namespace that is neither the agent's own nor among `--allowed-namespaces`.
    pub(super) fn key(&self, kind: Kind, object: &Object) -> Result<ResourceKey, Outcome> {
        self.outbound
            .principal
            .namespaces()
            .key(kind, object.namespace(), object.name())
            .map_err(|error| Outcome::Refused(error.to_string()))
    }

    /// Handles an event about a kind that the control plane owns: writes or deletes the copy, or answers a request for a resync.
    /// An event about a ConfigMap with the catalog's keys must pass `admit_fleet_map` first.
    async fn handle_managed(&self, event: &Event) -> Outcome {
        if let (Some(kind), Payload::Object(object)) = (Kind::from_target(&event.target), &event.payload)
            && kind.info().counted == Counted::Keys
            && let ControlFlow::Break(outcome) = self.admit_fleet_map(kind, event, object).await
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
                let deletion = Deletion {
                    released: released.is_some(),
                    is_elsewhere: released == Some(annotation::ELSEWHERE),
                    ..Deletion::keeping_workload(object.origin_uid())
                };
                let accept = |mirror: &mut Mirror, key, deletion| mirror.accept_deletion(&key, deletion);
                self.accept_deletion(kind, object, deletion, &BTreeMap::new(), accept).await
            }
            _ => self.handle_list_resync(event),
        }
    }

    /// Handles the resync messages of an argocd-agent principal, which compares resources one by one. Refuses all other events.
    fn handle_list_resync(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::RequestResourceResync, _) => {
                self.resync.request_resync();
                Outcome::Done
            }
            (Target::ResourceResync, EventKind::ResponseSyncedResource, Payload::SyncedResource(named)) => {
                if let Some(kind) = Kind::parse(&named.kind)
                    && let Ok(key) =
                        self.outbound.principal.namespaces().key(kind, &named.namespace, &named.name)
                {
                    let copy = self.outbound.reconciler.stores.of(kind).get(&key);
                    self.resync.request_update(&key, copy.as_deref());
                }
                Outcome::Done
            }
            (target, kind, _) => {
                Outcome::Refused(format!("a managed agent does not accept {kind} for {target}"))
            }
        }
    }

    /// Handles a new or changed original: checks that this cluster may have it, and writes its copy. An Application that is being
    /// deleted starts the deletion of its copy instead. For an argocd-agent principal, it also starts the Application's
    /// operation.
    ///
    /// `principal_uid` identifies the control plane that has sent the event, if it says so.
    async fn accept_resource(&self, kind: Kind, incoming: &Object, principal_uid: Option<&str>) -> Outcome {
        if let Some(reason) = self.mapping_mismatch(kind, incoming) {
            return Outcome::Refused(reason);
        }
        let key = match self.key(kind, incoming) {
            Ok(key) => key,
            Err(outcome) if incoming.is_deleting() => return self.confirm_absence(incoming, outcome).await,
            Err(outcome) => {
                // Without a copy, no status would tell the control plane.
                if let Outcome::Refused(reason) = &outcome {
                    self.outbound.report_failure(&incoming.key(kind), reason);
                }
                return outcome;
            }
        };
        if kind == Kind::Application && self.candidate.holds_back(&key) {
            return Outcome::Retry("this cluster has not been handed over yet".to_owned());
        }
        let agent = self.outbound.principal.agent_name();
        let local = Arc::new(self.desired_copy(&key, incoming, principal_uid, agent.as_deref()));

        let outdated = self.outdated_by_rollout(&key, incoming, principal_uid);
        if kind == Kind::Application && incoming.is_deleting() {
            let deletion = Deletion {
                cascade: finalizers::cascade(incoming),
                spec: if outdated.is_none() { local.field("spec").cloned() } else { None },
                skip_reconcile: local.annotation(annotation::SKIP_RECONCILE).map(str::to_owned),
                approved: ownership::is_deletion_approved(incoming),
                principal: principal_uid.filter(|uid| !uid.is_empty()).map(str::to_owned),
                began: self.deletion_start(&key, incoming),
                ..Deletion::keeping_workload(incoming.origin_uid())
            };
            // This is the newest original of this name, so copies of earlier ones must go, too.
            let accept = |mirror: &mut Mirror, key, deletion| mirror.accept(key, Desired::Absent(deletion));
            return self
                .accept_deletion(kind, incoming, deletion, &annotations::requests(incoming), accept)
                .await;
        }
        if let Some(reason) = outdated {
            // The principal learns from the status which spec the cluster has.
            self.outbound.send_status(&key, None);
            return Outcome::Refused(reason);
        }

        let existing = self.outbound.reconciler.stores.of(kind).get(&key);
        if let Err(outcome) = self.check_owner(&key, existing.as_deref(), incoming, &local) {
            return outcome;
        }
        if let Err(outcome) = self.check_agent(kind, existing.as_deref(), agent.as_deref()) {
            return outcome;
        }
        let outcome = self.write_copy(&key, existing, incoming, local).await;

        // If the agent was disconnected when a user asked for an operation, an argocd-agent principal sends no event for it,
        // only the Application's field.
        if outcome == Outcome::Done
            && kind == Kind::Application
            && !self.outbound.principal.is_tiphys_principal()
            && let Some(request) = derive_id(incoming)
        {
            return self.start_operation(incoming, Some(&request), principal_uid).await;
        }
        outcome
    }

    /// Builds the copy that this cluster should have of the original `incoming`. `agent` is this agent's name, if it is known.
    fn desired_copy(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        principal_uid: Option<&str>,
        agent: Option<&str>,
    ) -> Object {
        let namespaces = self.outbound.principal.namespaces();
        let remapped = key.kind == Kind::Application && namespaces.is_remapped(incoming.namespace());
        let settings = self.outbound.settings();
        let mut local =
            to_local(key.kind, incoming, &key.namespace, (principal_uid, agent), remapped, &settings);
        if self.outbound.principal.has(Feature::Candidate) {
            local.status.clone_from(&incoming.status);
        } else {
            copy_history(incoming, &mut local);
        }
        self.outbound.reconciler.rules.preserved.record_copied(&mut local);
        if key.kind == Kind::AppProject && closed_project::is_closed(&local) {
            self.keep_permissions(key, &mut local);
        }
        local
    }

    /// Refuses an original if the cluster has an object of its own with this name, which must not be overwritten.
    ///
    /// If a policy protects that object, `local` is still recorded as the desired state, and is written once that is allowed.
    fn check_owner(
        &self,
        key: &ResourceKey,
        existing: Option<&Object>,
        incoming: &Object,
        local: &Arc<Object>,
    ) -> Result<(), Outcome> {
        let reconciler = &self.outbound.reconciler;
        if key.kind.merged_entries().is_none()
            && let Some(existing) = existing
            && existing.source_uid().is_none()
            && existing.uid() == incoming.origin_uid().0
        {
            return Err(Outcome::Refused(
                "the control plane has a copy of this, which this cluster owns: start the agent with --agent-mode autonomous"
                    .to_owned(),
            ));
        }

        let reason = if ownership::keeps_own_project(existing, local) {
            "it excludes this cluster or was deleted, so the cluster's own AppProject of this name counts"
                .to_owned()
        } else if ownership::refuses_adoption(key.kind, existing, reconciler.policy(key.kind)) {
            format!(
                "an object of this name is there already, and its adoption policy is never: delete it there, or allow \
                 its adoption with the annotation {}: always",
                annotation::ADOPTION_POLICY
            )
        } else {
            return Ok(());
        };
        // With this record, resyncs find no difference while the copy cannot be written.
        reconciler.mirror.lock().accept(key.clone(), Desired::Present(Arc::clone(local)));
        // The reconciler gives the cluster its own AppProject back.
        reconciler.mark(key.clone(), Cause::Unwritten);
        self.outbound.report_failure(key, &reason);
        Err(Outcome::Refused(reason))
    }

    /// Refuses an Application from an argocd-agent principal if its existing copy was made for another agent than `agent`.
    ///
    /// A Tiphys principal checks this before it accepts the agent. Projects and repositories may belong to several agents.
    fn check_agent(&self, kind: Kind, existing: Option<&Object>, agent: Option<&str>) -> Result<(), Outcome> {
        let principal = &self.outbound.principal;
        if kind == Kind::Application
            && let Some(other) = existing.and_then(|copy| copy.annotation(annotation::AGENT))
            && let Some(agent) = agent
            && other != agent
            && !principal.is_tiphys_principal()
        {
            if !principal.knows_peer_features() {
                return Err(Outcome::Retry("the principal has not announced its features yet".to_owned()));
            }
            return Err(Outcome::Refused(format!(
                "the copy here belongs to agent {other}, but this agent connects as {agent}: use the certificate of {other}, or remove \
                 the annotation {} if the agent was renamed",
                annotation::AGENT
            )));
        }
        Ok(())
    }

    /// Writes the copy `local`, together with the user's requests on `incoming`, such as a refresh. A state that the API server
    /// has refused before is not tried again here, unless it comes with a request. `existing` is the object before the write.
    async fn write_copy(
        &self,
        key: &ResourceKey,
        existing: Option<Arc<Object>>,
        incoming: &Object,
        local: Arc<Object>,
    ) -> Outcome {
        let reconciler = &self.outbound.reconciler;
        let source_uid = local.source_uid();
        let requests = annotations::requests(incoming);
        if requests.is_empty()
            && let Some(refusal) = reconciler.refused_before(key, &local)
        {
            if refusal.is_lasting() {
                self.outbound.report_failure(key, &refusal.reason);
            }
            return Outcome::Refused(refusal.reason);
        }

        let was_refused = reconciler.mirror.lock().refusal(key).is_some();
        let accept = |mirror: &mut Mirror| mirror.accept(key.clone(), Desired::Present(local));
        let watermark = Watermark::default();
        let written = self.write(key, accept, &requests, &watermark).await;
        if written.is_ok()
            && !requests.is_empty()
            && let Err(outcome) = watermark.wait(reconciler.stores.of(key.kind), key).await
        {
            return outcome;
        }

        if key.kind == Kind::AppProject
            && let Some(existing) = &existing
        {
            self.late.check_project(key, existing);
        }
        self.outbound.report_missing_copy(key);
        let outcome = self.outcome_of_write(key, written);
        // The control plane needs the status if it still shows the refusal, or if the copy has got a new original.
        if was_refused || existing.is_some_and(|existing| existing.source_uid() != source_uid) {
            self.outbound.send_status(key, source_uid.as_ref());
        }
        outcome
    }

    /// Converts the result of writing a copy into the answer to the principal. An AppProject that was written, but allows less
    /// here than its original, is answered with a refusal, too.
    fn outcome_of_write(&self, key: &ResourceKey, written: Result<(), Error>) -> Outcome {
        match written {
            Ok(()) => match self.outbound.reconciler.mirror.lock().alteration(key) {
                // The principal learns that an AppProject allows less on this cluster than its original.
                Some(alteration) if alteration.is_narrowed => Outcome::Refused(alteration.message()),
                _ => Outcome::Done,
            },
            Err(error) if error.is_unavailable() => Outcome::Retry(error.to_string()),
            // After a refusal, the principal may send a newer state at once. This one is tried again in the background.
            Err(error) => Outcome::Refused(error.to_string()),
        }
    }

    /// Returns the reason for refusing `incoming` if a rollout has given the Application's copy a newer spec. Returns `None` if
    /// the spec may be applied, which is always so without a copy.
    fn outdated_by_rollout(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        principal_uid: Option<&str>,
    ) -> Option<String> {
        let reconciler = &self.outbound.reconciler;
        let copy = reconciler.stores.applications().get(key).filter(|copy| !copy.is_deleting())?;
        let reason = rollout_mark::refusal(&copy, incoming, principal_uid)?;
        // The store may still have a copy that this agent has deleted.
        let is_deleted = reconciler.mirror.lock().has_tombstone(&copy.origin_uid());
        if is_deleted { None } else { Some(reason) }
    }

    /// Returns when the deletion of the Application `incoming` began, which extends it to any copy of this name from before that
    /// time. Returns `None` if the copy here belongs to another agent, or follows an original that has replaced `incoming`.
    fn deletion_start(&self, key: &ResourceKey, incoming: &Object) -> Option<Timestamp> {
        let reconciler = &self.outbound.reconciler;
        let own_name = self.outbound.principal.agent_name();
        let copy = reconciler.stores.applications().get(key);
        let made_for = copy.as_ref().and_then(|copy| copy.annotation(annotation::AGENT));
        let is_of_other_agent = made_for.is_some() && made_for != own_name.as_deref();

        let mirror = reconciler.mirror.lock();
        let is_replaced = matches!(mirror.get(key), Some(Desired::Present(_)))
            && mirror.has_tombstone(&incoming.origin_uid());
        if is_of_other_agent || is_replaced {
            return None;
        }
        incoming.metadata.deletion_timestamp.as_ref().map(|time| time.0)
    }

    /// Gives a `closed` AppProject, which allows no source repositories, the rest of its present copy's spec without sync
    /// windows. It then allows no syncs, but Argo CD can delete exactly the resources that it could delete before.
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

    /// Deletes a copy, and reports it as absent if it is gone. `accept` records the deletion in the mirror. A namespace that is
    /// not allowed is refused. Any other failure asks the principal to retry, because only a written deletion may be
    /// acknowledged. A copy whose deletion is under way gets the user's `requests`, such as a refresh.
    pub(super) async fn accept_deletion(
        &self,
        kind: Kind,
        incoming: &Object,
        deletion: Deletion,
        requests: &BTreeMap<&str, &str>,
        accept: impl FnOnce(&mut Mirror, ResourceKey, Deletion),
    ) -> Outcome {
        let key = match self.key(kind, incoming) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let source_uid = deletion.uid.clone();
        let accept = |mirror: &mut Mirror| accept(mirror, key.clone(), deletion);
        let watermark = Watermark::default();
        if let Err(error) = self.write(&key, accept, requests, &watermark).await {
            return Outcome::Retry(error.to_string());
        }
        if !requests.is_empty()
            && let Err(outcome) = watermark.wait(self.outbound.reconciler.stores.of(kind), &key).await
        {
            return outcome;
        }
        match self.report_if_absent(&key, source_uid).await {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Retry(error.to_string()),
        }
    }

    /// Asks the API server for the copy of the original `uid`, and tells the principal if it has none.
    async fn report_if_absent(&self, key: &ResourceKey, uid: SourceUid) -> Result<(), Error> {
        let reconciler = &self.outbound.reconciler;
        if !retry_as_asked(WRITE_TIMEOUT, Error::retry_after, || reconciler.has_copy(key, &uid)).await? {
            self.outbound.report_absent(key, uid);
        }
        Ok(())
    }

    /// Handles the deletion of an Application in a namespace that `--allowed-namespaces` does not include. If the cluster has no
    /// copy, it reports that, so that the deletion can finish at the control plane. Otherwise, or if it cannot tell, it returns
    /// `refused`.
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

    /// Returns a reason for a refusal if the principal maps Applications by destination, and this agent does not.
    ///
    /// A Tiphys principal refuses such an agent, but argocd-agent does not. The mismatch shows in the Application's namespace,
    /// which has the agent's name under the default mapping.
    fn mapping_mismatch(&self, kind: Kind, incoming: &Object) -> Option<String> {
        let principal = &self.outbound.principal;
        let agent = principal.agent_name().filter(|name| !name.is_empty())?;
        if kind != Kind::Application || principal.namespaces().are_kept() {
            return None;
        }
        let namespace = incoming.namespace();
        if namespace.is_empty() || namespace == &*agent {
            return None;
        }
        Some(format!(
            "it is in namespace {namespace} at the control plane, so the principal maps by destination: start this agent with \
             --destination-based-mapping, too"
        ))
    }

    /// Records a desired state in the mirror by calling `accept`, and writes it to the cluster. A lasting refusal is reported, and
    /// so is a local deletion that the write reverts.
    ///
    /// `requests` are a user's annotations for Argo CD, such as a refresh, which are added to the copy. `watermark` receives the
    /// resource version that has them.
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
        let mut has_had_copy = false;
        let accept = |mirror: &mut Mirror| {
            accept(mirror);
            has_had_copy = mirror.has_had_copy(key);
        };
        let done = reconciler.accept(key, accept, decide).await;
        if has_had_copy && let Ok(created @ WriteResult::Created(copy)) = &done {
            self.copies.report_write(key, &Cause::Deleted(copy.origin_uid()), created);
        }
        let refusal = reconciler.mirror.lock().refusal(key).filter(|refusal| refusal.is_lasting()).cloned();
        if let (Err(_), Some(refusal)) = (&done, refusal) {
            self.outbound.report_failure(key, &refusal.reason);
        }
        done.map(|done| watermark.written(&done))
    }
}

/// Gives `local` a status with only the sync history of `incoming`. It is written only into a new copy, because the cluster owns
/// the status.
fn copy_history(incoming: &Object, local: &mut Object) {
    if let Some(history) = incoming.at(&["status", field::HISTORY]) {
        local.set_field("status", Some(json!({ field::HISTORY: history })));
    }
}

/// Converts a failed write into the answer to the principal, which repeats the event if the error is transient.
pub(super) fn failed(error: &Error) -> Outcome {
    if error.is_transient() { Outcome::Retry(error.to_string()) } else { Outcome::Refused(error.to_string()) }
}

impl Topic for SyncTopic {
    fn targets(&self) -> &'static [Target] {
        &SYNC_TARGETS
    }

    /// Stores the principal's features, starts a resync that suits them, and returns the time until the next one, if the session
    /// needs one. An autonomous agent also begins to restore resources that were overwritten while it ran in managed mode.
    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.outbound.principal.set_peer_features(peer);
        if self.outbound.principal.mode() == Mode::Autonomous {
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
        let mut interval = self.resync_interval?;
        if peer.has(Feature::RareResyncs) {
            interval = interval.max(self.outbound.principal.liveness().min_resync_interval());
        }
        Some(tiphys_core::process::backoff::jittered(interval))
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

    /// Notes how far the principal's changes have arrived, and handles the event. A refusal is also recorded as a Kubernetes Event
    /// on the local object, unless it only asks the principal to allow a removal of fleet-wide keys.
    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            if let Some(kind) = Kind::from_target(&event.target)
                && let Some(newest) = event.extensions.get(newest_change(kind))
                && let Ok(newest) = newest.parse()
            {
                // A lower number replaces a higher one, because the control plane may have been restored from an older state.
                self.describer.set_newest_change(kind, newest);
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
