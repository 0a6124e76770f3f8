//! Kubernetes clients and their configuration.

mod access;
pub mod api_server;
mod busy;
pub(super) mod connector;
pub mod kubeconfig;
mod plugin;
pub(super) mod renewal;
mod request_metrics;
mod silence;
pub(super) mod token_file;

use std::path::PathBuf;
use std::time::Duration;

use http::StatusCode;
use kube::client::retry::RetryPolicy;
use kube::core::Status;
use kube::{Client, Config};
use tiphys_core::body;
use tiphys_core::process::options::Problem;
use tiphys_core::security::tls;
use tower::ServiceBuilder;
use tower::retry::RetryLayer;
use tower::util::option_layer;

pub use self::access::check_access;
use self::api_server::ApiServer;
use self::busy::{WhileBusy, with_delay_in_status};
use self::connector::NoAnswer;
use self::kubeconfig::EnvironmentProxy;
pub use self::plugin::PluginToken;
use self::renewal::renewing;
use self::request_metrics::Counting;
pub use self::request_metrics::RequestMetrics;

/// Messages of an API server are cut to this many bytes, so that they fit into a Kubernetes Event.
const MAX_MESSAGE: usize = 1024;

/// The remedy to show if an API server answers 401 Unauthorized.
pub const CHECK_CREDENTIALS: &str = "check the credentials in the kubeconfig, or the pod's service account";
/// The remedy to show if a credential plugin fails with [`Error::Plugin`].
pub const MEND_PLUGIN: &str = "install it or log in, until kubectl works with this context";

/// Selects the API server and the credentials for it.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The path of the kubeconfig. Without it, `$KUBECONFIG`, `~/.kube/config` or the pod's service account is used.
    pub kubeconfig: Option<PathBuf>,
    /// The name of a context in the kubeconfig. Without it, the current context is used.
    pub context: Option<String>,
}

/// Describes a failed request to users: the API server's message if it refused, or else why no response came.
pub fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status_message(status),
        kube::Error::Service(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// Returns the message of a `Status`, or else its reason or code. A message that is too long for an Event is cut.
pub fn status_message(status: &Status) -> String {
    let text = if status.message.is_empty() { &status.reason } else { &status.message };
    if text.is_empty() {
        return format!("the API server answered {}", status.code);
    }
    text[..text.floor_char_boundary(MAX_MESSAGE)].to_owned()
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the kubeconfig {path}: {source}")]
    Kubeconfig {
        /// The path of the kubeconfig, or the words "of the environment" if none was named.
        path: String,
        source: kube::config::KubeconfigError,
    },
    #[error("no kubeconfig and no service account found: {0}")]
    InCluster(#[source] kube::config::InClusterError),
    #[error("cannot read the token in {}: {source}", path.display())]
    TokenFile { path: PathBuf, source: std::io::Error },
    #[error(
        "the token of the kubeconfig or of its credential plugin has a line break or another control character"
    )]
    Token,
    #[error("cannot use the certificate authority of the API server: {0}")]
    Authority(#[source] tls::Error),
    #[error("tls-server-name {0:?} is neither a DNS name nor an address")]
    ServerName(String),
    #[error("{0}")]
    Plugin(String),
    #[error("cannot make a Kubernetes client: {0}")]
    Client(#[source] Box<kube::Error>),
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        Self::Client(Box::new(error))
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let remedy = match error {
            Error::Plugin(_) => MEND_PLUGIN,
            _ => "check --kubeconfig and --kubecontext, or the pod's service account",
        };
        Self::new(error.to_string(), remedy)
    }
}

/// The read timeout of long-running processes. It is only reached on a dead connection, because an API server gives up
/// a request after 60 s, and watches end earlier.
const PROCESS_READ_TIMEOUT: Duration = Duration::from_secs(65);
/// The read timeout of CLI commands, which is shorter because a person waits for them.
const CLI_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a client for a CLI command, with a read timeout of 30 seconds. No request is sent yet, but the kubeconfig's
/// credential plugin runs, if it has one.
pub async fn connect(access: &Access) -> Result<Client, Error> {
    client(&cli_config(access).await?)
}

/// Shortens the read timeout for a command that a person waits for.
pub fn with_short_timeout(mut config: Config) -> Config {
    config.read_timeout = Some(CLI_READ_TIMEOUT);
    config
}

/// Makes a client that waits and repeats a request if the API server answers that it is busy, unless `config` has
/// `default_retry` off. Blocks while the kubeconfig's credential plugin runs, if it has one.
pub fn client(config: &Config) -> Result<Client, Error> {
    let server = renewing(config, None)?;
    let retry_while_busy = config.default_retry.then(WhileBusy::default);
    Ok(build(server, config, retry_while_busy, None))
}

/// Makes a client with which the CLI calls a principal's operator API, not a Kubernetes API server. Its errors do not name
/// the server, so callers should add that.
pub fn client_of_principal(config: &Config) -> Result<Client, Error> {
    let service = ServiceBuilder::new()
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .map_request(boxed)
        .service(renewing(config, None)?.service);
    Ok(Client::new(service, ""))
}

/// Makes a client for a long-running process. It counts its requests in `metrics`, and does not retry them: each
/// caller has its own rules for that.
pub fn process_client(access: &Access, config: &Config, metrics: &RequestMetrics) -> Result<Client, Error> {
    let server = with_delay_in_status(renewing(config, Some(access))?);
    let counting = metrics.layer(&config.cluster_url);
    Ok(build(server, config, None, Some(counting)))
}

/// Puts a client on top of `server`. Without `busy` it repeats no request, and without `counting` it records no metrics.
fn build(server: ApiServer, config: &Config, busy: Option<WhileBusy>, counting: Option<Counting>) -> Client {
    let service = ServiceBuilder::new()
        .layer(option_layer(busy.map(RetryLayer::new)))
        .layer(option_layer(counting))
        .map_err(NoAnswer::of(&config.cluster_url))
        .map_request(boxed)
        .service(server.service);
    Client::new(service, &config.default_namespace)
}

fn boxed(request: http::Request<kube::client::Body>) -> http::Request<body::Body> {
    request.map(body::boxed)
}

/// Reads the configuration for a long-running process. Only a proxy in the kubeconfig is used: `HTTPS_PROXY` is for the
/// connection to the principal, and the API server is in the same cluster.
pub async fn process_config(access: &Access) -> Result<Config, Error> {
    let mut config = read(access, EnvironmentProxy::Ignored)?;
    config.read_timeout = Some(PROCESS_READ_TIMEOUT);
    Ok(config)
}

/// Reads the configuration for a CLI command, which also uses the proxy of the environment, as kubectl does.
pub async fn cli_config(access: &Access) -> Result<Config, Error> {
    read(access, EnvironmentProxy::Used).map(with_short_timeout)
}

/// Reads the configuration from the kubeconfig. The pod's service account is used only if no kubeconfig is named and the
/// default one does not exist: a named file that is missing is an error.
fn read(access: &Access, environment: EnvironmentProxy) -> Result<Config, Error> {
    let path = access.kubeconfig.as_deref();
    let wrap = |source| {
        let path = path.map_or_else(|| "of the environment".to_owned(), |path| path.display().to_string());
        Error::Kubeconfig { path, source }
    };
    match kubeconfig::find(path).map_err(wrap)? {
        Some(file) => kubeconfig::configuration(&file, access.context.as_deref(), environment, wrap),
        None => Config::incluster().map_err(Error::InCluster),
    }
}

/// Returns true if the server answered a request with this HTTP status.
///
/// kube's `Status::is_forbidden`, `is_not_found` and `is_conflict` are no replacement, because they only look at the
/// `reason`. An answer in plain text has none, such as a proxy's 403, or the 404 for an API group without CRDs.
pub(crate) fn has_status(error: &kube::Error, code: StatusCode) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

/// Returns how long the API server has asked its client to wait, which is zero if it has not.
pub fn retry_after(status: &Status) -> Duration {
    let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    Duration::from_secs(seconds.into())
}

/// Returns true if the API server, or a proxy in front of it, answered 403 Forbidden.
pub fn is_forbidden(error: &kube::Error) -> bool {
    has_status(error, StatusCode::FORBIDDEN)
}

/// Returns true if the API server answered 404 Not Found, for an object, its namespace or its whole API group.
pub fn is_not_found(error: &kube::Error) -> bool {
    has_status(error, StatusCode::NOT_FOUND)
}

/// Returns true if the API server answered 409 Conflict: somebody else has changed the object, or has created it first.
pub fn is_conflict(error: &kube::Error) -> bool {
    has_status(error, StatusCode::CONFLICT)
}

/// Returns true if a retry may succeed: for 429, for 5xx, and for every error that is not a response, even one that will
/// recur, such as a body that cannot be parsed. All other 4xx responses give false, including a conflict (409).
pub fn is_transient(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => {
            let is_client_error = (400..500).contains(&status.code);
            !is_client_error || status.code == StatusCode::TOO_MANY_REQUESTS
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_webhook_message_is_cut() {
        let status = Status { message: "é".repeat(MAX_MESSAGE), ..Status::default() };
        assert_eq!(status_message(&status).len(), MAX_MESSAGE);
    }

    const KUBECONFIG: &str = "
apiVersion: v1
kind: Config
current-context: near
clusters:
- {name: near, cluster: {server: 'https://localhost:1'}}
- {name: far, cluster: {server: 'https://localhost:1', proxy-url: 'socks5://localhost:1080'}}
contexts:
- {name: near, context: {cluster: near, user: me}}
- {name: far, context: {cluster: far, user: me}}
users:
- {name: me, user: {}}
";

    #[tokio::test]
    async fn proxy_of_kubeconfig_context_is_used() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), KUBECONFIG).unwrap();
        for (context, proxy) in [(None, None), (Some("far"), Some("socks5://localhost:1080/"))] {
            let access =
                Access { kubeconfig: Some(file.path().to_owned()), context: context.map(str::to_owned) };
            let config = process_config(&access).await.unwrap();
            assert_eq!(config.proxy_url.as_ref().map(ToString::to_string).as_deref(), proxy);
            client(&config).unwrap();
        }
    }
}
