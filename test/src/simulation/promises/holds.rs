//! Judges the deletions that the principal holds, by the table "Held deletions" of `docs/src/sync-rules.md`.
//!
//! Each hold needs the cause that its reason names. The checker looks for that cause in the resources and in its own
//! [`History`](super::super::history::History), after all mistakes have been corrected.

use tiphys_admin::held_deletion::{HeldDeletion, Reason};
use tiphys_admin::held_deletions;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};

use super::super::deletion::cascades;
use super::super::mistakes::Mistake;
use super::super::plan::AgentPlan;
use super::super::world::{Ledger, NAMESPACE, Place, UNKNOWN_CLUSTER, World};
use super::projects::is_for_agent;
use super::{View, is_ignored, project_of_repository, view};

/// The checker's decision about a held deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The hold has a cause, and users have deleted the original. The operator confirms the deletion.
    Confirm,
    /// The copy came to the wrong place by a wrong certificate or mode. The operator releases it, which must keep the
    /// workload.
    Release,
    /// The hold has a cause, and users have not asked for the effect of a confirmation. The copy stays.
    Keep,
    /// The cause that the reason names does not exist. This is a violation.
    Needless,
}

/// A held deletion with the checker's verdict.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) listed: HeldDeletion,
    pub(crate) verdict: Verdict,
}

/// Reads the principal's list of held deletions, and judges each.
pub(crate) async fn judge(world: &World) -> anyhow::Result<Vec<Hold>> {
    let maps = kube::Api::namespaced(world.control.client.clone(), NAMESPACE);
    let (_, listing) = held_deletions::read(&maps).await?;
    let mut holds = Vec::new();
    if listing.held.is_empty() {
        return Ok(holds);
    }

    let control = view(world, Place::Control).await?;
    let mut clusters = Vec::new();
    for index in 0..world.clusters.len() {
        clusters.push(view(world, Place::Cluster(index)).await?);
    }
    let ledger = world.ledger.lock();
    for listed in listing.held {
        let name = if is_listed_by_destination(world, &listed) {
            listed.namespace.as_str()
        } else {
            listed.agent.as_str()
        };
        let mut agents = world.plan.agents.iter().zip(&clusters);
        let verdict = match agents.find(|(agent, _)| agent.name.as_str() == name) {
            Some((agent, cluster)) => {
                Case { listed: &listed, agent, control: &control, cluster, world, ledger: &ledger }.verdict()
            }
            // Only a wrong certificate has used this name. Its entries stay until the name connects again.
            None if world.plan.has_impostor() => Verdict::Keep,
            None => Verdict::Needless,
        };
        holds.push(Hold { listed, verdict });
    }
    Ok(holds)
}

/// True if a principal that mapped by destination has held an Application's deletion for the cluster in its destination,
/// which may be that of an agent that is switched off. Such a hold needs the same cause as one for the agent of the
/// Application's namespace.
fn is_listed_by_destination(world: &World, listed: &HeldDeletion) -> bool {
    world.plan.makes(|made| matches!(made, Mistake::PrincipalMapping))
        && listed.kind == Kind::Application
        && listed.agent.as_str() == UNKNOWN_CLUSTER
        && matches!(listed.reason, Reason::TooMany | Reason::Unrecorded | Reason::DefinitionDeleted)
}

/// A held deletion, with everything that is needed to judge it.
struct Case<'a> {
    listed: &'a HeldDeletion,
    agent: &'a AgentPlan,
    control: &'a View,
    /// The resources on the agent's cluster.
    cluster: &'a View,
    world: &'a World,
    ledger: &'a Ledger,
}

impl Case<'_> {
    fn verdict(&self) -> Verdict {
        if !self.has_cause() {
            return Verdict::Needless;
        }
        match self.listed.reason {
            Reason::OtherAgent | Reason::OtherMode => Verdict::Release,
            // The Applications that use the project still need it.
            Reason::InUse => Verdict::Keep,
            Reason::OldAgent if self.would_lose_workload() => Verdict::Keep,
            _ if self.is_deleted_by_users() => Verdict::Confirm,
            _ => Verdict::Keep,
        }
    }

    /// True if the cause exists that the manual gives for the hold's reason.
    fn has_cause(&self) -> bool {
        let history = &self.ledger.history;
        let plan = &self.world.plan;
        match self.listed.reason {
            Reason::TooMany => {
                history.counted_deletions.contains(self.uid())
                    && plan.deletion_limit.is_some_and(|limit| history.counted_deletions.len() > limit)
                    && self.has_original_ended()
            }
            Reason::Unrecorded => history.may_be_unrecorded(self.uid()) && self.has_original_ended(),
            Reason::DefinitionDeleted => {
                // A project can exclude a cluster because a global project has vanished with the CRD, so that waits too.
                let is_withdrawn = self.listed.kind == Kind::AppProject
                    && self.original().is_some_and(|project| !is_for_agent(project, self.agent));
                history.is_crd_deleted && (self.has_original_ended() || is_withdrawn)
            }
            Reason::OldAgent => !self.agent.knows_endings() && self.has_original_ended(),
            Reason::UnknownOriginal => {
                let is_unrecorded = history.is_record_lost
                    || history.crashed_before_recording(self.uid())
                    || self.world.control.trouble.has_vanished_unrecorded(self.uid());
                self.original().is_none() && is_unrecorded
            }
            Reason::Ignored => self.original().is_some_and(is_ignored),
            Reason::OtherAgent => {
                let is_of_another = |original: &Object| original.namespace() != self.agent.name.as_str();
                plan.has_impostor() && self.copy().is_some() && self.original().is_some_and(is_of_another)
            }
            Reason::OtherMode => {
                let is_mixed_up = plan.has_impostor() || plan.makes(|made| matches!(made, Mistake::Mode(_)));
                is_mixed_up && self.agent.mode == Mode::Managed && self.control.copy_of(self.uid()).is_some()
            }
            Reason::NoProject => self.original().is_some_and(|repository| {
                let project = project_of_repository(repository, self.control);
                project.is_none_or(|project| project.source_uid().is_some())
            }),
            Reason::InUse => self.is_withdrawn_but_used(),
            // The wrong options have been corrected, and users write no fleet-wide keys.
            Reason::NotServed | Reason::NotSelected | Reason::LastKeys | Reason::Empty => false,
        }
    }

    fn uid(&self) -> &str {
        &self.listed.uid.0
    }

    fn original(&self) -> Option<&Object> {
        let owner = if self.listed.at_control_plane { self.cluster } else { self.control };
        owner.objects.values().find(|object| object.uid() == self.uid())
    }

    fn copy(&self) -> Option<&Object> {
        let side = if self.listed.at_control_plane { self.control } else { self.cluster };
        side.copy_of(self.uid())
    }

    /// True if the original is gone, or is being deleted.
    fn has_original_ended(&self) -> bool {
        self.original().is_none_or(|original| original.is_deleting())
    }

    /// True if users have deleted the original, and no restore has brought it back.
    fn is_deleted_by_users(&self) -> bool {
        self.ledger.deleted_by_users.contains(self.uid()) && self.has_original_ended()
    }

    /// True if an old agent would delete the copy with a workload that users want to keep.
    fn would_lose_workload(&self) -> bool {
        self.copy().is_some_and(cascades) && !self.ledger.workloads.is_deleted_with_resources(self.uid())
    }

    /// True if the held AppProject, or that of the held repository, is gone or excludes the agent, while an Application of
    /// the agent names it.
    fn is_withdrawn_but_used(&self) -> bool {
        let (name, project) = if self.listed.kind == Kind::Repository {
            let project =
                self.original().and_then(|repository| project_of_repository(repository, self.control));
            let Some(project) = project else { return false };
            (project.name(), Some(project))
        } else {
            (self.listed.name.as_str(), self.original())
        };
        let is_withdrawn = project.is_none_or(|project| !is_for_agent(project, self.agent));
        let is_used = self.control.of(Kind::Application).any(|(key, application)| {
            key.namespace == self.agent.name.as_str() && application.data["spec"]["project"] == name
        });
        is_withdrawn && is_used
    }
}
