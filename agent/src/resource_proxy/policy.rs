//! Decides which API requests are allowed. Without I/O.

mod managed;
mod rules;

use tiphys_core::model::Mode;
use tiphys_core::model::api_request::{ApiRequest, ResourcePath, Target};

pub use self::rules::AllowList;
use super::template::TemplateKind;

/// Advice for requests that the policy `managed` refuses.
pub(super) const OPENED_BY: &str = "the agent passes it only if it is started with --proxy-policy all, or if a rule in \
                                    --proxy-policy-file allows it";

#[derive(Clone, Debug, PartialEq)]
pub enum Policy {
    /// Objects that belong to an Argo CD application, and requests that Argo CD needs to show them; also those that match
    /// a rule. The mode is the agent's.
    Managed(Mode, AllowList),
    /// Requests that match one of these rules.
    AllowList(AllowList),
    /// Every request, within the agent's own permissions.
    All,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    Allowed,
    If(Condition),
    /// Refused, with the reason.
    Refused(String),
}

/// A condition that the agent checks with the API server before it forwards a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Condition {
    /// This object belongs to an application.
    Managed(ResourcePath),
    /// The new object is made from its owner, which has one of these kinds and belongs to an application.
    MadeFrom { path: ResourcePath, templates: &'static [TemplateKind] },
}

impl Policy {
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

/// Paths that every client needs, and that contain no user data.
fn is_discovery(path: &str) -> bool {
    let below =
        |root: &str| path == root || path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'));
    ["/api", "/apis", "/openapi", "/version"].into_iter().any(below)
        || ["/", "/livez", "/readyz", "/healthz"].contains(&path)
}

fn describe(request: &ApiRequest) -> String {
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
