//! Looks up the facts about a copy that the [verdict](super::verdict) asks for. It changes nothing.

use std::sync::Arc;

use tiphys_model::argocd::{DEFAULT_PROJECT, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_sync::session::features::Feature;

use super::DeletionController;
use super::verdict::{Fact, Observations, OutboxState};
use crate::fleet::sessions::{Agent, Agents};
use crate::routing::mapping::{Rule, project_of_repository};
use crate::routing::used_urls;
use crate::sync::deletion::ledger::rules::{Place, Question};

/// Returns which principal is responsible for an agent: the one that has, or last had, its session. The result is `Unknown` if
/// the agent has connected to none since this process started.
pub(super) fn place(agents: &Agents, agent: &AgentName) -> Place {
    match agents.get(agent) {
        None => Place::Unknown,
        Some(agent) if agent.is_elsewhere() => Place::Elsewhere,
        Some(agent) => Place::Here { is_autonomous: agent.mode == Mode::Autonomous },
    }
}

/// A copy on an agent's cluster that may have to be deleted, with everything that is needed to judge it and to act on that.
pub(super) struct QuestionedCopy<'a> {
    pub(super) deletions: &'a DeletionController,
    pub(super) agent: &'a Agent,
    /// The key that the copy's original would have at the control plane.
    pub(super) key: &'a ResourceKey,
    pub(super) question: &'a Question,
    /// The original with the UID that the copy names, if the informer has it.
    pub(super) original: Option<&'a Arc<Object>>,
}

impl Observations for QuestionedCopy<'_> {
    /// Looks up one fact. A fact about the original is false if the informer lacks the original.
    fn is_true(&self, fact: Fact) -> bool {
        let Self { deletions, agent, key, question, original } = *self;
        let DeletionController { inventory, ledger, destinations, .. } = deletions;
        match fact {
            Fact::AgentLacksKind => !agent.gets(key.kind),
            Fact::AgentIsCandidate => inventory.mapping().clusters.is_candidate(&agent.name),
            Fact::AgentIsElsewhere => agent.is_elsewhere(),
            Fact::AgentCanKeepWorkload => agent.has(Feature::OriginalFinalizers),
            Fact::AgentCanCloseProjects => agent.has(Feature::ClosedProjects),
            Fact::AgentHasHeldCopies => !ledger.held_originals(&agent.name).is_empty(),

            Fact::NameIsTaken => {
                inventory.original_for(agent, key).is_some_and(|next| next.origin_uid() != question.uid)
            }
            Fact::DeletedProjectIsNeeded => deletions.is_deleted_project_needed(agent, key),
            Fact::IsDefaultProject => key.name == DEFAULT_PROJECT,
            Fact::DeletionIsReleased => ledger.is_allowed(&agent.name, &question.uid),
            Fact::FinalizersAreStripped => {
                ledger.with(|state| state.stripped.contains(&(agent.name.clone(), question.uid.clone())))
            }
            Fact::LastStateWasSent => question.is_seen,

            Fact::NameDiffers => original.is_some_and(|original| original.name() != key.name),
            Fact::KeyDiffers => original.is_some_and(|original| original.key(key.kind) != *key),
            Fact::BelongsToAgent => {
                original.is_some_and(|original| inventory.belongs_to(key.kind, original, &agent.name))
            }
            Fact::InNamespaceOfOtherAgent => {
                !inventory.mapping().by_destination
                    && original.is_some_and(|original| original.namespace() != agent.name.as_str())
            }
            Fact::MovedByUsers => original
                .is_some_and(|original| destinations.is_moved(agent, key, original, question.leaf.as_ref())),
            Fact::SentByUrl => original.is_some_and(|original| inventory.mapping().is_sent_by_url(original)),
            Fact::UsedByRollout => original.is_some_and(|original| {
                used_urls::is_for_any(original, inventory.holds().urls(&agent.name).iter())
            }),
            Fact::ExcludedByClusterSecret => original
                .is_some_and(|original| deletions.is_excluded_by_secret(key.kind, original, &agent.name)),
            Fact::UsedByApplications => {
                original.is_some_and(|original| inventory.is_needed(original.name(), &agent.name))
            }
            Fact::UsedByHeldApplications => {
                original.is_some_and(|original| deletions.is_used_by_held(key.kind, original, &agent.name))
            }
        }
    }

    fn excluding_rule(&self) -> Option<Rule> {
        self.deletions.inventory.missing_rule(self.key.kind, self.original?, &self.agent.name)
    }

    fn outbox(&self) -> OutboxState {
        self.agent.outbox.read(|outbox| {
            if outbox.is_unsent_creation(self.key) {
                OutboxState::UnsentCreation
            } else if outbox.is_pending(self.key) {
                OutboxState::Pending
            } else {
                OutboxState::Empty
            }
        })
    }
}

impl DeletionController {
    /// Returns true if `key` is a deleted AppProject that Applications of the agent still name. Argo CD on the cluster
    /// cannot finish deleting them without it.
    ///
    /// The result is false if a new project has the same name, even one for other agents. It is also false if the agent's
    /// last session was with another principal, because that one prepares the copy.
    pub(super) fn is_deleted_project_needed(&self, agent: &Agent, key: &ResourceKey) -> bool {
        key.kind == Kind::AppProject
            && !agent.is_elsewhere()
            && self.inventory.project(&key.name).is_none()
            && self.inventory.is_needed(&key.name, &agent.name)
    }

    /// Returns true if the agent had to have the original until a cluster Secret was changed or deleted.
    fn is_excluded_by_secret(&self, kind: Kind, original: &Object, agent: &AgentName) -> bool {
        // Users have written a denial of the cluster's present name on purpose.
        if self.is_denied_by_project(kind, original, agent) {
            return false;
        }
        let former = self.ledger.with(|state| state.cluster_names.mappings(agent, self.inventory.mapping()));
        former
            .iter()
            .any(|mapping| mapping.belongs_to(kind, original, agent, |name| self.inventory.project(name)))
    }

    /// Returns true if this AppProject, or the AppProject of this repository, denies the agent's cluster.
    fn is_denied_by_project(&self, kind: Kind, original: &Object, agent: &AgentName) -> bool {
        let denies = |project: &Object| {
            !self.inventory.mapping().rule_allows(Rule::NotDenied, Kind::AppProject, project, agent, None)
        };
        match kind {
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
        }
    }

    /// Returns true if the agent has a held Application that uses this AppProject, or the AppProject of this repository.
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
        let held = self.ledger.held_originals(agent);
        let is_held_user = |application: &Arc<Object>| {
            project_of(application) == project && held.contains(&application.origin_uid())
        };
        !held.is_empty() && self.inventory.application_store().all().iter().any(is_held_user)
    }
}
