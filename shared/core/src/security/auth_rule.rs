//! Authentication rules (`--auth`), which extract the name of an agent from its credentials.

use std::path::PathBuf;

use http::HeaderMap;
use regex::Regex;
use tiphys_model::agent::{AgentName, InvalidName};
use tiphys_model::value::regex_fault;

use super::pki::{Certificate, Purpose, WrongPurpose};
use super::spire;

/// The field of a client certificate that contains the name of the agent: its subject, or a URI among its subject alternative
/// names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateField {
    /// The name is in the subject, in the form in which Go prints that.
    Subject,
    /// The name is in one of the URIs among the subject alternative names.
    Uri,
}

/// The principal's `--auth`: the one method by which it authenticates agents and learns their names. That is a client
/// certificate, a password, a header of a service mesh, or a JWT-SVID.
#[derive(Clone, Debug)]
pub enum AuthRule {
    /// Agents present a client certificate. The first group of `pattern`, matched against `source`, is the agent's name.
    Mtls { source: CertificateField, pattern: Regex },
    /// Agents send a user name and a password, which are checked against a file of bcrypt hashes.
    UserPass { path: PathBuf },
    /// A service mesh sets a header. The first group of `pattern`, matched against its value, is the agent's name.
    Header { name: http::HeaderName, pattern: Regex },
    /// Agents send a JWT-SVID. The first group of `pattern`, matched against its SPIFFE ID, is the agent's name.
    SpiffeJwt { pattern: Regex },
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "unknown method in authentication rule {0:?}: expected mtls:subject:REGEX (for example \
         mtls:subject:CN=([^,]+)), mtls:uri:REGEX, userpass:FILE, header:NAME:REGEX or spiffe-jwt:REGEX"
    )]
    UnknownMethod(String),
    #[error("authentication rule {rule:?} is incomplete: expected {expected}")]
    Incomplete { rule: String, expected: &'static str },
    #[error("invalid regular expression {pattern:?}: {reason}")]
    BadPattern { pattern: String, reason: String },
    #[error(
        "regular expression {0:?} has no group: put the part that is the agent's name in parentheses, as in CN=([^,]+)"
    )]
    NoGroup(String),
    #[error("{0:?} is not a header name")]
    BadHeader(String),
    #[error("no client certificate was presented")]
    NoCertificate,
    #[error("client certificate {0:?} has no uri names")]
    NoUri(String),
    #[error("client certificate {0:?} does not match the authentication rule")]
    NoMatch(String),
    #[error("SPIFFE ID {0} does not match the authentication rule")]
    IdNoMatch(String),
    #[error("header {0} is missing")]
    NoHeader(String),
    #[error("header {0} does not match the authentication rule")]
    HeaderNoMatch(String),
    #[error("header {0} is repeated")]
    RepeatedHeader(String),
    #[error(transparent)]
    BadName(#[from] InvalidName),
    #[error(transparent)]
    WrongPurpose(#[from] WrongPurpose),
    /// The caller used a method of [`AuthRule`] that does not fit the rule.
    #[error("authentication method {0} does not use these credentials")]
    WrongMethod(&'static str),
}

impl AuthRule {
    /// Parses `mtls:REGEX`, `mtls:subject:REGEX`, `mtls:uri:REGEX`, `userpass:FILE`, `header:NAME:REGEX` or `spiffe-jwt:REGEX`.
    pub fn parse(rule: &str) -> Result<Self, Error> {
        let unknown = || Error::UnknownMethod(rule.chars().take(80).collect());
        let (method, rest) = rule.split_once(':').ok_or_else(unknown)?;
        let incomplete = |expected| Error::Incomplete { rule: rule.into(), expected };
        match method {
            "mtls" => {
                let (source, text) = match rest.split_once(':') {
                    Some(("subject", text)) => (CertificateField::Subject, text),
                    Some(("uri", text)) => (CertificateField::Uri, text),
                    _ => (CertificateField::Subject, rest),
                };
                if text.is_empty() {
                    return Err(incomplete("a regular expression, as in mtls:subject:CN=([^,]+)"));
                }
                Ok(Self::Mtls { source, pattern: pattern(text)? })
            }
            spire::JWT_METHOD => Ok(Self::SpiffeJwt { pattern: pattern(rest)? }),
            "userpass" if rest.is_empty() => Err(incomplete("the path of a file with user:bcrypt lines")),
            "userpass" => Ok(Self::UserPass { path: PathBuf::from(rest) }),
            "header" => {
                let (name, text) = rest.split_once(':').unwrap_or_default();
                let name = name.trim();
                let text = text.trim();
                if name.is_empty() || text.is_empty() {
                    return Err(incomplete(
                        "a header and a regular expression, as in header:x-client-id:^(.+)$",
                    ));
                }
                let name = name
                    .to_ascii_lowercase()
                    .parse::<http::HeaderName>()
                    .map_err(|_| Error::BadHeader(name.chars().take(80).collect()))?;
                Ok(Self::Header { name, pattern: pattern(text)? })
            }
            _ => Err(unknown()),
        }
    }

    /// Returns the name that this method has in an `Authenticate` call.
    pub fn method(&self) -> &'static str {
        match self {
            Self::Mtls { .. } => "mtls",
            Self::UserPass { .. } => "userpass",
            Self::Header { .. } => "header",
            Self::SpiffeJwt { .. } => spire::JWT_METHOD,
        }
    }

    /// Returns the name of the agent in a client certificate. Fails unless this is an `mtls` rule, there is a certificate, it
    /// is not restricted to another purpose, and the pattern finds a valid name. Its signature, expiry and revocation are not
    /// checked here.
    pub fn name_in_certificate(&self, certificate: Option<&Certificate>) -> Result<AgentName, Error> {
        let Self::Mtls { source, pattern } = self else {
            return Err(Error::WrongMethod(self.method()));
        };
        let certificate = certificate.ok_or(Error::NoCertificate)?;
        certificate.check_purpose(Purpose::Agent)?;
        let Certificate { subject, uris, .. } = certificate;
        let found = match source {
            CertificateField::Subject => first_group(pattern, subject),
            CertificateField::Uri if uris.is_empty() => return Err(Error::NoUri(subject.clone())),
            CertificateField::Uri => uris.iter().find_map(|uri| first_group(pattern, uri)),
        };
        let Some(name) = found else {
            // An SVID is named by its URIs in the error, because all SVIDs may have the same subject.
            let shown = if certificate.has_spiffe_id() { uris.join(" ") } else { subject.clone() };
            return Err(Error::NoMatch(shown));
        };
        Ok(AgentName::new(name)?)
    }

    pub fn name_in_spiffe_id(&self, id: &spire::SpiffeId) -> Result<AgentName, Error> {
        let Self::SpiffeJwt { pattern } = self else {
            return Err(Error::WrongMethod(self.method()));
        };
        let id = id.to_string();
        let name = first_group(pattern, &id).ok_or_else(|| Error::IdNoMatch(id.clone()))?;
        Ok(AgentName::new(name)?)
    }

    /// Returns the name of the agent in the header of this rule. A repeated header is refused, because a client may have
    /// sent its own before the service mesh added one.
    pub fn name_in_headers(&self, headers: &HeaderMap) -> Result<AgentName, Error> {
        let Self::Header { name, pattern } = self else {
            return Err(Error::WrongMethod(self.method()));
        };
        let mut values = headers.get_all(name).iter();
        let value = values.next().ok_or_else(|| Error::NoHeader(name.to_string()))?;
        if values.next().is_some() {
            return Err(Error::RepeatedHeader(name.to_string()));
        }
        let found = value.to_str().ok().and_then(|text| first_group(pattern, text));
        let agent = found.ok_or_else(|| Error::HeaderNoMatch(name.to_string()))?;
        Ok(AgentName::new(agent)?)
    }

    /// Returns the agent that a certificate belongs to: by this rule if it is mTLS, and otherwise by the
    /// common name. Fails for a certificate that was not issued for an agent.
    pub fn agent_of(&self, certificate: &Certificate) -> Result<AgentName, Error> {
        if matches!(self, Self::Mtls { .. }) {
            return self.name_in_certificate(Some(certificate));
        }
        certificate.check_purpose(Purpose::Agent)?;
        Ok(AgentName::new(certificate.common_name.as_deref().unwrap_or_default())?)
    }
}

/// Compiles the regular expression of a rule, which must have a group for the agent's name.
fn pattern(text: &str) -> Result<Regex, Error> {
    let regex = Regex::new(text)
        .map_err(|error| Error::BadPattern { pattern: text.into(), reason: regex_fault(&error) })?;
    if regex.captures_len() < 2 { Err(Error::NoGroup(text.into())) } else { Ok(regex) }
}

fn first_group<'a>(pattern: &Regex, text: &'a str) -> Option<&'a str> {
    pattern.captures(text)?.get(1).map(|group| group.as_str()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests;
