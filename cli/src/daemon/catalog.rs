//! `catalog serve`: serves Consul's HTTP API, key-value store and DNS from the API server of one workload cluster.

mod agent_config;

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, ArgMatches, Args, Command, ValueEnum};
use tiphys_catalog::{Access as Callers, Config, ExportPolicy, RunChecks, Settings};
use tiphys_core::process::metrics;
use tiphys_core::process::options::{
    self, KeyPair, ListenAddress, Loaded, LogFormat, Logging, Problem, Problems, Setting,
};
use tiphys_core::process::telemetry::{self, Destination};
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{Alpn, Policy, ServerTls, TlsCredentials, Version};
use tiphys_kube::client::{self, Access, RequestMetrics};
use tiphys_kube::credentials::{CredentialSources, Reader};
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::catalog::NAMESPACE;
use tiphys_model::text;
use tokio_util::sync::CancellationToken;

use super::{Server, log_settings};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::runtime;

const NOT_STARTED: &str = "the catalog does not start";
/// The only options that a request to the catalog's `agent/reload` can change. If any other has changed, the whole reload is
/// refused.
const RELOADED: [&str; 6] =
    ["token-file", "token-secret", "anonymous", "check-interval", "export-services", "export-to"];

const EXAMPLES: &str = "\
Examples:
  # serve the current cluster on loopback
  tiphys catalog serve --datacenter edge-1
  # list the healthy instances of a service
  curl localhost:8502/v1/health/service/web?passing
  # the same by DNS
  dig @127.0.0.1 -p 8600 web.service.consul SRV";

#[derive(Debug, Args)]
#[command(next_help_heading = "Catalog")]
struct Options {
    /// Read options from a YAML or JSON file, whose keys are the long names of flags. Of a nested agent-config.yaml,
    /// datacenter, health_checks.check_interval, health_checks.enable_local_execution and resources.memory_limit count
    #[arg(long, env = "TIPHYS_CATALOG_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Name of this cluster for its own clients; best that of its agent, by which other clusters ask for it. The cluster keeps it,
    /// and refuses another
    #[arg(long, env = "TIPHYS_CATALOG_DATACENTER", value_name = "NAME")]
    datacenter: Option<String>,
    /// Addresses of the HTTP API, separated by commas: IP:PORT, or :PORT for all interfaces
    #[arg(long, env = "TIPHYS_CATALOG_HTTP_ADDRESS", value_name = "LIST", value_delimiter = ',')]
    #[arg(default_value = "127.0.0.1:8502")]
    http_address: Vec<String>,
    /// Address of DNS, for UDP and TCP, or off; DNS has no token
    #[arg(
        long,
        env = "TIPHYS_CATALOG_DNS_ADDRESS",
        value_name = "ADDRESS",
        default_value = "127.0.0.1:8600"
    )]
    dns_address: String,
    /// File with the token that all clients of the HTTP API must send
    #[arg(long, env = "TIPHYS_CATALOG_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The same in the key token of this Secret in tiphys-catalog; a new installation creates it
    #[arg(long, env = "TIPHYS_CATALOG_TOKEN_SECRET", value_name = "NAME")]
    token_secret: Option<String>,
    /// Certificate with which the HTTP API speaks only TLS; it is reloaded when it changes
    #[arg(long, env = "TIPHYS_CATALOG_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its private key
    #[arg(long, env = "TIPHYS_CATALOG_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Serve other addresses than loopback without a token
    #[arg(long, env = "TIPHYS_CATALOG_ANONYMOUS", action = ArgAction::Set, default_value = "false")]
    anonymous: bool,
    /// Address of this pod: other replicas reach it there, and callers on loopback count as this address
    #[arg(long, env = "TIPHYS_CATALOG_POD_ADDRESS", value_name = "IP")]
    pod_address: Option<IpAddr>,
    /// Port at --pod-address to which other replicas forward heartbeats
    #[arg(long, env = "TIPHYS_CATALOG_PEER_PORT", value_name = "PORT", default_value_t = 8503)]
    peer_port: u16,
    /// Whether this replica may hold the Lease, and so run the checks and write the exports
    #[arg(long, env = "TIPHYS_CATALOG_RUN_CHECKS", value_name = "WHEN", default_value = "auto")]
    run_checks: When,
    /// Interval of checks that are registered without one; by default they are refused
    #[arg(long, env = "TIPHYS_CATALOG_CHECK_INTERVAL", value_name = "DURATION", value_parser = options::duration)]
    check_interval: Option<Duration>,
    /// Registered services that other clusters may read, as names and globs, or none; by default all, unless the cluster's catalog
    /// is older than this option
    #[arg(long, env = "TIPHYS_CATALOG_EXPORT_SERVICES", value_name = "LIST", value_delimiter = ',')]
    export_services: Vec<String>,
    /// Agents whose clusters may read this one's exports, as names and globs; by default all
    #[arg(long, env = "TIPHYS_CATALOG_EXPORT_TO", value_name = "LIST", value_delimiter = ',')]
    export_to: Vec<String>,
    /// Memory limit of the process; writes, imports and requests that would exceed it are refused
    #[arg(long, env = "TIPHYS_CATALOG_MEMORY_LIMIT", value_name = "SIZE", default_value = "256Mi")]
    #[arg(value_parser = options::size)]
    memory_limit: u64,
    /// Keep serving for this long after SIGTERM, until Services send no new connections
    #[arg(long, env = "TIPHYS_CATALOG_SHUTDOWN_DELAY", value_name = "DURATION", default_value = "0s")]
    #[arg(value_parser = options::duration)]
    shutdown_delay: Duration,
    /// Kubeconfig file of this cluster; by default $KUBECONFIG, ~/.kube/config, or the pod's service account
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig, instead of its current one
    #[arg(long, visible_alias = "context", value_name = "NAME")]
    kubecontext: Option<String>,
    /// Level of the log
    #[arg(long, env = "TIPHYS_CATALOG_LOG_LEVEL", value_name = "LEVEL", default_value = "info")]
    log_level: String,
    /// Log format
    #[arg(long, env = "TIPHYS_CATALOG_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum When {
    /// Unless a replica has held it that reaches pods better: one that serves the cluster before a sidecar, and that before one
    /// without --pod-address
    Auto,
    Always,
    Never,
}

/// The validated options of `catalog serve`.
struct Checked {
    config: Config,
    /// The kubeconfig and context of the cluster whose catalog is served.
    cluster: Access,
    logging: Logging,
    /// The certificate and key of the HTTP API, or `None` for plain HTTP.
    tls: Option<KeyPair>,
    shutdown_delay: Duration,
}

pub(crate) fn command() -> Command {
    let serve =
        command_with::<Options>("serve", "Serve Consul's API, keys and DNS from this cluster's API server");
    Command::new("catalog")
        .about("Run a cluster's service catalog, or list the exports")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .disable_help_subcommand(true)
        .subcommand(serve.after_help(EXAMPLES))
}

/// Reads the options of `catalog serve` and sets up the log, and returns the function that runs the catalog.
pub(crate) fn prepare(command: &Command, given: &ArgMatches) -> Result<Option<Server>, Failure> {
    let (command, given) = command
        .find_subcommand("serve")
        .zip(given.subcommand_matches("serve"))
        .or_fail("write: catalog serve")?;
    let (Loaded { value: checked, settings }, ignored) = load(command, given)?;
    telemetry::init(&checked.logging, Destination::Split).or_fail("cannot set up logging")?;
    log_settings(&settings);
    if !ignored.is_empty() {
        tracing::info!(
            keys = ignored.join(", "),
            "these keys have no effect: all data is in memory, and the agent has the link"
        );
    }

    let reloader = Reloader { command: command.clone(), given: given.clone(), at_start: settings };
    Ok(Some(Box::new(move || {
        runtime::serve(1, checked.shutdown_delay, |stop| serve(checked, reloader, stop))
    })))
}

/// Connects to the cluster, opens the catalog's ports, and serves until `stop`.
async fn serve(checked: Checked, reloader: Reloader, stop: CancellationToken) -> Result<(), Failure> {
    let Checked { config, cluster: access, tls, .. } = checked;
    let registry = metrics::registry().or_fail("cannot set up metrics")?;
    let requests = RequestMetrics::new(&registry).or_fail("cannot set up metrics")?;
    let cluster = client::process_config(&access).await.or_fail("cannot reach the cluster")?;
    let client = client::process_client(&access, &cluster, &requests).or_fail("cannot reach the cluster")?;

    let mut server = tiphys_catalog::Server::bind(config).await.or_fail(NOT_STARTED)?;
    server.reload = Some(Box::new(move || reloader.reload()));
    if let Some(pair) = tls {
        let reader = Reader::new(client.clone(), NAMESPACE, EventRecorder::default(), &registry);
        server.tls = Some(serve_tls(&reader.or_fail("cannot set up metrics")?, &pair, &stop).await?);
    }

    let addresses = server.addresses();
    let http = text::joined(addresses.http.iter().map(ToString::to_string), "");
    let dns = text::joined(addresses.dns.map(|address| address.to_string()), "off");
    tracing::info!(%http, %dns, "the catalog listens");
    Box::pin(server.run(client, registry, stop)).await.or_fail(NOT_STARTED)
}

/// Loads and validates the options. Also returns the keys of the options file that are accepted and ignored, because they
/// belong to a node agent's `agent-config.yaml`. Unknown keys are not among them.
fn load(command: &Command, given: &ArgMatches) -> Result<(Loaded<Checked>, Vec<String>), Problems> {
    let ignored = RefCell::default();
    let translate = |entries| {
        let (flags, without_effect) = agent_config::translate(entries)?;
        ignored.replace(without_effect);
        Ok(flags)
    };
    let loaded = options::load_translated(command, given, &|name| std::env::var_os(name), &translate, check)?;
    Ok((loaded, ignored.into_inner()))
}

/// Loads the options again when a client requests the catalog's `agent/reload`. No signal or change of a file triggers that.
struct Reloader {
    command: Command,
    given: ArgMatches,
    /// The values with which the process has started.
    at_start: Vec<Setting>,
}

impl Reloader {
    /// Reads the options file and the token file again, and returns the settings. Fails with a message for the client that has
    /// requested the reload if they are invalid, or if an option has changed that is not in [`RELOADED`].
    fn reload(&self) -> Result<Settings, String> {
        let (loaded, _ignored) = load(&self.command, &self.given).map_err(|problems| problems.to_string())?;
        for new in &loaded.settings {
            let has_changed = self.at_start.iter().any(|old| old.key == new.key && old.value != new.value);
            if has_changed && !RELOADED.contains(&new.key.as_str()) {
                return Err(format!("a change of {} needs a restart; nothing is reloaded", new.key));
            }
        }
        Ok(loaded.value.config.settings)
    }
}

/// Reads the certificate of the HTTP API, and reloads it when its files change, until `stop`.
async fn serve_tls(reader: &Reader, pair: &KeyPair, stop: &CancellationToken) -> Result<ServerTls, Failure> {
    let sources = CredentialSources::of(pair, None);
    let credentials = reader.read_all(&sources).await.map_err(Problems::from)?;
    // HTTP/2 is not offered, because the memory budget counts one request for each connection.
    let policy = Policy { min_version: Version::Tls12, alpn: Alpn::Http1, ..Policy::default() };
    let tls = ServerTls::new(&credentials, policy).or_fail("--tls-cert and --tls-key cannot be used")?;
    let reloaded = tls.clone();
    reader.reload_on_change("server", sources, credentials, stop, move |new: &TlsCredentials| {
        reloaded.replace(new)
    });
    Ok(tls)
}

/// Validates the options, and reports all problems together.
fn check(options: Options) -> Result<Checked, Problems> {
    let mut problems = Problems::default();
    let datacenter = options.datacenter.clone().unwrap_or_default();
    problems.ok_or_record(check_datacenter(&datacenter));

    let mut http = Vec::new();
    for text in &options.http_address {
        http.extend(problems.ok_or_record(address("--http-address", text)));
    }
    let dns = match options.dns_address.as_str() {
        "off" => None,
        text => problems.ok_or_record(address("--dns-address", text)),
    };
    let is_loopback_only = http.iter().chain(&dns).all(|address| address.ip().is_loopback());
    let callers = problems.ok_or_record(callers(&options, is_loopback_only));
    let tls = problems.ok_or_record_all(key_pair(&options)).flatten();

    let exports = ExportPolicy::new(&options.export_services, &options.export_to).map_err(|invalid| {
        Problem::new(format!("--export-services or --export-to: {}", invalid.message), invalid.remedy)
    });
    let exports = problems.ok_or_record(exports);
    if options.memory_limit < 1 << 20 {
        problems
            .add(format!("--memory-limit is {} bytes", options.memory_limit), "add the unit, as in 256Mi");
    }
    let access = Access { kubeconfig: options.kubeconfig, context: options.kubecontext };
    problems.ok_or_record(client::check_access(&access));
    if options.pod_address.is_some_and(|address| address.is_unspecified()) {
        problems.add("--pod-address is not the address of a pod", "give the pod's status.podIP");
    }
    let logging = problems.ok_or_record_all(Logging::new(&[options.log_level], options.log_format));

    if !problems.is_empty() {
        return Err(problems);
    }
    let (Some(logging), Some(callers), Some(exports)) = (logging, callers, exports) else {
        return Err(problems);
    };
    let peer = match options.pod_address {
        Some(address) => SocketAddr::new(address, options.peer_port),
        None => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
    };
    let config = Config {
        datacenter,
        http,
        dns,
        peer,
        settings: Settings { access: callers, check_interval: options.check_interval, exports },
        run_checks: match options.run_checks {
            When::Auto => RunChecks::Auto,
            When::Always => RunChecks::Always,
            When::Never => RunChecks::Never,
        },
        memory_limit: usize::try_from(options.memory_limit).unwrap_or(usize::MAX),
    };
    Ok(Checked { config, cluster: access, logging, tls, shutdown_delay: options.shutdown_delay })
}

/// Fails unless the datacenter's name can be part of a name in DNS.
fn check_datacenter(name: &str) -> Result<(), Problem> {
    let is_dns_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    if name.split('.').all(is_dns_label) {
        return Ok(());
    }
    let what =
        if name.is_empty() { "is missing".to_owned() } else { format!("{name:?} is not a name in DNS") };
    Err(Problem::new(format!("--datacenter {what}"), "name this cluster, as in --datacenter edge-1"))
}

/// Decides who may use the HTTP API. A catalog whose HTTP or DNS listens beyond loopback needs a token, or `--anonymous`. Fails
/// if more than one of `--token-file`, `--token-secret` and `--anonymous` is given.
fn callers(options: &Options, is_loopback_only: bool) -> Result<Callers, Problem> {
    match (&options.token_file, &options.token_secret, options.anonymous) {
        (Some(path), None, false) => token(path).map(Callers::Token),
        (None, Some(name), false) => Ok(Callers::TokenInSecret(name.clone())),
        (None, None, true) => Ok(Callers::Anonymous),
        (None, None, false) if is_loopback_only => Ok(Callers::Loopback),
        (None, None, false) => Err(Problem::new(
            "on other addresses than loopback, all who reach the catalog could read and write its keys",
            "add --token-file FILE, --token-secret NAME or --anonymous",
        )),
        (Some(_), ..) | (None, Some(_), true) => Err(Problem::new(
            "--token-file, --token-secret and --anonymous contradict each other",
            "give only one",
        )),
    }
}

/// Returns the files of `--tls-cert` and `--tls-key`, or `None` for plain HTTP if neither is given. Fails if only one is.
fn key_pair(options: &Options) -> Result<Option<KeyPair>, Problems> {
    match (options.tls_cert.as_deref(), options.tls_key.as_deref()) {
        (None, None) => Ok(None),
        (Some(_), None) | (None, Some(_)) => {
            Err(Problem::new("--tls-cert and --tls-key belong together", "give both, or neither").into())
        }
        (certificate, key) => {
            KeyPair::from_options(("--tls-cert", certificate), ("--tls-key", key), "").map(Some)
        }
    }
}

/// Parses the `IP:PORT` or `:PORT` that was given for the flag `option`.
fn address(option: &str, text: &str) -> Result<SocketAddr, Problem> {
    let (host, port) = text.trim().rsplit_once(':').unwrap_or_default();
    let host = Some(host.trim_matches(['[', ']']).to_owned()).filter(|host| !host.is_empty());
    port.parse().ok().and_then(|port| ListenAddress { host, port }.address().ok()).ok_or_else(|| {
        Problem::new(
            format!("{option}: {text:?} is not an address"),
            "write IP:PORT, or :PORT for all interfaces",
        )
    })
}

/// Reads the token from the file of `--token-file`.
fn token(path: &std::path::Path) -> Result<Secret, Problem> {
    match options::read_text("--token-file", path)?.trim() {
        token if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.into()),
        _ => Err(Problem::new(
            format!("--token-file: {} does not have one token", path.display()),
            "write one line of ASCII without spaces into it",
        )),
    }
}
