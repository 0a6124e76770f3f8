//! Checks the requests for a cluster that has kept its own URL, without I/O.
//!
//! Argo CD has the resource proxy as the HTTP proxy of such a cluster, and believes that it talks to that URL. As always, only its
//! credentials decide which agent it reaches.

use http::uri::Authority;
use http::{StatusCode, Uri};
use tiphys_model::AgentName;
use tiphys_net::http::refusal::Refusal;

const HTTPS_PORT: u16 = 443;

/// Returns the path that a request has at the cluster's API server. `server` is the URL in the agent's cluster Secret. It can have
/// a path of its own, which leads through a gateway such as Rancher's, and is removed.
///
/// # Errors
/// The client has asked for another `target` or path than `server`, so it would take this agent's cluster for another one.
pub(super) fn path_on_cluster(
    agent: &AgentName,
    server: Option<&str>,
    target: &Authority,
    path: &str,
) -> Result<String, Refusal> {
    let server = server.and_then(|server| server.parse::<Uri>().ok());
    let server = server.filter(|server| server.authority().is_some_and(|own| is_same_host(own, target)));
    let rest = server.and_then(|server| path.strip_prefix(server.path().trim_end_matches('/')));
    match rest {
        Some(rest) if rest.starts_with('/') => Ok(rest.to_owned()),
        Some(_) | None => Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "wrong_agent",
            format!(
                "these credentials are for agent {agent}, whose cluster Secret has another URL than this request to {target}"
            ),
        )),
    }
}

fn is_same_host(one: &Authority, other: &Authority) -> bool {
    one.host().eq_ignore_ascii_case(other.host())
        && one.port_u16().unwrap_or(HTTPS_PORT) == other.port_u16().unwrap_or(HTTPS_PORT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_url_of_own_cluster_is_served() {
        let agent = AgentName::new("edge-1").unwrap();
        let gateway = Some("https://rancher.example.com/k8s/clusters/c-1");
        for (server, target, path, expected) in [
            (Some("https://10.0.0.1:6443"), "10.0.0.1:6443", "/api/v1", Some("/api/v1")),
            (Some("https://ABC.example.com"), "abc.example.com:443", "/version", Some("/version")),
            (gateway, "rancher.example.com:443", "/k8s/clusters/c-1/api", Some("/api")),
            (gateway, "rancher.example.com:443", "/k8s/clusters/c-12/api", None),
            (gateway, "rancher.example.com:443", "/api", None),
            (Some("https://10.0.0.1:6443"), "10.0.0.1:22", "/api", None),
            (Some("https://10.0.0.1:6443"), "10.0.0.2:6443", "/api", None),
            (None, "10.0.0.1:6443", "/api", None),
        ] {
            let found = path_on_cluster(&agent, server, &target.parse().unwrap(), path).ok();
            assert_eq!(found.as_deref(), expected, "{target}{path}");
        }
    }
}
