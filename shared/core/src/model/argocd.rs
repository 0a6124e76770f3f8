//! Argo CD's objects: typed views for reading them, and the annotations and labels that they carry.
//!
//! An [`Object`] keeps its JSON, so that fields which Tiphys does not know pass through untouched. Code reads it through
//! [`Application::of`] and [`ProjectSpec::of`], and the views that these return. Views borrow the JSON, and never fail:
//! a field that is absent or has another type reads as empty, false or `None`. Code that writes edits the JSON.

mod application;
mod operation;
mod project;
mod source;
mod spec;
mod states;
mod status;
#[cfg(test)]
mod tests;
mod view;

use jiff::{Timestamp, Unit};
use serde_json::{Value, json};

pub use self::application::Application;
pub use self::operation::{Operation, OperationState, SyncOperation, SyncResult};
pub use self::project::{ProjectSpec, SyncWindow};
pub use self::source::{Revisions, Source, Sources};
pub use self::spec::{ApplicationSpec, AutomatedSync, Destination, SourceHydrator, SyncPolicy};
pub use self::states::{HealthStatus, OperationPhase, SyncStatus};
pub use self::status::{ComparedTo, Comparison, Condition, Health, HistoryEntry, ResourceStatus, Status};
use super::resource::GROUP;
use super::{Kind, Object};

/// Names of the fields that Tiphys writes into an Application, or copies as a whole.
pub mod field {
    /// The requested operation, at the top level of an Application and in its [`OPERATION_STATE`].
    pub const OPERATION: &str = "operation";
    /// The part of the status that describes the last operation.
    pub const OPERATION_STATE: &str = "operationState";
    /// The part of the status that has the result of the last comparison.
    pub const SYNC: &str = "sync";
    /// The part of [`SYNC`] that repeats the sources and the destination of the spec.
    pub const COMPARED_TO: &str = "comparedTo";
    pub const HEALTH: &str = "health";
    pub const HISTORY: &str = "history";
    pub const CONDITIONS: &str = "conditions";
}

pub mod annotation {
    /// On an AppProject at the control plane: its own `--deletion-limit`.
    pub const DELETION_LIMIT: &str = "tiphys.io/deletion-limit";
    /// On the Secret with an agent's certificate: the ID of the token with which it joined.
    pub const JOIN_TOKEN: &str = "tiphys.io/join-token";
    /// UID of the original, on every copy.
    pub const SOURCE_UID: &str = "argocd.argoproj.io/source-uid";
    /// Identity of the control plane that a copy came from.
    pub const PRINCIPAL_UID: &str = "argocd.argoproj.io/principal-uid";
    /// Action if a copy has another source UID than the incoming resource: `recreate` or `upsert`.
    pub const MISMATCH_POLICY: &str = "argocd.argoproj.io/source-uid-mismatch-policy";
    /// Permission to turn an existing resource into a copy: `always` or `never`.
    pub const ADOPTION_POLICY: &str = "argocd.argoproj.io/adoption-policy";
    /// `true` on an Application whose namespace differs from that at the control plane.
    pub const NAMESPACE_REMAPPED: &str = "argocd.argoproj.io/namespace-remapped";
    /// Requests a refresh. Argo CD removes it afterwards.
    pub const REFRESH: &str = "argocd.argoproj.io/refresh";
    /// Time at which a user approved the deletion of resources with `Delete=confirm`. Argo CD ignores a time before the
    /// deletion began.
    pub const DELETION_APPROVED: &str = "argocd.argoproj.io/deletion-approved";
    /// Name of the agent that a copy was made for.
    pub const AGENT: &str = "tiphys.io/agent";
    /// `true` on the copy of an AppProject that contains restrictions of global projects.
    pub const GLOBAL_RESTRICTIONS: &str = "tiphys.io/global-restrictions";
    /// On the copy of an autonomous agent's AppProject: the names and URLs that were taken for those of its cluster, besides
    /// `in-cluster`.
    pub const CLUSTER_NAMES: &str = "tiphys.io/cluster-names";
    /// On the delete event of a copy whose original may still exist. The value is [`ELSEWHERE`] or [`WITHDRAWN`].
    pub const RELEASED: &str = "tiphys.io/released";
    /// The original belongs to another cluster or has another name. Earlier releases send nothing else.
    pub const ELSEWHERE: &str = "true";
    /// No other cluster gets the original.
    pub const WITHDRAWN: &str = "withdrawn";
    /// Time at which the other side's state was last written into this object.
    pub const LAST_UPDATED: &str = "argocd-agent.argoproj.io/last-updated";
    /// State of the notifications controller, separate on each side.
    pub const NOTIFIED: &str = "notified.notifications.argoproj.io";
    /// Digests of the original and of the copy at the time of writing: see `protocol::resync::digest`.
    pub const CHECKSUMS: &str = "tiphys.io/seal";
    /// ID of the requested operation, on the side that requests it.
    pub const OPERATION_REQUESTED: &str = "tiphys.io/operation-requested";
    /// ID of the last requested operation that this side started.
    pub const OPERATION_TAKEN: &str = "tiphys.io/operation-taken";
    /// On an original that was brought from another control plane: its namespace, name and UID there, separated by slashes.
    /// Clusters still have copies with that UID.
    pub const FIRST_UID: &str = "tiphys.io/first-uid";
    /// On the copy of an Application that a rollout holds: see `protocol::rollout_mark`.
    pub const ROLLOUT: &str = "tiphys.io/rollout";
    /// On a copy: backup of the object that it replaced, in JSON.
    pub const REPLACED: &str = "tiphys.io/replaced";
    /// On a cluster's own ConfigMap: the entries that came from the control plane, in JSON.
    pub const MERGED: &str = "tiphys.io/merged";
    /// `true` on a cluster Secret whose cluster Argo CD must not reconcile.
    pub const SKIP_RECONCILE: &str = "argocd.argoproj.io/skip-reconcile";
    /// Name of the program that maintains a cluster Secret.
    pub const MANAGED_BY: &str = "managed-by";
    /// On a Secret with stored manifests: their Application, as NAME or NAMESPACE_NAME.
    pub const APPLICATION: &str = "tiphys.io/application";
    /// On an Application: the paths of its repository that concern it.
    pub const GENERATE_PATHS: &str = "argocd.argoproj.io/manifest-generate-paths";
    /// The Application that a resource belongs to, and the resource itself.
    pub const TRACKING_ID: &str = "argocd.argoproj.io/tracking-id";
    /// State of client-side `kubectl apply`; meaningless on another cluster.
    pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
}

pub mod label {
    /// `true` excludes a resource from synchronisation.
    pub const IGNORE_SYNC: &str = "argocd-agent.argoproj-labs.io/ignore-sync";
    /// Name of the agent that a cluster Secret represents.
    pub const AGENT_NAME: &str = "argocd-agent.argoproj-labs.io/agent-name";
    /// `true` on a cluster Secret that was created when its agent logged in.
    pub const SELF_REGISTERED: &str = "argocd-agent.argoproj-labs.io/self-registered-cluster";
    /// `true` on a Secret with join tokens.
    pub const JOIN_TOKENS: &str = "tiphys.io/join-tokens";
    /// `true` on a Secret in which an agent stores the manifests of an Application.
    pub const MANIFESTS: &str = "tiphys.io/manifests";
    /// `true` on a Secret whose certificate is renewed: by the agent, or in a cluster Secret by the principal.
    pub const RENEW: &str = "tiphys.io/renew";
    /// Application that a resource belongs to, if Argo CD tracks resources by label.
    pub const INSTANCE: &str = "app.kubernetes.io/instance";
    /// The other label that Argo CD's manual recommends for this.
    pub const OTHER_INSTANCE: &str = "argocd.argoproj.io/instance";
    /// Type of an Argo CD Secret: `repository`, `repo-creds`, `cluster` …
    pub const SECRET_TYPE: &str = "argocd.argoproj.io/secret-type";
}

/// ConfigMap with Argo CD's settings.
pub const SETTINGS: &str = "argocd-cm";
/// Type of the condition of an Application that its agent refuses.
pub const AGENT_ERROR: &str = "AgentError";
/// ConfigMap with the identity of a control plane.
pub const PRINCIPAL_IDENTITY: &str = "argocd-agent-principal-identity";
/// Argo CD creates this AppProject on every cluster, and uses it for Applications that name none.
pub const DEFAULT_PROJECT: &str = "default";
/// Destination name of the cluster that Argo CD runs in.
pub const IN_CLUSTER: &str = "in-cluster";
/// Destination URL of the cluster that Argo CD runs in.
pub const IN_CLUSTER_SERVER: &str = "https://kubernetes.default.svc";

/// A condition in the status of an Application. Kubernetes' times have whole seconds.
pub fn condition(kind: &str, message: &str, since: Timestamp) -> Value {
    let since = since.round(Unit::Second).unwrap_or(since).to_string();
    json!({ "type": kind, "message": message, "lastTransitionTime": since })
}

/// Appends a condition to the status of an Application.
pub fn add_condition(application: &mut Object, condition: Value) {
    application.edit_status(|status| match status["conditions"].as_array_mut() {
        Some(conditions) => conditions.push(condition),
        None => status["conditions"] = json!([condition]),
    });
}

/// Replaces the conditions in the status of an Application. Like Argo CD, this writes no empty list.
pub fn set_conditions(application: &mut Object, conditions: Vec<Value>) {
    application.edit_status(|status| {
        if !conditions.is_empty() {
            status[field::CONDITIONS] = Value::Array(conditions);
        } else if let Value::Object(fields) = status {
            fields.remove(field::CONDITIONS);
        }
    });
}

/// The form in which Argo CD compares the URLs of repositories.
pub fn normalize_git_url(url: &str) -> String {
    let url = url.trim().to_lowercase();
    let url = url.strip_suffix(".git").unwrap_or(&url);
    match url.strip_prefix("ssh://") {
        Some(rest) => rest.to_owned(),
        // As in git@example.com:team/app
        None if url.contains('@') && !url.contains("://") => url.replacen(':', "/", 1),
        None => url.to_owned(),
    }
}

/// The branch to which Argo CD's source hydrator writes the manifests of an Application.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HydratedBranch {
    repository: String,
    pub name: String,
}

impl HydratedBranch {
    pub fn of(application: &Object) -> Option<Self> {
        let hydrator = Application::of(application).spec().source_hydrator()?;
        let repositories = [hydrator.sync_source().repo_url(), hydrator.dry_source().repo_url()];
        let repository = repositories.into_iter().find(|url| !url.is_empty())?;
        let branches = [hydrator.hydrate_to().target_branch(), hydrator.sync_source().target_branch()];
        let name = branches.into_iter().find(|branch| !branch.is_empty())?;
        Some(Self { repository: normalize_git_url(repository), name: name.to_owned() })
    }
}

/// Name of an Application's AppProject.
pub fn project_of(application: &Object) -> &str {
    project_or_default(application.data["spec"]["project"].as_str())
}

/// `project`: an Application's field of this name.
pub fn project_or_default(project: Option<&str>) -> &str {
    project.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_PROJECT)
}

/// The `automated` of an Application's sync policy, unless it is turned off.
pub fn automated_sync(application: &Object) -> Option<&Value> {
    automated_sync_in(application.data.get("spec")?)
}

/// Like [`automated_sync`], for a spec alone.
pub fn automated_sync_in(spec: &Value) -> Option<&Value> {
    spec.pointer("/syncPolicy/automated").filter(|it| it.is_object() && it["enabled"] != false)
}

/// True for an entry of a status, an operation or a resource tree that stands for an Application.
pub fn is_application(resource: &Value) -> bool {
    resource["group"] == GROUP && resource["kind"] == Kind::Application.as_str()
}
