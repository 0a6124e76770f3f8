//! Answers questions about copies: searches for their originals, gets a [verdict](super::verdict), and acts on it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kube::api::ListParams;
use kube::core::Request;
use serde_json::Value;
use tiphys_admin::held_deletion::Reason;
use tiphys_core::process::clock;
use tiphys_kube::client::is_not_found;
use tiphys_kube::kinds;
use tiphys_kube::lists::{Identity, list_fields};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, SourceUid};
use tiphys_rules::sync::closed_project;
use tiphys_rules::sync::resync::tree::Leaf;

use super::DeletionController;
use super::config_maps::LoggedProblems;
use super::delivery::stand_in;
use super::observations::QuestionedCopy;
use super::verdict::{self, CopyVerdict, OriginalState, Search};
use crate::routing::Rule;
use crate::sync::deletion::ledger::rules::{Cause, CopyId, DeletionRequest, Question};
use crate::sync::outbound::{SendAs, put};
use crate::sync::status::destinations::SecretGap;

/// UIDs that were listed from the API server, to check whether originals that the informers lack are really gone.
#[derive(Default)]
struct ListedUids {
    /// The originals of the required kinds, listed without the label selector. Empty if no selector is set.
    without_selector: BTreeSet<SourceUid>,
    /// The originals of each optional kind that could be listed.
    optional: BTreeMap<Kind, BTreeSet<SourceUid>>,
}

impl DeletionController {
    /// Decides for a batch of copies whether each is deleted, held or sent again, and acts on that. If the informers lack
    /// an original, the record of deletions and the API server are consulted first.
    ///
    /// # Errors
    /// If the API server fails. The caller then repeats all questions: answering twice does no harm.
    pub(super) async fn answer_questions(
        &self,
        questions: &BTreeMap<CopyId, Question>,
        warned: &mut LoggedProblems,
    ) -> Result<(), kube::Error> {
        let kinds: BTreeSet<Kind> = questions.keys().map(|(_, key)| key.kind).collect();
        let present = self.originals_by_uid(&kinds);
        let mut listed = ListedUids::default();
        if questions.values().any(|question| !present.contains_key(&question.uid)) {
            // Other principals may have seen the missing originals.
            self.store.exchange_record(warned).await?;
            listed = self.list_from_api_server(&kinds, warned).await?;
        }

        // Originals may have changed during those requests, and no further question would come about them.
        let originals = self.originals_by_uid(&kinds);
        // The reverse order has Applications first, so that the projects and repositories of held ones are held too.
        for (copy, question) in questions.iter().rev() {
            self.answer_question(copy, question, originals.get(&question.uid), &listed);
        }
        Ok(())
    }

    /// Decides about one copy, and acts on that. `original` is the object with the UID that the copy names, if the informer
    /// has it. If the agent has not connected since this process started, at most a deletion is requested, or a hold ends.
    fn answer_question(
        &self,
        copy: &CopyId,
        question: &Question,
        original: Option<&Arc<Object>>,
        listed: &ListedUids,
    ) {
        let (agent_name, key) = copy;
        let application = if key.kind == Kind::Application { original } else { None };
        match application.and_then(|application| self.destinations.secret_gap(application)) {
            // A request would be recorded, and the deletion would then outlast the return of the cluster Secret.
            Some(SecretGap::Ends(_)) => return,
            Some(SecretGap::InDoubt) => {
                self.ledger.with(|state| state.rules.hold(&question.uid, Reason::Unrecorded));
            }
            Some(SecretGap::Waits(_)) | None => {}
        }
        let state = match original {
            Some(original) if original.is_deleting() => OriginalState::Deleting,
            Some(_) => OriginalState::Live,
            None => OriginalState::of_missing(key.kind, self.search(key.kind, &question.uid, listed)),
        };

        if let Some(agent) = self.inventory.agents().get(agent_name) {
            let questioned = QuestionedCopy { deletions: self, agent: &agent, key, question, original };
            questioned.act(verdict::judge(key.kind, state, &questioned));
        } else if let Some(cause) = verdict::judge_without_agent(key.kind, state) {
            let budget = self.budget(key.kind, cause, original, question);
            let deletion =
                DeletionRequest { copy: copy.clone(), uid: question.uid.clone(), cause, budget, leaf: None };
            self.ledger.with(|state| state.rules.request(deletion, clock::now()));
        } else {
            self.release_if_restored(copy);
        }
    }

    /// Ends the held deletion of a copy whose agent has not connected since this process started, if the original is back, and
    /// belongs to that agent or is ignored. Its first resync may find no difference, so nothing else would end the hold.
    pub(super) fn release_if_restored(&self, copy: &CopyId) {
        let (agent, key) = copy;
        // Only the agent can tell whether it gets an optional kind.
        if key.kind.is_optional() {
            return;
        }
        let Some(original) = self.inventory.store(key.kind).get(key) else { return };
        let belongs = self.inventory.original_belonging_to(agent, key).is_some();
        let is_ignored = self.inventory.missing_rule(key.kind, &original, agent) == Some(Rule::NotIgnored);
        if (belongs || is_ignored) && !original.is_deleting() {
            self.ledger.with(|state| state.rules.release_decided(copy, &original.origin_uid()));
        }
    }

    /// Collects the evidence about an original that the informer lacks: whether it exists unparsed or without the selected
    /// labels, whether a list has shown it absent, and whether the record knows its UID. It makes no request.
    fn search(&self, kind: Kind, uid: &SourceUid, listed: &ListedUids) -> Search {
        Search {
            is_unreadable: self.inventory.store(kind).has_unreadable(uid),
            is_absence_verified: listed.optional.get(&kind).is_some_and(|uids| !uids.contains(uid)),
            is_unselected: listed.without_selector.contains(uid),
            is_recorded: self.ledger.knows(uid),
        }
    }

    /// Lists the UIDs of those `kinds` whose informers may lack originals that exist: the required kinds if
    /// `--label-selector` is set, and the optional ones. An optional kind that cannot be listed is left out with a warning.
    async fn list_from_api_server(
        &self,
        kinds: &BTreeSet<Kind>,
        warned: &mut LoggedProblems,
    ) -> Result<ListedUids, kube::Error> {
        let mut listed = ListedUids::default();
        if self.is_selective {
            for kind in kinds.iter().filter(|kind| !kind.is_optional()) {
                listed.without_selector.extend(self.list_uids(*kind).await?);
            }
        }
        // Agents do not wait until this principal has read an optional kind, so its store may be unread or behind.
        for &kind in kinds {
            if !kind.is_optional() || !self.inventory.stores().is_known(kind) {
                continue;
            }
            match self.list_uids(kind).await {
                Ok(uids) => {
                    listed.optional.insert(kind, uids);
                }
                // The questions about this kind are skipped. Later comparisons ask them again.
                Err(error) => {
                    warned.warn_once(&error, "fleet maps cannot be listed, so their copies are not deleted");
                }
            }
        }
        Ok(listed)
    }

    /// Returns the UIDs of all originals of a kind on the API server, regardless of `--label-selector`.
    async fn list_uids(&self, kind: Kind) -> Result<BTreeSet<SourceUid>, kube::Error> {
        let namespace = (!kind.info().is_in_all_namespaces)
            .then_some(kind.namespace(&self.inventory.mapping().namespace));
        let (label_selector, field_selector) = kinds::selectors(kind, None);
        let selection = ListParams { label_selector, field_selector, ..ListParams::default() };
        let api = kinds::api(&self.store.client, kind, namespace);
        let all: Vec<Identity> = match list_fields(&api, selection, Request::list_metadata).await {
            Ok((all, _)) => all,
            // The CRD was deleted, with all its resources.
            Err(error) if is_not_found(&error) => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(all.into_iter().filter_map(|object| object.metadata.uid).map(SourceUid).collect())
    }

    /// Returns the originals of these kinds that the informers have. Copies from autonomous agents are left out.
    fn originals_by_uid(&self, kinds: &BTreeSet<Kind>) -> HashMap<SourceUid, Arc<Object>> {
        let mut originals = HashMap::new();
        for &kind in kinds {
            for object in self.inventory.store(kind).all() {
                if !self.inventory.is_autonomous_copy(kind, &object) {
                    let original = self.inventory.as_restricted(kind, &object);
                    originals.insert(original.origin_uid(), original);
                }
            }
        }
        originals
    }
}

impl QuestionedCopy<'_> {
    /// Carries out the verdict about this copy.
    fn act(&self, verdict: CopyVerdict) {
        let Self { deletions, agent, key, question, original } = *self;
        match (verdict, original) {
            (CopyVerdict::Skip, _) => {}
            (CopyVerdict::Hold(reason), _) => self.hold(reason, question.leaf.clone()),
            (CopyVerdict::Defer, _) => self.defer(),
            (CopyVerdict::Delete(cause), _) => self.request_deletion(cause),
            (CopyVerdict::DeleteStripped(cause), _) => {
                tracing::debug!(%key, uid = %question.uid, "the agent's copy has no finalizers any more");
                self.request_deletion(cause);
            }
            (CopyVerdict::CountKeys(cause), _) => {
                let deletion = self.uncounted_deletion(cause);
                let is_held = deletions.ledger.with(|state| state.rules.join_held(&deletion, clock::now()));
                if !is_held {
                    deletions.carry_out(deletion);
                }
            }
            (CopyVerdict::CloseDeletedProject, _) => {
                let mut project = stand_in(key, question.uid.clone());
                project.set_field("spec", Some(closed_project::deleted()));
                self.hold_closed(project);
            }

            (CopyVerdict::Send, Some(original)) => {
                deletions.outbound.send(agent, key.kind, original, SendAs::Update);
            }
            (CopyVerdict::HoldMisrouted, Some(original)) => {
                deletions.destinations.report_kept(agent, key, original);
                self.hold(Reason::NotServed, question.leaf.clone());
            }
            (CopyVerdict::CloseExcludingProject, Some(original)) => {
                self.hold_closed(without_destinations(original));
            }
            (CopyVerdict::StripFinalizers, Some(original)) => {
                self.send_without_finalizers(original);
                self.defer();
            }
            // These verdicts are given only if the informer has the original.
            (
                CopyVerdict::Send
                | CopyVerdict::HoldMisrouted
                | CopyVerdict::CloseExcludingProject
                | CopyVerdict::StripFinalizers,
                None,
            ) => {}
        }
    }

    fn id(&self) -> CopyId {
        (self.agent.name.clone(), self.key.clone())
    }

    /// Lists the copy as held. Resyncs count it as correct while it matches `leaf`, its entry in the agent's hash tree.
    fn hold(&self, reason: Reason, leaf: Option<Leaf>) {
        let uid = self.question.uid.clone();
        self.deletions.ledger.with(|state| state.rules.held.add(self.id(), uid, leaf, reason, clock::now()));
    }

    /// Holds the copy of an AppProject, and sends `project`, a form of it with which Argo CD deploys nothing, unless the
    /// agent has reported that form already.
    fn hold_closed(&self, project: Object) {
        let inventory = &self.deletions.inventory;
        let kind = self.key.kind;
        let closed = inventory.leaf(kind, &project, inventory.spec_digest(self.agent, kind, &project));
        if self.question.leaf.as_ref() != Some(&closed) {
            put(self.agent, kind, &Arc::new(project), SendAs::Update);
        }
        self.hold(Reason::InUse, Some(closed));
    }

    /// Puts the question aside until an agent acknowledges an event or an Application changes.
    fn defer(&self) {
        self.deletions.ledger.with(|state| state.rules.defer(self.id(), self.question.clone()));
    }

    fn request_deletion(&self, cause: Cause) {
        let budget = self.deletions.budget(self.key.kind, cause, self.original, self.question);
        let deletion = DeletionRequest { budget, ..self.uncounted_deletion(cause) };
        self.deletions.ledger.with(|state| state.rules.request(deletion, clock::now()));
    }

    /// Returns the request to delete this copy, without a limit that it counts towards.
    fn uncounted_deletion(&self, cause: Cause) -> DeletionRequest {
        let Question { uid, leaf, .. } = self.question;
        DeletionRequest { copy: self.id(), uid: uid.clone(), cause, budget: None, leaf: leaf.clone() }
    }

    /// Sends the original without finalizers, under the copy's key, and remembers that.
    fn send_without_finalizers(&self, original: &Object) {
        let stripped = (self.agent.name.clone(), self.question.uid.clone());
        self.deletions.ledger.with(|state| state.stripped.insert(stripped));

        let mut last = original.clone();
        last.metadata.finalizers = None;
        last.metadata.namespace = Some(self.key.namespace.clone());
        put(self.agent, self.key.kind, &Arc::new(last), SendAs::Update);
    }
}

/// Returns an AppProject in a form with which Argo CD deploys nothing.
fn without_destinations(project: &Object) -> Object {
    let mut closed = project.clone();
    if let Some(Value::Object(spec)) = closed.data.get_mut("spec") {
        spec.insert("destinations".to_owned(), Value::Array(Vec::new()));
        // Destinations do not protect resources that are in no namespace, such as namespaces themselves.
        spec.remove("clusterResourceWhitelist");
    }
    closed
}
