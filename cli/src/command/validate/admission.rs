//! Checks whether more clusters can connect than the operator has meant.

use tiphys_admin::declared_token::{DeclaredToken, Names};

use super::check::Check;
use super::finding::Findings;
use super::snapshot::ControlPlane;

pub(super) fn check(findings: &mut Findings<'_>, control: &ControlPlane) {
    if control.options.admits_unregistered {
        findings.warn(
            Check::RegistrationOptional,
            "any valid credential gets the AppProjects and repositories that are for all clusters, even without a cluster Secret",
            "give each agent a cluster Secret, and the principal --require-registration (principal.require-registration in the chart's params)",
        );
    }
    let secrets = control.facts.secrets.iter().flat_map(|secrets| secrets.values());
    for token in secrets.filter_map(|secret| DeclaredToken::read(secret).ok()) {
        if let Names::Unused(pattern) = &token.names
            && pattern.is_unanchored()
        {
            findings.warn(
                Check::TokenPattern,
                format!(
                    "Secret {}: the agentPattern {pattern} admits any name of which it matches a part",
                    token.id
                ),
                "begin the regular expression with ^ and end it with $",
            );
        }
    }
}
