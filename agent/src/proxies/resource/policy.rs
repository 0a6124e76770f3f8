//! Decides which API requests are allowed. This module does no I/O.

mod managed;
mod rules;

use tiphys_model::Mode;
use tiphys_model::api_request::{ApiRequest, ResourcePath, Target};

pub use self::rules::AllowList;
use super::template::TemplateKind;

/// The advice at the end of each refusal by the policy `managed`, which tells how to allow the request.
pub(super) const OPENED_BY: &str = "the agent passes it only if it is started with --proxy-policy all, or if a rule in \
                                    --proxy-policy-file allows it";

/// The set of API requests that the agent forwards for the control plane: those about the objects of Applications, those that an
/// allow-list names, or all. The cluster's RBAC still applies to each.
#[derive(Clone, Debug, PartialEq)]
pub enum Policy {
    /// Allows requests about objects that belong to an Application, those that Argo CD needs to show them, and those that match a
    /// rule of the list. The mode is the agent's.
    Managed(Mode, AllowList),
    /// Allows only the requests that match a rule of the list.
    AllowList(AllowList),
    /// Allows every request, within the agent's own permissions.
    All,
}

/// The decision of a policy about one request: allowed, refused, or allowed on a condition that the agent still has to check at
/// the API server.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Allowed,
    /// The request is allowed if the condition holds.
    If(Condition),
    /// The request is refused for this reason.
    Refused(String),
}

/// A condition that the agent checks with the API server before it forwards a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Condition {
    /// The object at this path, or one of its owners, must belong to an Application on this cluster.
    Managed(ResourcePath),
    /// The object that is to be created at `path` must have an owner of one of these kinds that belongs to an Application, and
    /// exactly the spec of that owner's template.
    MadeFrom { path: ResourcePath, templates: &'static [TemplateKind] },
}

impl Policy {
    /// Decides about a request. With `read_only`, any request that could change something is refused first.
    pub fn evaluate(&self, request: &ApiRequest, read_only: bool) -> Verdict {
        if read_only && !request.is_read_only() {
            return Verdict::Refused(format!(
                "the agent allows only reading (--proxy-read-only), not {}",
                request.verb
            ));
        }
        match (self, &request.target) {
            (Self::All, _) => Verdict::Allowed,
            (Self::AllowList(rules) | Self::Managed(_, rules), _) if rules.allows(request) => {
                Verdict::Allowed
            }
            (Self::AllowList(_), _) => Verdict::Refused(format!(
                "no rule of the agent's allow-list allows {} (--proxy-policy-file)",
                describe(request)
            )),
            (Self::Managed(mode, _), Target::Resource(path)) => managed::evaluate(*mode, request, path),
            (Self::Managed(..), Target::Other { path }) if is_discovery(path) && request.is_read_only() => {
                Verdict::Allowed
            }
            (Self::Managed(..), Target::Other { path }) => {
                Verdict::Refused(format!("{path} belongs to no application; {OPENED_BY}"))
            }
        }
    }
}

/// Returns true if a request is about Secrets, or could lead to them.
///
/// RBAC's `get` on all resources includes all subresources. Some of them run commands, such as `nodes/proxy`, and aggregated APIs
/// add their own. So only those are let through that are known to be harmless.
pub(super) fn may_expose_secrets(request: &ApiRequest) -> bool {
    let Target::Resource(path) = &request.target else { return false };
    let is_secret = path.group.is_empty() && path.resource == "secrets";
    let is_plain = ["", "log", "scale", "status"].contains(&path.subresource.as_str());
    is_secret || !is_plain || request.verb == "proxy"
}

/// Returns true for the paths of API discovery, version and health. Every client needs them, and they contain no user data.
fn is_discovery(path: &str) -> bool {
    let below =
        |root: &str| path == root || path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'));
    ["/api", "/apis", "/openapi", "/version"].into_iter().any(below)
        || ["/", "/livez", "/readyz", "/healthz"].contains(&path)
}

/// Describes a request for an error message, such as `get deployments.apps/shop in namespace prod`.
pub(super) fn describe(request: &ApiRequest) -> String {
    match &request.target {
        Target::Other { path } => format!("{} {path}", request.verb),
        Target::Resource(path) => {
            let ResourcePath { group, namespace, resource, name, subresource, .. } = path;
            let mut text = format!("{} {resource}", request.verb);
            for (before, part) in
                [(".", group), ("/", name), ("/", subresource), (" in namespace ", namespace)]
            {
                if !part.is_empty() {
                    text = format!("{text}{before}{part}");
                }
            }
            text
        }
    }
}

#[cfg(test)]
mod tests;
