//! Finds the web ports of principals and the socket of a runner, which serve remote commands, and logs the user in there.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http::{Method, StatusCode, Uri};
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Config;
use kube::api::PostParams;
use kube::config::AuthInfo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;
use tiphys_kube::client::client_of_principal;
use tiphys_runs::runner::SOCKET;

use super::connection::Endpoint;
use super::error::ApiError;
use super::login::{Login, credentials_of, has_token};
use super::server::{OPERATOR, Port, Server, TOKEN};
use crate::earlier_releases;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::discovery;
use crate::operator::site::Site;
use crate::operator::targets::Targets;

/// How long a principal may take to answer the request that checks whether it serves.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// The lifetime of the tokens that are requested for the service account [`OPERATOR`]. They never leave this process except
/// to the principal, and a terminal can be open for a working day.
const TOKEN_SECONDS: i64 = 12 * 3600;
/// The end of each remedy for a principal that cannot be found or reached through the control plane.
const BY_URL: &str = "or give the address of its web port with --api URL";

// No doc comment here: clap would use it as the description of each command that has these options.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct Route {
    /// Talk to the runner of this machine, without agent and principal
    #[arg(long, global = true, value_name = "SOCKET", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = SOCKET)]
    pub(crate) local: Option<PathBuf>,
    /// Address of the principal's web port; by default it is found through the control plane
    #[arg(long, global = true, env = "TIPHYS_API", value_name = "URL")]
    pub(super) api: Option<String>,
    /// File with the CA of the certificate at --api; by default the CAs of the system
    #[arg(long, global = true, env = "TIPHYS_API_CA", value_name = "FILE")]
    api_ca: Option<PathBuf>,
    /// Bearer token of the control plane; by default the credentials of the kubeconfig are used
    #[arg(long, global = true, env = "TIPHYS_API_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Option<String>,
}

impl Route {
    /// Returns a client for the web port at `url`, the value of `--api`. It logs in with `--token`, or else with a token of the
    /// control plane; only in that case is a kubeconfig needed.
    pub(super) async fn server_at(&self, url: &str, targets: &Targets) -> Result<Server, Failure> {
        let config = config_of(url, self.api_ca.as_deref())?;
        let user = match &self.token {
            Some(token) => with_token(token)?,
            None => user_of(&targets.control_plane().await.remedy(TOKEN)?).await,
        };
        let login = Login::new(&user).await?;
        Ok(Server {
            name: format!("the principal at {url}"),
            http: login.client(client_of_principal(&config).or_fail("cannot make a client for --api")?),
            port: Port::Web {
                has_credentials: login.has_credentials(),
                remedy: "check --api; a certificate of your own CA needs --api-ca FILE".into(),
            },
        })
    }

    /// Returns the credentials for the principals of a control plane: `--token`, or else those of [`user_of`].
    pub(super) async fn user_at(&self, site: &Site) -> Result<AuthInfo, Failure> {
        match &self.token {
            Some(token) => with_token(token),
            None => Ok(user_of(site).await),
        }
    }
}

/// Returns a client for the runner at this Unix socket, which sends no token. It does not connect yet.
pub(super) fn runner_at(socket: &Path) -> Server {
    let remedy = "check that `tiphys runner` listens there, and use sudo or join its --socket-group";
    let may_have_tls = false;
    Server {
        name: format!("the runner at {}", socket.display()),
        http: Endpoint::Socket(socket.to_owned()).client(may_have_tls),
        port: Port::Web { has_credentials: false, remedy: remedy.into() },
    }
}

/// Returns `server` if it answers a GET of `path` with a success or a 403, both of which show that it serves remote commands.
pub(super) async fn probe(server: Arc<Server>, path: &str) -> Result<Arc<Server>, ApiError> {
    match server.read(Method::GET, path, Vec::new(), PROBE_TIMEOUT).await {
        Ok(_) => Ok(server),
        // The server works, and the user may be allowed to send other requests than this one.
        Err(error) if error.is(StatusCode::FORBIDDEN) => Ok(server),
        Err(error) if error.is(StatusCode::NOT_FOUND) => {
            Err(ApiError { failure: earlier_releases::no_remote_commands(&server.name), ..error })
        }
        Err(error) => Err(error),
    }
}

/// The web port of one principal, before a client is made for it.
struct WebEndpoint {
    principal: String,
    endpoint: Endpoint,
    /// Whether the port may speak TLS, so that the first connection has to try a handshake.
    may_have_tls: bool,
}

/// Returns a client for each of a control plane's principals that has a web port. Requests log in as `user`. Fails if no
/// principal runs, or none has a web port.
pub(super) async fn find(site: &Site, user: &AuthInfo) -> Result<Vec<Arc<Server>>, Failure> {
    let endpoints = web_endpoints(site).await?;
    let login = Login::new(user).await?;

    let mut servers = Vec::new();
    for WebEndpoint { principal, endpoint, may_have_tls } in endpoints {
        let check = match endpoint {
            Endpoint::Pod { .. } => "check your permission to forward ports of its pod",
            Endpoint::OutsidePods(_) | Endpoint::Socket(_) => "check that it serves",
        };
        servers.push(Arc::new(Server {
            name: format!("principal {principal}"),
            port: Port::Web {
                has_credentials: login.has_credentials(),
                remedy: format!("{check}, {BY_URL}"),
            },
            http: login.client(endpoint.client(may_have_tls)),
        }));
    }
    Ok(servers)
}

/// Finds the web ports of a control plane's principals, in pods and outside. Fails if no principal runs, or none has one.
async fn web_endpoints(site: &Site) -> Result<Vec<WebEndpoint>, Failure> {
    let found = discovery::find(site).await;
    let (pods, outside_pods) =
        found.remedy(format!("get the roles in docs/examples/operators/commands.yaml, {BY_URL}"))?;
    if pods.running.is_empty() && outside_pods.is_empty() {
        return Err(pods.absence(site, &format!(", {BY_URL}")).await);
    }

    let mut endpoints = Vec::new();
    for pod in pods.running {
        let port = pod.port(site, "web-port", "TIPHYS_PRINCIPAL_WEB_PORT", "web").await;
        let Some(port) = port.filter(|port| *port != 0) else { continue };
        let endpoint = Endpoint::Pod { pods: Box::new(site.api()), name: pod.name.clone(), port };
        endpoints.push(WebEndpoint { principal: pod.name, endpoint, may_have_tls: true });
    }
    for address in outside_pods {
        let Some(port) = address.web else { continue };
        let may_have_tls = !port.is_loopback();
        endpoints.push(WebEndpoint {
            principal: address.name,
            endpoint: Endpoint::OutsidePods(port),
            may_have_tls,
        });
    }

    if endpoints.is_empty() {
        let message = format!("no principal in namespace {} is known to have a web port", site.namespace);
        let remedy =
            format!("start it with --web-port (principal.web-port in the params of the chart), {BY_URL}");
        return Err(Failure::new(message).remedy(remedy));
    }
    Ok(endpoints)
}

/// Returns the client configuration for the values of `--api` and `--api-ca`. Plain HTTP is accepted only on loopback, so
/// that a token never crosses a network without TLS.
fn config_of(url: &str, ca: Option<&Path>) -> Result<Config, Failure> {
    let wrong = |why: &str| Failure::usage(format!("--api {url:?} {why}"));
    let form = "write it as https://principal.example.com:8004";
    let uri: Uri = url.parse().map_err(|_| wrong("is not a URL").remedy(form))?;

    let root_cert = match (uri.scheme_str(), uri.host(), ca) {
        (Some("https"), Some(_), None) => None,
        (Some("https"), Some(_), Some(path)) => Some(read_ca(path)?),
        // Loading the system's CAs fails where there are none, as in the container image.
        (Some("http"), Some(host), _) if is_loopback(host) => Some(Vec::new()),
        (Some("http"), Some(_), _) => {
            return Err(wrong("would send your token unencrypted")
                .remedy("use https, or forward the port to localhost"));
        }
        _ => return Err(wrong("is not a URL").remedy(form)),
    };

    let mut config = Config::new(uri);
    config.root_cert = root_cert;
    // A remote command can be silent for hours.
    config.read_timeout = None;
    config.default_retry = false;
    Ok(config)
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Reads the PEM file of `--api-ca`, and returns its certificates in DER. Fails if it has none.
fn read_ca(path: &Path) -> Result<Vec<Vec<u8>>, Failure> {
    let failed = format!("cannot read a certificate from --api-ca {}", path.display());
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_file_iter(path).or_fail(&failed)? {
        certificates.push(certificate.or_fail(&failed)?.to_vec());
    }
    if certificates.is_empty() {
        return Err(Failure::new(failed));
    }
    Ok(certificates)
}

/// Returns the credentials with which the user of the kubeconfig logs in at a web port.
///
/// The owner of a client certificate also borrows the service account [`OPERATOR`], if the API server allows that. Principals of
/// earlier releases take only tokens, and roles and `allow` lists may name that account.
async fn user_of(site: &Site) -> AuthInfo {
    let mut user = credentials_of(&site.config.auth_info);
    if !has_token(&user) {
        user.token = operator_token(site).await.and_then(|account| account.token);
    }
    user
}

/// Requests a token of the service account [`OPERATOR`]. Returns `None` if the API server gives none.
async fn operator_token(site: &Site) -> Option<AuthInfo> {
    let request = serde_json::json!({"spec": {"expirationSeconds": TOKEN_SECONDS}});
    let accounts = site.api::<ServiceAccount>();
    let created =
        accounts.create_subresource::<_, Value>("token", OPERATOR, &PostParams::default(), &request).await;
    let answer = created.ok()?;
    with_token(answer["status"]["token"].as_str()?).ok()
}

fn with_token(token: &str) -> Result<AuthInfo, Failure> {
    let token = token.trim();
    // An empty token is usually the output of a command that has failed. Falling back to the kubeconfig's token would act
    // as another user.
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Failure::usage("--token is empty, or is not a token").remedy(TOKEN));
    }
    Ok(AuthInfo { token: Some(token.to_owned().into()), ..AuthInfo::default() })
}
