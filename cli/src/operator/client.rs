//! The client of the operator API, with which all commands reach principals and the runner of this machine.
//!
//! The constructor of an [`ApiClient`] decides which port it talks to. The methods for requests are the same for all ports:
//!
//! | port | used for | a request goes to | after a transient failure |
//! |---|---|---|---|
//! | [metrics](metrics_port) | all but remote commands | all principals if it is a GET, else the first that answers a probe | it fails |
//! | [web](web_port), runner's socket | remote commands; logins at principals outside pods | the first server that has answered a probe, until that fails | it is repeated |
//!
//! Repeating a request does no harm, except for those of [`ApiClient::post_once`].

mod connection;
mod error;
mod login;
mod metrics_port;
mod retry;
mod server;
mod web_port;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use http::{Method, StatusCode};
use kube::client::Connection;
use kube::config::AuthInfo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tiphys_core::body::Body;
use tiphys_kube::pod_status::NotRunning;
use tiphys_model::AgentName;
use tiphys_model::timing::CLI_LONG_TIMEOUT;
use tokio::sync::Mutex;

pub(crate) use self::error::ApiError;
use self::metrics_port::Metrics;
pub(crate) use self::retry::Retry;
use self::server::Server;
pub(crate) use self::server::whole;
pub(crate) use self::web_port::Route;
use super::installation::Part;
use super::site::Site;
use super::targets::Targets;
use crate::failure::{Failure, OrFail as _};

/// A client for the principals of a control plane, for one principal at a URL, or for the runner of this machine.
pub(crate) struct ApiClient {
    port: PortKind,
    servers: Servers,
    /// The path of the GET that chooses among the servers: the first that answers it gets the request. A GET for metrics ports
    /// needs no probe, because it goes to all.
    probe_path: &'static str,
    /// The web port or socket that gets the requests. It is `None` before the first request, after that server has failed,
    /// and always for metrics ports.
    chosen: Mutex<Option<Arc<Server>>>,
    /// How long a metrics port may take to begin its answer to a GET.
    get_timeout: Duration,
    /// The path of the page with the metrics.
    metrics_path: String,
    /// The control plane in which the metrics ports were found.
    control_plane: Option<Box<Site>>,
    /// The pods of principals that should run and do not, as [`Self::of_principals`] has found them.
    pub(crate) stuck_pods: Vec<NotRunning>,
}

/// The kind of port at which the servers of a client listen: the metrics ports of principals, their web ports, or the socket of
/// the local runner. It decides which server gets a request, and whether failures are retried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PortKind {
    Metrics,
    Web,
    RunnerSocket,
}

/// The servers that may get a client's requests: a fixed list, or a control plane in which web ports are looked up each time.
enum Servers {
    /// The servers were found, or named by a flag, when the client was made.
    Known(Vec<Arc<Server>>),
    /// The web ports are looked up in this control plane whenever one has to be chosen, and get the token of this user.
    WebPortsOf(Site, Box<AuthInfo>),
}

impl Servers {
    fn one(server: Server) -> Self {
        Self::Known(vec![Arc::new(server)])
    }
}

impl ApiClient {
    /// Finds the principals of a control plane, in pods and outside, and makes a client for their metrics ports. Fails if none
    /// runs. They are not asked yet, and the client never looks for them again.
    pub(crate) async fn of_principals(site: &Site) -> Result<Self, Failure> {
        let (servers, stuck_pods) = metrics_port::find(site).await?;
        let servers = Servers::Known(servers.into_iter().map(Arc::new).collect());
        Ok(Self {
            stuck_pods,
            control_plane: Some(Box::new(site.clone())),
            ..Self::new(PortKind::Metrics, servers)
        })
    }

    /// Returns a client for the metrics port of each running principal or agent that is not being replaced.
    pub(crate) async fn of_each(site: &Site, part: Part) -> Result<Vec<Self>, Failure> {
        let servers = metrics_port::of_staying(site, part).await?;
        Ok(servers.into_iter().map(|server| Self::new(PortKind::Metrics, Servers::one(server))).collect())
    }

    /// Makes a client for the one principal whose metrics are at `url`, the value of `--metrics-url`.
    pub(crate) fn at_metrics_url(url: &str) -> Result<Self, Failure> {
        let (server, metrics_path) = metrics_port::at_url(url)?;
        Ok(Self { metrics_path, ..Self::new(PortKind::Metrics, Servers::one(server)) })
    }

    /// Makes a client for the server that the flags choose: the runner of `--local`, the web port of `--api`, or else the web
    /// ports of the control plane's principals. No principal or runner is contacted yet.
    pub(crate) async fn of_route(route: &Route, targets: &Targets) -> Result<Self, Failure> {
        if let Some(socket) = &route.local {
            return Ok(Self::of_local_runner(socket));
        }
        let servers = match &route.api {
            Some(url) => Servers::one(route.server_at(url, targets).await?),
            None => {
                let site = targets.control_plane().await?;
                let user = route.user_at(&site).await?;
                Servers::WebPortsOf(site, Box::new(user))
            }
        };
        Ok(Self::new(PortKind::Web, servers))
    }

    /// Makes a client for the runner that listens at this Unix socket.
    pub(crate) fn of_local_runner(socket: &Path) -> Self {
        Self::new(PortKind::RunnerSocket, Servers::one(web_port::runner_at(socket)))
    }

    fn new(port: PortKind, servers: Servers) -> Self {
        let probe_path = match port {
            PortKind::Metrics => "/api/store/status",
            PortKind::Web => "/api/runs?limit=1",
            PortKind::RunnerSocket => "/commands",
        };
        Self {
            port,
            servers,
            probe_path,
            chosen: Mutex::default(),
            get_timeout: metrics_port::ANSWER_TIMEOUT,
            metrics_path: metrics_port::METRICS_PATH.to_owned(),
            control_plane: None,
            stuck_pods: Vec::new(),
        }
    }

    /// Gives metrics ports more time to answer a GET. Use it for requests that principals forward to each other.
    pub(crate) fn with_long_timeout(self) -> Self {
        Self { get_timeout: CLI_LONG_TIMEOUT, ..self }
    }

    /// Makes the client choose a principal by its answer to a GET of `probe_path`. Use it for commands that a principal accepts
    /// even while it serves no agents.
    pub(crate) fn with_probe(self, probe_path: &'static str) -> Self {
        Self { probe_path, ..self }
    }

    /// Returns a client for each of this client's servers. Use it where principals give different answers, and all are needed.
    pub(crate) async fn split(&self) -> Result<Vec<Self>, Failure> {
        let of_server = |server| Self {
            probe_path: self.probe_path,
            get_timeout: self.get_timeout,
            metrics_path: self.metrics_path.clone(),
            ..Self::new(self.port, Servers::Known(vec![server]))
        };
        Ok(self.all_servers().await?.into_iter().map(of_server).collect())
    }

    /// Returns true if the client talks to the runner of this machine, and not to a principal.
    pub(crate) fn is_local(&self) -> bool {
        self.port == PortKind::RunnerSocket
    }

    /// Returns the control plane in which web ports are looked up, or `None` if the client knows its servers already.
    pub(crate) fn site(&self) -> Option<&Site> {
        match &self.servers {
            Servers::WebPortsOf(site, _) => Some(site),
            Servers::Known(_) => None,
        }
    }

    /// Returns the path of a request that reaches `path` at the runner of `agent`, directly or through the principal.
    pub(crate) fn at_runner(&self, agent: &AgentName, path: &str) -> String {
        if self.is_local() { format!("/{path}") } else { format!("/api/agents/{agent}/{path}") }
    }

    /// Chooses a server, and fails without a retry if none answers. Call it first, so that a wrong address is reported at once,
    /// while later requests to a web port or runner retry transient failures.
    pub(crate) async fn connect(&self) -> Result<(), Failure> {
        Ok(self.server().await.map(drop)?)
    }

    /// Sends a GET, and parses the JSON answer. Among metrics ports the first successful answer counts, so all principals must
    /// give the same one.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.call(Method::GET, path, None::<&()>).await
    }

    /// Sends a request with an optional JSON body, and parses the JSON answer. Transient failures of a web port or a runner are
    /// retried, except for a principal's answer that it cannot reach the agent in `path`.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ApiError> {
        let page = self.read(method.clone(), path, json(body)?).await?;
        self.parse(&method, path, &page)
    }

    /// Sends a POST with an optional JSON body to one server, without any retry, and parses the answer. Use it for a command
    /// that must not be repeated. After an error without an answer, the command may still have taken effect.
    pub(crate) async fn post_once<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ApiError> {
        let page = self.read_once(Method::POST, path, json(body)?).await?;
        self.parse(&Method::POST, path, &page)
    }

    /// Reads the metrics of all principals. Those that fail are listed in `missing`; this fails only if none has answered with
    /// metrics.
    pub(crate) async fn metrics(&self) -> Result<Metrics, Failure> {
        let principals = self.all_servers().await?;
        metrics_port::read_metrics(&principals, &self.metrics_path, self.get_timeout).await
    }

    /// Parses `page`, the body of the answer to a request with `method` and `path`.
    fn parse<T: DeserializeOwned>(&self, method: &Method, path: &str, page: &[u8]) -> Result<T, ApiError> {
        let answer = match self.port {
            PortKind::Metrics if method == Method::GET => "the principal's",
            PortKind::Metrics => "the principal's answer to",
            PortKind::Web | PortKind::RunnerSocket => "the answer to",
        };
        Ok(serde_json::from_slice(page).or_fail(format!("{answer} {path} is unreadable"))?)
    }

    /// Returns the whole body of the answer. Transient failures of a web port or a runner are retried for up to
    /// [`CLI_LONG_TIMEOUT`]. Those of metrics ports are not, because a standby answers 503 there for as long as it is one.
    async fn read(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        if self.port == PortKind::Metrics {
            return self.read_once(method, path, body).await;
        }
        let mut retry = Retry::new(CLI_LONG_TIMEOUT);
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

    /// Sends a request without retries, and returns the whole body of the answer. A GET for metrics ports goes to all principals.
    pub(super) async fn read_once(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, ApiError> {
        match self.port {
            PortKind::Metrics if method == Method::GET => self.get_from_any(path).await,
            PortKind::Metrics => Box::pin(self.change(method, path, body)).await,
            PortKind::Web | PortKind::RunnerSocket => whole(self.open(method, path, body).await?).await,
        }
    }

    /// Sends a change to one metrics port. That of a principal outside pods gets no credentials, so if it asks for them, the
    /// request goes to its web port.
    async fn change(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let answer = self.server().await?.read(method.clone(), path, body.clone(), CLI_LONG_TIMEOUT).await;
        let needs_login = answer.as_ref().is_err_and(|error| error.is(StatusCode::UNAUTHORIZED));
        if !needs_login {
            return answer;
        }
        let Some(site) = self.control_plane.as_deref() else { return answer };
        let user = Route::default().user_at(site).await?;
        let web_ports = Self::new(PortKind::Web, Servers::WebPortsOf(site.clone(), Box::new(user)));
        match web_ports.with_probe(self.probe_path).server().await {
            Ok(server) => server.read(method, path, body, CLI_LONG_TIMEOUT).await,
            Err(error) if error.is(StatusCode::UNAUTHORIZED) => Err(error),
            // There is no web port, which the first refusal names as its remedy.
            Err(_) => answer,
        }
    }

    /// Sends a GET to all servers at once, and returns the body of the first successful answer.
    async fn get_from_any(&self, path: &str) -> Result<Vec<u8>, ApiError> {
        let servers = self.all_servers().await?;
        let requests =
            servers.iter().map(|server| server.read(Method::GET, path, Vec::new(), self.get_timeout));
        // If all fail, the earliest error is reported, because it says more than the timeouts that follow it.
        first_answer(requests, |_| true).await
    }

    /// Sends a request once, and returns the body of the answer as a stream when its headers have arrived.
    pub(crate) async fn open(&self, method: Method, path: &str, body: Vec<u8>) -> Result<Body, ApiError> {
        let server = self.server().await?;
        let answer = server.open(method, path, body, 2 * CLI_LONG_TIMEOUT).await;
        self.forget_if_failed(&server, answer).await
    }

    /// Tries once to open a WebSocket at `path` of a principal or runner, for the terminal of a remote command. It has the same
    /// channels as `kubectl exec`.
    pub(crate) async fn upgrade(&self, path: &str) -> Result<Connection, ApiError> {
        let server = self.server().await?;
        let answer = server.upgrade(path).await;
        self.forget_if_failed(&server, answer).await
    }

    /// Returns `answer` unchanged. After a transient error other than a 502, `server` is no longer the chosen one, so the next
    /// request probes all servers again.
    async fn forget_if_failed<T>(
        &self,
        server: &Arc<Server>,
        answer: Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        // A 502 says that the agent cannot be reached, and the principal itself works.
        if answer.as_ref().is_err_and(|error| error.is_transient && !error.is(StatusCode::BAD_GATEWAY)) {
            self.chosen.lock().await.take_if(|chosen| Arc::ptr_eq(chosen, server));
        }
        answer
    }

    /// Returns the server for the next request. Unless one is chosen, this probes all, and takes the first that answers. A web
    /// port or a runner then stays chosen.
    async fn server(&self) -> Result<Arc<Server>, ApiError> {
        let mut chosen = self.chosen.lock().await;
        if let Some(server) = &*chosen {
            return Ok(Arc::clone(server));
        }

        let servers = self.all_servers().await.map_err(ApiError::transient)?;
        if self.port == PortKind::Metrics {
            let probes = servers.into_iter().map(|server| metrics_port::probe(server, self.probe_path));
            // If all fail, the last error is reported.
            return first_answer(probes, |_| false).await;
        }
        let probes = servers.into_iter().map(|server| web_port::probe(server, self.probe_path));
        // If all fail, an error with an HTTP status is reported, because it says more than a timeout.
        let server = first_answer(probes, |error| error.status.is_some()).await?;
        Ok(Arc::clone(chosen.insert(server)))
    }

    /// Returns all servers that may get a request. The web ports of a control plane are looked up with each call.
    async fn all_servers(&self) -> Result<Vec<Arc<Server>>, Failure> {
        match &self.servers {
            Servers::Known(servers) => Ok(servers.clone()),
            // The box keeps the large future of the lookup out of the futures of all requests.
            Servers::WebPortsOf(site, user) => Box::pin(web_port::find(site, user)).await,
        }
    }
}

/// Runs all requests concurrently, and returns the first success.
///
/// # Errors
/// If all requests fail, this returns the first error for which `is_informative` is true, or else the last error.
async fn first_answer<T>(
    requests: impl Iterator<Item = impl Future<Output = Result<T, ApiError>>>,
    is_informative: fn(&ApiError) -> bool,
) -> Result<T, ApiError> {
    let mut requests: FuturesUnordered<_> = requests.collect();
    let mut kept_error = None;
    while let Some(answer) = requests.next().await {
        let error = match answer {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if !kept_error.as_ref().is_some_and(is_informative) {
            kept_error = Some(error);
        }
    }
    Err(kept_error.unwrap_or_else(|| ApiError::lost("there is no principal")))
}

/// Serialises the body of a request as JSON. Without a body, the result is empty.
pub(crate) fn json(body: Option<&impl Serialize>) -> Result<Vec<u8>, Failure> {
    let Some(body) = body else { return Ok(Vec::new()) };
    serde_json::to_vec(body).or_fail("cannot write the request")
}

/// Returns `path` with the parameters as its URL-encoded query.
pub(crate) fn with_query<'a>(
    path: &str,
    parameters: impl IntoIterator<Item = (&'a str, impl AsRef<str>)>,
) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Serves one request with `body` repeated `times` times, and keeps the connection open. If `ends` is false, the
    /// `content-length` promises more.
    async fn serving(body: &'static [u8], times: usize, ends: bool) -> ApiClient {
        answering(StatusCode::OK, body, times, ends).await
    }

    /// Is like [`serving`], with this status.
    async fn answering(status: StatusCode, body: &'static [u8], times: usize, ends: bool) -> ApiClient {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut asked, mut bytes) = (Vec::new(), [0; 1024]);
            while !asked.ends_with(b"\r\n\r\n") {
                let read = stream.read(&mut bytes).await.unwrap();
                assert_ne!(read, 0, "nobody asks");
                asked.extend_from_slice(&bytes[..read]);
            }
            let length = if ends { body.len() * times } else { 1 << 50 };
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            for _ in 0..times {
                // The client closes the connection at its limit.
                if stream.write_all(body).await.is_err() {
                    return;
                }
            }
            std::future::pending::<()>().await;
        });
        ApiClient::at_metrics_url(&url).unwrap()
    }

    async fn refused(principal: &ApiClient) -> String {
        principal.metrics().await.err().unwrap().what()
    }

    #[tokio::test]
    async fn page_without_metrics_of_a_principal_is_refused() {
        for body in [&b"hello\n"[..], b"<html>1</html>\n", b"go_goroutines 7\n", b""] {
            let said = refused(&serving(body, 1, true).await).await;
            assert!(said.contains("no metrics of a principal"), "{said}");
        }
        let own = serving(b"argocd_principal_connected_agents 0\n", 1, true).await;
        assert_eq!(own.metrics().await.unwrap().samples.len(), 1);
    }

    #[tokio::test]
    async fn page_without_end_is_read_to_the_limit() {
        let body: &'static [u8] = vec![b'x'; 1 << 20].leak();
        let principal = serving(body, 1 << 20, false).await;
        // A busy machine may need more than the usual time.
        let said =
            refused(&ApiClient { get_timeout: metrics_port::ANSWER_TIMEOUT * 1000, ..principal }).await;
        assert!(said.contains("cannot be read"), "{said}");
    }

    #[tokio::test]
    async fn probe_needs_no_permission_but_skips_a_standby() {
        assert!(answering(StatusCode::FORBIDDEN, b"{}", 1, true).await.connect().await.is_ok());
        assert!(answering(StatusCode::SERVICE_UNAVAILABLE, b"{}", 1, true).await.connect().await.is_err());
    }

    #[tokio::test]
    async fn hung_principal_is_not_waited_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hung = ApiClient::at_metrics_url(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let said = refused(&ApiClient { get_timeout: Duration::from_millis(1), ..hung }).await;
        assert!(said.contains("does not answer"), "{said}");
    }

    #[tokio::test]
    async fn principal_that_fails_is_named_beside_others() {
        let working = serving(b"argocd_principal_connected_agents 0\n", 1, true).await;
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let failing = ApiClient::at_metrics_url(&format!("http://{closed}")).unwrap();
        let servers = [working.all_servers().await.unwrap(), failing.all_servers().await.unwrap()].concat();
        let both = ApiClient { servers: Servers::Known(servers), ..working };
        let metrics = both.metrics().await.unwrap();
        assert_eq!((metrics.samples.len(), metrics.missing.len()), (1, 1));
        assert!(metrics.missing[0].contains(&closed.to_string()), "{:?}", metrics.missing);
    }

    #[tokio::test]
    async fn address_leads_to_its_page() {
        let page = |url: &str| ApiClient::at_metrics_url(url).unwrap().metrics_path;
        assert_eq!(page("http://127.0.0.1:8000"), "/metrics");
        assert_eq!(page("http://h:1/m"), "/m");
        for wrong in ["", "127.0.0.1:8000", "ftp://h/", "http://"] {
            assert!(ApiClient::at_metrics_url(wrong).is_err(), "{wrong:?}");
        }
    }
}
