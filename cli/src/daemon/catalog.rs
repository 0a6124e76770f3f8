//! `catalog serve`: Consul's API, keys and DNS from this cluster's API server.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, ArgMatches, Args, Command};
use tiphys_catalog::{Access as Callers, Config};
use tiphys_core::process::metrics;
use tiphys_core::process::options::{self, ListenAddress, LogFormat, Logging, Problem, Problems};
use tiphys_core::process::telemetry::{self, Destination};
use tiphys_core::security::secret::Secret;
use tiphys_core::text;
use tiphys_kube::client::{self, Access, RequestMetrics};

use super::{Server, log_settings};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::runtime;

const NOT_STARTED: &str = "the catalog does not start";

const EXAMPLES: &str = "\
Examples:
  tiphys catalog serve --datacenter edge-1                  serve the current cluster on loopback
  curl localhost:8502/v1/health/service/web?passing         list the healthy instances of a service
  dig @127.0.0.1 -p 8600 web.service.consul SRV             the same by DNS";

#[derive(Debug, Args)]
#[command(next_help_heading = "Catalog")]
struct Options {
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
    /// Serve other addresses than loopback without a token
    #[arg(long, env = "TIPHYS_CATALOG_ANONYMOUS", action = ArgAction::Set, default_value = "false")]
    anonymous: bool,
    /// Address of this pod: other replicas reach it there, and callers on loopback count as this address
    #[arg(long, env = "TIPHYS_CATALOG_POD_ADDRESS", value_name = "IP")]
    pod_address: Option<IpAddr>,
    /// Port at --pod-address to which other replicas forward heartbeats
    #[arg(long, env = "TIPHYS_CATALOG_PEER_PORT", value_name = "PORT", default_value_t = 8503)]
    peer_port: u16,
    /// Go on serving for this time after SIGTERM, until Services send no new connections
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
    /// Form of a log line
    #[arg(long, env = "TIPHYS_CATALOG_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

pub(crate) fn command() -> Command {
    let serve =
        command_with::<Options>("serve", "Serve Consul's API, keys and DNS from this cluster's API server");
    Command::new("catalog")
        .about("Run the catalog of a cluster's services and keys")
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
    let loaded = options::load(command, given, &|name| std::env::var_os(name), |options: Options| {
        Ok((options.shutdown_delay, check(options)?))
    })?;
    let (delay, (config, access, logging)) = loaded.value;
    telemetry::init(&logging, Destination::Split).or_fail("cannot set up logging")?;
    log_settings(&loaded.settings);
    Ok(Some(Box::new(move || {
        runtime::serve(1, delay, async move |stop| {
            let registry = metrics::registry().or_fail("cannot set up metrics")?;
            let requests = RequestMetrics::new(&registry).or_fail("cannot set up metrics")?;
            let cluster = client::process_config(&access).await.or_fail("cannot reach the cluster")?;
            let client =
                client::process_client(&access, &cluster, &requests).or_fail("cannot reach the cluster")?;
            let server = tiphys_catalog::Server::bind(config).await.or_fail(NOT_STARTED)?;
            let addresses = server.addresses();
            let http = text::joined(addresses.http.iter().map(ToString::to_string), "");
            let dns = text::joined(addresses.dns.map(|address| address.to_string()), "off");
            tracing::info!(%http, %dns, "the catalog listens");
            Box::pin(server.run(client, registry, stop)).await.or_fail(NOT_STARTED)
        })
    })))
}

fn check(options: Options) -> Result<(Config, Access, Logging), Problems> {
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
    match (&options.token_file, options.anonymous) {
        (Some(_), true) => {
            problems.add("--token-file and --anonymous contradict each other", "leave out one")
        }
        (None, false) if is_open => problems.add(
            "on other addresses than loopback, all who reach the catalog could read and write its keys",
            "add --token-file FILE, or --anonymous",
        ),
        (Some(_), false) | (None, _) => {}
    }
    let token = options.token_file.and_then(|path| problems.ok_or_record(token(&path)));
    let without_token = if options.anonymous { Callers::Anonymous } else { Callers::Loopback };
    let callers = token.map_or(without_token, Callers::Token);
    let access = Access { kubeconfig: options.kubeconfig, context: options.kubecontext };
    problems.ok_or_record(client::check_access(&access));
    if options.pod_address.is_some_and(|address| address.is_unspecified()) {
        problems.add("--pod-address is not the address of a pod", "give the pod's status.podIP");
    }
    let peer = options
        .pod_address
        .map_or((IpAddr::V4(Ipv4Addr::LOCALHOST), 0), |address| (address, options.peer_port));
    match problems.ok_or_record_all(Logging::new(&[options.log_level], options.log_format)) {
        Some(logging) if problems.is_empty() => Ok((
            Config { datacenter, http, dns, access: callers, peer: peer.into(), memory_limit: 256 << 20 },
            access,
            logging,
        )),
        _ => Err(problems),
    }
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
