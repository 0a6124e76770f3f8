//! `pki`: manages the installation's certificate authority and issues certificates.

mod init;
mod inspect;
mod issue;
mod renew;

use clap::{ArgAction, Subcommand};
use k8s_openapi::api::core::v1::Secret;

use super::Program;
use crate::failure::Failure;
use crate::operator::authority::{Authority, authority};
use crate::operator::write::{self, BUNDLE, IfExists, OPAQUE, secret};
use crate::operator::{Consent, DryRun, Site, Targets, names};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  # create all keys of a control plane
  tiphys pki init --dns principal.example.com
  # replace the principal's certificate
  tiphys pki issue principal --dns principal.example.com --upsert
  # issue an agent's certificate
  tiphys pki issue agent edge-1 --agent-context cluster-1
  # show certificates and their expiry
  tiphys pki inspect")]
pub(super) enum Verb {
    /// Create the CA; with --dns or --ip, also all other keys of a control plane
    Init(init::Init),
    /// Show the certificates of the CA, the principal and the resource proxy
    Inspect {
        /// Output format
        #[arg(long, short, value_name = "FORMAT")]
        output: Option<Format>,
        /// Print the certificates in PEM
        #[arg(long, short, action = ArgAction::Set, default_value = "false")]
        full: bool,
    },
    /// Print the CA's certificate or key in PEM
    Dump {
        /// Print the certificate and the private key
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        all: bool,
        /// Print the private key
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        key: bool,
        /// Print the certificate
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        cert: bool,
    },
    /// Issue a certificate
    #[command(subcommand, visible_alias = "new-cert")]
    Issue(issue::Issue),
    /// Extend the validity of the CA; its key stays, so all certificates remain valid
    Renew(renew::Renew),
    /// Copy the CA's certificate to an agent's cluster
    Propagate {
        /// Replace the CA certificates on the agent's cluster
        #[arg(long, short, action = ArgAction::Set, default_value = "false")]
        force: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Delete the CA with its key
    Delete {
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

pub(super) async fn run(program: Program, verb: Verb, targets: &Targets) -> Result<(), Failure> {
    match verb {
        Verb::Init(options) => init::run(targets, options).await,
        Verb::Inspect { output, full } => inspect::run(targets, program.format(output), full).await,
        Verb::Dump { all, key, cert } => dump(targets, cert || all, key || all).await,
        Verb::Issue(issue) => issue.run(targets).await,
        Verb::Renew(options) => renew::run(targets, options).await,
        Verb::Propagate { force, dry_run } => propagate(targets, force, dry_run).await,
        Verb::Delete { consent, dry_run } => delete(targets, consent, dry_run).await,
    }
}

/// Prints the CA's certificate, its private key, or both, in PEM.
async fn dump(targets: &Targets, certificate: bool, key: bool) -> Result<(), Failure> {
    if !key && !certificate {
        return Err(Failure::usage("nothing to print was selected").remedy("give --cert, --key or --all"));
    }
    let Authority { ca, .. } = authority(&targets.control_plane().await?).await?;
    if certificate {
        output::text(ca.certificate_pem())?;
    }
    if key {
        output::text(ca.key_pem().expose_str().unwrap_or_default())?;
    }
    Ok(())
}

/// Returns the Secret for an agent's cluster with the CA certificates that the agent should trust.
fn trust_secret(authority: &Authority) -> Secret {
    secret(names::CA, OPAQUE, [(BUNDLE, authority.trusted.as_slice())])
}

/// Fails if control plane and agent are in the same namespace of the same cluster, because the Secret for the agent would
/// overwrite the CA's key.
async fn check_apart(control: &Site, edge: &Site) -> Result<(), Failure> {
    if control.namespace == edge.namespace && control.is_on_cluster_of(edge).await? {
        return Err(Failure::usage(format!(
            "control plane and agent are the same namespace {} of the same cluster, where Secret {} holds the CA with its key",
            control.namespace,
            names::CA
        ))
        .remedy("choose another --agent-context or --agent-namespace"));
    }
    Ok(())
}

/// Copies the certificates of the control plane's signing CA and of its other trusted CAs, without any key, to an agent's
/// cluster. If that has the Secret already, this fails, or with `force` replaces the CAs in it.
async fn propagate(targets: &Targets, force: bool, dry_run: DryRun) -> Result<(), Failure> {
    let control = targets.control_plane().await?;
    let edge = targets.agent_cluster().await?;
    check_apart(&control, &edge).await?;
    let authority = authority(&control).await?;
    let if_exists = if force { IfExists::Replace } else { IfExists::Refuse("give --force to replace it") };
    write::all(&edge, vec![(trust_secret(&authority), if_exists)], dry_run).await
}

async fn delete(targets: &Targets, consent: Consent, dry_run: DryRun) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    let remedy = "check --principal-context and --principal-namespace";
    let found = write::read_existing(&site, names::CA, remedy).await?;
    let loss = "without its key no certificates can be issued";
    write::delete(&site, found, "the CA", loss, consent, dry_run).await
}
