//! Authenticates a client of the resource proxy, and finds the agent whose cluster it requests, without I/O.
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
use tiphys_core::security::pki::{Certificate, Purpose};
use tiphys_core::security::token::Issuer;
use tiphys_model::AgentName;
use tiphys_model::pattern::NamePattern;
use tiphys_net::http::bearer;
use tiphys_net::http::refusal::Refusal;

use super::bad_request;

/// A client can name the agent by beginning the path with this prefix and the name.
const PREFIX: &str = "/agents/";
/// A client can also name the agent in this query parameter, as Argo CD's cluster Secrets do.
const PARAMETER: &str = "agentName";

/// A client of the resource proxy that may reach more than one agent.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The common name of the client's certificate.
    pub name: String,
    /// The pattern for the names of the agents that the client may reach.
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
    /// True for a client in `--resource-proxy-operators`, and false for the credentials in a cluster Secret.
    pub(super) is_operator: bool,
    pub(super) agent: AgentName,
    /// The path that is requested from the cluster's API server, without the prefix that names the agent.
    pub(super) path: String,
    pub(super) query: Option<String>,
}

/// The agents that an authenticated client may reach: the one that its credentials are for or, for a client in
/// `--resource-proxy-operators`, all that match its pattern.
enum Reach<'a> {
    Agent(AgentName),
    Operator(&'a NamePattern),
}

/// A client whose credentials are valid.
struct Authenticated<'a> {
    user: String,
    groups: Vec<String>,
    reach: Reach<'a>,
}

impl Authenticated<'_> {
    /// Returns the agent that a request goes to, if this client may reach it. `named` is the agent that the request names.
    /// An operator has to name one, whereas the credentials of other clients imply it.
    fn authorize(&self, named: Option<AgentName>) -> Result<AgentName, Refusal> {
        let user = &self.user;
        let wrong_agent = |why: String| Refusal::new(StatusCode::FORBIDDEN, "wrong_agent", why);
        match (&self.reach, named) {
            (Reach::Agent(own), Some(named)) if *own != named => {
                Err(wrong_agent(format!("the credentials of {user} are for agent {own}, not for {named}")))
            }
            (Reach::Agent(own), _) => Ok(own.clone()),
            (Reach::Operator(_), None) => Err(bad_request(format!(
                "{user} may reach more than one agent, and the request names none: begin its path with {PREFIX}NAME"
            ))),
            (Reach::Operator(agents), Some(named)) if !agents.matches(named.as_str()) => {
                Err(wrong_agent(format!("{user} may not reach agent {named} (--resource-proxy-operators)")))
            }
            (Reach::Operator(_), Some(named)) => Ok(named),
        }
    }
}

impl UnverifiedRequest<'_> {
    /// Authenticates the client, finds the agent that it asks for, and checks that it may reach that agent.
    ///
    /// # Errors
    /// A refusal that says which credential or name is wrong.
    pub(super) fn admit(
        &self,
        issuer: &Issuer,
        operators: &[Operator],
        now: Timestamp,
    ) -> Result<Caller, Refusal> {
        let client = self.authenticate(issuer, operators, now)?;
        let (agent_in_path, path) = split_path(self.path)?;
        let (agent_in_query, query) = split_query(self.query)?;
        if let (Some(one), Some(other)) = (&agent_in_path, &agent_in_query)
            && one != other
        {
            return Err(bad_request(format!("the path names agent {one}, the query {other}")));
        }
        let agent = client.authorize(agent_in_path.or(agent_in_query))?;
        let is_operator = matches!(client.reach, Reach::Operator(_));
        Ok(Caller { user: client.user, groups: client.groups, is_operator, agent, path, query })
    }

    /// Verifies the client's bearer token or, if it has sent none, its certificate.
    fn authenticate<'a>(
        &self,
        issuer: &Issuer,
        operators: &'a [Operator],
        now: Timestamp,
    ) -> Result<Authenticated<'a>, Refusal> {
        // A connection can outlast the certificate of its handshake.
        if let Some(expired) = self.certificate.filter(|certificate| certificate.not_after < now) {
            return Err(unauthenticated(format!("the client certificate expired at {}", expired.not_after)));
        }
        if let Some(token) = self.authorization.and_then(bearer::token) {
            let token =
                std::str::from_utf8(token).map_err(|_| unauthenticated("the bearer token is not text"))?;
            let agent = issuer
                .verify_resource_proxy(token, now)
                .map_err(|error| unauthenticated(format!("the bearer token is refused: {error}")))?;
            return Ok(Authenticated {
                user: agent.to_string(),
                groups: Vec::new(),
                reach: Reach::Agent(agent),
            });
        }

        let certificate = self
            .certificate
            .ok_or_else(|| unauthenticated("there is neither a bearer token nor a client certificate"))?;
        let name = certificate.common_name.as_deref().filter(|name| !name.is_empty()).ok_or_else(|| {
            unauthenticated("the client certificate has no common name, which would name the agent")
        })?;
        let reach = reach_of(certificate, name, operators)?;
        Ok(Authenticated { user: name.to_owned(), groups: certificate.organizations.clone(), reach })
    }
}

/// Returns the agents that a certificate with the common name `name` may reach: those of the operator with that name, or
/// else the agent with that name. A certificate that states a purpose counts only for that one, as an operator's or a
/// cluster's. One that states none counts for both.
fn reach_of<'a>(
    certificate: &Certificate,
    name: &str,
    operators: &'a [Operator],
) -> Result<Reach<'a>, Refusal> {
    if let Some(operator) = operators.iter().find(|operator| operator.name == name)
        && certificate.check_purpose(Purpose::Operator).is_ok()
    {
        return Ok(Reach::Operator(&operator.agents));
    }
    certificate.check_purpose(Purpose::Cluster).map_err(|error| unauthenticated(error.to_string()))?;
    let agent = AgentName::new(name).map_err(|error| {
        unauthenticated(format!("the client certificate is neither an agent's nor an operator's: {error}"))
    })?;
    Ok(Reach::Agent(agent))
}

/// Splits a path into the agent that it names, if any, and the path on that agent's cluster.
fn split_path(path: &str) -> Result<(Option<AgentName>, String), Refusal> {
    let Some(rest) = path.strip_prefix(PREFIX) else { return Ok((None, path.to_owned())) };
    let (name, rest) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let rest = if rest.is_empty() { "/" } else { rest };
    Ok((Some(agent(name)?), rest.to_owned()))
}

/// Splits a query into the agent that it names, if any, and the other parameters. Fails if it names two different agents.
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
