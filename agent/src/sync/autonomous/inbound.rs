//! Events for an autonomous agent. The control plane may refresh Applications, approve deletions and compare resources;
//! the specs belong to this cluster.

use tiphys_model::argocd::annotation;
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Object, Target};
use tiphys_rules::sync::annotations;
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::session::topic::Outcome;

use crate::sync::SyncTopic;

impl SyncTopic {
    /// Handles an event about a kind that this cluster owns: a user's request on an Application, or a resync message of an
    /// argocd-agent principal. Refuses all other events.
    pub(crate) async fn handle_autonomous(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::Application, EventKind::SpecUpdate, Payload::Object(object)) => {
                self.apply_requests(object).await
            }
            (
                Target::ResourceResync,
                EventKind::RequestSyncedResourceList,
                Payload::SyncedResourceList(list),
            ) => {
                self.resync.list_originals(list);
                Outcome::Done
            }
            (Target::ResourceResync, EventKind::RequestUpdate, Payload::RequestUpdate(request)) => {
                self.resync.compare_original(request);
                Outcome::Done
            }
            (target, kind, _) => {
                Outcome::Refused(format!("an autonomous agent does not accept {kind} for {target}"))
            }
        }
    }

    /// Copies a user's requests, such as a refresh, and the approval of a deletion from `incoming` to the local Application.
    /// Everything else in `incoming` is ignored, because this cluster owns the spec.
    async fn apply_requests(&self, incoming: &Object) -> Outcome {
        let requests = annotations::requests(incoming);
        if requests.is_empty() && annotations::later_approval(None, incoming).is_none() {
            return Outcome::Done;
        }
        let key = match self.key(Kind::Application, incoming) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        self.edit_application(&key, incoming, |existing| {
            let decision = annotations::add_requests(Decision::Nothing, Some(existing), &requests);
            let Some(approval) = annotations::later_approval(Some(existing), incoming) else {
                return Ok(decision);
            };
            // The approval is usually for an Application that is already being deleted.
            let mut next = match decision {
                Decision::Replace(next) => next,
                _ => Box::new(existing.clone()),
            };
            next.annotate(annotation::DELETION_APPROVED, approval);
            Ok(Decision::Replace(next))
        })
        .await
    }
}
