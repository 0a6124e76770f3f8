//! The policy `managed`: what Argo CD's user interface needs for the objects of applications.

use tiphys_core::model::Mode;
use tiphys_core::model::api_request::{ApiRequest, ResourcePath};

use super::{Condition, OPENED_BY, Verdict, describe};
use crate::resource_proxy::template::TemplateKind;

/// Verbs, API group, resources and subresources; words are separated by spaces, and `*` stands for all. Without a
/// subresource, the row is about the object itself.
type Row = (&'static str, &'static str, &'static str, &'static str, Answer);

#[derive(Clone, Copy)]
enum Answer {
    Allowed,
    /// Allowed for one object that belongs to an application.
    IfManaged,
    /// The same, except on autonomous clusters.
    IfManagedByControlPlane,
    /// Allowed for a new object that is made from an object of these kinds that belongs to an application.
    IfMadeFrom(&'static [TemplateKind]),
}
use Answer::{Allowed, IfMadeFrom, IfManaged, IfManagedByControlPlane};

/// The first row that matches counts. What matches none is refused.
///
/// So nobody gets [more rights](https://kubernetes.io/docs/concepts/security/rbac-good-practices/) than those of the
/// applications' own objects: there are no rows for tokens of service accounts, approvals of certificates and proxies of
/// nodes, and new objects are only those that Argo CD's resource actions make from a template.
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

pub(super) fn evaluate(mode: Mode, request: &ApiRequest, path: &ResourcePath) -> Verdict {
    let has = |words: &str, word: &str| words == "*" || words.split(' ').any(|listed| listed == word);
    let row = ROWS.iter().find(|(verbs, group, resources, subresources, _)| {
        has(verbs, request.verb)
            && has(group, &path.group)
            && has(resources, &path.resource)
            && has(subresources, &path.subresource)
    });
    let refused = |why: &str| Verdict::Refused(format!("{} {why}; {OPENED_BY}", describe(request)));
    match row.map(|row| row.4) {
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
