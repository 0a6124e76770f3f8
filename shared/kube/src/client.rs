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

use kube::client::retry::RetryPolicy;
use kube::core::Status;
use kube::{Client, Config};
use tiphys_core::process::options::Problem;
use tiphys_core::security::tls;
use tiphys_net::body;
use tower::ServiceBuilder;
use tower::retry::RetryLayer;
use tower::util::option_layer;

pub use self::access::check_access;
use self::api_server::ApiServer;
use self::busy::WhileBusy;
use self::connector::NoAnswer;
use self::kubeconfig::EnvironmentProxy;
pub use self::plugin::PluginToken;
use self::renewal::renewing;
use self::request_metrics::Counting;
pub use self::request_metrics::RequestMetrics;

/// Longest message of an API server, in bytes.
const MAX_MESSAGE: usize = 1024;

/// The remedy for a 401.
pub const CHECK_CREDENTIALS: &str = "check the credentials in the kubeconfig, or the pod's service account";
/// The remedy for [`Error::Plugin`].
pub const MEND_PLUGIN: &str = "install it or log in, until kubectl works with this context";

/// Selects the API server and the credentials for it.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Default: `$KUBECONFIG`, `~/.kube/config`, or the pod's service account.
    pub kubeconfig: Option<PathBuf>,
    /// Default: the current context of the kubeconfig.
    pub context: Option<String>,
}

/// The API server's message about a refused request, or the reason why no response came; for people.
pub fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status_message(status),
        kube::Error::Service(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// The message of a `Status`, or else its reason or code. A message that is too long for an Event is cut.
pub fn status_message(status: &Status) -> String {
    let text = [&status.message, &status.reason].into_iter().find(|text| !text.is_empty());
    let cut = |text: &String| text[..text.floor_char_boundary(MAX_MESSAGE)].to_owned();
    text.map_or_else(|| format!("the API server answered {}", status.code), cut)
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the kubeconfig {path}: {source}")]
    Kubeconfig {
        /// Path of the file, or a description of the default.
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

/// Read timeout. An API server gives up a request after 60 s, and watches end earlier.
const SILENCE: Duration = Duration::from_secs(65);
/// Read timeout while a person waits.
const SHORT_SILENCE: Duration = Duration::from_secs(30);

/// Makes a client for a CLI command. No request is sent yet.
pub async fn connect(access: &Access) -> Result<Client, Error> {
    client(&cli_config(access).await?)
}

/// Shortens the read timeout for a command that a person waits for.
pub fn with_short_timeout(mut config: Config) -> Config {
    config.read_timeout = Some(SHORT_SILENCE);
    config
}

/// Makes a client that waits while the API server is busy.
pub fn client(config: &Config) -> Result<Client, Error> {
    Ok(build(renewing(config, None)?, config, config.default_retry.then(WhileBusy::default), None))
}

/// Makes a client for the operator API. Its callers name the server in errors.
pub fn client_of_principal(config: &Config) -> Result<Client, Error> {
    let service = ServiceBuilder::new()
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .map_request(boxed)
        .service(renewing(config, None)?.service);
    Ok(Client::new(service, ""))
}

/// Makes a client for a long-running process, whose requests are counted. Its users retry them in their own ways.
pub fn process_client(access: &Access, config: &Config, metrics: &RequestMetrics) -> Result<Client, Error> {
    Ok(build(renewing(config, Some(access))?, config, None, Some(metrics.layer(&config.cluster_url))))
}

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
    config.read_timeout = Some(SILENCE);
    Ok(config)
}

/// Reads the configuration for a CLI command, which also uses the proxy of the environment, as kubectl does.
pub async fn cli_config(access: &Access) -> Result<Config, Error> {
    read(access, EnvironmentProxy::Used).map(with_short_timeout)
}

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

pub fn is_forbidden(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 403)
}

/// False for a 4xx response other than 429, which a retry would not change.
pub fn is_transient(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if (400..500).contains(&status.code) && status.code != 429)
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
