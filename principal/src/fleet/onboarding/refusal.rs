//! Reasons to refuse a client certificate.

use jiff::Timestamp;
use tiphys_core::process::options::Problem;
use tiphys_core::security::blocklist::RevokedCertificate;
use tiphys_core::security::{auth_rule, pki};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tonic::{Code, Status};

use crate::fleet::admission::NotAdmitted;

const UNDECLARED: &str = "the token is not known: its Secret at the control plane is missing, is invalid, or has the \
                          tokenHash of another token; see `tiphys agent token list` and the principal's log";

/// The reason why a certificate is not issued or renewed. An agent that has asked for it gets the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the request is malformed: {0}")]
    Malformed(&'static str),
    /// The token does not exist. The text is that of [`Self::WrongSecret`], so that it does not reveal which tokens exist.
    #[error("the token is not known: it has been used, was deleted, or was never made; make another one")]
    Unknown,
    /// The token exists, but its secret is wrong.
    #[error("the token is not known: it has been used, was deleted, or was never made; make another one")]
    WrongSecret,
    /// No valid Secret declares the token. The text is that of [`Self::WrongHash`], for the same reason.
    #[error("{UNDECLARED}")]
    Undeclared,
    /// The token's Secret has the hash of another token.
    #[error("{UNDECLARED}")]
    WrongHash,
    #[error("the token has expired; make another one")]
    Expired,
    /// The token is for another agent, or the new certificate would log in under another agent's name.
    #[error("the token was made for another agent")]
    OtherAgent,
    #[error("the token is only for the names {0}")]
    OtherNames(String),
    #[error(
        "the name {0} is in use or reserved, and a token for many clusters takes only new names: choose another name, or \
         use a token that is for this name alone"
    )]
    NameInUse(AgentName),
    /// A token for many clusters takes a name by creating its cluster Secret, and that has failed.
    #[error("a token for many clusters needs a new cluster Secret, which this principal cannot create: {0}")]
    NoClusterSecret(String),
    /// Another request used the same token at the same time.
    #[error(
        "another request has just used this token; if it was not yours, revoke the certificate that it got"
    )]
    UsedConcurrently,
    /// Signing has failed, usually because the certificate signing request is invalid.
    #[error("{0}")]
    Request(pki::Error),
    #[error("there is no client certificate to renew: join with a token")]
    NoCertificate,
    /// The certificate expired while the connection was open.
    #[error("the client certificate has expired: join with a token")]
    CertificateExpired,
    #[error("no CA that this principal trusts has signed the expired certificate: join with a token")]
    Untrusted,
    #[error("{0}: join with a token")]
    Revoked(RevokedCertificate),
    #[error(transparent)]
    NotAdmitted(#[from] NotAdmitted),
    #[error("the request is not signed with the key of the expired certificate")]
    OtherKey,
    /// The label that allows the renewal of an expired certificate is missing, or its duration is over.
    #[error(
        "the certificate of {agent} expired at {end}: to have it renewed, give the agent's cluster Secret the label {} with a \
         duration that reaches from then until now, such as 8760h; or join with a token",
        label::RENEW_EXPIRED_FOR
    )]
    NotAllowed { agent: AgentName, end: Timestamp },
    /// The current certificate does not name a valid agent.
    #[error("the client certificate cannot be renewed: {0}")]
    NoAgentName(auth_rule::Error),
    /// The certificate in a cluster Secret is not renewed, because it gives no access to that cluster.
    #[error(
        "the present one gives no access to the cluster: it is not for this agent, or no CA in ca.crt has signed it; \
         replace it with `tiphys agent reconfigure NAME --reissue-client-cert`"
    )]
    NoAccess,
    /// The agent could not log in with the new certificate.
    #[error("this principal's --auth does not accept the new certificate: {0}")]
    NotAccepted(auth_rule::Error),
    /// The CA or its certificates cannot be read or used.
    #[error("this principal cannot sign: {}; {}", .0.message, .0.remedy)]
    Authority(#[from] Problem),
    #[error("this principal cannot read or write its Secrets: {0}; try again")]
    Api(#[from] kube::Error),
}

impl Refusal {
    /// Returns a short name of the reason, for metrics and logs.
    pub(super) fn reason(&self) -> &'static str {
        let (reason, _) = self.reason_and_code();
        reason
    }

    /// Returns the short name of the reason, and the gRPC code that the agent gets.
    fn reason_and_code(&self) -> (&'static str, Code) {
        match self {
            Self::Malformed(_) => ("malformed", Code::InvalidArgument),
            Self::Unknown | Self::Undeclared => ("unknown", Code::Unauthenticated),
            Self::WrongSecret | Self::WrongHash => ("forged", Code::Unauthenticated),
            Self::Expired => ("expired", Code::Unauthenticated),
            Self::OtherAgent | Self::OtherNames(_) => ("other-agent", Code::PermissionDenied),
            Self::NameInUse(_) => ("name-in-use", Code::PermissionDenied),
            Self::NoClusterSecret(_) => ("cluster-secret", Code::FailedPrecondition),
            Self::UsedConcurrently => ("raced", Code::PermissionDenied),
            Self::Request(_) => ("request", Code::InvalidArgument),
            Self::NoCertificate => ("no-certificate", Code::Unauthenticated),
            Self::CertificateExpired => ("ended", Code::Unauthenticated),
            Self::Untrusted => ("untrusted", Code::Unauthenticated),
            Self::Revoked(_) => ("revoked", Code::Unauthenticated),
            Self::NotAdmitted(_) => ("not-admitted", Code::FailedPrecondition),
            Self::OtherKey => ("other-key", Code::Unauthenticated),
            Self::NotAllowed { .. } => ("not-allowed", Code::PermissionDenied),
            Self::NoAgentName(_) => ("not-agents", Code::PermissionDenied),
            Self::NoAccess => ("no-access", Code::PermissionDenied),
            Self::NotAccepted(_) => ("rule", Code::FailedPrecondition),
            Self::Authority(_) => ("authority", Code::FailedPrecondition),
            Self::Api(_) => ("api", Code::Unavailable),
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let (_, code) = refusal.reason_and_code();
        Self::new(code, refusal.to_string())
    }
}
