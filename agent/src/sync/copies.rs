//! Keeps the copies on this cluster as the control plane wants them, and reports their status.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode, Object, ResourceKey};
use tiphys_kube::informer::Change;
use tiphys_kube::write_result::WriteResult;
use tiphys_sync::protocol::mirror::Mirror;
use tiphys_sync::protocol::ownership::{self, Decision};
use tiphys_sync::protocol::resync::digest::Scope;
use tiphys_sync::reconciler::Cause;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, ResourceChange};
use crate::sync::absent::AbsentObjects;
use crate::sync::event_recorder::ResourceEventRecorder;
use crate::sync::outbound::{Outbound, has_reportable_change};

pub(crate) struct Copies {
    outbound: Arc<Outbound>,
    absent: Arc<AbsentObjects>,
    event_recorder: ResourceEventRecorder,
}

#[tonic::async_trait]
impl Component for Copies {
    async fn run(&self, cancel: CancellationToken) {
        let outbound = &self.outbound;
        let on_reverted = |key: &ResourceKey, cause: &Cause, done: &WriteResult| {
            if cause.is_local_change() {
                outbound.principal.metrics.reverted.with_label_values(&[key.kind.target().label()]).inc();
                tracing::info!(%key, "reverted a local change");
            }
            if let Some(undone) = cause.reverted(done) {
                self.event_recorder.record_revert(key.kind, &undone);
            }
            // The control plane still shows the status from before the recreation, or of the object that the copy replaced.
            if matches!(done, WriteResult::Created(_) | WriteResult::Updated { .. }) {
                outbound.send_status(key, None);
            }
            // Sync windows of a pause. The watch does not report this agent's own writes.
            if let (Mode::Autonomous, WriteResult::Updated { object, .. }) = (outbound.principal.mode, done) {
                outbound.put(key.kind, object, false);
            }
        };
        let is_ours = |_: &ResourceKey, _: &Cause| !outbound.principal.is_replaced();
        let on_refusal = |key: &ResourceKey, reason: Option<&str>| match reason {
            Some(reason) => outbound.report_failure(key, reason),
            None => outbound.send_status(key, None),
        };
        outbound.reconciler.run(cancel, is_ours, on_reverted, on_refusal).await;
    }

    fn on_resource(&self, &ResourceChange { kind, change, mode, is_listed }: &ResourceChange<'_>) {
        if mode == Mode::Managed {
            self.copy_changed(kind, change, is_listed);
        }
        if let (Kind::AppProject, Change::Applied { new, .. }) = (kind, change) {
            self.outbound.reconciler.check_windows(&new.key(kind), new);
        }
    }
}

impl Copies {
    pub(crate) fn new(
        outbound: Arc<Outbound>,
        absent: Arc<AbsentObjects>,
        event_recorder: ResourceEventRecorder,
    ) -> Self {
        Self { outbound, absent, event_recorder }
    }

    /// Called when the principal has accepted this process after another one. That one has changed copies meanwhile, so the
    /// present ones count, as after a start.
    pub(crate) fn take_over(&self) {
        let mut mirror = self.outbound.reconciler.mirror.lock();
        mirror.remove_matching(|_, _| true);
        for kind in
            Kind::ALL.into_iter().filter(|kind| kind.mode_at(self.outbound.principal.mode) == Mode::Managed)
        {
            let copies = self.outbound.reconciler.stores.of(kind).all();
            copies.iter().for_each(|copy| assume(&mut mirror, kind, copy));
        }
        drop(mirror);
        self.outbound.principal.is_replaced.store(false, Ordering::Relaxed);
    }

    fn copy_changed(&self, kind: Kind, change: &Change, listed: bool) {
        let key = change.object().key(kind);
        self.outbound.reconciler.copy_changed(&key, change);
        match change {
            Change::Applied { old, new } => {
                if old.is_none() {
                    assume(&mut self.outbound.reconciler.mirror.lock(), kind, new);
                }
                if self.outbound.reconciler.is_changed(&key, new) {
                    self.outbound.reconciler.mark(key, Cause::Changed);
                }
                if kind == Kind::Application
                    && new.source_uid().is_some()
                    && !listed
                    && has_reportable_change(old.as_deref(), new)
                {
                    self.outbound.put_debounced(kind, new, old.is_none());
                }
            }
            Change::Deleted(last) => {
                self.outbound.discard_pending(&key);
                let wanted_gone = {
                    let mut mirror = self.outbound.reconciler.mirror.lock();
                    if let Some(request) = last.annotation(annotation::OPERATION_TAKEN) {
                        mirror.record_taken_operation(&key, &last.origin_uid(), request);
                    }
                    mirror.confirm_deletion(&key, &last.origin_uid())
                };
                if wanted_gone && kind == Kind::Application {
                    self.absent.check_absent(key, Arc::clone(last));
                } else if !wanted_gone
                    && !self.outbound.principal.is_replaced()
                    && self.outbound.reconciler.decide(&key, None) != Decision::Nothing
                {
                    tracing::info!(%key, "was deleted here, but not at the control plane; recreating it");
                    self.outbound.reconciler.mark(key, Cause::Deleted(last.origin_uid()));
                }
            }
        }
    }
}

/// Uses a copy as the state that the control plane wants, until that is known.
fn assume(mirror: &mut Mirror, kind: Kind, copy: &Object) {
    if let Some(assumed) = ownership::desired_from_copy(kind, Scope::Spec, copy) {
        mirror.insert_if_unknown(copy.key(kind), Arc::new(assumed));
    }
}
