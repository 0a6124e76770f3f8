//! `blocklist`: revokes certificates and CAs, and blocks agents.

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use tiphys_admin::agent_registry;
use tiphys_core::security::blocklist::Revoked;
use tiphys_core::security::pki::Certificate;
use tiphys_kube::cluster_secret::Cluster;
use tiphys_kube::credentials::pem_bundle;
use tiphys_model::AgentName;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::blocklist::{add, keys, of_agent, patch, read};
use crate::operator::cluster_secrets::cluster_secret_of;
use crate::operator::selection::registered;
use crate::operator::standby::check_role;
use crate::operator::{DryRun, Site, Targets, names, write};
use crate::output::{self, Format, Output};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  # block the agent, however it logs in
  tiphys blocklist tls add --agent edge-1 --reason 'disk stolen'
  # block this certificate, and those renewed from it
  tiphys blocklist tls add --file lost.crt
  # block the certificate with this SHA-256 fingerprint
  tiphys blocklist tls add 3F2A…
  tiphys blocklist tls list
  # show the fingerprint of an agent's proxy certificate
  tiphys agent inspect edge-1")]
pub(super) enum Verb {
    /// Block TLS certificates
    #[command(subcommand)]
    Tls(Tls),
}

#[derive(Debug, Subcommand)]
pub(super) enum Tls {
    /// Block certificates and close their open connections
    Add {
        #[command(flatten)]
        which: Which,
        /// Reason, shown in the list
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
        /// Block even an agent that nobody knows, or a CA that the principal uses
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Remove an entry from the blocklist
    Remove {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// List blocked certificates
    List(Output),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct Which {
    /// SHA-256 fingerprint of the certificate: 64 hexadecimal digits, with or without colons. Also an entry of the list
    #[arg(value_name = "FINGERPRINT")]
    fingerprint: Option<String>,
    /// PEM file with the certificate. Includes its renewals if it is an agent's, and all certificates below it if it is a CA's
    #[arg(long, value_name = "FILE")]
    file: Option<std::path::PathBuf>,
    // Has the id of the global flag --agent (an entry of the local configuration) and replaces it here.
    /// The agent's name, until you add or approve it again, and every certificate issued to it so far
    #[arg(long = "agent", id = "agent-entry", value_name = "NAME")]
    agent: Option<String>,
}

/// A row of `blocklist tls list`.
#[derive(Debug, Serialize)]
struct BlocklistRow {
    fingerprint: String,
    reason: String,
}

/// Adds certificates to the blocklist, removes them from it, or prints it.
pub(super) async fn run(Verb::Tls(verb): Verb, targets: &Targets) -> Result<(), Failure> {
    match verb {
        Tls::Add { which, reason, force, dry_run } => {
            let revoked = which.revoked()?;
            let site = active_site(targets).await?;
            if !force && let Some(agent) = &which.agent {
                refuse_unknown(agent, &site).await?;
            }
            if !force && which.agent.is_none() {
                refuse_ca_in_use(&revoked, &site).await?;
            }
            for entry in &revoked {
                add(entry, &reason, &site, dry_run).await?;
            }
            warn_if_argo_cd_is_blocked(&revoked, &site).await;
            Ok(())
        }
        Tls::Remove { which, dry_run } => {
            let revoked = which.revoked()?;
            // An agent's entries match whatever the time at which they were added.
            let is_meant = |entry: &Revoked| match (entry, &which.agent) {
                (Revoked::Agent(agent, _) | Revoked::Name(agent), Some(wanted)) => agent.as_str() == wanted,
                _ => revoked.contains(entry),
            };
            remove(is_meant, &active_site(targets).await?, dry_run).await
        }
        Tls::List(Output { output }) => list(&targets.control_plane().await?, output).await,
    }
}

/// Connects to the control plane. Fails if it is a standby and the other site is known to be active, and only warns for any
/// other standby.
async fn active_site(targets: &Targets) -> Result<Site, Failure> {
    let site = targets.control_plane().await?;
    check_role(&site).await?;
    Ok(site)
}

impl Which {
    /// Returns the blocklist entries that the command line names, without reading the blocklist. `--agent` gives the name and all
    /// certificates that the agent has got until now, and a fingerprint just that one. `--file` gives the certificate and, if
    /// Tiphys has issued it for an agent, its renewals and that agent's earlier ones.
    fn revoked(&self) -> Result<Vec<Revoked>, Failure> {
        if let Some(agent) = &self.agent {
            let agent = AgentName::new(agent.as_str());
            let agent =
                agent.map_err(|error| Failure::usage(error.to_string()).remedy("see `agent list`"))?;
            return Ok(of_agent(&agent));
        }
        if let Some(path) = &self.file {
            let pem = std::fs::read(path).or_fail(format!("cannot read {}", path.display()))?;
            let certificate = Certificate::from_pem(&pem)
                .or_fail(format!("{} is not a certificate", path.display()))
                .remedy("give a file in PEM (-----BEGIN CERTIFICATE-----)")?;
            return Ok(Revoked::family_of(&certificate));
        }
        let text = self.fingerprint.as_deref().unwrap_or_default();
        let revoked = Revoked::parse(text).ok_or_else(|| {
            Failure::usage(format!("{text:?} is not a SHA-256 fingerprint")).remedy(
                "write 64 hexadecimal digits, as `openssl x509 -noout -fingerprint -sha256` prints them",
            )
        });
        Ok(vec![revoked?])
    }
}

/// Returns the names of the agents that have a cluster Secret at the control plane, including machines without Kubernetes.
async fn known_agents(site: &Site) -> Result<Vec<String>, Failure> {
    Ok(registered(site, "").await?.into_iter().map(|agent| agent.name).collect())
}

/// Refuses an agent that neither Argo CD nor the registry knows. Its name is probably mistyped, and the agent that was
/// meant would stay connected. If the cluster Secrets or the registry cannot be read, every name is accepted.
async fn refuse_unknown(agent: &str, site: &Site) -> Result<(), Failure> {
    let has_connected = match AgentName::new(agent) {
        Ok(name) => agent_registry::read(&site.api(), &name)
            .await
            .map(|entry| entry.accepted || entry.registered || entry.refused.is_some()),
        Err(_) => Ok(false),
    };
    // People may block agents without the permission to read Secrets.
    let (Ok(registered), Ok(has_connected)) = (known_agents(site).await, has_connected) else {
        return Ok(());
    };
    if has_connected || registered.iter().any(|known| known == agent) {
        return Ok(());
    }
    Err(Failure::new(format!("no agent {agent} is known, so nothing was blocked"))
        .remedy("look for its name in `agent list`, or block this one all the same with --force"))
}

/// Refuses a CA of the principal's own Secret, because a wrong file would disconnect the whole fleet.
async fn refuse_ca_in_use(revoked: &[Revoked], site: &Site) -> Result<(), Failure> {
    // People may block certificates without the permission to read Secrets.
    let Ok(Some(secret)) = write::read(site, names::CA).await else { return Ok(()) };
    let bundle = pem_bundle(&secret.data.unwrap_or_default(), &["ca.crt", "tls.crt"]).unwrap_or_default();
    let in_use = Certificate::all_from_pem(&bundle).unwrap_or_default();
    let is_meant =
        |ca: &&Certificate| ca.is_ca && Revoked::family_of(ca).iter().any(|entry| revoked.contains(entry));
    let Some(ca) = in_use.iter().find(is_meant) else { return Ok(()) };
    Err(Failure::new(format!("{:?} is a CA in Secret {}, so nothing was blocked", ca.subject, names::CA))
        .remedy(
            "replace the CA first, or give --force to lock out all agents and people that it has signed for",
        ))
}

/// Warns if blocking an agent also blocks the certificate with which Argo CD reaches that agent's cluster. This happens
/// if the certificate does not state its purpose, because it then counts as one of the agent's.
async fn warn_if_argo_cd_is_blocked(revoked: &[Revoked], site: &Site) {
    for entry in revoked {
        let Revoked::Agent(agent, _) = entry else { continue };
        let secret = cluster_secret_of(site, agent).await.ok();
        let cluster = secret.and_then(|secret| Cluster::read(&secret).ok());
        let certificate = cluster.and_then(|cluster| cluster.certificate());
        if certificate.is_some_and(|certificate| entry.includes(&(&certificate).into())) {
            output::say(&format!(
                "this includes Argo CD's certificate for the cluster: replace it with `agent reconfigure {agent} --reissue-client-cert`"
            ));
        }
    }
}

/// Removes the entries for which `is_meant` is true from the blocklist. It is no failure if none matches. In a dry run, the API
/// server only checks the change.
async fn remove(is_meant: impl Fn(&Revoked) -> bool, site: &Site, dry_run: DryRun) -> Result<(), Failure> {
    let blocklist = read(site).await?.unwrap_or_default();
    let keys = keys(&blocklist, is_meant);
    if keys.is_empty() {
        return output::finish("this is not on the blocklist");
    }
    let verb = if dry_run.dry_run { "would remove" } else { "removed" };
    let said = format!("{verb} {} from the blocklist", keys.join(" and "));
    patch(site, keys.into_iter().map(|key| (key, Value::Null)).collect(), dry_run).await?;
    output::finish(&said)
}

async fn list(site: &Site, format: Format) -> Result<(), Failure> {
    let entries = read(site).await?.unwrap_or_default().into_iter();
    let entries: Vec<_> = entries.map(|(fingerprint, reason)| BlocklistRow { fingerprint, reason }).collect();
    if entries.is_empty() && format.is_table() {
        return output::finish("the blocklist is empty");
    }
    format.print_rows(&entries, ["FINGERPRINT", "REASON"], |entry| [&entry.fingerprint, &entry.reason])
}
