//! HTTP proxies between the agent and the principal.

use tiphys_core::process::options::{HostPort, Problem};
use tiphys_net::transport::proxy::{BadProxy, Proxy};

/// Returns the HTTP proxy that `HTTPS_PROXY` names for the principal, or `None` if it is not set, `NO_PROXY` excludes the
/// principal, or the principal is on this host. `variable` looks up an environment variable. Fails if the proxy's URL is
/// unusable.
pub(crate) fn proxy(
    server: &HostPort,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Proxy>, Problem> {
    Proxy::from_environment(variable, &server.host, server.port).map_err(|(name, error)| {
        let remedy = match error {
            BadProxy::InvalidUrl => "write http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT",
            BadProxy::Scheme => "name a proxy that takes CONNECT without TLS, as http://HOST:PORT",
        };
        Problem::new(format!("the environment variable {name} cannot be used: {error}"), remedy)
    })
}
