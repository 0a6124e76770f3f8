//! Argo CD's objects: typed views for reading them, and the annotations and labels that they carry.
//!
//! An [`Object`] keeps its JSON, so that fields which Tiphys does not know pass through untouched. Code reads it through
//! [`Application::of`] and [`ProjectSpec::of`], and the views that these return. Views borrow the JSON, and never fail:
//! a field that is absent or has another type reads as empty, false or `None`. Code that writes edits the JSON.

mod application;
mod deployed;
pub mod diagnosis;
mod operation;
pub mod overlay;
mod overview;
mod project;
mod reason;
mod source;
mod spec;
mod states;
mod status;
pub mod status_types;
#[cfg(test)]
mod tests;
mod view;

use serde_json::Value;

pub use self::application::{Application, is_generated, project_of};
pub use self::deployed::{Deployed, FailedSync, OperationTimes, PastSync};
pub use self::operation::{
    Operation, OperationState, RetryBackoff, SyncOperation, SyncResult, unstarted_state,
};
pub use self::overview::Overview;
pub use self::project::{GitPolicy, ProjectSpec, SourceIntegrity, SyncWindow};
pub use self::reason::reason_in_tree;
pub use self::source::{Revisions, Source, Sources};
pub use self::spec::{
    ApplicationSpec, AutomatedSync, Destination, SourceHydrator, SyncPolicy, project_or_default,
};
pub use self::states::{HealthStatus, OperationPhase, SyncStatus};
pub use self::status::{
    ComparedTo, Comparison, Condition, Health, HistoryEntry, ResourceStatus, Status, add_condition,
    condition, replace_conditions, time_text,
};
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
    /// The part of the status that has the time of the last comparison.
    pub const RECONCILED_AT: &str = "reconciledAt";
}

pub mod annotation {
    pub use crate::object::{FIRST_UID, SOURCE_UID};

    /// Users set this on an AppProject at the control plane to override `--deletion-limit` for that project. The value `0`
    /// means no limit, and one that is no number is ignored.
    pub const DELETION_LIMIT: &str = "tiphys.io/deletion-limit";
    /// The ID of the token with which an agent joined. It is on the Secret with the agent's certificate, and on a cluster Secret
    /// that was created for a declared token.
    pub const JOIN_TOKEN: &str = "tiphys.io/join-token";
    /// The identity of the control plane that a copy came from.
    pub const PRINCIPAL_UID: &str = "argocd.argoproj.io/principal-uid";
    /// Set on an original, this overrides `--source-uid-mismatch-policy`. It says whether a copy of an earlier original with
    /// the same name and other content may be deleted and created again (`recreate`), or is always updated in place
    /// (`upsert`).
    pub const MISMATCH_POLICY: &str = "argocd.argoproj.io/source-uid-mismatch-policy";
    /// Says whether an existing resource may be adopted, that is, turned into a copy: `always` or `never`. It is read from
    /// that existing resource, not from the incoming one, and overrides `--adoption-policy`.
    pub const ADOPTION_POLICY: &str = "argocd.argoproj.io/adoption-policy";
    /// This is `true` on an Application whose namespace differs from the one that it has at the control plane.
    pub const NAMESPACE_REMAPPED: &str = "argocd.argoproj.io/namespace-remapped";
    /// Asks Argo CD to refresh an Application. Argo CD removes the annotation afterwards.
    pub const REFRESH: &str = "argocd.argoproj.io/refresh";
    /// Argo CD 3.6 writes this beside [`REFRESH`], to tell one request from the next, and removes both together.
    pub const REFRESH_TIMESTAMP: &str = "argocd.argoproj.io/refresh-timestamp";
    /// Asks Argo CD's source hydrator to look for a new commit.
    pub const HYDRATE: &str = "argocd.argoproj.io/hydrate";
    /// Is to [`HYDRATE`] what [`REFRESH_TIMESTAMP`] is to a refresh.
    pub const HYDRATE_TIMESTAMP: &str = "argocd.argoproj.io/hydrate-timestamp";
    /// The time at which a user approved the deletion of resources with `Delete=confirm`. Argo CD ignores a time before
    /// the deletion began.
    pub const DELETION_APPROVED: &str = "argocd.argoproj.io/deletion-approved";
    /// The name of the agent that a copy was made for.
    pub const AGENT: &str = "tiphys.io/agent";
    /// This is `true` on the copy of an AppProject into which the restrictions of global projects were merged.
    pub const GLOBAL_RESTRICTIONS: &str = "tiphys.io/global-restrictions";
    /// Lists the destination names and URLs, besides `in-cluster`, that were taken to mean an autonomous agent's own
    /// cluster. It is on the control plane's copy of that agent's AppProject.
    pub const CLUSTER_NAMES: &str = "tiphys.io/cluster-names";
    /// Is set on the object in a delete event if the original may still exist, but is no longer meant for this agent. The
    /// agent then deletes its copy, leaves the workload and runs no hooks. The value is [`ELSEWHERE`] or [`WITHDRAWN`].
    pub const RELEASED: &str = "tiphys.io/released";
    /// The value of [`RELEASED`] if the original now belongs to another cluster or has another name. Principals of the
    /// build c12f8e6 of Tiphys 0.1.0 send this value in all cases.
    pub const ELSEWHERE: &str = "true";
    /// The value of [`RELEASED`] if no other cluster gets the original.
    pub const WITHDRAWN: &str = "withdrawn";
    /// The time of an Application's last status, which earlier releases of the principal wrote. This release never sets it,
    /// and removes it when it writes a status.
    pub const LAST_UPDATED: &str = "argocd-agent.argoproj.io/last-updated";
    /// The state of Argo CD's notifications controller. Each side keeps its own.
    pub const NOTIFIED: &str = "notified.notifications.argoproj.io";
    /// The digests that the original and the copy had when the copy was written. See `tiphys_rules::sync::resync::digest`.
    pub const CHECKSUMS: &str = "tiphys.io/seal";
    /// The ID of the operation that an event starts or terminates. A principal sets it on the Application in that event.
    pub const OPERATION_REQUESTED: &str = "tiphys.io/operation-requested";
    /// For how many seconds the operation that an event starts has waited. A principal sets it on the Application in that event.
    pub const OPERATION_AGE: &str = "tiphys.io/operation-age";
    /// A principal sets this to `true` on the Application in an event that withdraws an operation, if its state is removed, too.
    pub const OPERATION_STATE_REMOVED: &str = "tiphys.io/operation-state-removed";
    /// The ID of the last requested operation that this side has started.
    pub const OPERATION_TAKEN: &str = "tiphys.io/operation-taken";
    /// Is set on the copy of an Application whose spec a rollout controls. It has a version, by which the agent refuses
    /// an older spec. See `tiphys_rules::sync::rollout_mark`.
    pub const ROLLOUT: &str = "tiphys.io/rollout";
    /// Says on such a copy why the rollout gives it this spec. See `tiphys_rules::rollout_pin`.
    pub const ROLLOUT_PIN: &str = "tiphys.io/rollout-pin";
    /// Users set this on an Application to name, separated by commas, those Applications of the same cluster that have to be
    /// ready before it is deployed.
    pub const DEPENDS_ON: &str = "tiphys.io/depends-on";
    /// The spec, in JSON, that a copy gets when its agent stops holding it back. See `tiphys_rules::sync::held_spec`.
    pub const WANTED_SPEC: &str = "tiphys.io/wanted-spec";
    /// Says on such a copy what its spec is held for.
    pub const HELD_FOR: &str = "tiphys.io/held-for";
    /// A backup, in JSON, of the cluster's own object that an agent has adopted, and so turned into a copy. It is kept on the
    /// copy, so that the object can become the cluster's own again when the original is gone.
    pub const REPLACED: &str = "tiphys.io/replaced";
    /// Lists, in JSON, those annotations and labels of a copy that came from its original, although the agent preserves
    /// their keys. See `tiphys_rules::sync::preserved`.
    pub const COPIED_KEYS: &str = "tiphys.io/copied-keys";
    /// Records, in JSON, which entries of a cluster's own ConfigMap were merged in from the control plane.
    pub const MERGED: &str = "tiphys.io/merged";
    /// If this is `true` on a cluster Secret or an Application, Argo CD does not reconcile that cluster or Application.
    pub const SKIP_RECONCILE: &str = "argocd.argoproj.io/skip-reconcile";
    /// Is set on a cluster Secret while [`SKIP_RECONCILE`] is there only because a handover or its reversal is under way.
    pub const HANDOVER: &str = "tiphys.io/handover";
    /// The name of the tool that maintains a cluster Secret.
    pub const MANAGED_BY: &str = "managed-by";
    /// Names the Application, as NAME or NAMESPACE_NAME, whose manifests a Secret stores.
    pub const APPLICATION: &str = "tiphys.io/application";
    /// Lists the paths in an Application's repository on which its manifests depend.
    pub const GENERATE_PATHS: &str = "argocd.argoproj.io/manifest-generate-paths";
    /// Argo CD's mark on a deployed resource. It names the Application that the resource belongs to, and the resource itself.
    pub const TRACKING_ID: &str = "argocd.argoproj.io/tracking-id";
    /// The state of client-side `kubectl apply`, which is meaningless on another cluster.
    pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
}

pub mod label {
    /// If this is `true` on an original, the resource is not sent to the other side. Adding it does not by itself delete the
    /// copies that agents already have.
    pub const IGNORE_SYNC: &str = "argocd-agent.argoproj-labs.io/ignore-sync";
    /// The name of the agent that a cluster Secret represents.
    pub const AGENT_NAME: &str = "argocd-agent.argoproj-labs.io/agent-name";
    /// The name of the agent that is to take over a directly managed cluster. It overrules [`AGENT_NAME`]. See
    /// [`candidate`](crate::candidate).
    pub const CANDIDATE_AGENT: &str = "tiphys.io/candidate-agent";
    /// This is `true` on a cluster Secret that the principal created when its agent logged in.
    pub const SELF_REGISTERED: &str = "argocd-agent.argoproj-labs.io/self-registered-cluster";
    /// On a cluster Secret, this duration overrides `--disconnect-grace-period`, for a cluster that is often off.
    pub const DISCONNECT_GRACE_PERIOD: &str = "tiphys.io/disconnect-grace-period";
    /// On a cluster Secret, this duration overrides `--queue-syncs-for`. An entry of this name in the `info` of a sync
    /// overrides both.
    pub const QUEUE_SYNCS_FOR: &str = "tiphys.io/queue-syncs-for";
    /// If this is `true` on a cluster Secret, a rebuilt cluster takes over the agent's name without an approval, provided that
    /// the agent is disconnected.
    pub const ALLOW_REPLACEMENT: &str = "tiphys.io/allow-replacement";
    /// This is `true` on a Secret that stores join tokens, or declares one.
    pub const JOIN_TOKENS: &str = "tiphys.io/join-tokens";
    /// This is `true` on a Secret in which an agent stores the manifests of an Application.
    pub const MANIFESTS: &str = "tiphys.io/manifests";
    /// If this is `true` on a Secret, its certificate is renewed automatically: by the agent on its cluster, and by the
    /// principal at the control plane. Without the label, the principal still renews its own certificates, and those in cluster
    /// Secrets that ask for it; any other value turns that off.
    pub const RENEW: &str = "tiphys.io/renew";
    /// On a cluster Secret, this duration says for how long after its expiry the agent's certificate may still be renewed.
    pub const RENEW_EXPIRED_FOR: &str = "tiphys.io/renew-expired-for";
    /// On a cluster Secret, the value `control-plane` has the control plane render the manifests of that cluster.
    pub const RENDERING: &str = "tiphys.io/rendering";
    /// Names the Application that a resource belongs to, if Argo CD tracks resources by label.
    pub const INSTANCE: &str = "app.kubernetes.io/instance";
    /// The tracking label that Argo CD's manual recommends as the alternative to [`INSTANCE`].
    pub const OTHER_INSTANCE: &str = "argocd.argoproj.io/instance";
    /// The type of an Argo CD Secret, such as `repository`, `repo-creds` or `cluster`.
    pub const SECRET_TYPE: &str = "argocd.argoproj.io/secret-type";
}

/// The name of the ConfigMap with Argo CD's settings.
pub const SETTINGS: &str = "argocd-cm";
/// The name of the Secret with the confidential part of Argo CD's settings.
pub const SECRET: &str = "argocd-secret";
/// The entry of [`SECRET`] with which Argo CD's server signs sessions. Its other components need it, too.
pub const SECRET_KEY: &str = "server.secretkey";
/// The type of the condition on an Application at the control plane that says why its agent has refused it, or has failed to
/// apply it.
pub const AGENT_ERROR: &str = "AgentError";
/// The type of the condition on an Application whose cluster cannot be reached.
pub const CLUSTER_UNREACHABLE: &str = "ClusterUnreachableError";
/// The type of the condition on an Application whose cluster is reachable, but whose application controller does not work.
pub const CONTROLLER_STALLED: &str = "ControllerStalledError";
/// The type of the condition with which Argo CD reports an invalid destination, or a spec that its AppProject forbids.
pub const INVALID_SPEC: &str = "InvalidSpecError";
/// The type of the condition with which Argo CD reports that it cannot render or compare the manifests of an Application.
pub const COMPARISON_ERROR: &str = "ComparisonError";

/// The type of the condition on an agent's Application that the control plane's own application controller has handled, too.
pub const DUPLICATE_CONTROLLER: &str = "DuplicateControllerError";
/// The type of the condition on an Application at the control plane that names the rollout which pins it.
pub const HELD_BY_ROLLOUT: &str = "PinnedByRollout";
/// The type of the condition with which an agent tells a rollout that the cluster has deployed something since it was pinned.
pub const AHEAD_OF_ROLLOUT: &str = "AheadOfRollout";
/// The type of the condition with which an agent tells a rollout that an Application of its scout has the commits of its dependencies.
pub const PINNED_BY_DEPENDENCY: &str = "PinnedByDependency";
/// The type of the condition on an Application whose deployment or deletion waits for another Application of its cluster.
pub const WAITING_FOR_DEPENDENCY: &str = "WaitingForDependency";
/// The type of the condition on an Application whose dependencies form a cycle, or are not on its cluster.
pub const DEPENDENCY_ERROR: &str = "DependencyError";
/// The type of the condition on an Application that can be deployed before its dependencies are ready.
pub const DEPENDENCY_WARNING: &str = "DependencyWarning";
/// The type of the condition that an agent without Git access adds to the status of an Application that gets no new commits.
pub const STALE_WARNING: &str = "StaleManifestsWarning";
/// The type of the condition that an agent adds to the status of an app of apps whose children have problems.
pub const CHILD_WARNING: &str = "ChildApplicationWarning";
/// The name of the ConfigMap that stores the identity of a control plane.
pub const PRINCIPAL_IDENTITY: &str = "argocd-agent-principal-identity";
/// Argo CD creates this AppProject on every cluster, and uses it for Applications that name none.
pub const DEFAULT_PROJECT: &str = "default";
/// The destination name of the cluster that Argo CD runs in.
pub const IN_CLUSTER: &str = "in-cluster";
/// The destination URL of the cluster that Argo CD runs in.
pub const IN_CLUSTER_SERVER: &str = "https://kubernetes.default.svc";

/// Returns true if Argo CD reads the value of an annotation as true. These are the spellings of Go's `strconv.ParseBool`.
pub fn is_true(value: &str) -> bool {
    matches!(value, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

/// Converts the URL of a Git repository to the form in which Argo CD compares such URLs.
pub fn normalize_git_url(url: &str) -> String {
    let url = url.trim().to_lowercase();
    let url = url.strip_suffix(".git").unwrap_or(&url);
    match url.strip_prefix("ssh://") {
        Some(rest) => rest.to_owned(),
        // This is the scp-like form, as in git@example.com:team/app.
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
    /// Returns the repository and branch that the hydrator writes, or `None` if the Application does not use it.
    pub fn of(application: &Object) -> Option<Self> {
        let hydrator = Application::of(application).spec().source_hydrator()?;
        let repositories = [hydrator.sync_source().repo_url(), hydrator.dry_source().repo_url()];
        let repository = repositories.into_iter().find(|url| !url.is_empty())?;
        let branches = [hydrator.hydrate_to().target_branch(), hydrator.sync_source().target_branch()];
        let name = branches.into_iter().find(|branch| !branch.is_empty())?;
        Some(Self { repository: normalize_git_url(repository), name: name.to_owned() })
    }
}

/// Returns true if a resource that is listed in a status, an operation or a resource tree is itself an Application.
pub fn is_application(resource: &Value) -> bool {
    resource["group"] == GROUP && resource["kind"] == Kind::Application.as_str()
}
