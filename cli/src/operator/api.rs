//! Requests to a principal's web port, which has routes of its own, or to a runner's socket.
//!
//! Requests go to the first principal that answers. When that one fails, the next request looks for a principal again.
//! Repeating a request does no harm, except for those of [`Api::post_once`].

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http::{Method, StatusCode, Uri};
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Config;
use kube::api::PostParams;
use kube::client::Connection;
use kube::config::AuthInfo;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tiphys_core::model::AgentName;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_kube::client::client_of_principal;
use tiphys_net::body::Body;
use tiphys_runs::runner::SOCKET;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::client::{ApiClient, ApiError, LONG_TIMEOUT, OPERATOR, Port, TOKEN, first_answer, json, whole};
use super::connection::{Endpoint, login, token_of};
use super::discovery;
use super::site::Site;
use super::targets::Targets;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output;

/// How long a principal may take to answer the request that checks whether it serves.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long requests are retried before the user is told, so that short interruptions pass unnoticed.
const SILENT_RETRIES: Duration = Duration::from_secs(3);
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
    api: Option<String>,
    /// File with the CA of the certificate at --api; by default the CAs of the system
    #[arg(long, global = true, env = "TIPHYS_API_CA", value_name = "FILE")]
    api_ca: Option<PathBuf>,
    /// Bearer token of the control plane; by default that of the kubeconfig, or else one of the service account tiphys-operator
    #[arg(long, global = true, env = "TIPHYS_API_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    token: Option<String>,
}

/// Decides whether a failed request is tried again, and waits before the next attempt. One value serves one interruption.
pub(crate) struct Retry {
    /// How long after the first failure the attempts are given up.
    timeout: Duration,
    /// When the first attempt failed.
    since: Option<Instant>,
    /// Whether the user needs no further message about this interruption.
    is_mentioned: bool,
    backoff: Backoff,
}

impl Retry {
    pub(crate) fn new(timeout: Duration) -> Self {
        let schedule = Schedule::between(Duration::from_millis(40), Duration::from_secs(1));
        Self { timeout, since: None, is_mentioned: false, backoff: Backoff::random(schedule) }
    }

    /// Returns a retry that never gives up and prints nothing. Use it while another request runs that tells the user of
    /// interruptions and decides when to give up.
    pub(crate) fn endless_and_silent() -> Self {
        Self { is_mentioned: true, ..Self::new(Duration::MAX) }
    }

    /// Waits until the next attempt is due. Once an interruption has lasted [`SILENT_RETRIES`], the user is told of it.
    ///
    /// # Errors
    /// Returns `error` if it is permanent, or if the interruption has lasted longer than the timeout.
    pub(crate) async fn back_off(&mut self, error: ApiError) -> Result<(), ApiError> {
        let lasted = self.since.get_or_insert_with(Instant::now).elapsed();
        if !error.is_transient || lasted >= self.timeout {
            return Err(error);
        }
        if lasted >= SILENT_RETRIES && !self.is_mentioned {
            self.is_mentioned = true;
            output::say(&format!("trying again: {}", error.failure.what()));
        }
        sleep(self.backoff.next_delay(Duration::ZERO)).await;
        Ok(())
    }
}

/// Where the server for the requests comes from.
enum Source {
    /// The principals are looked up in this control plane, and get the token of this user.
    ControlPlane(Site, Box<AuthInfo>),
    /// `--api` names the principal.
    Url(Arc<ApiClient>),
    /// `--local` names the socket of a runner.
    Socket(Arc<ApiClient>),
}

/// A client that sends its requests to one principal's web port, or to the runner of this machine.
pub(crate) struct Api {
    source: Source,
    /// The server that gets the requests. It is `None` before the first request, and after that server has failed.
    chosen: Mutex<Option<Arc<ApiClient>>>,
}

impl Api {
    /// Makes a client for the server that the flags choose: the runner of `--local`, the principal of `--api`, or else the
    /// principals of the control plane. No principal or runner is contacted yet.
    pub(crate) async fn new(route: &Route, targets: &Targets) -> Result<Self, Failure> {
        let source = match (&route.local, &route.api) {
            (Some(path), _) => return Ok(Self::local(path)),
            (None, Some(url)) => {
                let mut config = config_of(url, route.api_ca.as_deref())?;
                config.auth_info = match &route.token {
                    Some(token) => with_token(token)?,
                    None => user_of(&targets.control_plane().await.remedy(TOKEN)?).await,
                };
                Source::Url(Arc::new(ApiClient {
                    name: format!("the principal at {url}"),
                    http: client_of_principal(&config).or_fail("cannot make a client for --api")?,
                    port: Port::Web {
                        has_token: has_token(&config.auth_info),
                        remedy: "check --api; a certificate of your own CA needs --api-ca FILE".into(),
                    },
                }))
            }
            (None, None) => {
                let site = targets.control_plane().await?;
                let user = match &route.token {
                    Some(token) => with_token(token)?,
                    None => user_of(&site).await,
                };
                Source::ControlPlane(site, Box::new(user))
            }
        };
        Ok(Self { source, chosen: Mutex::default() })
    }

    /// Makes a client for the runner that listens at this Unix socket.
    pub(crate) fn local(socket: &Path) -> Self {
        let remedy = "check that `tiphys runner` listens there, and use sudo or join its --socket-group";
        let runner = ApiClient {
            name: format!("the runner at {}", socket.display()),
            http: Endpoint::Socket(socket.to_owned()).client(None, false),
            port: Port::Web { has_token: false, remedy: remedy.into() },
        };
        Self { source: Source::Socket(Arc::new(runner)), chosen: Mutex::default() }
    }

    /// Chooses a server, and fails at once if none answers. Only interruptions after this call are waited out.
    pub(crate) async fn connect(&self) -> Result<(), Failure> {
        Ok(self.server().await.map(drop)?)
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self.source, Source::Socket(_))
    }

    /// Returns the control plane in which the principals are looked up, or `None` with `--api` or `--local`.
    pub(crate) fn site(&self) -> Option<&Site> {
        match &self.source {
            Source::ControlPlane(site, _) => Some(site),
            Source::Url(_) | Source::Socket(_) => None,
        }
    }

    /// Returns the path of a request that reaches `path` at the runner of `agent`, directly or through the principal.
    pub(crate) fn at_runner(&self, agent: &AgentName, path: &str) -> String {
        if self.is_local() { format!("/{path}") } else { format!("/api/agents/{agent}/{path}") }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.call(Method::GET, path, None::<&()>).await
    }

    /// Sends a request with an optional JSON body, and parses the JSON answer. Transient failures are retried.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ApiError> {
        parse(path, &self.read(method, path, json(body)?).await?)
    }

    /// Sends a POST without a body exactly once, and parses the answer. Use it for a command that must not be repeated.
    pub(crate) async fn post_once<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        parse(path, &self.read_once(Method::POST, path, Vec::new()).await?)
    }

    /// Returns the whole body of the answer, and retries transient failures for up to [`LONG_TIMEOUT`].
    async fn read(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let mut retry = Retry::new(LONG_TIMEOUT);
        loop {
            match self.read_once(method.clone(), path, body.clone()).await {
                Ok(page) => return Ok(page),
                // The principal cannot reach the agent. That is not waited out, because it can last for days.
                Err(error) if error.is(StatusCode::BAD_GATEWAY) && path.starts_with("/api/agents/") => {
                    return Err(error);
                }
                Err(error) => retry.back_off(error).await?,
            }
        }
    }

    /// Sends a request once, and returns the whole body of the answer.
    pub(super) async fn read_once(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, ApiError> {
        whole(self.open(method, path, body).await?).await
    }

    /// Sends a request once, and returns the body of the answer as a stream when its headers have arrived.
    pub(crate) async fn open(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Body, ApiError> {
        let server = self.server().await?;
        let answer = server.open(method, path, body, 2 * LONG_TIMEOUT).await;
        self.forget_if_failed(&server, answer).await
    }

    /// Tries once to open a WebSocket with the channels of `kubectl exec`.
    pub(crate) async fn upgrade(&self, path: &str) -> Result<Connection, ApiError> {
        let server = self.server().await?;
        let answer = server.upgrade(path).await;
        self.forget_if_failed(&server, answer).await
    }

    /// Returns `answer` unchanged. If it shows that `server` has failed, the next request chooses a server again.
    async fn forget_if_failed<T>(
        &self,
        server: &Arc<ApiClient>,
        answer: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        // A 502 says that the agent cannot be reached, and the principal itself works.
        if answer.as_ref().is_err_and(|error| error.is_transient && !error.is(StatusCode::BAD_GATEWAY)) {
            self.chosen.lock().await.take_if(|chosen| Arc::ptr_eq(chosen, server));
        }
        answer
    }

    /// Returns the chosen server. If none is chosen, this probes all candidates, and chooses the first that answers.
    async fn server(&self) -> Result<Arc<ApiClient>, ApiError> {
        let mut chosen = self.chosen.lock().await;
        if let Some(server) = &*chosen {
            return Ok(Arc::clone(server));
        }
        let servers = match &self.source {
            Source::Url(server) | Source::Socket(server) => vec![Arc::clone(server)],
            Source::ControlPlane(site, user) => find(site, user).await.map_err(ApiError::transient)?,
        };
        let path = if self.is_local() { "/commands" } else { "/api/runs?limit=1" };
        let probes = servers.into_iter().map(|server| probe(server, path));
        // If all fail, an error with an HTTP status is reported, because it says more than a timeout.
        let server = first_answer(probes, |error| error.status.is_some()).await?;
        Ok(Arc::clone(chosen.insert(server)))
    }
}

fn parse<T: DeserializeOwned>(path: &str, page: &[u8]) -> Result<T, ApiError> {
    Ok(serde_json::from_slice(page).or_fail(format!("the answer to {path} is unreadable"))?)
}

/// Returns `server` if its answer to a GET of `path` shows that it serves remote commands.
async fn probe(server: Arc<ApiClient>, path: &str) -> Result<Arc<ApiClient>, ApiError> {
    match server.read(Method::GET, path, Vec::new(), PROBE_TIMEOUT).await {
        Ok(_) => Ok(server),
        // The server works, and the user may be allowed to send other requests than this one.
        Err(error) if error.is(StatusCode::FORBIDDEN) => Ok(server),
        Err(error) if error.is(StatusCode::NOT_FOUND) => {
            let failure = Failure::new(format!("{} knows no remote commands", server.name))
                .remedy("upgrade it to the version of this command; --api needs its web port, not that of the metrics");
            Err(ApiError { failure, ..error })
        }
        Err(error) => Err(error),
    }
}

/// The web port of one principal, before a client is made for it.
struct WebEndpoint {
    principal: String,
    endpoint: Endpoint,
    may_have_tls: bool,
}

/// Returns a client for the web port of each principal of a control plane. The clients log in as `user`.
async fn find(site: &Site, user: &AuthInfo) -> Result<Vec<Arc<ApiClient>>, Failure> {
    let mut servers = Vec::new();
    for WebEndpoint { principal, endpoint, may_have_tls } in web_endpoints(site).await? {
        let login = login(user).await?;
        let check = match endpoint {
            Endpoint::Pod { .. } => "check your permission to forward ports of its pod",
            Endpoint::OutsidePods(_) | Endpoint::Socket(_) => "check that it serves",
        };
        servers.push(Arc::new(ApiClient {
            name: format!("principal {principal}"),
            port: Port::Web { has_token: login.is_some(), remedy: format!("{check}, {BY_URL}") },
            http: endpoint.client(login, may_have_tls),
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

fn has_token(AuthInfo { token, token_file, exec, auth_provider, .. }: &AuthInfo) -> bool {
    token.is_some() || token_file.is_some() || exec.is_some() || auth_provider.is_some()
}

/// Returns the credentials with which the user logs in at a principal: the token of the kubeconfig, if it has one.
///
/// A client certificate proves nothing to a principal, so for its owner this requests a token of the service account
/// [`OPERATOR`]. If the API server refuses that, the result has no token, and the principal's refusal names the remedy.
async fn user_of(site: &Site) -> AuthInfo {
    let own = token_of(&site.config.auth_info);
    if has_token(&own) {
        return own;
    }
    operator_token(site).await.unwrap_or(own)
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
