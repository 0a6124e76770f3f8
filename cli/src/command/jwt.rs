//! `jwt`: manages the JWT signing key.

use clap::{ArgAction, Subcommand};
use serde::Serialize;
use tiphys_core::security::secret::Secret;
use tiphys_core::security::token::{Issuer, inspect_key};
use tiphys_kube::credentials::first_filled;

use super::Program;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::keys::{JWT_BITS, rfc1123};
use crate::operator::write::{self, IfExists, OPAQUE, secret};
use crate::operator::{Consent, DryRun, Site, Targets, names};
use crate::output::{self, Format, Table};

/// The remedy for a key that cannot be used.
const REMAKE: &str = "create a new key with `jwt create-key --upsert`";

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create the key and store it at the control plane
    #[command(name = "create-key")]
    Create {
        /// Replace an existing key
        #[arg(long, short, action = ArgAction::Set, default_value = "false")]
        upsert: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Show size, creation time and fingerprint of the key
    #[command(name = "inspect-key")]
    Inspect {
        /// Output format
        #[arg(long, short, value_name = "FORMAT")]
        output: Option<Format>,
    },
    /// Delete the key
    #[command(name = "delete-key")]
    Delete {
        /// Same as --yes
        #[arg(long, short, action = ArgAction::Set, default_value = "false")]
        force: bool,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    key_type: &'static str,
    key_length: usize,
    #[serde(serialize_with = "rfc1123")]
    created: jiff::Timestamp,
    sha256: String,
}

pub(super) async fn run(program: Program, verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    match verb {
        Verb::Create { upsert, dry_run } => create(&site, upsert, dry_run).await,
        Verb::Inspect { output } => inspect(&site, program.format(output)).await,
        Verb::Delete { force, consent, dry_run } => {
            delete(&site, Consent { yes: consent.yes || force }, dry_run).await
        }
    }
}

async fn create(site: &Site, upsert: bool, dry_run: DryRun) -> Result<(), Failure> {
    let refuse = "give --upsert to replace it; agents then have to log in again";
    let if_exists = if upsert { IfExists::Replace } else { IfExists::Refuse(refuse) };
    let secrets_with = |key: &[u8]| vec![(secret(names::JWT, OPAQUE, [(names::JWT_KEY, key)]), if_exists)];
    // Generating a key is slow, so an empty one shows first whether the Secret can be written.
    write::check(site, secrets_with(b"")).await?;
    output::say("generating a key, which takes a moment");
    let key = Issuer::generate_key(JWT_BITS).or_fail("cannot generate a key")?;
    write::all(site, secrets_with(key.expose()), dry_run).await
}

/// Prints the size, the creation time and the fingerprint of the JWT signing key.
async fn inspect(site: &Site, format: Format) -> Result<(), Failure> {
    let at = format!("{}/{}", site.namespace, names::JWT);
    let found = write::read_existing(site, names::JWT, "create the key with `jwt create-key`").await?;
    let key = found.data.as_ref().and_then(|data| first_filled(data, names::JWT_KEYS));
    let key = key.or_fail(format!("Secret {at} has no {}", names::JWT_KEY)).remedy(REMAKE)?;
    let facts = inspect_key(&Secret::new(key))
        .or_fail(format!("the key in Secret {at} cannot be used"))
        .remedy(REMAKE)?;
    let created = found.metadata.creation_timestamp.map(|time| time.0).unwrap_or_default();
    let summary = Summary { key_type: "RSA", key_length: facts.bits, created, sha256: facts.fingerprint };
    format.print(&summary, || {
        Table::of(["KEY", "BITS", "CREATED", "SHA-256 OF THE PUBLIC KEY"], [&summary], |key| {
            [key.key_type, &key.key_length.to_string(), &key.created.to_string(), &key.sha256]
                .map(str::to_owned)
        })
    })
}

async fn delete(site: &Site, consent: Consent, dry_run: DryRun) -> Result<(), Failure> {
    let Some(found) = write::read(site, names::JWT).await? else {
        return output::finish(&format!("there is no Secret {}/{}", site.namespace, names::JWT));
    };
    write::delete(site, found, "the key", "the principal cannot start without it", consent, dry_run).await
}
