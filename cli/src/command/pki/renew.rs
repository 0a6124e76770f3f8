//! `pki renew`: gives the CA a certificate that expires later. Its name and key stay, so no peer has to trust another CA.

use clap::Args;
use k8s_openapi::ByteString;
use tiphys_core::process::clock;
use tiphys_core::security::pki;

use super::init::CA_DAYS;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::authority::{authority, no_ca};
use crate::operator::keys::days;
use crate::operator::write::{self, BUNDLE, IfExists};
use crate::operator::{DryRun, Targets, names};
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct Renew {
    /// Validity of the CA from now on, in days
    #[arg(long, value_name = "DAYS", default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    dry_run: DryRun,
}

/// Replaces the CA's certificate in `tls.crt` of its Secret, and in `ca.crt` if that has it, too.
pub(super) async fn run(targets: &Targets, options: Renew) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    let old = authority(&site).await?.ca;
    if !old.certificate().is_root() {
        return Err(Failure::new(format!("the CA {} is an intermediate CA", old.certificate().subject))
            .remedy("have its issuer renew it, such as cert-manager"));
    }
    let renewed = old.with_validity(clock::now(), days(options.days)).or_fail("cannot renew the CA").remedy(
        "renew it with the tool that has created it, or rotate it: see the manual's page Certificates",
    )?;
    let old_end = old.certificate().not_after;
    let new_end = renewed.certificate().not_after;
    if new_end < old_end {
        let what = format!("--days {}: the CA is valid for longer already, until {old_end}", options.days);
        return Err(Failure::usage(what).remedy("give more days, or leave the CA as it is"));
    }

    let mut secret = write::read(&site, names::CA).await?.ok_or_else(|| no_ca(&site))?;
    let certificate = renewed.certificate_pem().as_bytes();
    let data = secret.data.get_or_insert_default();
    for entry in ["tls.crt", BUNDLE] {
        if let Some(pem) = data.get_mut(entry)
            && let Some(replaced) = pki::with_renewed_cas(&pem.0, certificate)
        {
            *pem = ByteString(replaced);
        }
    }
    write::all(&site, vec![(secret, IfExists::Replace)], options.dry_run).await?;
    if !options.dry_run.dry_run {
        output::say(&format!(
            "the CA is valid until {new_end}; before {old_end}, copy it to each cluster with `pki propagate --force`"
        ));
    }
    Ok(())
}
