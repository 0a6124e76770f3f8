//! Reads the installation's CA, and issues certificates with it.

use tiphys_core::process::clock;
use tiphys_core::security::pki::{self, Ca, CertificateSpec, Purpose, Usage};
use tiphys_core::security::tls::TlsCredentials;

use super::keys::{KeyOptions, check_lifetime, days};
use super::names;
use super::site::Site;
use super::write::{self, BUNDLE, merged};
use crate::failure::{Failure, OrFail as _, Remedy as _};

/// The default lifetime in days of all certificates but the CA's. It is the same as in argocd-agentctl.
pub(crate) const LEAF_DAYS: u32 = 180;

/// The signing CA of a control plane, and all CAs that it trusts.
pub(crate) struct Authority {
    pub(crate) ca: Ca,
    /// The CA certificates in `ca.crt` and the signing CA, in PEM, without intermediate CAs. While a CA is being replaced, two
    /// are trusted.
    pub(crate) trusted: Vec<u8>,
}

/// Returns the error for a control plane that has no Secret with a CA.
pub(crate) fn no_ca(site: &Site) -> Failure {
    Failure::new(format!("there is no CA: Secret {}/{} does not exist", site.namespace, names::CA))
        .remedy("create one with `pki init`, or check --principal-context and --principal-namespace")
}

/// Reads the signing CA and the trusted CAs from the CA's Secret at the control plane. Fails if the Secret lacks the key.
pub(crate) async fn authority(site: &Site) -> Result<Authority, Failure> {
    let at = format!("{}/{}", site.namespace, names::CA);
    let found = write::read(site, names::CA).await?.ok_or_else(|| no_ca(site))?;
    let data = found.data.unwrap_or_default();

    let required_entry = |key: &str| {
        let entry = data.get(key).map(|bytes| bytes.0.as_slice());
        entry.or_fail(format!("the CA in Secret {at} has no {key}")).remedy(
            "issue certificates where the CA's key is kept, or create a new CA with `pki init --force`",
        )
    };
    let ca = Ca::from_pem(required_entry("tls.crt")?, required_entry("tls.key")?)
        .or_fail(format!("the CA in Secret {at} cannot be used"))
        .remedy("correct the Secret, or create a new CA with `pki init --force`")?;

    let bundle = data.get(BUNDLE).map(|bundle| bundle.0.as_slice()).unwrap_or_default();
    let trusted = merged(bundle, ca.certificate_pem().as_bytes())
        .or_fail(format!("{BUNDLE} in Secret {at} cannot be read"))
        .remedy("store certificates in PEM there, or remove the entry to trust only the signing CA")?;
    Ok(Authority { ca, trusted: pki::roots(&trusted) })
}

/// Issues a certificate with a new key, valid for `wanted` days, and stores nothing. With a `purpose`, it is a client
/// certificate that is restricted to that use, and otherwise a server certificate. The principal renews one for Argo CD. Fails if
/// it would outlive the CA.
pub(crate) fn issue(
    ca: &Ca,
    wanted: u32,
    key: &KeyOptions,
    common_name: &str,
    hosts: &[String],
    purpose: Option<Purpose>,
) -> Result<TlsCredentials, Failure> {
    let now = clock::now();
    let usage = if purpose.is_some() { Usage::Client } else { Usage::Server };
    let mark = purpose.map(|purpose| match purpose {
        Purpose::Cluster => purpose.since(now).renewed_by_principal(),
        Purpose::Agent | Purpose::Operator | Purpose::Site => purpose.since(now),
    });
    let leaf = CertificateSpec { common_name, hosts, usage, mark, key: key.algorithm()? };
    check_lifetime(ca.certificate(), now, wanted)?;
    ca.issue(&leaf, now, days(wanted)).or_fail("cannot issue a certificate")
}
