//! `pki init`: creates the CA. Given the principal's host names, it also creates the certificates of principal and resource proxy
//! and the JWT signing key.

use clap::{ArgAction, Args};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use tiphys_core::process::clock;
use tiphys_core::security::pki::{Ca, Certificate};
use tiphys_core::security::token::Issuer;
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_model::argocd::PRINCIPAL_IDENTITY;

use super::issue::{PRINCIPAL, PROXY, hosts, tls_secret};
use crate::failure::{Failure, OrFail as _};
use crate::operator::authority::{LEAF_DAYS, authority, issue};
use crate::operator::keys::{JWT_BITS, KeyOptions, days};
use crate::operator::write::{self, IfExists, OPAQUE, TLS, secret};
use crate::operator::{DryRun, Site, Targets, names};
use crate::output;

/// The default lifetime of a CA in days, which is the same as in argocd-agentctl.
pub(super) const CA_DAYS: u32 = 3650;

const LOST_CA: &str = "restore the CA from a backup, or follow \"Lost CA\" in the manual. To start over without the agents, delete \
                       the Secrets argocd-agent-principal-tls and argocd-agent-resource-proxy-tls, and run `tiphys pki init --dns NAME`";

#[derive(Debug, Args)]
pub(crate) struct Init {
    /// DNS names at which agents reach the principal, separated by commas. Also creates the certificates of principal and
    /// resource proxy and the JWT signing key, and keeps those that exist
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with = "force")]
    dns: Vec<String>,
    /// The same for IP addresses
    #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with = "force")]
    ip: Vec<String>,
    /// Replace an existing CA; certificates that it signed become invalid, unless ca.crt has the old CA
    #[arg(long, short, action = ArgAction::Set, default_value = "false")]
    force: bool,
    /// Create no CA if a principal has run here, or clusters have certificates; for unattended runs, as in the chart
    #[arg(long, action = ArgAction::Set, default_value = "false", conflicts_with = "force")]
    only_first_ca: bool,
    /// Validity of the CA, in days
    #[arg(long, value_name = "DAYS", default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    key: KeyOptions,
    #[command(flatten)]
    dry_run: DryRun,
}

pub(super) async fn run(targets: &Targets, options: Init) -> Result<(), Failure> {
    options.key.algorithm()?;
    if options.only_first_ca {
        check_ca_not_lost(&targets.control_plane().await?).await?;
    }
    if options.dns.is_empty() && options.ip.is_empty() {
        return create_ca(&targets.control_plane().await?, &options).await;
    }
    let hosts = hosts(&options.ip, &options.dns)?;
    if hosts.is_empty() {
        return Err(Failure::usage("--dns and --ip are empty")
            .remedy("give the name at which agents reach the principal"));
    }
    create_missing(&targets.control_plane().await?, &options, &hosts).await
}

/// Fails if the CA's Secret is missing from a control plane that has had one.
async fn check_ca_not_lost(site: &Site) -> Result<(), Failure> {
    if write::read(site, names::CA).await?.is_some() {
        return Ok(());
    }
    let failed = "cannot tell whether this control plane has had a CA";
    let identity = site.api::<ConfigMap>().get_opt(PRINCIPAL_IDENTITY).await.or_fail(failed)?;
    let secrets = site.api::<Secret>().list(&cluster_secret::selection("")).await.or_fail(failed)?;
    let mut clusters = secrets.iter().filter_map(|secret| Cluster::read(secret).ok());
    let has_issued =
        clusters.any(|cluster| cluster.agent_in_url().is_some() && cluster.certificate().is_some());
    if identity.is_none() && !has_issued {
        return Ok(());
    }
    let what =
        format!("Secret {}/{} is lost, and a new CA would lock out all agents", site.namespace, names::CA);
    Err(Failure::new(what).remedy(LOST_CA))
}

impl Init {
    fn new_ca(&self) -> Result<Ca, Failure> {
        Ca::generate_with(self.key.algorithm()?, names::CA, clock::now(), days(self.days))
            .or_fail("cannot create the CA")
    }
}

/// Returns the Secret that stores `ca`. Without a CA its entries are empty, which suffices to check that it can be written.
fn ca_secret(ca: Option<&Ca>) -> Secret {
    let (certificate, key) =
        ca.map(|ca| (ca.certificate_pem().as_bytes(), ca.key_pem().expose())).unwrap_or_default();
    secret(names::CA, TLS, [("tls.crt", certificate), ("tls.key", key)])
}

/// Creates only the CA, and fails if one exists. With `--force`, it replaces that CA and its key, but keeps the certificates in
/// the Secret's `ca.crt` trusted, if it has that entry.
async fn create_ca(site: &Site, options: &Init) -> Result<(), Failure> {
    let refuse = "give --force to replace it; certificates that it signed become invalid, unless ca.crt has the old CA";
    let if_exists = if options.force { IfExists::Extend } else { IfExists::Refuse(refuse) };
    if options.key.takes_a_moment() {
        write::check(site, vec![(ca_secret(None), if_exists)]).await?;
        output::say("generating a key, which takes a moment");
    }
    write::all(site, vec![(ca_secret(Some(&options.new_ca()?)), if_exists)], options.dry_run).await
}

/// A server of the control plane that needs a certificate.
struct TlsServer {
    secret_name: &'static str,
    common_name: &'static str,
    hosts: Vec<String>,
}

/// Returns the principal and the resource proxy. Both get `hosts`, and the proxy also gets the names of its Service.
fn servers(namespace: &str, hosts: &[String]) -> [TlsServer; 2] {
    let mut proxy_hosts = vec![
        PROXY.to_owned(),
        format!("{PROXY}.{namespace}.svc"),
        format!("{PROXY}.{namespace}.svc.cluster.local"),
    ];
    proxy_hosts.extend_from_slice(hosts);
    [
        TlsServer { secret_name: names::PRINCIPAL_TLS, common_name: PRINCIPAL, hosts: hosts.to_vec() },
        TlsServer { secret_name: names::PROXY_TLS, common_name: PROXY, hosts: proxy_hosts },
    ]
}

/// Creates those of the CA, the servers' certificates and the JWT signing key that do not exist. It replaces nothing, so
/// that the command can be repeated.
///
/// # Errors
/// The principal's existing certificate lacks one of the `hosts`, or a server's certificate exists without the CA.
async fn create_missing(site: &Site, options: &Init, hosts: &[String]) -> Result<(), Failure> {
    let mut kept = Vec::new();
    for name in [names::CA, names::PRINCIPAL_TLS, names::PROXY_TLS, names::JWT] {
        let Some(secret) = write::read(site, name).await? else { continue };
        kept.push((name, secret));
    }
    let existing = |wanted: &str| kept.iter().find(|(name, _)| *name == wanted).map(|(_, secret)| secret);
    if let Some(secret) = existing(names::PRINCIPAL_TLS) {
        check_names(site, secret, hosts, options)?;
    }
    let (present, missing): (Vec<_>, Vec<_>) = servers(&site.namespace, hosts)
        .into_iter()
        .partition(|server| existing(server.secret_name).is_some());

    let mut secrets = Vec::new();
    if existing(names::CA).is_none() {
        // A new CA would lock out the agents of an installation that has only lost its CA's Secret.
        if let Some(TlsServer { secret_name, .. }) = present.first() {
            let what =
                format!("Secret {}/{secret_name} exists, but not its CA in {}", site.namespace, names::CA);
            return Err(Failure::new(what).remedy(LOST_CA));
        }
        let ca = options.new_ca()?;
        secrets.push(ca_secret(Some(&ca)));
        secrets.extend(server_secrets(&ca, &missing, &options.key)?);
    } else if !missing.is_empty() {
        secrets.extend(server_secrets(&authority(site).await?.ca, &missing, &options.key)?);
    }
    if existing(names::JWT).is_none() {
        output::say("generating the JWT signing key, which takes a moment");
        let key = Issuer::generate_key(JWT_BITS).or_fail("cannot generate a key")?;
        secrets.push(secret(names::JWT, OPAQUE, [(names::JWT_KEY, key.expose())]));
    }

    for (name, _) in &kept {
        output::say(&format!("kept Secret {}/{name}", site.namespace));
    }
    let if_exists = IfExists::Refuse("it was created in the meantime: run the command again");
    write::all(site, secrets.into_iter().map(|secret| (secret, if_exists)).collect(), options.dry_run).await
}

/// Issues a certificate for each server, and returns their Secrets without storing them. The lifetime is `LEAF_DAYS`, or the
/// days that the CA has left if those are fewer.
fn server_secrets(ca: &Ca, servers: &[TlsServer], key: &KeyOptions) -> Result<Vec<Secret>, Failure> {
    let days_left = ca.certificate().not_after.duration_since(clock::now()).as_hours() / 24;
    let days = u32::try_from(days_left).unwrap_or(0).clamp(1, LEAF_DAYS);
    let mut secrets = Vec::new();
    for server in servers {
        let issued = issue(ca, days, key, server.common_name, &server.hosts, None)?;
        secrets.push(tls_secret(server.secret_name, &issued));
    }
    Ok(secrets)
}

/// Fails if the principal's certificate in `secret` lacks one of the `hosts`, as after a typing error in a first attempt.
fn check_names(site: &Site, secret: &Secret, hosts: &[String], options: &Init) -> Result<(), Failure> {
    let pem = secret.data.as_ref().and_then(|data| data.get("tls.crt"));
    let certificate = pem.and_then(|pem| Certificate::from_pem(&pem.0).ok());
    let is_covered =
        |host: &str| certificate.as_ref().is_some_and(|certificate| certificate.matches_host(host));
    let Some(host) = hosts.iter().find(|host| !is_covered(host)) else { return Ok(()) };

    let what = format!(
        "Secret {}/{} exists, and has no certificate for {host}",
        site.namespace,
        names::PRINCIPAL_TLS
    );
    let flags = format!("--dns={} --ip={}", options.dns.join(","), options.ip.join(","));
    Err(Failure::new(what).remedy(format!(
        "if agents use no other names, replace it: tiphys pki issue principal --upsert {flags}"
    )))
}
