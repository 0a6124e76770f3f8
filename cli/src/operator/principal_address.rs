//! The address at which clusters reach the principal, as far as its certificate, Service and options show it.

use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use tiphys_core::process::options::{HostPort, KeyPair};
use tiphys_core::security::pki::Certificate;
use tiphys_principal::options::{Identity, Settings, Transport};

use super::installation::{Installation, Part};
use super::site::Site;
use super::{names, write};
use crate::failure::Failure;
use crate::output;

/// The annotation in which the chart tells the port that belongs to its value `host`.
const PORT_ANNOTATION: &str = "tiphys.io/external-port";

/// The address at which agents reach the principal, of which host or port may be unknown. Unknown parts are displayed as `HOST`
/// and `PORT`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Address {
    host: Option<String>,
    port: Option<u16>,
}

impl From<HostPort> for Address {
    fn from(address: HostPort) -> Self {
        Self { host: Some(address.host), port: Some(address.port) }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.as_deref().unwrap_or("HOST") {
            host if host.contains(':') => write!(f, "[{host}]:")?,
            host => write!(f, "{host}:")?,
        }
        match self.port {
            Some(port) => write!(f, "{port}"),
            None => f.write_str("PORT"),
        }
    }
}

impl Address {
    /// Reads the address from the control plane. Objects that are missing or that the user may not read leave parts of
    /// it unknown.
    pub(crate) async fn of_principal(site: &Site) -> Self {
        let found = Installation::find(site, Part::Principal).await.ok().flatten();
        Self::of_installation(site, found.as_ref()).await
    }

    /// Reads the address like [`Self::of_principal`], for a caller that has already looked for the principal's installation.
    pub(crate) async fn of_installation(site: &Site, found: Option<&Installation>) -> Self {
        let is_in_pod = found.is_some_and(|found| found.service_account.is_some());
        let settings = found.and_then(|found| found.principal_settings(site).ok());
        let services = site.list::<Service>().await.unwrap_or_default();
        let certificate = certificate(site, settings.as_ref()).await;
        Self::from_facts(settings.as_ref(), is_in_pod, &services, certificate.as_ref())
    }

    /// Chooses host and port. The host is that of the principal's load balancer, unless the certificate lacks it; otherwise it is
    /// a name from the certificate. The port is that of the chart or the load balancer, or else the one on which a principal outside pods
    /// listens.
    fn from_facts(
        settings: Option<&Settings>,
        is_in_pod: bool,
        services: &[Service],
        certificate: Option<&Certificate>,
    ) -> Self {
        let listen_port = settings.map(|settings| settings.listen.port);
        let (balancer_host, balancer_port) =
            services.iter().find_map(|service| balancer(service, listen_port)).unzip();
        let host = match (balancer_host, certificate) {
            // Agents reject an address that the certificate lacks.
            (Some(host), Some(certificate)) if certificate.matches_host(&host) => Some(host),
            (_, Some(certificate)) => host_in(certificate, is_in_pod),
            (host, None) => host,
        };
        // Clusters cannot reach the port of a pod directly.
        let direct_port = if is_in_pod { None } else { listen_port.filter(|port| *port != 0) };
        let declared_port =
            services.iter().find_map(|service| service.annotations().get(PORT_ANNOTATION)?.parse().ok());
        Self { host, port: declared_port.or(balancer_port).or(direct_port) }
    }

    /// Returns host and port, or `None` if one of them is unknown.
    pub(crate) fn complete(&self) -> Option<HostPort> {
        HostPort::new(self.host.as_deref()?, self.port?).ok()
    }

    /// Returns a sentence that tells the user how to find the unknown parts, or `None` if both parts are known.
    pub(crate) fn advice(&self) -> Option<String> {
        let host = "HOST with a name in the principal's certificate (see `tiphys pki inspect`)";
        let port = "PORT with the port at which the principal's Service, or else its --listen-port (8443 by default), is reached";
        let unknown = match (&self.host, self.port) {
            (Some(_), Some(_)) => return None,
            (None, Some(_)) => host.to_owned(),
            (Some(_), None) => port.to_owned(),
            (None, None) => format!("{host}, and {port}"),
        };
        Some(format!("Replace {unknown}. With --server HOST:PORT, this command prints them."))
    }
}

/// Returns the principal's certificate, which agents verify, or `None` if its Secret cannot be read. Unless `settings` name a
/// Secret, the one with the default name is read.
async fn certificate(site: &Site, settings: Option<&Settings>) -> Option<Certificate> {
    let name = match settings.map(|settings| &settings.transport) {
        Some(Transport::Tls { identity: Identity::Stored(KeyPair::Secret(name)), .. }) => name,
        _ => names::PRINCIPAL_TLS,
    };
    let secret = write::read(site, name).await.ok()??;
    let pem = secret.data?.remove("tls.crt")?;
    Certificate::from_pem(&pem.0).ok()
}

pub(crate) async fn warn_unless_in_certificate(site: &Site, settings: Option<&Settings>, host: &str) {
    if certificate(site, settings).await.is_some_and(|certificate| !certificate.matches_host(host)) {
        output::say(&format!("warning: the principal's certificate lacks {host}: see `tiphys pki inspect`"));
    }
}

/// Returns the external host and port of `service`, if it is a load balancer that leads to the principal's port for agents.
fn balancer(service: &Service, listen_port: Option<u16>) -> Option<(String, u16)> {
    let leads_to_principal = |target: &IntOrString| match target {
        IntOrString::String(name) => name == "principal",
        IntOrString::Int(port) => *port == i32::from(listen_port.unwrap_or(8443)),
    };
    let ports = service.spec.as_ref()?.ports.as_ref()?;
    let port = ports.iter().find(|port| port.target_port.as_ref().is_some_and(leads_to_principal))?;
    let ingress = service.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?;
    let host = ingress.hostname.clone().or_else(|| ingress.ip.clone())?;
    Some((host, u16::try_from(port.port).ok()?))
}

/// Returns the name or IP address in a certificate that most clusters can reach. Names that resolve only inside the control
/// plane's cluster are skipped.
fn host_in(certificate: &Certificate, is_in_pod: bool) -> Option<String> {
    let names = certificate.dns_names.iter().filter(|name| !name.starts_with('*')).cloned();
    let addresses = certificate.addresses.iter().map(IpAddr::to_string);
    let ranked = names.chain(addresses).filter_map(|name| Some((reach(&name, is_in_pod)?, name)));
    let (_reach, widest) = ranked.min()?;
    Some(widest)
}

/// From how far a name in a certificate can be reached. The widest reach comes first: a DNS name with a dot, an IP address, a
/// bare host name, and loopback.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Domain,
    Address,
    /// A host name without a dot, which resolves only in the machine's own network.
    Machine,
    /// A loopback address or `localhost`, which only this machine reaches.
    Loopback,
}

/// Classifies a name in a certificate. Returns `None` if it is of no use outside the control plane's cluster.
fn reach(name: &str, is_in_pod: bool) -> Option<Reach> {
    let reach = match name.parse::<IpAddr>() {
        Ok(address) if address.is_loopback() => Reach::Loopback,
        Ok(_) => Reach::Address,
        Err(_) if name == "localhost" => Reach::Loopback,
        Err(_) if name.ends_with(".svc") || name.contains(".svc.") => return None,
        Err(_) if name.contains('.') => Reach::Domain,
        Err(_) => Reach::Machine,
    };
    // For a principal in a pod, names without a dot are those of Services, and loopback is the pod itself.
    (!is_in_pod || reach < Reach::Machine).then_some(reach)
}

/// Parses the value of `--server`: HOST:PORT, optionally after `https://`. The port has no default.
pub(crate) fn principal_address(server: &str) -> Result<HostPort, Failure> {
    let server = server.strip_prefix("https://").map_or(server, |rest| rest.trim_end_matches('/'));
    let address = server.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = address.ok_or_else(|| {
        Failure::usage(format!("--server: {server:?} is not HOST:PORT"))
            .remedy("give the address at which agents reach the principal, such as principal.example.com:443")
    })?;
    HostPort::new(host, port)
        .map_err(|invalid| Failure::usage(format!("--server: {}", invalid.message)).remedy(invalid.remedy))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use tiphys_core::process::clock;
    use tiphys_core::security::pki::Ca;

    use super::*;

    fn certificate(names: &[&str]) -> Certificate {
        let day = Duration::from_secs(24 * 3600);
        let ca = Ca::generate("test", clock::now(), day).unwrap();
        Certificate::from_pem(&ca.issue_server(names, clock::now(), day).unwrap().chain).unwrap()
    }

    fn service(target: &str, ingress: &serde_json::Value) -> Service {
        serde_json::from_value(json!({
            "spec": { "ports": [{ "port": 443, "targetPort": target }] },
            "status": { "loadBalancer": { "ingress": [ingress] } },
        }))
        .unwrap()
    }

    #[test]
    fn most_reachable_certificate_name_is_chosen() {
        let host = |names: &[&str], is_in_pod| host_in(&certificate(names), is_in_pod);
        let all =
            ["localhost", "127.0.0.1", "hub", "10.0.0.7", "principal.argocd.svc", "principal.example.com"];
        assert_eq!(host(&all, true).as_deref(), Some("principal.example.com"));
        assert_eq!(host(&all[..5], true).as_deref(), Some("10.0.0.7"));
        assert_eq!(host(&all[..3], false).as_deref(), Some("hub"));
        assert_eq!(host(&all[..3], true), None);
        assert_eq!(host(&["localhost"], false).as_deref(), Some("localhost"));
    }

    #[test]
    fn port_is_from_service_and_host_from_certificate() {
        let address = |service: &Service, names: &[&str]| {
            Address::from_facts(None, false, std::slice::from_ref(service), Some(&certificate(names)))
                .to_string()
        };
        let balancer = service("principal", &json!({ "ip": "203.0.113.7" }));
        assert_eq!(address(&balancer, &["203.0.113.7", "localhost"]), "203.0.113.7:443");
        assert_eq!(address(&balancer, &["principal.example.com"]), "principal.example.com:443");
        let other = service("resource-proxy", &json!({ "ip": "203.0.113.7" }));
        assert_eq!(address(&other, &["principal.example.com"]), "principal.example.com:PORT");
    }

    #[test]
    fn unknown_address_has_placeholders_and_advice() {
        let unknown = Address::from_facts(None, false, &[], None);
        assert_eq!(unknown.to_string(), "HOST:PORT");
        assert!(unknown.advice().unwrap().contains("tiphys pki inspect"));
        let known = Address::from(HostPort::new("fd00::1", 8443).unwrap());
        assert_eq!((known.to_string().as_str(), known.advice()), ("[fd00::1]:8443", None));
    }

    #[test]
    fn server_may_be_a_url() {
        for server in ["host:8443", "https://host:8443", "https://host:8443/"] {
            assert_eq!(principal_address(server).unwrap(), HostPort::new("host", 8443).unwrap());
        }
    }
}
