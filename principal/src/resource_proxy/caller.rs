//! Authenticates a client, and finds the agent whose cluster it requests. Pure.
//!
//! | credential | may reach | agent is named by |
//! |---|---|---|
//! | bearer token of the proxy | the agent that it is issued for | the token |
//! | client certificate | the agent of its common name | the certificate |
//! | client certificate of an operator | the agents of its pattern | path `/agents/NAME/…`, or query `agentName=NAME` |
//!
//! A certificate that was issued for another [`Purpose`] reaches nothing.
//!
//! A token takes precedence over the certificate, as in argocd-agent. If the token is invalid, the request is refused,
//! even with a valid certificate. If the agent is named more than once, the names must be the same.

use std::borrow::Cow;

use http::StatusCode;
use jiff::Timestamp;
use tiphys_core::model::AgentName;
use tiphys_core::process::options::NamePattern;
use tiphys_core::security::pki::{Certificate, Purpose};
use tiphys_core::security::token::Issuer;
use tiphys_net::http::refusal::Refusal;

use super::bad_request;

const PREFIX: &str = "/agents/";
const PARAMETER: &str = "agentName";

/// A client that may reach more than one agent.
#[derive(Clone, Debug)]
pub struct Operator {
    /// Common name of the certificate.
    pub name: String,
    pub agents: NamePattern,
}

/// Credentials and target of a request, before they are checked.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnverifiedRequest<'a> {
    pub(super) certificate: Option<&'a Certificate>,
    pub(super) authorization: Option<&'a [u8]>,
    pub(super) path: &'a str,
    pub(super) query: Option<&'a str>,
}

/// An authenticated client, and the parts of its request that go to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Caller {
    pub(super) user: String,
    pub(super) groups: Vec<String>,
    pub(super) agent: AgentName,
    /// Path on the cluster, without the agent's name.
    pub(super) path: String,
    pub(super) query: Option<String>,
}

/// The agents that an authenticated client may reach.
enum Reach<'a> {
    Agent(AgentName),
    Operator(&'a NamePattern),
}

impl UnverifiedRequest<'_> {
    /// Authenticates the client and finds its agent.
    ///
    /// # Errors
    /// A refusal that says which credential or name is wrong.
    pub(super) fn admit(
        &self,
        issuer: &Issuer,
        operators: &[Operator],
        now: Timestamp,
    ) -> Result<Caller, Refusal> {
        let (user, groups, reach) = self.authenticate(issuer, operators, now)?;
        let (by_path, path) = split_path(self.path)?;
        let (by_query, query) = split_query(self.query)?;
        let named = match (by_path, by_query) {
            (Some(one), Some(other)) if one != other => {
                return Err(bad_request(format!("the path names agent {one}, the query {other}")));
            }
            (one, other) => one.or(other),
        };
        let wrong_agent = |why: String| Refusal::new(StatusCode::FORBIDDEN, "wrong_agent", why);
        let agent = match (reach, named) {
            (Reach::Agent(own), Some(named)) if own != named => {
                Err(wrong_agent(format!("the credentials of {user} are for agent {own}, not for {named}")))
            }
            (Reach::Agent(own), _) => Ok(own),
            (Reach::Operator(_), None) => Err(bad_request(format!(
                "{user} may reach more than one agent, and the request names none: begin its path with {PREFIX}NAME"
            ))),
            (Reach::Operator(agents), Some(named)) if !agents.matches(named.as_str()) => {
                Err(wrong_agent(format!("{user} may not reach agent {named} (--resource-proxy-operators)")))
            }
            (Reach::Operator(_), Some(named)) => Ok(named),
        }?;
        Ok(Caller { user, groups, agent, path, query })
    }

    /// Returns the client's name and groups, and the agents that it may reach.
    fn authenticate<'a>(
        &self,
        issuer: &Issuer,
        operators: &'a [Operator],
        now: Timestamp,
    ) -> Result<(String, Vec<String>, Reach<'a>), Refusal> {
        if let Some(token) = self.authorization.and_then(bearer) {
            let token =
                std::str::from_utf8(token).map_err(|_| unauthenticated("the bearer token is not text"))?;
            let agent = issuer
                .verify_resource_proxy(token, now)
                .map_err(|error| unauthenticated(format!("the bearer token is refused: {error}")))?;
            return Ok((agent.to_string(), Vec::new(), Reach::Agent(agent)));
        }
        let certificate = self
            .certificate
            .ok_or_else(|| unauthenticated("there is neither a bearer token nor a client certificate"))?;
        let name = certificate.common_name.as_deref().filter(|name| !name.is_empty()).ok_or_else(|| {
            unauthenticated("the client certificate has no common name, which would name the agent")
        })?;
        let operator = operators.iter().find(|operator| operator.name == name);
        let reach = match operator.filter(|_| certificate.check_purpose(Purpose::Operator).is_ok()) {
            Some(operator) => Reach::Operator(&operator.agents),
            None => {
                let purpose = certificate.check_purpose(Purpose::Cluster);
                purpose.map_err(|error| unauthenticated(error.to_string()))?;
                Reach::Agent(AgentName::new(name).map_err(|error| {
                    unauthenticated(format!(
                        "the client certificate is neither an agent's nor an operator's: {error}"
                    ))
                })?)
            }
        };
        Ok((name.to_owned(), certificate.organizations.clone(), reach))
    }
}

fn bearer(header: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = header.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// Splits a path into the agent's name and the path on its cluster.
fn split_path(path: &str) -> Result<(Option<AgentName>, String), Refusal> {
    let Some(rest) = path.strip_prefix(PREFIX) else { return Ok((None, path.to_owned())) };
    let (name, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let rest = if rest.is_empty() { "/" } else { rest };
    Ok((Some(agent(name)?), rest.to_owned()))
}

/// Splits a query into the agent's name and the other parameters.
fn split_query(query: Option<&str>) -> Result<(Option<AgentName>, Option<String>), Refusal> {
    let mut named: Option<AgentName> = None;
    let mut rest = Vec::new();
    for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if decoded(key) != PARAMETER {
            rest.push(pair);
            continue;
        }
        let name = agent(&decoded(value))?;
        if let Some(other) = named.as_ref().filter(|other| **other != name) {
            return Err(bad_request(format!("the query names agent {other} and agent {name}")));
        }
        named = Some(name);
    }
    Ok((named, (!rest.is_empty()).then(|| rest.join("&"))))
}

/// Decodes a part of a query as the API server does. Invalid parts stay unchanged.
fn decoded(text: &str) -> Cow<'_, str> {
    percent_encoding::percent_decode_str(text).decode_utf8().unwrap_or(Cow::Borrowed(text))
}

fn agent(name: &str) -> Result<AgentName, Refusal> {
    AgentName::new(name).map_err(|error| bad_request(error.to_string()))
}

fn unauthenticated(message: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
}

#[cfg(test)]
mod tests;
