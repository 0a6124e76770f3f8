//! Connects many simulated agents to one principal.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Args, ValueEnum};
use k8s_openapi::api::core::v1::Secret;
use tiphys_core::security::pki::Ca;
use tiphys_test::cluster::{Cluster, is_loopback};
use tiphys_test::load::fleet::{Authority, Identities, Login, Plan, htpasswd, run};
use tiphys_test::load::pace::Pace;
use tiphys_test::program;

/// Connects many simulated agents to a principal, acknowledges its events, and reports latencies and costs.
///
/// The agents are named PREFIX0, PREFIX1 and so on. With --auth mtls, their certificates are issued by the principal's
/// CA, from files or from a Secret. With --auth userpass, all agents have the same password, and --htpasswd writes the
/// principal's password file.
#[derive(Args)]
pub(crate) struct Options {
    /// The principal's host
    #[arg(long, default_value = "127.0.0.1")]
    host: String,
    /// The principal's port
    #[arg(long, default_value_t = 8443)]
    port: u16,
    /// Number of agents
    #[arg(long, short = 'n', default_value_t = 100)]
    count: usize,
    /// Prefix of the agents' names
    #[arg(long, default_value = "load-")]
    prefix: String,
    /// Mode that the agents declare: managed or autonomous
    #[arg(long, default_value = "managed")]
    mode: tiphys_model::agent::Mode,
    /// Version that the agents declare; the principal of argocd-agent accepts only its own
    #[arg(long, default_value = env!("CARGO_PKG_VERSION"))]
    agent_version: String,
    /// Namespace that the agents declare as their own
    #[arg(long, default_value = "argocd")]
    namespace: String,
    /// Authentication method of the agents
    #[arg(long, default_value = "mtls")]
    auth: Method,
    /// CA that issues the agents' certificates, and that the principal's certificate is verified with (PEM)
    #[arg(long, requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// Private key of this CA (PEM)
    #[arg(long, requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Secret with this CA in tls.crt and tls.key, instead of files: [NAMESPACE/]NAME
    #[arg(long, conflicts_with = "ca_cert", num_args = 0..=1, default_missing_value = "argocd/argocd-agent-ca")]
    ca_secret: Option<String>,
    /// Kubeconfig file for --ca-secret
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Context for --ca-secret
    #[arg(long)]
    context: Option<String>,
    /// CA that the principal's certificate is verified with, if it is another one (PEM)
    #[arg(long)]
    principal_ca: Option<PathBuf>,
    /// Do not verify the principal's certificate
    #[arg(long, conflicts_with_all = ["principal_ca", "plaintext"])]
    insecure_tls: bool,
    /// Connect without TLS
    #[arg(long)]
    plaintext: bool,
    /// Password of all agents, for --auth userpass
    #[arg(long, default_value = "load")]
    password: String,
    /// Header with the agent's name, for --auth header
    #[arg(long, default_value = "x-client-id")]
    header: String,
    /// Only write the principal's password file for these agents, and exit
    #[arg(long, value_name = "FILE")]
    htpasswd: Option<PathBuf>,
    /// Number of agents that connect per second; as fast as possible if not given
    #[arg(long)]
    connect_rate: Option<f64>,
    /// Number of agents that connect at the same time, without --connect-rate
    #[arg(long, default_value_t = 32)]
    concurrency: usize,
    /// Time limit for each step of connecting, in seconds
    #[arg(long, default_value_t = 30)]
    connect_timeout: u64,
    /// Seconds for which the agents stay once all are connected
    #[arg(long, default_value_t = 10.0)]
    hold: f64,
    /// Status updates per second, over all agents, for Applications that they have received
    #[arg(long, default_value_t = 0.0)]
    status_rate: f64,
    /// Process id of the principal, to report its memory and CPU time
    #[arg(long)]
    pid: Option<u32>,
    /// Also allow a principal or API server on another machine
    #[arg(long)]
    allow_remote: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Method {
    Mtls,
    Userpass,
    Header,
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run(options, measure)
}

async fn measure(options: Options) -> anyhow::Result<()> {
    if let Some(path) = &options.htpasswd {
        let lines = htpasswd(&options.prefix, options.count, &options.password)?;
        tokio::fs::write(path, lines).await.with_context(|| format!("cannot write {}", path.display()))?;
        eprintln!("wrote {} users to {}", options.count, path.display());
        return Ok(());
    }
    ensure!(
        options.allow_remote || is_loopback(&options.host),
        "{} is not this machine: load belongs into a lab; give --allow-remote if that is what you want",
        options.host
    );
    ensure!(options.hold.is_finite() && options.hold >= 0.0, "--hold must be a number of seconds");
    let ca = load_ca(&options).await?;
    let authority = authority(&options, ca.as_deref()).await?;
    let login = match options.auth {
        Method::Mtls if options.plaintext => bail!("--auth mtls needs tls: leave --plaintext out"),
        Method::Mtls => Login::Mtls(ca.ok_or_else(|| {
            anyhow!("--auth mtls needs a ca to make certificates with: give --ca-cert and --ca-key, or --ca-secret")
        })?),
        Method::Userpass => Login::UserPass(options.password.clone()),
        Method::Header => Login::Header(options.header.clone()),
    };
    let plan = Plan {
        host: options.host,
        ports: vec![options.port],
        bus: None,
        count: options.count,
        mode: options.mode,
        version: options.agent_version,
        namespace: options.namespace,
        pace: Pace::new(options.connect_rate, options.concurrency)?,
        hold: Duration::from_secs_f64(options.hold),
        status_rate: options.status_rate,
        connect_timeout: Duration::from_secs(options.connect_timeout),
        pid: options.pid,
        control: None,
        reconnects: None,
        arrivals: None,
        deployments: None,
    };
    let (prefix, count) = (options.prefix, options.count);
    let identities =
        tokio::task::spawn_blocking(move || Identities::new(&prefix, count, login, authority)).await??;
    let report = run(plan, identities, program::interrupted()).await?;
    program::print(&report, options.json)?;
    ensure!(report.all_well(), "not every agent connected and stayed");
    Ok(())
}

async fn load_ca(options: &Options) -> anyhow::Result<Option<Arc<Ca>>> {
    let (certificate, key) = match (&options.ca_cert, &options.ca_key, &options.ca_secret) {
        (Some(certificate), Some(key), _) => (read(certificate).await?, read(key).await?),
        (_, _, Some(name)) => {
            let cluster = Cluster::connect(
                options.kubeconfig.as_deref(),
                options.context.as_deref(),
                options.allow_remote,
            );
            let cluster = cluster.await?;
            let (namespace, name) = name.split_once('/').unwrap_or(("argocd", name));
            let secrets: kube::Api<Secret> = kube::Api::namespaced(cluster.client.clone(), namespace);
            let secret = secrets.get_opt(name).await.with_context(|| format!("cannot ask {cluster}"))?;
            let secret = secret.ok_or_else(|| anyhow!("{cluster} has no secret {namespace}/{name}"))?;
            let mut data = secret.data.unwrap_or_default();
            let mut part = |key: &str| {
                let found = data.remove(key).map(|bytes| bytes.0);
                found.ok_or_else(|| {
                    anyhow!("secret {namespace}/{name} at {cluster} has no {key}: is it the control plane's?")
                })
            };
            (part("tls.crt")?, part("tls.key")?)
        }
        _ => return Ok(None),
    };
    Ok(Some(Arc::new(Ca::from_pem(&certificate, &key).context("cannot use the ca")?)))
}

async fn authority(options: &Options, ca: Option<&Ca>) -> anyhow::Result<Authority> {
    if options.plaintext {
        return Ok(Authority::Plaintext);
    }
    if options.insecure_tls {
        return Ok(Authority::Insecure);
    }
    match (&options.principal_ca, ca) {
        (Some(path), _) => Ok(Authority::Ca(read(path).await?)),
        (None, Some(ca)) => Ok(Authority::Ca(ca.certificate_pem().as_bytes().to_vec())),
        (None, None) => bail!(
            "nothing to check the principal's certificate with: give --principal-ca, --ca-cert with --ca-key, \
             --ca-secret, --insecure-tls or --plaintext"
        ),
    }
}

async fn read(path: &PathBuf) -> anyhow::Result<Vec<u8>> {
    tokio::fs::read(path).await.with_context(|| format!("cannot read {}", path.display()))
}
