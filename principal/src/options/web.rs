//! Options for the web page about the fleet.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use ipnet::IpNet;
use tiphys_core::process::options::{ListenAddress, Problem, check_namespace_name};
use tiphys_core::security::tls::{Alpn, ClientCertificate, Policy};

use super::Transport;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Web page")]
pub(super) struct WebOptions {
    /// Port of the web page about the fleet; 0 turns it off
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_PORT", value_name = "PORT", default_value_t = 0)]
    pub(super) web_port: u16,
    /// Host name or address on which to serve the page; outside loopback it uses the principal's TLS certificate
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_HOST", value_name = "HOST", default_value = "127.0.0.1")]
    web_host: String,
    /// Login for the page: a token of the API server, a password, or for loopback only local or none
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_AUTH", value_name = "HOW", default_value = "kubernetes")]
    web_auth: LoginOption,
    /// File with lines of user:bcrypt, as htpasswd -B writes it, for --web-auth password
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_PASSWORDS", value_name = "FILE")]
    web_passwords: Option<PathBuf>,
    /// Networks from which the page and the operator API are served, such as 10.0.0.0/8; all if not given
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_ALLOWED_IPS", value_name = "LIST", value_delimiter = ',', value_parser = network)]
    web_allowed_ips: Vec<IpNet>,
    /// Address of Argo CD's user interface, such as https://argocd.example.com, to which the page links Applications
    #[arg(long, env = "TIPHYS_PRINCIPAL_WEB_ARGOCD_URL", value_name = "URL")]
    web_argocd_url: Option<String>,
    /// Namespace in which the runs of remote commands are kept; by default the principal's, followed by -runs
    #[arg(long, env = "TIPHYS_PRINCIPAL_RUNS_NAMESPACE", value_name = "NAME")]
    runs_namespace: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LoginOption {
    /// A bearer token of the control plane's API server, whose user may get /tiphys/fleet
    Kubernetes,
    /// A user and a password
    Password,
    /// No login to see the fleet; a bearer token to change it, and for remote commands
    Local,
    /// No login
    None,
}

#[derive(Debug, Clone)]
pub struct WebSettings {
    pub listen: ListenAddress,
    /// The page's TLS policy, or `None` if it is served in plaintext.
    pub policy: Option<Policy>,
    pub viewers: Viewers,
    /// The networks from which clients may connect. An empty list allows all.
    pub allowed: Vec<IpNet>,
    /// The URL of Argo CD's user interface, without a trailing slash. If it is `None`, the API reports the `url` of
    /// `argocd-cm` instead.
    pub argocd_url: Option<String>,
    /// The namespace for the runs of remote commands, or `None` for that of the principal followed by `-runs`.
    pub runs_namespace: Option<String>,
}

/// The login at the web port, as `--web-auth` chooses it: a Kubernetes token, a password, a token only for changes, or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Viewers {
    /// Users whom the API server's RBAC allows to get the URL `/tiphys/fleet` may see the page.
    Kubernetes,
    /// The users in this password file may see the page, but can change nothing.
    Passwords(PathBuf),
    /// Everybody who reaches the loopback port may see the page, but changes need a Kubernetes token.
    Local,
    /// Everybody who reaches the loopback port may see the page. The port has no login at all, so it refuses all changes.
    Everybody,
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

impl WebOptions {
    /// Checks the options of the web page, and returns its settings, or `None` if it is turned off. `transport` is that
    /// of the agents' port, whose TLS the page shares unless it is served on the loopback interface. It is `None` only if the TLS
    /// options have a mistake, which is reported elsewhere.
    pub(super) fn check(&self, transport: Option<&Transport>) -> Result<Option<WebSettings>, Problem> {
        if self.web_port == 0 {
            return Ok(None);
        }
        let is_local = is_loopback(&self.web_host);
        if let Some(namespace) = &self.runs_namespace {
            check_namespace_name("--runs-namespace", namespace)?;
        }
        let viewers = self.viewers(is_local)?;
        let policy = match transport {
            Some(transport) if !is_local => Some(self.policy(transport)?),
            _ => None,
        };
        Ok(Some(WebSettings {
            runs_namespace: self.runs_namespace.clone(),
            listen: ListenAddress { host: Some(self.web_host.clone()), port: self.web_port },
            viewers,
            policy,
            argocd_url: self.web_argocd_url.as_deref().map(check_argocd_url).transpose()?,
            allowed: self.web_allowed_ips.clone(),
        }))
    }

    /// Returns who may see the page, from `--web-auth` and `--web-passwords`. A page without a login is allowed only if
    /// `is_local`, that is, on the loopback interface.
    fn viewers(&self, is_local: bool) -> Result<Viewers, Problem> {
        match (self.web_auth, &self.web_passwords) {
            (LoginOption::Kubernetes, None) => Ok(Viewers::Kubernetes),
            (LoginOption::Password, Some(file)) => Ok(Viewers::Passwords(file.clone())),
            (LoginOption::Password, None) => Err(Problem::new(
                "--web-auth password has no passwords",
                "name the file with --web-passwords; `htpasswd -B -c FILE USER` makes one",
            )),
            (LoginOption::None, None) if is_local => Ok(Viewers::Everybody),
            (LoginOption::Local, None) if is_local => Ok(Viewers::Local),
            (LoginOption::None | LoginOption::Local, None) => Err(Problem::new(
                format!(
                    "--web-auth none and local would show the fleet to everybody who reaches {}",
                    self.web_host
                ),
                "leave out --web-host and forward the port, or choose --web-auth kubernetes or password",
            )),
            (LoginOption::Kubernetes | LoginOption::Local | LoginOption::None, Some(_)) => Err(Problem::new(
                "--web-passwords is set, and nobody is asked for a password",
                "set --web-auth password, or leave out --web-passwords",
            )),
        }
    }

    /// Returns the TLS policy of the agents' port, adapted to browsers: HTTP/1 without client certificates. Fails if that port
    /// has no TLS.
    fn policy(&self, transport: &Transport) -> Result<Policy, Problem> {
        match transport {
            Transport::Tls { policy, .. } => Ok(Policy {
                client_certificate: ClientCertificate::None,
                alpn: Alpn::Http1,
                ..policy.clone()
            }),
            // Passwords and tokens would cross the network unencrypted.
            Transport::Plaintext => Err(Problem::new(
                format!("the page would be served at {} without TLS", self.web_host),
                "leave out --web-host and forward the port, or leave out --insecure-plaintext",
            )),
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} is no network, such as 10.0.0.0/8")]
struct InvalidNetwork(String);

/// Parses a network in CIDR notation, or a single IP address.
fn network(text: &str) -> Result<IpNet, InvalidNetwork> {
    if let Ok(network) = text.trim().parse() {
        return Ok(network);
    }
    text.parse::<IpAddr>().map(IpNet::from).map_err(|_| InvalidNetwork(text.to_owned()))
}

/// Checks that `--web-argocd-url` is an HTTP or HTTPS URL without a query, and returns it without a trailing slash.
/// Other schemes, such as `javascript:`, must not get into the page's links.
fn check_argocd_url(text: &str) -> Result<String, Problem> {
    let is_web =
        |url: &http::Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
    match text.parse::<http::Uri>().ok().filter(is_web) {
        Some(url) => Ok(url.to_string().trim_end_matches('/').to_owned()),
        None => Err(Problem::new(
            format!("--web-argocd-url {text} is not the address of a web page"),
            "give the address of Argo CD's user interface, such as https://argocd.example.com",
        )),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;

    fn check(line: &[&str], transport: &Transport) -> Result<Option<WebSettings>, String> {
        let command = WebOptions::augment_args(Command::new("x").no_binary_name(true));
        let matches = command.try_get_matches_from(line).unwrap();
        let options = WebOptions::from_arg_matches(&matches).unwrap();
        options.check(Some(transport)).map_err(|problem| problem.message)
    }

    fn tls() -> Transport {
        Transport::Tls {
            identity: super::super::Identity::Generated,
            roots: super::super::Roots::Secret("ca".to_owned()),
            policy: Policy::mutual(),
        }
    }

    #[test]
    fn web_page_is_off_by_default_and_on_loopback() {
        assert!(check(&[], &tls()).unwrap().is_none());
        let settings = check(&["--web-port=8080"], &tls()).unwrap().unwrap();
        assert_eq!(settings.listen.to_string(), "127.0.0.1:8080");
        assert!(settings.policy.is_none());
        assert_eq!(settings.viewers, Viewers::Kubernetes);
    }

    #[test]
    fn public_web_page_uses_tls_without_client_cert() {
        let settings = check(&["--web-port=1", "--web-host=0.0.0.0"], &tls()).unwrap().unwrap();
        let policy = settings.policy.unwrap();
        assert_eq!((policy.client_certificate, policy.alpn), (ClientCertificate::None, Alpn::Http1));
    }

    #[test]
    fn public_web_page_needs_login_and_tls() {
        for host in ["0.0.0.0", "::", "10.0.0.1", "principal.example.com", "::ffff:10.0.0.1"] {
            let host = format!("--web-host={host}");
            check(&["--web-port=1", &host, "--web-auth=none"], &tls()).unwrap_err();
            check(&["--web-port=1", &host, "--web-auth=local"], &tls()).unwrap_err();
            check(&["--web-port=1", &host], &Transport::Plaintext).unwrap_err();
        }
        for host in ["127.0.0.1", "::1", "localhost", "127.8.0.1"] {
            let host = format!("--web-host={host}");
            let settings = check(&["--web-port=1", &host, "--web-auth=none"], &Transport::Plaintext);
            assert_eq!(settings.unwrap().unwrap().viewers, Viewers::Everybody);
        }
    }

    #[test]
    fn allowed_ips_are_networks_or_addresses() {
        let line = ["--web-port=1", "--web-allowed-ips=10.0.0.0/8,::1,192.168.1.7"];
        let allowed = check(&line, &tls()).unwrap().unwrap().allowed;
        let contains =
            |address: &str| allowed.iter().any(|it| it.contains(&address.parse::<IpAddr>().unwrap()));
        assert!(contains("10.1.2.3") && contains("::1") && contains("192.168.1.7"));
        assert!(!contains("192.168.1.8") && !contains("::2"));
    }

    #[test]
    fn argocd_url_must_be_http() {
        let url = |url: &str| {
            let option = format!("--web-argocd-url={url}");
            check(&["--web-port=1", &option], &tls()).map(|settings| settings.unwrap().argocd_url.unwrap())
        };
        assert_eq!(url("https://example.com/argocd/").unwrap(), "https://example.com/argocd");
        for wrong in
            ["javascript:alert(1)", "argocd.example.com", "https://", "ftp://argocd", "https://a/?b", ""]
        {
            assert!(url(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn password_login_and_file_need_each_other() {
        check(&["--web-port=1", "--web-auth=password"], &tls()).unwrap_err();
        check(&["--web-port=1", "--web-passwords=users"], &tls()).unwrap_err();
        let both = check(&["--web-port=1", "--web-auth=password", "--web-passwords=users"], &tls());
        assert_eq!(both.unwrap().unwrap().viewers, Viewers::Passwords("users".into()));
    }
}
