//! Applies the export to the target cluster, after a dry run of all objects.

use std::fmt;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::discovery::{ApiResource, Scope};
use kube::runtime::wait::await_condition;
use kube::{Api, Client};
use tiphys_kube::client::is_not_found;

use super::objects::{self, Stage};
use super::outcome::{Outcome, compare};
use super::{ExportedKind, Options};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output::{self, counted};

/// Field manager for server-side apply.
const MANAGER: &str = "tiphys-export";
/// How long the API server may take to serve a new CRD.
const CRD_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of dry runs that are sent concurrently.
const CONCURRENCY: usize = 8;

/// The cluster to which the export is applied.
pub(super) struct Target {
    pub(super) client: Client,
    /// URL of the API server.
    pub(super) server: String,
}

/// An object to apply, with the result of its last dry run.
struct Item<'a> {
    kind: &'a ExportedKind,
    object: &'a DynamicObject,
    /// True if the export contains the object's CRD or namespace, whether or not the target has that already. A 404 in the
    /// first dry run then only postpones the object.
    depends_on_export: bool,
    verdict: Verdict,
}

/// Whether the CRDs and namespaces of the export were applied before a dry run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prerequisites {
    Pending,
    Applied,
}

/// The result of an object's dry run: its effect is known, it has to wait for its CRD or namespace, or it has failed.
enum Verdict {
    /// The dry run has succeeded. The fields are its predicted effect, and the resource version of the existing object, which
    /// is `None` for a new one.
    Known(Outcome, Option<String>),
    /// The dry run is still to be made: none was tried yet, or it has to wait for the object's CRD or namespace.
    Later,
    /// Reading the existing object or the dry run has failed, because the cluster has rejected it or could not be reached.
    Refused(kube::Error),
}

impl fmt::Display for Item<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = self.object.metadata.namespace.as_deref();
        let place = namespace.map(|namespace| format!("{namespace}/")).unwrap_or_default();
        write!(f, "{} {place}{}", self.kind.resource.kind, self.name())
    }
}

impl Item<'_> {
    fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    fn is_new(&self) -> bool {
        matches!(self.verdict, Verdict::Known(Outcome::New, _) | Verdict::Later)
    }

    fn api(&self, target: &Target) -> Api<DynamicObject> {
        let client = target.client.clone();
        let ExportedKind { resource, capabilities, .. } = self.kind;
        match (self.object.metadata.namespace.as_deref(), &capabilities.scope) {
            (Some(namespace), Scope::Namespaced) => Api::namespaced_with(client, namespace, resource),
            _ => Api::all_with(client, resource),
        }
    }

    /// Predicts the effect of applying the object with a server-side dry run. While the `prerequisites` are pending, a missing
    /// CRD or namespace that the export contains gives `Verdict::Later`; any other error gives `Verdict::Refused`.
    async fn dry_run(&self, target: &Target, prerequisites: Prerequisites) -> Verdict {
        let api = self.api(target);
        let existing = match api.get(self.name()).await {
            Ok(existing) => Some(existing),
            // The object is missing, or the server does not know its kind.
            Err(error) if is_not_found(&error) => None,
            Err(error) => return Verdict::Refused(error),
        };
        let can_wait = self.depends_on_export && prerequisites == Prerequisites::Pending;
        let parameters = PatchParams::apply(MANAGER).force().dry_run();
        match api.patch(self.name(), &parameters, &Patch::Apply(self.object)).await {
            Ok(applied) => {
                let version =
                    existing.as_ref().and_then(|existing| existing.metadata.resource_version.clone());
                Verdict::Known(compare(existing.as_ref(), &applied), version)
            }
            // Apply creates missing objects, so 404 means that the kind or the namespace is missing.
            Err(error) if is_not_found(&error) && can_wait => Verdict::Later,
            Err(error) => Verdict::Refused(error),
        }
    }

    /// Applies the object unless the dry run has found it unchanged. If it is a CRD, this also waits until the API server serves
    /// it. The request fails if the existing object has changed since the dry run.
    async fn apply(&self, target: &Target) -> Result<(), Failure> {
        let version = match &self.verdict {
            Verdict::Known(Outcome::Same, _) => return Ok(()),
            Verdict::Known(_, version) => version.clone(),
            Verdict::Later | Verdict::Refused(_) => None,
        };
        let mut object = self.object.clone();
        object.metadata.resource_version = version;
        let api = self.api(target);
        let parameters = PatchParams::apply(MANAGER).force();
        let applied = api.patch(self.name(), &parameters, &Patch::Apply(&object)).await;
        applied.or_fail(format!("cannot apply {self}")).remedy(
            "fix the reported problem and run the command again: objects that were applied are skipped",
        )?;
        if self.kind.stage == Stage::Crd { until_established(&api, self.name()).await } else { Ok(()) }
    }
}

/// Makes a server-side dry run of all objects, and then applies them unless `--dry-run` is given. If existing objects would
/// change, the user is asked first.
///
/// # Errors
/// The dry run of an object is rejected, a private key would be replaced without `--replace-keys`, or the user declines. Then
/// at most CRDs and namespaces were applied, which the dry run of other objects needs. If a write fails after its dry run, the
/// objects before it stay applied.
pub(super) async fn apply(target: &Target, kinds: &[ExportedKind], options: &Options) -> Result<(), Failure> {
    let mut items = items(kinds);
    dry_run_all(target, &mut items, Prerequisites::Pending).await;
    for item in items.iter().filter(|item| item.is_new()) {
        output::say(&format!("would create {item}"));
    }
    let summary = check_verdicts(target, &items, options, "nothing was changed")?;
    if options.dry_run.dry_run {
        return output::finish(&format!("nothing was changed at {}: {summary}", target.server));
    }
    let changes = count_changed(&items);
    if changes > 0 {
        let what = format!("this changes {} at {}", counted(changes, "existing object"), target.server);
        options.consent.obtain(&what).await?;
    }

    // CRDs and namespaces come first. Then the objects that have waited for them get their dry run.
    let total = items.len();
    let (prerequisites, rest): (Vec<_>, Vec<_>) =
        items.into_iter().partition(|item| item.kind.stage < Stage::Declared);
    apply_all(target, &prerequisites, 0, total).await?;
    let (mut postponed, checked): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|item| matches!(item.verdict, Verdict::Later));
    dry_run_all(target, &mut postponed, Prerequisites::Applied).await;
    let state = "only CRDs and namespaces were created";
    check_verdicts(target, &postponed, options, state)?;
    let surprises = count_changed(&postponed);
    if surprises > 0 && !options.consent.yes {
        return Err(Failure::new(format!(
            "{surprises} of the objects were created by others in the meantime; {state}"
        ))
        .remedy("run the command again, which asks about them"));
    }

    let mut rest: Vec<_> = checked.into_iter().chain(postponed).collect();
    rest.sort_by_key(|item| item.kind.stage);
    apply_all(target, &rest, prerequisites.len(), total).await?;
    output::finish(&format!("{} applied to {}: {summary}", counted(total, "object"), target.server))
}

/// Returns an item for each exported object, none of which has had its dry run.
fn items(kinds: &[ExportedKind]) -> Vec<Item<'_>> {
    let mut items = Vec::new();
    for kind in kinds {
        let has_exported_crd = exports_crd(kinds, &kind.resource);
        for object in &kind.objects {
            let namespace = object.metadata.namespace.as_deref();
            let depends_on_export =
                has_exported_crd || namespace.is_some_and(|name| exports_namespace(kinds, name));
            items.push(Item { kind, object, depends_on_export, verdict: Verdict::Later });
        }
    }
    items
}

fn objects_in(kinds: &[ExportedKind], stage: Stage) -> impl Iterator<Item = &DynamicObject> {
    kinds.iter().filter(move |kind| kind.stage == stage).flat_map(|kind| &kind.objects)
}

fn exports_crd(kinds: &[ExportedKind], resource: &ApiResource) -> bool {
    objects_in(kinds, Stage::Crd).any(|crd| {
        let spec = &crd.data["spec"];
        spec["group"] == *resource.group && spec["names"]["plural"] == *resource.plural
    })
}

fn exports_namespace(kinds: &[ExportedKind], name: &str) -> bool {
    objects_in(kinds, Stage::Namespace).any(|namespace| namespace.metadata.name.as_deref() == Some(name))
}

/// Makes a dry run of each item, and stores its verdict in the item.
async fn dry_run_all(target: &Target, items: &mut [Item<'_>], prerequisites: Prerequisites) {
    let dry_runs = items.iter().map(|item| item.dry_run(target, prerequisites));
    let verdicts: Vec<Verdict> = stream::iter(dry_runs).buffered(CONCURRENCY).collect().await;
    for (item, verdict) in items.iter_mut().zip(verdicts) {
        item.verdict = verdict;
    }
}

/// Prints the changes and rejections that the dry runs have found, and returns the numbers of new, changed and equal
/// objects as text. `state` tells the user in an error how much has been applied so far.
///
/// # Errors
/// An object was rejected, or a private key would be replaced without `--replace-keys`.
fn check_verdicts(
    target: &Target,
    items: &[Item<'_>],
    options: &Options,
    state: &str,
) -> Result<String, Failure> {
    let mut refused = 0;
    let mut keys = Vec::new();
    for item in items {
        match &item.verdict {
            Verdict::Known(Outcome::New | Outcome::Same, _) | Verdict::Later => {}
            Verdict::Known(Outcome::Changed { keys: replaced }, _) => {
                output::say(&format!("would change {item}"));
                if !replaced.is_empty() {
                    keys.push(format!("{item} ({})", replaced.join(", ")));
                }
            }
            Verdict::Refused(error) => {
                refused += 1;
                output::say(&Failure::because(&format!("cannot apply {item}"), error).what());
            }
        }
    }

    let server = &target.server;
    if refused > 0 {
        let what = format!("{server} rejects {refused} of {} objects; {state}", items.len());
        return Err(Failure::new(what).remedy(
            "fix the reported problems and run the command again: objects that were applied are skipped",
        ));
    }
    if !keys.is_empty() && !options.replace_keys {
        let what = format!("private keys at {server} would be replaced: {}; {state}", keys.join("; "));
        return Err(Failure::new(what).remedy(
            "choose another cluster with --kubecontext, or give --replace-keys if the existing keys are no longer needed",
        ));
    }
    let new = items.iter().filter(|item| item.is_new()).count();
    let changed = count_changed(items);
    Ok(format!("{new} new, {changed} changed, {} the same", items.len() - new - changed))
}

/// Returns the number of existing objects that would change.
fn count_changed(items: &[Item<'_>]) -> usize {
    let changes = |item: &&Item<'_>| matches!(item.verdict, Verdict::Known(Outcome::Changed { .. }, _));
    items.iter().filter(changes).count()
}

/// Applies the items in order. An error says how many of the `total` objects were applied, counting the `before` earlier
/// ones.
async fn apply_all(target: &Target, items: &[Item<'_>], before: usize, total: usize) -> Result<(), Failure> {
    for (done, item) in items.iter().enumerate() {
        item.apply(target).await.map_err(|failure| {
            failure.after(&format!("{} of {total} objects were applied", before + done))
        })?;
    }
    Ok(())
}

/// Waits until the API server serves the CRD `name`.
async fn until_established(crds: &Api<DynamicObject>, name: &str) -> Result<(), Failure> {
    let is_established = |object: Option<&DynamicObject>| object.is_some_and(objects::is_established);
    let established = await_condition(crds.clone(), name, is_established);
    match tokio::time::timeout(CRD_TIMEOUT, established).await {
        Ok(watched) => watched.map(drop).or_fail(format!("cannot watch CRD {name}")),
        Err(_) => Err(Failure::new(format!("the cluster does not serve {name}")).remedy(format!(
            "find the reason with `kubectl describe crd {name}`, then run the command again"
        ))),
    }
}
