//! Compares an existing Secret with its replacement: merges trusted CAs, and lists dropped entries. It does no I/O.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use tiphys_core::security::pki::{Certificate, Error};

/// Secret entry with the trusted CAs, which may differ from the signing CA in `tls.crt`.
pub(crate) const BUNDLE: &str = "ca.crt";

type Data = BTreeMap<String, ByteString>;

/// Returns the certificates in `there`, followed by those in `wanted` that it lacks. All are in PEM.
///
/// # Errors
/// One of them is not valid PEM, or has an invalid certificate.
pub(crate) fn merged(there: &[u8], wanted: &[u8]) -> Result<Vec<u8>, Error> {
    let known = Certificate::all_from_pem(there)?;
    let mut text = there.to_vec();
    for certificate in Certificate::all_from_pem(wanted)? {
        if !known.contains(&certificate) {
            if text.last().is_some_and(|end| *end != b'\n') {
                text.push(b'\n');
            }
            text.extend(certificate.to_pem().into_bytes());
        }
    }
    Ok(text)
}

/// Keeps the trusted CAs of the existing Secret, `there`, in the new one, `wanted`, and returns notes about them. If the new
/// Secret has no `ca.crt`, it gets one with the old CAs and its own `tls.crt`. Nothing changes if the existing Secret has no
/// readable `ca.crt`.
pub(super) fn extend(there: &Data, wanted: &mut Data) -> Vec<String> {
    let Some(old) = there.get(BUNDLE) else { return Vec::new() };
    let Some(new) = wanted.get(BUNDLE).or_else(|| wanted.get("tls.crt")).cloned() else { return Vec::new() };
    let Ok(text) = merged(&old.0, &new.0) else {
        return vec![format!("{BUNDLE} could not be read and is not kept")];
    };
    let remarks = missing(&old.0, &new.0).iter().map(|ca| format!("{BUNDLE} still has {ca}")).collect();
    wanted.insert(BUNDLE.to_owned(), ByteString(text));
    remarks
}

/// Returns a note for each entry and each trusted CA that the existing Secret has, and its replacement lacks.
pub(super) fn dropped(there: &Data, wanted: &Data) -> Vec<String> {
    let entries = there.keys().filter(|name| !wanted.contains_key(*name));
    let entries = entries.map(|name| format!("{name} is no longer in it"));
    let bundles = there.get(BUNDLE).zip(wanted.get(BUNDLE));
    let authorities = bundles.map(|(old, new)| missing(&old.0, &new.0)).unwrap_or_default();
    entries.chain(authorities.iter().map(|ca| format!("{BUNDLE} no longer has {ca}"))).collect()
}

/// Describes the certificates in `from` that are not in `other`. Invalid PEM counts as empty.
fn missing(from: &[u8], other: &[u8]) -> Vec<String> {
    let read = |text: &[u8]| Certificate::all_from_pem(text).unwrap_or_default();
    let other = read(other);
    let certificates = read(from).into_iter().filter(|certificate| !other.contains(certificate));
    certificates
        .map(|certificate| format!("the CA {} with SHA-256 {}", certificate.subject, certificate.fingerprint))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_core::process::clock;
    use tiphys_core::security::pki::Ca;

    use super::*;

    fn ca(name: &str) -> String {
        let ca = Ca::generate(name, clock::now(), Duration::from_secs(86_400)).unwrap();
        ca.certificate_pem().to_owned()
    }

    fn data(entries: &[(&str, &str)]) -> Data {
        let entries = entries.iter();
        entries.map(|(key, text)| ((*key).to_owned(), ByteString(text.as_bytes().to_vec()))).collect()
    }

    fn subjects(text: &[u8]) -> Vec<String> {
        Certificate::all_from_pem(text).unwrap().into_iter().map(|one| one.subject).collect()
    }

    #[test]
    fn new_certificates_are_appended_to_bundle_once() {
        let (old, new) = (ca("old"), ca("new"));
        // Also if the last line has no newline.
        let both = merged(old.trim_end().as_bytes(), new.as_bytes()).unwrap();
        assert_eq!(subjects(&both), ["CN=old", "CN=new"]);
        assert_eq!(merged(&both, old.as_bytes()).unwrap(), both);
        let broken = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        assert!(merged(broken.as_bytes(), new.as_bytes()).is_err());
    }

    #[test]
    fn replaced_bundle_is_extended_and_losses_are_named() {
        let (old, new) = (ca("old"), ca("new"));
        let there = data(&[("ca.crt", &old), ("note", "x")]);
        let mut issued = data(&[("tls.crt", &new), ("tls.key", "k")]);
        let kept = extend(&there, &mut issued);
        assert!(kept.len() == 1 && kept[0].contains("still has the CA CN=old"), "{kept:?}");
        assert_eq!(subjects(&issued["ca.crt"].0), ["CN=old", "CN=new"]);
        assert_eq!(dropped(&there, &issued), ["note is no longer in it"]);
        let lost = dropped(&there, &data(&[("ca.crt", &new), ("note", "y")]));
        assert!(lost.len() == 1 && lost[0].contains("no longer has the CA CN=old"), "{lost:?}");
        // The existing Secret has no bundle to keep.
        let mut alone = data(&[("tls.crt", &new)]);
        assert!(extend(&data(&[("tls.crt", &old)]), &mut alone).is_empty());
        assert_eq!(alone.get("ca.crt"), None);
    }
}
