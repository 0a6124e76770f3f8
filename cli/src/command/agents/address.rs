//! Parses `--resource-proxy-server`.

use tiphys_core::process::options::HostPort;
use tiphys_kube::cluster_secret::{agent_in_url, server};
use tiphys_model::AgentName;

use crate::failure::Failure;

/// The reason why a text is no HOST:PORT. Each message continues a sentence that names the text.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("has no port")]
    NoPort,
    #[error("has an IPv6 address without brackets")]
    BareIpv6,
    #[error("has no port from 1 to 65535")]
    BadPort,
    #[error("{0}")]
    Invalid(String),
}

/// Returns the URL by which Argo CD reaches the agent through the resource proxy. `address` is the proxy's HOST:PORT, or a full
/// `https` URL, which is returned unchanged and must have a port and this agent's name as `agentName`.
pub(super) fn server_url(address: &str, agent: &AgentName) -> Result<String, Failure> {
    let wrong = |what: String| {
        Failure::usage(format!("--resource-proxy-server {address:?} {what}"))
            .remedy("write HOST:PORT, as argocd-agent-resource-proxy:9090 or [2001:db8::1]:9090")
    };
    if let Some(rest) = address.strip_prefix("https://") {
        let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
        host_port(authority).map_err(|error| wrong(error.to_string()))?;
        return match agent_in_url(address) {
            Some(name) if name == agent.as_str() => Ok(address.to_owned()),
            Some(other) => Err(wrong(format!("names another agent, {other}"))),
            None => Err(wrong(format!("lacks the parameter agentName={agent}"))),
        };
    }
    host_port(address).map_err(|error| wrong(error.to_string()))?;
    Ok(server(address, agent))
}

fn host_port(text: &str) -> Result<HostPort, AddressError> {
    let (host, port) = text.rsplit_once(':').ok_or(AddressError::NoPort)?;
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(AddressError::BareIpv6);
    }
    let port = port.parse().map_err(|_| AddressError::BadPort)?;
    HostPort::new(host, port).map_err(|problem| AddressError::Invalid(problem.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_server_address_is_refused() {
        let url = |text: &str| server_url(text, &AgentName::new("edge-1").unwrap());
        assert_eq!(url("[2001:db8::1]:9090").unwrap(), "https://[2001:db8::1]:9090?agentName=edge-1");
        assert!(url("https://proxy:9090?agentName=edge-1").is_ok());
        for wrong in [
            "",
            "proxy",
            "proxy:",
            "proxy:0",
            "proxy:70000",
            "2001:db8::1:9090",
            "a b:1",
            "proxy:1/../x:2",
            "https://proxy:9090",
            "https://proxy:9090?agentName=edge-2",
            "https://?agentName=edge-1",
            "http://proxy:80",
        ] {
            assert!(url(wrong).is_err(), "{wrong:?}");
        }
    }
}
