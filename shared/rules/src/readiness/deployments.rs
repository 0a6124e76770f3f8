//! Reads from an Application which sources and commits its cluster has deployed. A `spec` supplies the other fields of the result.

use tiphys_model::Object;
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{self, Application, OperationPhase, SyncOperation, SyncResult, SyncStatus};

use super::cleaned;
use crate::pinning::Spec;

fn exact(spec: &Spec, sources: argocd::Sources<'_>, reported: argocd::Revisions<'_>) -> Option<Spec> {
    let spec = spec.with_sources(sources)?;
    spec.pinned(&spec.resolve(&cleaned(reported))?)
}

/// Returns the spec of Argo CD's last comparison, with its revisions as they were written.
pub(crate) fn compared(application: &Object, spec: &Spec) -> Option<Spec> {
    spec.with_sources(Application::of(application).status().sync().compared_to()?.sources())
}

/// Returns the exact spec that the cluster has completely deployed, or `None` if its status does not tell. It comes from the
/// comparison if the Application is synced, and otherwise from its history.
pub(crate) fn deployed(application: &Object, spec: &Spec) -> Option<Spec> {
    let (reported, _) = split(application);
    let status = reported.status();
    let comparison = status.sync();
    if comparison.status() == Some(SyncStatus::Synced)
        && let Some(compared_to) = comparison.compared_to()
        && let Some(pinned) = exact(spec, compared_to.sources(), comparison.revisions())
    {
        return Some(pinned);
    }
    let last_sync = status.history().next_back()?;
    exact(spec, last_sync.sources(), last_sync.revisions())
}

/// Returns the exact spec of the last sync that the cluster has begun. One that runs or has failed may have created resources.
pub(crate) fn last_begun(application: &Object, spec: &Spec) -> Option<Spec> {
    if let Some(requested) = automated_sync_of_branch(application) {
        return Some(requested);
    }
    let (reported, _) = split(application);
    let status = reported.status();
    if let Some(state) = status.operation_state().filter(|state| !state.operation().sync().is_dry_run())
        && let Some(result) = state.sync_result()
        && let Some(begun) = exact(spec, result.sources(), result.revisions())
    {
        return Some(begun);
    }
    let last_sync = status.history().next_back()?;
    exact(spec, last_sync.sources(), last_sync.revisions())
}

/// Returns the exact spec of an automated sync that is requested or running, if Argo CD has found its commit on a branch.
pub(crate) fn automated_sync_of_branch(application: &Object) -> Option<Spec> {
    let is_automated = Application::of(application).operation()?.is_automated();
    if is_automated { sync_of_branch(application) } else { None }
}

/// Returns the same for any sync that is no dry run. Only on a copy does that mean that the cluster will deploy the spec.
pub(crate) fn sync_of_branch(application: &Object) -> Option<Spec> {
    let sync = Application::of(application).operation()?.sync();
    if sync.is_dry_run() {
        return None;
    }
    let followed = Spec::of_application(application).with_sources(sync.sources()).filter(Spec::floats)?;
    // With `retry.refresh`, each attempt resolves the branch again (`processRequestedAppOperation`, Argo CD 3.4).
    let status = Application::of(application).status();
    let attempt = running_result(&status).and_then(|it| exact(&followed, sync.sources(), it.revisions()));
    attempt.or_else(|| exact(&followed, sync.sources(), sync.revisions()))
}

/// Returns what a running sync has recorded so far.
fn running_result<'a>(status: &'a argocd::Status<'_>) -> Option<SyncResult<'a>> {
    let running = status.operation_state().filter(|state| state.phase() == Some(OperationPhase::Running));
    running?.sync_result()
}

/// Returns true if a sync says what it deploys. Any other, such as that of a RollingSync, takes that from the spec.
pub(crate) fn names_its_content(sync: SyncOperation<'_>) -> bool {
    sync.sources().iter().len() > 0 || sync.revisions().iter().len() > 0 || sync.has_local_manifests()
}

/// Returns true if a sync is open that is no dry run, and neither its request nor its state says what it deploys.
pub(crate) fn has_unresolved_sync(application: &Object) -> bool {
    let view = Application::of(application);
    let Some(operation) = view.operation() else { return false };
    let status = view.status();
    // A sync that a window blocks has a result with the branch, but without a commit.
    let result = running_result(&status);
    let resolved =
        result.and_then(|it| exact(&Spec::of_application(application), it.sources(), it.revisions()));
    !operation.sync().is_dry_run() && !names_its_content(operation.sync()) && resolved.is_none()
}

/// Returns the exact spec to which a cluster has followed the branches of `spec`, by itself or by the pins of its agent.
pub(crate) fn followed(application: &Object, spec: &Spec) -> Option<Spec> {
    compared_pin(application, spec).or_else(|| last_begun(application, spec))
}

/// Like [`followed`], but ignores a sync that may have a newer commit than Argo CD's last comparison.
///
/// Argo CD requests an automated sync before it writes the comparison that has led to it (`processAppRefreshQueueItem`, 3.4 to 3.6).
pub(crate) fn followed_before_comparison(application: &Object, spec: &Spec) -> Option<Spec> {
    let (reported, _) = split(application);
    let status = reported.status();
    let is_compared_since = match status.operation_state() {
        Some(state) => status.reconciled_at() > state.started_at().parse().ok(),
        None => automated_sync_of_branch(application).is_none(),
    };
    if is_compared_since { followed(application, spec) } else { compared_pin(application, spec) }
}

fn compared_pin(application: &Object, spec: &Spec) -> Option<Spec> {
    compared(application, spec).filter(|compared| !compared.floats())
}

/// Returns the revisions of the last sync in an Application's history. The list is empty if it has no history.
pub(crate) fn last_synced(application: &Object) -> Vec<String> {
    let status = Application::of(application).status();
    let last_sync = status.history().next_back();
    last_sync.map(|sync| cleaned(sync.revisions())).unwrap_or_default()
}
