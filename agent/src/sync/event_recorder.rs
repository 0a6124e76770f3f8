//! Kubernetes Events about resources in this cluster.

use tiphys_kube::event_recorder::{Event, EventRecorder, Regarding};
use tiphys_model::causes::outline;
use tiphys_model::{Kind, Object};
use tiphys_sync::reconciler::Reverted;

#[derive(Clone, Debug)]
pub(super) struct ResourceEventRecorder(EventRecorder);

impl ResourceEventRecorder {
    pub(super) fn new(recorder: EventRecorder) -> Self {
        Self(recorder)
    }

    pub(super) fn recorder(&self) -> EventRecorder {
        self.0.clone()
    }

    /// Returns the recorder and the Event with which the reconciler reports that a cluster's own object has become a copy.
    pub(super) fn on_adoption(&self) -> (EventRecorder, Event) {
        let note = "the control plane has a resource of this name, and owns this one from now on: the annotation \
                    tiphys.io/replaced has the former content, which comes back when the control plane's is deleted";
        (self.0.clone(), Event::warning("TakenOver", "Adopt", note))
    }

    /// Records on the local object `here` that the agent has refused a change from the control plane. `why` may quote the
    /// change, so the Event has only its outline.
    pub(super) fn record_refusal(&self, kind: Kind, here: &Object, why: &str) {
        let note =
            format!("a change from the control plane was refused: {}; see the principal's log", outline(why));
        self.0.record(
            Regarding::object(kind, here),
            Event::warning("ControlPlaneRefused", "Synchronize", &note),
        );
    }

    /// Records that a local change or deletion was reverted, because the control plane owns the resource.
    pub(super) fn record_revert(&self, kind: Kind, undone: &Reverted) {
        let (object, note) = match undone {
            Reverted::Change(object) => {
                (object, "a local change was reverted: the control plane owns this resource, change it there")
            }
            Reverted::Deletion(object) => (
                object,
                "recreated after a local deletion: the control plane owns this resource, delete it there",
            ),
        };
        self.0.record(Regarding::object(kind, object), Event::warning("ChangeUndone", "Revert", note));
    }
}
