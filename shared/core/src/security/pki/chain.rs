//! Certificate chains and CA bundles.
//!
//! An intermediate CA is replaced often, and gets a new key each time. So peers trust only the root CA, and each certificate is
//! presented together with the intermediate CAs above it. The functions here link certificates by their names, and check no
//! signatures. PEM text that cannot be read counts as empty, and is reported by the code that uses it for TLS.

use super::Certificate;

fn read(pem: &[u8]) -> Vec<Certificate> {
    Certificate::all_from_pem(pem).unwrap_or_default()
}

/// Returns `chain`, followed by those intermediate CAs of `bundle` that continue it towards the root. All are in PEM.
pub fn whole_chain(chain: &[u8], bundle: &[u8]) -> Vec<u8> {
    let candidates = read(bundle);
    let mut links = read(chain);
    let mut text = chain.to_vec();
    while let Some(issuer) = next_link(&links, &candidates) {
        if !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        text.extend_from_slice(issuer.to_pem().as_bytes());
        links.push(issuer.clone());
    }
    text
}

/// Returns the intermediate CA among `candidates` that has issued the last of `links`, unless it is one of them.
fn next_link<'a>(links: &[Certificate], candidates: &'a [Certificate]) -> Option<&'a Certificate> {
    let last = links.last()?;
    candidates.iter().find(|ca| ca.is_ca && last.issued_by(ca) && !ca.is_root() && !links.contains(ca))
}

/// Returns a CA bundle without the intermediate CAs whose issuers it has, too. A bundle without such CAs is returned unchanged.
pub fn roots(bundle: &[u8]) -> Vec<u8> {
    let all = read(bundle);
    let has_issuer = |ca: &Certificate| all.iter().any(|issuer| issuer.is_ca && ca.issued_by(issuer));
    let is_intermediate = |ca: &Certificate| ca.is_ca && !ca.is_root() && has_issuer(ca);
    let kept: Vec<String> = all.iter().filter(|ca| !is_intermediate(ca)).map(Certificate::to_pem).collect();
    // None is kept if the CAs have only signed each other.
    if kept.len() == all.len() || kept.is_empty() { bundle.to_vec() } else { kept.concat().into_bytes() }
}

/// Returns the certificate of a chain that expires first, which makes the whole chain unusable. If several expire together, it
/// is the first of them.
pub fn first_to_expire(chain: &[u8]) -> Option<Certificate> {
    read(chain).into_iter().min_by_key(|certificate| certificate.not_after)
}

/// Returns a CA bundle in which each CA is replaced by its renewal, if `newer` has one: a certificate with the same name and
/// key that expires later. The result therefore trusts no further key. It is `None` if nothing is replaced.
pub fn with_renewed_cas(bundle: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
    let old = read(bundle);
    let newer = read(newer);
    let mut renewed = Vec::new();
    for ca in &old {
        let renewal = newer
            .iter()
            .find(|new| new.subject == ca.subject && new.has_same_key(ca) && new.not_after > ca.not_after);
        renewed.push(renewal.unwrap_or(ca).clone());
    }
    let text: String = renewed.iter().map(Certificate::to_pem).collect();
    (renewed != old).then(|| text.into_bytes())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;

    use super::super::{Ca, CertificateRequest, Usage, verify_chain};
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn now() -> Timestamp {
        "2026-11-21T12:00:00Z".parse().unwrap()
    }

    fn root(name: &str) -> Ca {
        Ca::generate(name, now(), 100 * DAY).unwrap()
    }

    fn bundle(cas: &[&Ca]) -> Vec<u8> {
        cas.iter().map(|ca| ca.certificate_pem()).collect::<String>().into_bytes()
    }

    fn names(pem: &[u8]) -> Vec<String> {
        read(pem).into_iter().filter_map(|certificate| certificate.common_name).collect()
    }

    #[test]
    fn issued_chain_has_intermediates_but_no_root() {
        let root = root("root");
        let upper = root.issue_intermediate("upper", now(), 5 * DAY).unwrap();
        let lower = upper.issue_intermediate("lower", now(), 10 * DAY).unwrap();
        let lower = Ca::from_pem(&bundle(&[&lower, &upper, &root]), lower.key_pem().expose()).unwrap();

        let request = CertificateRequest::new("edge-1").unwrap();
        let signed = lower.sign_request(&request.der, "edge-1", &[], now(), 30 * DAY).unwrap().into_bytes();
        assert_eq!(read(&signed)[0].not_after, now() + 5 * DAY, "it outlives its chain");
        let issued = lower.issue_client::<&str>("edge-1", &[], now(), DAY).unwrap().chain;
        for chain in [signed, issued] {
            assert_eq!(names(&chain), ["edge-1", "lower", "upper"]);
            assert_eq!(verify_chain(&chain, &bundle(&[&root]), Usage::Client, now()).unwrap(), Ok(()));
        }
        assert_eq!(names(&root.issue_client::<&str>("edge-1", &[], now(), DAY).unwrap().chain), ["edge-1"]);
    }

    #[test]
    fn chain_is_completed_from_bundle_once() {
        let root = root("root");
        let signer = root.issue_intermediate("signer", now(), DAY).unwrap();
        let other = root.issue_intermediate("other", now(), DAY).unwrap();
        let issued = signer.issue_client::<&str>("edge-1", &[], now(), DAY).unwrap();
        let leaf = issued.leaf().unwrap().unwrap().to_pem();
        let cas = bundle(&[&root, &other, &signer]);
        assert_eq!(whole_chain(leaf.trim_end().as_bytes(), &cas), issued.chain);
        assert_eq!(whole_chain(&issued.chain, &cas), issued.chain);
    }

    #[test]
    fn roots_lack_only_intermediates_with_their_issuer() {
        let first = root("first");
        let second = root("second");
        let signer = first.issue_intermediate("signer", now(), DAY).unwrap();
        for (cas, expected) in [
            (vec![&first, &signer], vec!["first"]),
            (vec![&signer, &second, &first], vec!["second", "first"]),
            (vec![&second, &signer], vec!["second", "signer"]),
            (vec![&signer], vec!["signer"]),
        ] {
            assert_eq!(names(&roots(&bundle(&cas))), expected);
        }
    }

    #[test]
    fn ca_is_replaced_only_by_later_one_with_its_key() {
        let old = root("root");
        let other = root("other");
        let renewed = old.with_validity(now(), 200 * DAY).unwrap();
        let namesake = Ca::generate("root", now(), 300 * DAY).unwrap();
        let replaced = with_renewed_cas(&bundle(&[&old, &other]), &bundle(&[&namesake, &renewed]));
        assert_eq!(replaced, Some(bundle(&[&renewed, &other])));
        assert_eq!(with_renewed_cas(&bundle(&[&old]), &bundle(&[&namesake])), None);
        assert_eq!(with_renewed_cas(&bundle(&[&renewed]), &bundle(&[&old])), None);
    }
}
