//! `catalog serve`: Consul's API, keys and DNS from this cluster's API server.

mod agent_config;

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, ArgMatches, Args, Command, ValueEnum};
use tiphys_catalog::{Access as Callers, Config, ExportPolicy, RunChecks, Settings};
use tiphys_core::model::catalog::NAMESPACE;
use tiphys_core::process::metrics;
use tiphys_core::process::options::{
    self, KeyPair, ListenAddress, Loaded, LogFormat, Logging, Problem, Problems, Setting,
};
use tiphys_core::process::telemetry::{self, Destination};
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{Alpn, Policy, ServerTls, TlsCredentials, Version};
use tiphys_core::text;
use tiphys_kube::client::{self, Access, RequestMetrics};
use tiphys_kube::credentials::{CredentialSources, Reader};
use tiphys_kube::event_recorder::EventRecorder;
use tokio_util::sync::CancellationToken;

use super::{Server, log_settings};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::runtime;

const NOT_STARTED: &str = "the catalog does not start";
/// The options that `agent/reload` can change.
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
    /// Name of this cluster in the catalog, best that of its agent; the cluster keeps it, and refuses another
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

struct Checked {
    config: Config,
    cluster: Access,
    logging: Logging,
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

pub(crate) fn prepare(command: &Command, given: &ArgMatches) -> Result<Option<Server>, Failure> {
    let (command, given) = command
        .find_subcommand("serve")
        .zip(given.subcommand_matches("serve"))
        .or_fail("write: catalog serve")?;
    let (Loaded { value, settings }, ignored) = load(command, given)?;
    let Checked { config, cluster: access, logging, tls, shutdown_delay } = value;
    telemetry::init(&logging, Destination::Split).or_fail("cannot set up logging")?;
    log_settings(&settings);
    if !ignored.is_empty() {
        tracing::info!(
            keys = ignored.join(", "),
            "these keys have no effect: all data is in memory, and the agent has the link"
        );
    }
    let (command, given) = (command.clone(), given.clone());
    Ok(Some(Box::new(move || {
        runtime::serve(1, shutdown_delay, async move |stop| {
            let registry = metrics::registry().or_fail("cannot set up metrics")?;
            let requests = RequestMetrics::new(&registry).or_fail("cannot set up metrics")?;
            let cluster = client::process_config(&access).await.or_fail("cannot reach the cluster")?;
            let client =
                client::process_client(&access, &cluster, &requests).or_fail("cannot reach the cluster")?;
            let mut server = tiphys_catalog::Server::bind(config).await.or_fail(NOT_STARTED)?;
            server.reload = Some(Box::new(move || reload(&command, &given, &settings)));
            if let Some(pair) = tls {
                let reader = Reader::new(client.clone(), NAMESPACE, EventRecorder::default(), &registry);
                server.tls = Some(serve_tls(&reader.or_fail("cannot set up metrics")?, &pair, &stop).await?);
            }
            let addresses = server.addresses();
            let http = text::joined(addresses.http.iter().map(ToString::to_string), "");
            let dns = text::joined(addresses.dns.map(|address| address.to_string()), "off");
            tracing::info!(%http, %dns, "the catalog listens");
            Box::pin(server.run(client, registry, stop)).await.or_fail(NOT_STARTED)
        })
    })))
}

/// With the keys of the file that have no effect.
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

/// `first` are the options of the start.
fn reload(command: &Command, given: &ArgMatches, first: &[Setting]) -> Result<Settings, String> {
    let (Loaded { value, settings }, _) = load(command, given).map_err(|problems| problems.to_string())?;
    let is_fixed = |setting: &&Setting| !RELOADED.contains(&setting.key.as_str());
    match settings
        .iter()
        .filter(is_fixed)
        .find(|new| first.iter().any(|old| old.key == new.key && old.value != new.value))
    {
        Some(Setting { key, .. }) => Err(format!("a change of {key} needs a restart; nothing is reloaded")),
        None => Ok(value.config.settings),
    }
}

async fn serve_tls(reader: &Reader, pair: &KeyPair, stop: &CancellationToken) -> Result<ServerTls, Failure> {
    let places = CredentialSources::of(pair, None);
    let material = reader.read_all(&places).await.map_err(Problems::from)?;
    // The budget counts a connection for each request.
    let policy = Policy { min_version: Version::Tls12, alpn: Alpn::Http1, ..Policy::default() };
    let tls = ServerTls::new(&material, policy).or_fail("--tls-cert and --tls-key cannot be used")?;
    let replaced = tls.clone();
    reader.reload_on_change("server", places, material, stop, move |new: &TlsCredentials| {
        replaced.replace(new)
    });
    Ok(tls)
}

fn check(options: Options) -> Result<Checked, Problems> {
    let mut problems = Problems::default();
    let datacenter = options.datacenter.unwrap_or_default();
    let is_label = |it: &str| {
        (1..64).contains(&it.len()) && it.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    if !datacenter.split('.').all(is_label) {
        let what = if datacenter.is_empty() {
            "is missing".to_owned()
        } else {
            format!("{datacenter:?} is not a name in DNS")
        };
        problems.add(format!("--datacenter {what}"), "name this cluster, as in --datacenter edge-1");
    }
    let http: Vec<_> = options
        .http_address
        .iter()
        .filter_map(|it| problems.ok_or_record(address("--http-address", it)))
        .collect();
    let dns = Some(options.dns_address).filter(|it| it != "off");
    let dns = dns.and_then(|it| problems.ok_or_record(address("--dns-address", &it)));
    let is_open = http.iter().chain(&dns).any(|address| !address.ip().is_loopback());
    let callers = match (options.token_file, options.token_secret, options.anonymous) {
        (Some(path), None, false) => problems.ok_or_record(token(&path)).map(Callers::Token),
        (None, Some(name), false) => Some(Callers::TokenInSecret(name)),
        (None, None, true) => Some(Callers::Anonymous),
        (None, None, false) if !is_open => Some(Callers::Loopback),
        (None, None, false) => {
            problems.add(
                "on other addresses than loopback, all who reach the catalog could read and write its keys",
                "add --token-file FILE, --token-secret NAME or --anonymous",
            );
            None
        }
        (Some(_), ..) | (None, Some(_), true) => {
            problems
                .add("--token-file, --token-secret and --anonymous contradict each other", "give only one");
            None
        }
    };
    let tls = match (options.tls_cert.as_deref(), options.tls_key.as_deref()) {
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            problems.add("--tls-cert and --tls-key belong together", "give both, or neither");
            None
        }
        (certificate, key) => problems.ok_or_record_all(KeyPair::from_options(
            ("--tls-cert", certificate),
            ("--tls-key", key),
            "",
        )),
    };
    let exports = ExportPolicy::new(&options.export_services, &options.export_to);
    let exports =
        problems.ok_or_record(exports.map_err(|it| {
            Problem::new(format!("--export-services or --export-to: {}", it.message), it.remedy)
        }));
    if options.memory_limit < 1 << 20 {
        problems
            .add(format!("--memory-limit is {} bytes", options.memory_limit), "add the unit, as in 256Mi");
    }
    let access = Access { kubeconfig: options.kubeconfig, context: options.kubecontext };
    problems.ok_or_record(client::check_access(&access));
    if options.pod_address.is_some_and(|address| address.is_unspecified()) {
        problems.add("--pod-address is not the address of a pod", "give the pod's status.podIP");
    }
    let peer = options
        .pod_address
        .map_or((IpAddr::V4(Ipv4Addr::LOCALHOST), 0), |address| (address, options.peer_port));
    let logging = problems.ok_or_record_all(Logging::new(&[options.log_level], options.log_format));
    let (Some(logging), Some(callers), Some(exports), true) =
        (logging, callers, exports, problems.is_empty())
    else {
        return Err(problems);
    };
    let config = Config {
        datacenter,
        http,
        dns,
        peer: peer.into(),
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

fn token(path: &std::path::Path) -> Result<Secret, Problem> {
    match options::read_text("--token-file", path)?.trim() {
        token if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(token.into()),
        _ => Err(Problem::new(
            format!("--token-file: {} does not have one token", path.display()),
            "write one line of ASCII without spaces into it",
        )),
    }
}
