//! Authenticates each request by its token and by the client certificate of its connection, and asks whether its agent is
//! admitted.

use std::sync::Arc;

use prometheus::IntCounterVec;
use tiphys_admin::agent_registry::RefusalReason;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::token::{Issuer, Subject};
use tiphys_model::AgentName;
use tiphys_net::transport::Peer;
use tiphys_sync::session::features::METADATA_KEY;
use tonic::{Code, Request, Status};

use super::{Admission, Entrance};

#[derive(Clone)]
pub(crate) struct Authenticator {
    pub(crate) issuer: Issuer,
    pub(crate) rule: AuthRule,
    pub(crate) admission: Arc<Admission>,
    /// If a client certificate is sent, its common name must be the agent's name, even if the authentication method does not use
    /// certificates. A request without one passes. With mTLS, the name is always checked and this has no effect.
    pub(crate) match_subject: bool,
    /// The metric that counts refused requests, by cause.
    pub(crate) refusals: IntCounterVec,
}

impl Authenticator {
    pub(crate) fn count_refusal(&self, cause: &str) {
        self.refusals.with_label_values(&[cause]).inc();
    }

    /// Authenticates a request: verifies its access token, and checks that the connection's client certificate names the
    /// same agent if mTLS or `match_subject` demands that. Returns the agent and its mode, if it is admitted.
    #[allow(clippy::result_large_err, reason = "tonic's own error type")]
    pub(crate) fn identify<T>(&self, request: &Request<T>) -> Result<Subject, Status> {
        let token = request
            .metadata()
            .get("authorization")
            .and_then(|value| value.to_str().ok())
            // argocd-agent sends the token without a scheme.
            .map(|value| value.strip_prefix("Bearer ").unwrap_or(value))
            .ok_or_else(|| Status::unauthenticated("no access token: call Authenticate first"))
            .inspect_err(|_| self.count_refusal("token"))?;
        let verified = self
            .issuer
            .verify_access(token, tiphys_core::process::clock::now())
            .map_err(|error| Status::unauthenticated(format!("access token refused: {error}")))
            .inspect_err(|_| self.count_refusal("token"))?;
        self.check_certificate(request, &verified.subject.agent)?;
        self.admit(request, &verified.subject.agent)?;
        Ok(verified.subject)
    }

    /// Refuses an authenticated agent that is not admitted, and counts the refusal.
    #[allow(clippy::result_large_err, reason = "tonic's own error type")]
    pub(crate) fn admit<T>(&self, request: &Request<T>, agent: &AgentName) -> Result<(), Status> {
        let certificate = request.extensions().get::<Peer>().and_then(|peer| peer.certificate.as_deref());
        let Err(refusal) = self.admission.admit(agent, Entrance::Request(certificate)) else { return Ok(()) };
        let (cause, code) = if refusal.reason == RefusalReason::PasswordWithdrawn {
            ("credentials", Code::Unauthenticated)
        } else if request.metadata().contains_key(METADATA_KEY) {
            ("not-admitted", Code::FailedPrecondition)
        } else {
            // With most other codes, a refused argocd-agent considers itself connected until it restarts.
            ("not-admitted", Code::Unavailable)
        };
        self.count_refusal(cause);
        Err(Status::new(code, refusal.to_string()))
    }

    /// Refuses a client certificate that names another agent, if mTLS or `match_subject` demands that, and counts the refusal.
    #[allow(clippy::result_large_err, reason = "tonic's own error type")]
    pub(crate) fn check_certificate<T>(&self, request: &Request<T>, agent: &AgentName) -> Result<(), Status> {
        self.compare_certificate(request, agent).inspect_err(|_| self.count_refusal("certificate"))
    }

    /// Checks that the name in the client certificate is `agent`. With mTLS authentication, the rule extracts that
    /// name. With another method, the common name is compared, but only if `match_subject` is set and a certificate was
    /// sent.
    #[allow(clippy::result_large_err, reason = "tonic's own error type")]
    fn compare_certificate<T>(&self, request: &Request<T>, agent: &AgentName) -> Result<(), Status> {
        let peer = request.extensions().get::<Peer>();
        let certificate = peer.and_then(|peer| peer.certificate.as_deref());
        let proven = match &self.rule {
            AuthRule::Mtls { .. } => Some(
                self.rule
                    .name_in_certificate(certificate)
                    .map_err(|error| Status::unauthenticated(format!("client certificate refused: {error}")))?
                    .to_string(),
            ),
            _ if self.match_subject => {
                certificate.map(|certificate| certificate.common_name.clone().unwrap_or_default())
            }
            _ => None,
        };
        match proven {
            Some(name) if name != agent.as_str() => Err(Status::new(
                Code::PermissionDenied,
                format!("the client certificate belongs to {name:?}, but the login to {:?}", agent.as_str()),
            )),
            _ => Ok(()),
        }
    }
}
