//! The policy `managed`, which allows the requests that Argo CD's user interface makes for the objects of Applications.

use tiphys_model::Mode;
use tiphys_model::api_request::{ApiRequest, ResourcePath};

use super::{Condition, OPENED_BY, Verdict, describe};
use crate::proxies::resource::template::TemplateKind;

/// One row of the policy: verbs, API group, resources, subresources, and the answer. Words are separated by spaces, and `*` stands
/// for all. A row without a subresource is about the object itself.
type Row = (&'static str, &'static str, &'static str, &'static str, AccessRule);

/// How the policy `managed` treats the requests that match a row: it allows them outright, or only if their object, or the owner
/// of a new one, belongs to an Application. Some rows refuse them on autonomous clusters.
#[derive(Clone, Copy)]
enum AccessRule {
    Allowed,
    /// The request is allowed if it is about one object that belongs to an Application.
    IfManaged,
    /// The request is treated as for `IfManaged` on a managed cluster, and is refused on an autonomous one.
    IfManagedByControlPlane,
    /// The request may create an object from an owner of one of these kinds, if that owner belongs to an Application.
    IfMadeFrom(&'static [TemplateKind]),
}
use AccessRule::{Allowed, IfMadeFrom, IfManaged, IfManagedByControlPlane};

/// The rows of the policy. The first one that matches a request decides, and a request that matches none is refused.
///
/// The rows allow no [privilege escalation](https://kubernetes.io/docs/concepts/security/rbac-good-practices/) beyond the
/// Applications' own objects. None covers tokens of service accounts, approvals of certificates or proxies of nodes, and the only
/// new objects are those that Argo CD's resource actions make from a template.
const ROWS: &[Row] = &[
    // Questions about one's own permissions.
    ("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews", "", Allowed),
    ("create", "authentication.k8s.io", "selfsubjectreviews", "", Allowed),
    ("list", "", "events", "", Allowed),
    ("list", "events.k8s.io", "events", "", Allowed),
    // Argo CD can run its operations as the service account that the AppProject names.
    ("impersonate", "", "serviceaccounts", "", Allowed),
    ("create", "batch", "jobs", "", IfMadeFrom(&[TemplateKind::CronJob])),
    (
        "create",
        "argoproj.io",
        "workflows",
        "",
        IfMadeFrom(&[TemplateKind::CronWorkflow, TemplateKind::WorkflowTemplate]),
    ),
    // Autonomous clusters decide themselves what Argo CD deploys.
    (
        "update patch delete",
        "argoproj.io",
        "applications applicationsets appprojects",
        "*",
        IfManagedByControlPlane,
    ),
    ("get update patch delete", "*", "*", "", IfManaged),
    ("get update patch", "*", "*", "scale status", IfManaged),
    ("get", "", "pods", "log", IfManaged),
    ("create", "", "pods", "attach eviction exec portforward", IfManaged),
    ("get update patch", "", "pods", "ephemeralcontainers resize", IfManaged),
    ("get create update patch delete", "", "pods services", "proxy", IfManaged),
    ("update", "", "namespaces", "finalize", IfManaged),
];

/// Decides about a request for a resource by the first row that matches it. `mode` is the agent's.
pub(super) fn evaluate(mode: Mode, request: &ApiRequest, path: &ResourcePath) -> Verdict {
    let has = |words: &str, word: &str| words == "*" || words.split(' ').any(|listed| listed == word);
    let row = ROWS.iter().find(|(verbs, group, resources, subresources, _)| {
        has(verbs, request.verb)
            && has(group, &path.group)
            && has(resources, &path.resource)
            && has(subresources, &path.subresource)
    });
    let refused = |why: &str| Verdict::Refused(format!("{} {why}; {OPENED_BY}", describe(request)));
    match row.map(|(.., answer)| *answer) {
        Some(Allowed) => Verdict::Allowed,
        Some(IfMadeFrom(templates)) => Verdict::If(Condition::MadeFrom { path: path.clone(), templates }),
        Some(IfManagedByControlPlane) if mode == Mode::Autonomous => {
            refused("would change what this autonomous cluster decides itself")
        }
        Some(IfManaged | IfManagedByControlPlane) if !path.name.is_empty() => {
            Verdict::If(Condition::Managed(path.clone()))
        }
        Some(IfManaged | IfManagedByControlPlane) | None => {
            refused("is not about one object that belongs to an application")
        }
    }
}
