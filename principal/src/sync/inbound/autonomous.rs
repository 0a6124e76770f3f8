//! Handles events from autonomous agents, which own their Applications and AppProjects.

use std::borrow::Cow;
use std::sync::Arc;

use tiphys_core::model::argocd::annotation;
use tiphys_core::model::event::Payload;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Published;
use tiphys_core::model::{Event, EventKind, Kind, Object, ResourceKey, SourceUid, Target};
use tiphys_sync::protocol::mirror::{Desired, Mirror};
use tiphys_sync::protocol::ownership::{self, AdoptionPolicy, Decision, Policy};
use tiphys_sync::session::topic::Outcome;

use super::status;
use crate::routing::mapping::is_project_of;
use crate::sync::SyncTopic;

impl SyncTopic {
    pub(super) async fn autonomous(&self, event: &Event) -> Outcome {
        let kind = Kind::from_target(&event.target);
        match (kind.filter(|kind| kind.info().published != Published::No), &event.kind, &event.payload) {
            (Some(kind), EventKind::Create | EventKind::SpecUpdate, Payload::Object(object)) => {
                self.update_copy(kind, event, object).await
            }
            (Some(kind), EventKind::Delete, Payload::Object(object)) => self.remove_copy(kind, object),
            _ => self.request(event),
        }
    }

    fn request(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::RequestResourceResync, _) => {
                self.sync.resync.request_copies(&self.agent);
            }
            (Target::ResourceResync, EventKind::ResponseSyncedResource, Payload::SyncedResource(named)) => {
                self.sync.resync.request_if_missing(&self.agent, named);
            }
            (target, kind, _) => {
                return Outcome::Refused(format!("an autonomous agent may not send {kind} of {target}"));
            }
        }
        Outcome::Done
    }

    async fn update_copy(&self, kind: Kind, event: &Event, incoming: &Object) -> Outcome {
        let place = self.sync.inventory.mirror_location(&self.agent.name);
        let incoming = &*match place.key(kind, incoming.name()) {
            Ok(key) if kind == Kind::Application => self.with_conditions(&key, event, incoming),
            Ok(_) | Err(_) => Cow::Borrowed(incoming),
        };
        let shown = match place.build_copy(kind, incoming, &self.sync.inventory.cluster_names(&self.agent)) {
            Ok(shown) => Arc::new(shown),
            Err(error) => return Outcome::Refused(error.to_string()),
        };
        let key = shown.key(kind);
        if let Err(reason) = self.check_name(&key) {
            return Outcome::Refused(reason);
        }
        let reconciler = &self.sync.inventory.reconciler;
        // A copy stays the agent's, even if users removed its annotations.
        let is_new = reconciler.mirror.lock().get(&key).is_none();
        let replaced = self.sync.inventory.stores.of(kind).get(&key);
        let replaced = replaced.filter(|there| is_new && there.source_uid().is_none());
        if let Some(reason) =
            replaced.as_ref().and_then(|there| refusal(kind, there, incoming, reconciler.policy(kind)))
        {
            return Outcome::Refused(reason);
        }
        self.sync.removals.release_copy(&self.agent.name, &key);
        let accept = |mirror: &mut Mirror| mirror.accept(key.clone(), Desired::Present(shown));
        match reconciler.accept(&key, accept, |existing| reconciler.decide(&key, existing)).await {
            Ok(_) => {}
            Err(error) if error.is_unavailable() => return Outcome::Retry(error.to_string()),
            // The agent may send a newer state at once. This one is tried again in the background.
            Err(error) => return Outcome::Refused(error.to_string()),
        }
        if let Some(replaced) = replaced {
            self.report_takeover(kind, &replaced);
        }
        if kind != Kind::Application {
            return Outcome::Done;
        }
        self.with_requests(&key, event, incoming, |existing, pending| {
            let ended = status::end_requests(existing, incoming, incoming.uid(), pending);
            let Decision::Replace(next) = &ended else { return ended };
            // While an operation was requested, the copy did not show the last one.
            match reconciler.decide(&key, Some(next)) {
                Decision::Replace(next) => Decision::Replace(next),
                _ => ended,
            }
        })
        .await
    }

    fn report_takeover(&self, kind: Kind, replaced: &Object) {
        let (agent, agents) = (&self.agent.name, &self.sync.inventory.agents);
        let (namespace, name) = (replaced.namespace(), replaced.name());
        tracing::warn!(%agent, namespace, name, "the autonomous agent takes over a resource that was created here");
        agents.recent_errors.record(
            Some(agent),
            &format!("took over {namespace}/{name}, which was created here: the agent is autonomous"),
        );
        agents.event_recorder.taken_over(agent, kind, replaced);
    }

    fn remove_copy(&self, kind: Kind, incoming: &Object) -> Outcome {
        let key = match self.sync.inventory.mirror_location(&self.agent.name).key(kind, incoming.name()) {
            Ok(key) => key,
            Err(error) => return Outcome::Refused(error.to_string()),
        };
        if let Err(reason) = self.check_name(&key) {
            return Outcome::Refused(reason);
        }
        self.sync.removals.remove_shown(&self.agent.name, key, SourceUid(incoming.uid().to_owned()));
        Outcome::Done
    }

    /// Refuses an AppProject whose name is taken, because names of agents and projects are joined: `a` with `b-c` and
    /// `a-b` with `c` give the same name. The first one keeps it. Projects of the control plane are never replaced.
    fn check_name(&self, key: &ResourceKey) -> Result<(), String> {
        if key.kind != Kind::AppProject {
            return Ok(());
        }
        let there = self.sync.inventory.stores.of(Kind::AppProject).get(key);
        let wanted = match self.sync.inventory.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(wanted)) => Some(Arc::clone(wanted)),
            _ => None,
        };
        let agent = self.agent.name.as_str();
        // The agent's version decides, because users may have edited the copy.
        if wanted.or(there).is_none_or(|known| is_project_of(&known, agent)) {
            return Ok(());
        }
        Err(format!("the project {} exists already and does not belong to agent {agent}", key.name))
    }
}

/// Reason why an autonomous agent's resource must not replace an original that users created here.
fn refusal(kind: Kind, original: &Object, incoming: &Object, policy: Policy) -> Option<String> {
    if incoming.source_uid().is_some_and(|uid| uid.0 == original.uid()) {
        return Some(format!(
            "{} on the agent's cluster is a copy of the original here: start the agent with --agent-mode managed",
            incoming.name()
        ));
    }
    let policy = Policy { adoption: AdoptionPolicy::Never, ..policy };
    ownership::refuses_adoption(kind, Some(original), policy).then(|| {
        format!(
            "{} was created here and is not overwritten with the agent's: delete or rename one of them, or add the annotation \
             {}: always to the one here",
            incoming.name(),
            annotation::ADOPTION_POLICY
        )
    })
}
