//! Detects agents whose mode, options or identity do not fit the control plane. They are refused before either side
//! writes.

use std::collections::BTreeSet;
use std::sync::Arc;

use tiphys_admin::agent_registry::{Entry, RefusalReason};
use tiphys_admin::held_deletion::Reason;
use tiphys_core::process::clock;
use tiphys_core::security::token::Subject;
use tiphys_model::argocd::SETTINGS;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, SourceUid};

use crate::earlier_releases;
use crate::fleet::admission::displaced;
use crate::fleet::registry::AgentRegistry;
use crate::routing::mapping::is_copy_of_agents;
use crate::sync::deletion::ledger::DeletionLedger;
use crate::sync::spec::inventory::Inventory;

/// Why an authenticated agent gets no session: its mapping, mode, name, cluster, namespace or control plane does not fit, or its
/// AppProjects would lose the restrictions of global projects. The message names the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error(
        "the agent is started with --destination-based-mapping and the principal is not: start both with it, or neither"
    )]
    OnlyAgentMapsByDestination,
    #[error(
        "the principal is started with --destination-based-mapping and the agent is not: start both with it, or neither"
    )]
    OnlyPrincipalMapsByDestination,
    #[error(
        "the agent runs in autonomous mode, but its cluster has copies of this control plane's Applications: start it with \
         --agent-mode managed. To make the cluster their owner instead, first delete the originals here without their \
         resources"
    )]
    CopiesOfManaged,
    #[error(
        "the agent runs in managed mode, but the control plane has copies of resources that its cluster owns: start it \
         with --agent-mode autonomous. If it should be managed, confirm that by `tiphys deletions confirm --agent NAME`"
    )]
    ShownAsAutonomous,
    #[error(
        "the agent connects as {agent}, but its cluster has copies made for agent {other}: give it the certificate or the \
         credentials of {other}. If it was renamed, or the cluster belongs to {agent} from now on, release those copies by \
         `tiphys deletions confirm --agent {agent}`: their workloads are kept"
    )]
    CopiesOfAnother {
        agent: AgentName,
        /// The agent that the copies were made for.
        other: String,
    },
    #[error(
        "the agent connects as {agent}, but another cluster has this name (the UID of its namespace kube-system is {known}, here \
         it is {cluster}): give this cluster an agent name and a certificate of its own. If it replaces the other one, stop the \
         agent there, and run `tiphys agent approve {agent}` at the control plane"
    )]
    AnotherCluster {
        agent: AgentName,
        cluster: String,
        /// The cluster that has had the name until now.
        known: String,
    },
    #[error(
        "another cluster has replaced this one as {agent}: stop this agent. To go back to this cluster, stop the other agent, and run \
         `tiphys agent approve {agent}` at the control plane"
    )]
    ReplacedCluster { agent: AgentName, cluster: String },
    #[error(
        "the agent runs in namespace {own}, but its Applications are in namespace {other} of this cluster: start it with \
         --namespace {other}. If Argo CD was moved to {own}, delete those without their resources: `argocd app delete --cascade=false`, \
         or remove their finalizers first"
    )]
    AnotherNamespace { own: String, other: String },
    #[error(
        "the cluster has {count} copies of Applications of control plane {other}, and this is control plane {own}, which does \
         not know them: check the address that the agent connects to, and the principal's --kubeconfig. If the cluster moves \
         here, run `tiphys agent approve {agent}`: its workloads are kept. If this control plane replaces the other \
         one for all clusters, restore that one's ConfigMap argocd-agent-principal-identity here, and restart the principal"
    )]
    CopiesOfAnotherControlPlane { agent: AgentName, own: String, other: String, count: usize },
    #[error(
        "AppProjects on the cluster have restrictions of global projects, such as a change freeze, and would lose them: the \
         control plane's ConfigMap {SETTINGS} is missing, or its globalProjects is invalid. Restore it. If there are no global \
         projects any more, an empty ConfigMap will do"
    )]
    UnknownGlobalProjects,
}

impl Mismatch {
    /// Returns the reason that the registry stores, and the UID of the cluster or control plane that a person can approve. The
    /// UID is `None` unless another cluster or another control plane is the cause.
    fn as_refusal(&self) -> (RefusalReason, Option<&String>) {
        match self {
            Self::OnlyAgentMapsByDestination | Self::OnlyPrincipalMapsByDestination => {
                (RefusalReason::OtherMapping, None)
            }
            Self::CopiesOfManaged | Self::ShownAsAutonomous => (RefusalReason::OtherMode, None),
            Self::CopiesOfAnother { .. } => (RefusalReason::OtherAgent, None),
            Self::AnotherCluster { cluster, .. } => (RefusalReason::OtherCluster, Some(cluster)),
            Self::ReplacedCluster { cluster, .. } => (RefusalReason::ReplacedCluster, Some(cluster)),
            Self::AnotherNamespace { .. } => (RefusalReason::OtherNamespace, None),
            Self::CopiesOfAnotherControlPlane { other, .. } => {
                (RefusalReason::OtherControlPlane, Some(other))
            }
            Self::UnknownGlobalProjects => (RefusalReason::UnknownGlobalProjects, None),
        }
    }
}

/// Refuses a cluster that may not use the agent's name, whose `entry` in the registry names another one. A cluster
/// that was replaced stays refused, even if the cluster Secret allows replacements.
fn other_cluster(
    agent: &AgentName,
    entry: &Entry,
    claims: Option<&ClusterClaims>,
    registry: &AgentRegistry,
) -> Option<Mismatch> {
    let cluster = claims?.cluster.clone()?;
    if entry.admits(&cluster, clock::now()) {
        return None;
    }
    if entry.is_predecessor(&cluster) {
        return Some(Mismatch::ReplacedCluster { agent: agent.clone(), cluster });
    }
    if registry.is_replaceable(agent) {
        return None;
    }
    let known = entry.cluster.clone()?;
    Some(Mismatch::AnotherCluster { agent: agent.clone(), cluster, known })
}

/// Decides whether an agent that is authenticated already may begin a session. It refuses one whose mode, options or cluster do
/// not fit this control plane, before either side can overwrite or delete the other's resources.
#[derive(Debug)]
pub(crate) struct MismatchCheck {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) ledger: Arc<DeletionLedger>,
    pub(crate) registry: Arc<AgentRegistry>,
    /// The UID that identifies this control plane.
    pub(crate) principal_uid: String,
}

impl MismatchCheck {
    /// Checks an authenticated agent against the `claims` that it makes about its cluster. argocd-agent and older releases make
    /// none: they are refused only if they are managed, and the control plane has copies from their time in autonomous mode.
    ///
    /// If the agent's cluster takes the name from one that is still connected, that is reported.
    ///
    /// # Errors
    /// If the agent does not fit this control plane. The refusal is logged, recorded as an Event and stored in the registry.
    /// Copies that have caused it may be put on the list of held deletions.
    pub(crate) fn admit(&self, subject: &Subject, claims: Option<&ClusterClaims>) -> Result<(), Mismatch> {
        let Subject { agent, mode, .. } = subject;
        if let Some(mismatch) = self.mismatch(agent, *mode, claims) {
            self.report_refusal(subject, &mismatch);
            self.list_mismatch(agent, &mismatch, claims);
            return Err(mismatch);
        }
        self.report_displacement(agent, claims);
        Ok(())
    }

    /// Makes the first check of [`Self::admit`] alone: whether the agent's cluster may use its name.
    ///
    /// # Errors
    /// If the name belongs to another cluster. The refusal is reported like any other.
    pub(crate) fn check_cluster(
        &self,
        subject: &Subject,
        claims: Option<&ClusterClaims>,
    ) -> Result<(), Mismatch> {
        let entry = self.registry.entry(&subject.agent);
        let Some(mismatch) = other_cluster(&subject.agent, &entry, claims, &self.registry) else {
            return Ok(());
        };
        self.report_refusal(subject, &mismatch);
        Err(mismatch)
    }

    fn report_refusal(&self, subject: &Subject, mismatch: &Mismatch) {
        let Subject { agent, mode, .. } = subject;
        let why = mismatch.to_string();
        let agents = self.inventory.agents();
        tracing::warn!(%agent, %mode, reason = why, "agent refused");
        if let Mismatch::ReplacedCluster { cluster, .. } = mismatch {
            // The agent's state is that of the new cluster, and so shows nothing of this refusal.
            agents.recent_errors.record_for_action(agent, &displaced(agent, cluster));
        } else {
            agents.recent_errors.record(Some(agent), &why);
        }
        agents.event_recorder.login_refused(agent, &why);
        let (reason, other) = mismatch.as_refusal();
        self.registry.refuse(agent, reason, other.cloned());
    }

    /// Reports an admitted cluster that takes the agent's name from a connected one. A cluster that was really rebuilt has no
    /// connection any more, so this is often a mistake, such as a pipeline with `--replace` and the wrong name.
    fn report_displacement(&self, agent: &AgentName, claims: Option<&ClusterClaims>) {
        let agents = self.inventory.agents();
        if let Some(new) = claims.and_then(|claims| claims.cluster.as_ref())
            && let Some(former) = self.registry.cluster(agent)
            && former != *new
            && agents.get_connected(agent).is_some()
        {
            let note = displaced(agent, &former);
            tracing::warn!(%agent, cluster = new.as_str(), "{note}");
            agents.recent_errors.record_for_action(agent, &note);
            agents.event_recorder.cluster_displaced(agent, &note);
        }
    }

    /// Returns why an agent does not fit this control plane, or `None` if it does. `claims` is `None` for argocd-agent and
    /// for older releases.
    fn mismatch(&self, agent: &AgentName, mode: Mode, claims: Option<&ClusterClaims>) -> Option<Mismatch> {
        let entry = self.registry.entry(agent);
        if let Some(mismatch) = other_cluster(agent, &entry, claims, &self.registry) {
            return Some(mismatch);
        }
        match mode {
            Mode::Managed => self.mismatch_of_managed(agent, claims, &entry.approved),
            Mode::Autonomous => {
                let copies = claims.map(|claims| claims.copies.as_slice()).unwrap_or_default();
                // The list of known originals includes deleted ones.
                self.ledger.knows_any(copies).then_some(Mismatch::CopiesOfManaged)
            }
        }
    }

    /// Returns why a managed agent does not fit this control plane, or `None` if it does. `approved` has the control
    /// planes from which its cluster may move here.
    fn mismatch_of_managed(
        &self,
        agent: &AgentName,
        claims: Option<&ClusterClaims>,
        approved: &BTreeSet<String>,
    ) -> Option<Mismatch> {
        let Some(claims) = claims else { return self.shown_as_autonomous(agent) };
        self.other_mapping(claims)
            .or_else(|| self.shown_as_autonomous(agent))
            .or_else(|| self.copies_of_other_control_plane(agent, claims, approved))
            .or_else(|| self.unknown_global_projects(claims))
            .or_else(|| self.other_namespace(agent, claims))
            .or_else(|| self.copies_of_other_agent(agent, claims, approved))
    }

    /// Refuses an agent if only one side has `--destination-based-mapping`.
    fn other_mapping(&self, claims: &ClusterClaims) -> Option<Mismatch> {
        match (claims.destination_based_mapping, self.inventory.mapping().by_destination) {
            (true, false) => Some(Mismatch::OnlyAgentMapsByDestination),
            (false, true) => Some(Mismatch::OnlyPrincipalMapsByDestination),
            (true, true) | (false, false) => None,
        }
    }

    /// Refuses an agent whose AppProjects have restrictions of global projects, if this principal has found no valid setting
    /// `globalProjects`. The projects that it would send would lack those restrictions.
    fn unknown_global_projects(&self, claims: &ClusterClaims) -> Option<Mismatch> {
        let would_lose_them = claims.has_global_restrictions && !self.inventory.global_projects().is_known();
        would_lose_them.then_some(Mismatch::UnknownGlobalProjects)
    }

    /// Refuses an agent whose copies from this control plane are in another namespace of its cluster than the one that it
    /// runs in.
    fn other_namespace(&self, agent: &AgentName, claims: &ClusterClaims) -> Option<Mismatch> {
        let other = claims.namespaces_of.get(agent.as_str())?;
        // The copies there may belong to another control plane's agent with the same name. Earlier releases do not tell.
        let are_ours = claims.copies_elsewhere.get(agent.as_str()).is_none_or(|(control_plane, copy)| {
            *control_plane == self.principal_uid || self.ledger.knows(copy)
        });
        are_ours.then(|| Mismatch::AnotherNamespace { own: claims.namespace.clone(), other: other.clone() })
    }

    /// Refuses an agent whose cluster has only copies that were made for another agent, as with a wrong certificate.
    ///
    /// It is accepted if its cluster comes from one of the `approved` control planes, if a person has confirmed the deletion
    /// of one of the copies, or if all their originals were deleted.
    fn copies_of_other_agent(
        &self,
        agent: &AgentName,
        claims: &ClusterClaims,
        approved: &BTreeSet<String>,
    ) -> Option<Mismatch> {
        let owners = self.owners_of_copies(claims);
        if owners.iter().any(|owner| owner == agent.as_str()) {
            return None;
        }
        let other = owners.into_iter().next()?;

        // At its former control plane, a cluster may have had another name.
        let has_moved = claims.control_planes.keys().any(|uid| approved.contains(uid));
        // The agent may connect if a person confirmed the deletion of the copies, or if their originals were deleted.
        if has_moved
            || self.ledger.is_any_confirmed(agent, &claims.copies, Reason::OtherAgent)
            || self.are_all_deleted(&claims.copies)
        {
            return None;
        }
        Some(Mismatch::CopiesOfAnother { agent: agent.clone(), other })
    }

    /// Returns the names of the agents for which the copies on a cluster were made.
    fn owners_of_copies(&self, claims: &ClusterClaims) -> Vec<String> {
        if claims.copies_of.is_empty() && !self.inventory.mapping().by_destination {
            return earlier_releases::owners_of_unnamed_copies(&self.originals_among(&claims.copies));
        }
        claims.copies_of.iter().cloned().collect()
    }

    /// Refuses an agent whose copies came from another control plane, unless a person has approved the move.
    ///
    /// A control plane that was restored, or has lost its identity, is not another one: it knows the originals.
    fn copies_of_other_control_plane(
        &self,
        agent: &AgentName,
        claims: &ClusterClaims,
        approved: &BTreeSet<String>,
    ) -> Option<Mismatch> {
        let (other, count) = claims.control_planes.iter().max_by_key(|(_, count)| **count)?;
        // An original that was imported from an export remembers the UID that it had at its first control plane.
        let is_imported_original =
            |original: &Arc<Object>| original.first_uid().is_some_and(|first| claims.copies.contains(&first));
        let is_known =
            claims.control_planes.keys().any(|uid| *uid == self.principal_uid || approved.contains(uid))
                || self.ledger.knows_any(&claims.copies)
                || self.inventory.application_store().all().iter().any(is_imported_original);
        (!is_known).then(|| Mismatch::CopiesOfAnotherControlPlane {
            own: self.principal_uid.clone(),
            other: other.clone(),
            count: *count,
            agent: agent.clone(),
        })
    }

    /// Refuses a managed agent that has been autonomous so far: the control plane has copies of its resources, and no
    /// original Application for it.
    fn shown_as_autonomous(&self, agent: &AgentName) -> Option<Mismatch> {
        let has_copies =
            self.inventory.copies_from(agent).iter().any(|(_, object)| is_copy_of_agents(object));
        if !has_copies {
            return None;
        }
        // Only the source UID is checked: a copy that users have edited may lack other annotations, but is no original.
        let originals = self.inventory.originals_for(agent);
        let has_originals = originals
            .iter()
            .any(|(kind, object)| *kind == Kind::Application && object.source_uid().is_none());
        (!has_originals).then_some(Mismatch::ShownAsAutonomous)
    }

    /// Puts the copies that caused a refusal on the list of held deletions, so that a person can confirm their deletion.
    /// Only a wrong mode and copies of another agent can be resolved like that; other refusals list nothing.
    fn list_mismatch(&self, agent: &AgentName, mismatch: &Mismatch, claims: Option<&ClusterClaims>) {
        match mismatch {
            Mismatch::ShownAsAutonomous => {
                for (kind, object) in self.inventory.copies_from(agent) {
                    if is_copy_of_agents(&object) {
                        self.ledger.list(agent, object.key(kind), object.origin_uid(), Reason::OtherMode);
                    }
                }
            }
            Mismatch::CopiesOfAnother { .. } => {
                let copies = claims.map(|claims| claims.copies.as_slice()).unwrap_or_default();
                for original in self.originals_among(copies) {
                    let key = original.key(Kind::Application);
                    self.ledger.list(agent, key, original.origin_uid(), Reason::OtherAgent);
                }
            }
            _ => {}
        }
    }

    /// Returns true if there are copies, and this control plane has had and deleted the originals of all of them.
    fn are_all_deleted(&self, copies: &[SourceUid]) -> bool {
        let was_here = |copy| self.ledger.knows(copy);
        !copies.is_empty() && copies.iter().all(was_here) && self.originals_among(copies).is_empty()
    }

    /// Returns the original Applications that have one of these UIDs.
    fn originals_among(&self, uids: &[SourceUid]) -> Vec<Arc<Object>> {
        if uids.is_empty() {
            return Vec::new();
        }
        let applications = self.inventory.application_store().all().into_iter();
        applications
            .filter(|object| object.source_uid().is_none() && uids.iter().any(|uid| uid.0 == object.uid()))
            .collect()
    }
}
