//! Decides whether an agent keeps, deletes or gets a copy.

use std::num::ParseIntError;
use std::sync::Arc;

use serde_json::Value;
use tiphys_admin::held_deletion::Reason;
use tiphys_core::model::argocd::{DEFAULT_PROJECT, annotation, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_kube::kinds::api_resource;
use tiphys_sync::protocol::resync::tree::Leaf;
use tiphys_sync::protocol::{closed_project, finalizers};
use tiphys_sync::session::features::Feature;

use super::Deletions;
use crate::agents::{Agent, Agents};
use crate::routing::mapping::{Rule, project_of_repository};
use crate::routing::used_urls;
use crate::sync::outbound::put;
use crate::sync::removals::rules::{Budget, Cause, Place, Question, Removal};

pub(super) enum Blocker {
    /// An acknowledgement, or a change of an Application, will remove it.
    Temporary,
    /// The agent's release would delete the workload too.
    OldAgent,
}

pub(super) enum CopyDecision {
    /// The agent must have the copy: send the original's current state.
    Send(Arc<Object>),
    Delete(Cause),
    Keep(Reason),
    /// Applications use the AppProject, but it was deleted or does not allow their cluster. The agent gets one with which
    /// Argo CD deploys nothing.
    SendClosed(Arc<Object>),
}

pub(super) fn place(agents: &Agents, agent: &AgentName) -> Place {
    match agents.get(agent) {
        None => Place::Unknown,
        Some(agent) if agent.is_elsewhere() => Place::Elsewhere,
        Some(agent) => Place::Here { is_autonomous: agent.mode == Mode::Autonomous },
    }
}

impl Deletions {
    /// Only deletions that destroy a workload or credentials count towards a limit.
    pub(super) fn budget(
        &self,
        kind: Kind,
        cause: Cause,
        original: Option<&Arc<Object>>,
        question: &Question,
    ) -> Option<Budget> {
        let project = match (kind, cause) {
            (Kind::Application, Cause::OriginalDeleting) => {
                project_of(original.filter(|it| !finalizers::cascade(it).is_empty())?)
            }
            // Those that were deleted while no principal ran count together.
            (Kind::Repository, Cause::OriginalDeleted) => question.project.as_deref().unwrap_or_default(),
            // The original exists, or all that it has deployed stays.
            (Kind::Application | Kind::Repository, _) => return None,
            (
                Kind::AppProject
                | Kind::GpgKey
                | Kind::FleetKeys
                | Kind::KnownHosts
                | Kind::TlsCerts
                | Kind::Settings,
                _,
            ) => return None,
        };
        let own = match self.inventory.stored_project(project) {
            Some(project) => own_limit(&project).and_then(Result::ok),
            None => self.former_limits.lock().get(project).map(|(limit, _)| *limit),
        };
        Budget::new(project, own, self.removals.state.lock().rules.limit)
    }

    /// Decides about the copy that an agent has under `key`, whose original exists. `reported` is the copy as the agent
    /// reported it.
    pub(super) fn decide_about_copy(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        original: &Arc<Object>,
        reported: Option<&Leaf>,
    ) -> CopyDecision {
        let kind = key.kind;
        let is_moved = original.key(kind) != *key;
        // Somebody has made another resource of the copy's manifest.
        if original.name() != key.name {
            return CopyDecision::Keep(Reason::UnknownOriginal);
        }
        // An older agent does not report how it maps Applications, so this may be its only copy.
        if is_moved && !agent.has(Feature::OriginalFinalizers) {
            return CopyDecision::Keep(Reason::NotServed);
        }
        if self.inventory.concerns(kind, original, &agent.name) {
            return if is_moved {
                CopyDecision::Delete(Cause::Moved)
            } else if kind == Kind::Application && original.is_deleting() {
                CopyDecision::Delete(Cause::OriginalDeleting)
            } else {
                CopyDecision::Send(Arc::clone(original))
            };
        }
        match self.inventory.missing_rule(kind, original, &agent.name) {
            Some(Rule::GitAccess) => CopyDecision::Delete(Cause::Released),
            Some(Rule::NotIgnored) => CopyDecision::Keep(Reason::Ignored),
            Some(Rule::HasKeys) => CopyDecision::Keep(Reason::Empty),
            Some(Rule::Original | Rule::Served) | None => CopyDecision::Keep(Reason::NotServed),
            // Without destination-based mapping, an Application cannot move to another agent.
            Some(Rule::NamesAgent)
                if !self.inventory.mapping.by_destination && original.namespace() != agent.name.as_str() =>
            {
                CopyDecision::Keep(Reason::OtherAgent)
            }
            // Only users move an Application, by naming another cluster. Anything else may be a mistake.
            Some(Rule::NamesAgent) if !self.destinations.is_moved(agent, key, original, reported) => {
                self.destinations.report_kept(agent, key, original);
                CopyDecision::Keep(Reason::NotServed)
            }
            Some(Rule::ProjectOfRepository) if self.inventory.mapping.is_sent_by_url(original) => {
                // Applications that the agent keeps without an original may use it, or specs that a rollout holds.
                let is_held = used_urls::is_for_any(original, self.inventory.holds.urls(&agent.name).iter());
                match !is_held && self.removals.held_originals(&agent.name).is_empty() {
                    true => CopyDecision::Delete(Cause::Released),
                    false => CopyDecision::Keep(Reason::InUse),
                }
            }
            Some(Rule::ProjectOfRepository) => CopyDecision::Keep(Reason::NoProject),
            // Users have changed neither the project nor the repository.
            Some(Rule::Destination | Rule::NotDenied)
                if self.is_excluded_by_secret(kind, original, &agent.name) =>
            {
                CopyDecision::Keep(Reason::NotServed)
            }
            // Argo CD can neither sync nor delete an Application whose project is missing.
            Some(_) if kind == Kind::AppProject && self.inventory.is_needed(original.name(), &agent.name) => {
                let mut project = Object::clone(original);
                if let Some(Value::Object(spec)) = project.data.get_mut("spec") {
                    spec.insert("destinations".to_owned(), Value::Array(Vec::new()));
                    // Destinations do not protect resources that are in no namespace, such as namespaces themselves.
                    spec.remove("clusterResourceWhitelist");
                }
                CopyDecision::SendClosed(Arc::new(project))
            }
            // The cluster Secret that excludes the Applications may also exclude what they need.
            Some(_) if self.is_used_by_held(kind, original, &agent.name) => CopyDecision::Keep(Reason::InUse),
            // Users withdrew it from the agent.
            Some(
                Rule::NamesAgent | Rule::Destination | Rule::NotDenied | Rule::SourceNamespace | Rule::Reader,
            ) => CopyDecision::Delete(Cause::Released),
        }
    }

    /// Decides about the copy that an agent has of an original that was deleted.
    pub(super) fn decide_about_deleted(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        uid: &SourceUid,
    ) -> CopyDecision {
        // A deleted CRD changes no project.
        if !self.is_project_needed(agent, key) || !self.removals.is_allowed(&agent.name, uid) {
            return CopyDecision::Delete(Cause::OriginalDeleted);
        }
        // Argo CD makes `default` again, and the cluster's own Applications use it. Agents of other releases would allow every
        // destination and kind until Argo CD looks at the Applications again.
        if key.name == DEFAULT_PROJECT || !agent.has(Feature::ClosedProjects) {
            return CopyDecision::Keep(Reason::InUse);
        }
        let mut project = Object::new(&key.name, &api_resource(key.kind));
        project.metadata.namespace = Some(key.namespace.clone());
        project.metadata.uid = Some(uid.0.clone());
        project.set_field("spec", Some(closed_project::deleted()));
        CopyDecision::SendClosed(Arc::new(project))
    }

    /// True if Applications of the agent name this deleted AppProject: Argo CD on the cluster cannot finish deleting them
    /// without it. This is not checked if there is a new project with the same name, even one for other agents. The principal
    /// that has the agent prepares the copy.
    pub(super) fn is_project_needed(&self, agent: &Agent, key: &ResourceKey) -> bool {
        key.kind == Kind::AppProject
            && !agent.is_elsewhere()
            && self.inventory.project(&key.name).is_none()
            && self.inventory.is_needed(&key.name, &agent.name)
    }

    pub(super) fn blocker(
        &self,
        agent: &Agent,
        removal: &Removal,
        original: Option<&Arc<Object>>,
        is_seen: bool,
    ) -> Option<Blocker> {
        let key = &removal.copy.1;
        // The principal that has the agent prepares the copy.
        if agent.is_elsewhere() {
            return None;
        }
        match (key.kind, removal.cause) {
            (Kind::Application, Cause::OriginalDeleted | Cause::Released | Cause::Moved)
                if !agent.has(Feature::OriginalFinalizers) =>
            {
                // Such an agent applies the finalizers that it was sent last, so it first gets the original without
                // any.
                let (is_pending, is_unheard_of) =
                    agent.outbox.read(|outbox| (outbox.is_pending(key), outbox.is_unsent_creation(key)));
                if is_unheard_of {
                    return None;
                }
                if is_pending {
                    return Some(Blocker::Temporary);
                }
                match original {
                    Some(original)
                        if !self.removals.with(|state| {
                            state.stripped.insert((agent.name.clone(), removal.uid.clone()))
                        }) =>
                    {
                        tracing::debug!(%key, uid = %original.origin_uid(), "the agent's copy has no finalizers any more");
                        None
                    }
                    Some(original) => {
                        let mut last = (**original).clone();
                        last.metadata.finalizers = None;
                        last.metadata.namespace = Some(key.namespace.clone());
                        put(agent, key.kind, &Arc::new(last), false);
                        Some(Blocker::Temporary)
                    }
                    None => (!is_seen).then_some(Blocker::OldAgent),
                }
            }
            _ => None,
        }
    }

    /// True if the agent had to have the original until a cluster Secret was changed or deleted. False if the AppProject
    /// denies the cluster by a present name, because users wrote that.
    fn is_excluded_by_secret(&self, kind: Kind, original: &Object, agent: &AgentName) -> bool {
        let denies = |project: &Object| {
            !self.inventory.mapping.holds(Rule::NotDenied, Kind::AppProject, project, agent, None)
        };
        let is_denied = match kind {
            Kind::AppProject => denies(original),
            Kind::Repository => {
                let project = project_of_repository(original).and_then(|name| self.inventory.project(&name));
                project.is_some_and(|project| denies(&project))
            }
            Kind::Application
            | Kind::GpgKey
            | Kind::FleetKeys
            | Kind::KnownHosts
            | Kind::TlsCerts
            | Kind::Settings => false,
        };
        if is_denied {
            return false;
        }
        let former = self.removals.with(|state| state.cluster_names.mappings(agent, &self.inventory.mapping));
        former
            .iter()
            .any(|mapping| mapping.concerns(kind, original, agent, |name| self.inventory.project(name)))
    }

    /// True if the agent keeps a copy of an Application that uses this AppProject, or the AppProject of this repository.
    fn is_used_by_held(&self, kind: Kind, original: &Object, agent: &AgentName) -> bool {
        let project = match kind {
            Kind::AppProject => original.name().to_owned(),
            Kind::Repository => project_of_repository(original).unwrap_or_default(),
            Kind::Application
            | Kind::GpgKey
            | Kind::FleetKeys
            | Kind::KnownHosts
            | Kind::TlsCerts
            | Kind::Settings => return false,
        };
        let held = self.removals.held_originals(agent);
        let uses_it = |application: &Arc<Object>| {
            project_of(application) == project && held.contains(&application.origin_uid())
        };
        !held.is_empty() && self.inventory.stores.applications().all().iter().any(uses_it)
    }
}

/// The limit in an AppProject's annotation. If it is no number, the principal's limit applies.
pub(super) fn own_limit(project: &Object) -> Option<Result<usize, ParseIntError>> {
    project.annotation(annotation::DELETION_LIMIT).map(|text| text.trim().parse())
}
