use rustls::pki_types::PrivateKeyDer;

use super::super::tls::{ClientTls, Policy, ServerTls};
use super::*;

const DAY: Duration = Duration::from_secs(86_400);

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

#[test]
fn certificate_is_parsed_as_in_go() {
    // Go 1.26 prints this subject and this fingerprint for the certificate.
    let certificate = Certificate::from_pem(include_bytes!("testdata/names.crt")).unwrap();
    assert_eq!(
        certificate.subject,
        "SERIALNUMBER=42,CN=agent-1,OU=a+OU=b,O=Acme\\, Inc.,POSTALCODE=50667,STREET=\\ #1,L=Köln,ST=NRW,C=DE,\
         0.9.2342.19200300.100.1.25=#13076578616d706c65,1.2.840.113549.1.9.1=#0c057840792e7a"
    );
    assert_eq!(certificate.fingerprint, "65F5F6D60B985FDCAF8440B3DA7C5E9CB12AA2B3E439B20A50D556B30D97FEA3");
    assert_eq!(certificate.not_after.as_second(), 4_948_860_942);
    assert_eq!(certificate.common_name.as_deref(), Some("agent-1"));
    assert_eq!(certificate.uris, ["spiffe://td/ns/x/sa/agent-1"]);
    assert_eq!(certificate.dns_names, ["a.example"]);
    let addresses: Vec<String> = certificate.addresses.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, ["10.0.0.1", "fd00::1"]);
    let again = Certificate::from_pem(certificate.to_pem().as_bytes()).unwrap();
    assert_eq!(again, certificate);
}

#[test]
fn issued_certificate_has_requested_names() {
    let ca = Ca::generate("root", now(), 10 * DAY).unwrap();
    assert!(ca.certificate().is_ca);
    assert_eq!(ca.certificate().subject, "CN=root");

    let server =
        ca.issue_server(&["principal.example", "*.example", "127.0.0.1", "::1"], now(), DAY).unwrap();
    let server = server.leaf().unwrap().unwrap();
    assert_eq!(server.subject, "CN=principal.example");
    assert_eq!(server.dns_names, ["principal.example", "*.example"]);
    assert_eq!(server.addresses.len(), 2);
    assert!(!server.is_ca && server.is_valid_at(now()) && !server.is_valid_at(now() + 2 * DAY));

    let client = ca.issue_client("agent-a", &["spiffe://td/agent-a"], now(), DAY).unwrap();
    let client = client.leaf().unwrap().unwrap();
    assert_eq!(client.subject, "CN=agent-a");
    assert_eq!(client.uris, ["spiffe://td/agent-a"]);
    assert_ne!(client.fingerprint, server.fingerprint);
}

#[test]
fn stored_ca_can_sign() {
    let ca = Ca::generate("root", now(), 10 * DAY).unwrap();
    let again = Ca::from_pem(ca.certificate_pem().as_bytes(), ca.key_pem().expose()).unwrap();
    let server = again.issue_server(&["localhost"], now(), DAY).unwrap();
    assert!(server.leaf().unwrap().unwrap().issued_by(ca.certificate()));
    ServerTls::new(&server, Policy::mutual()).unwrap();
    ClientTls::new(&again.issue_client::<&str>("a", &[], now(), DAY).unwrap(), Policy::default()).unwrap();
}

#[test]
fn openssl_cas_can_sign() {
    for (certificate, key) in [
        (include_str!("testdata/rsa-ca.crt"), include_str!("testdata/rsa-ca.pkcs8.key")),
        (include_str!("testdata/rsa-ca.crt"), include_str!("testdata/rsa-ca.pkcs1.key")),
        (include_str!("testdata/ec-ca.crt"), include_str!("testdata/ec-ca.sec1.key")),
    ] {
        let ca = Ca::from_pem(certificate.as_bytes(), key.as_bytes()).unwrap();
        let issued = ca.issue_client::<&str>("agent", &[], now(), DAY).unwrap();
        assert!(issued.leaf().unwrap().unwrap().issued_by(ca.certificate()));
    }
}

#[test]
fn unusable_ca_is_refused_with_reason() {
    let ca = Ca::generate("root", now(), DAY).unwrap();
    let leaf = ca.issue_server(&["localhost"], now(), DAY).unwrap();
    let error = Ca::from_pem(&leaf.chain, leaf.key.expose()).unwrap_err();
    assert!(error.to_string().contains("is not a ca"), "{error}");
    let other = Ca::generate("root", now(), DAY).unwrap();
    let error = Ca::from_pem(ca.certificate_pem().as_bytes(), other.key_pem().expose()).unwrap_err();
    assert!(matches!(error, Error::KeyMismatch), "{error}");
    assert!(matches!(Ca::from_pem(b"", b""), Err(Error::NoCertificate)));
    assert!(matches!(Ca::from_pem(ca.certificate_pem().as_bytes(), b"x"), Err(Error::BadKey(_))));
    assert!(matches!(ca.issue_server(&["a b"], now(), DAY), Err(Error::BadName { .. })));
    assert!(matches!(Certificate::from_der(b"\x30\x03abc"), Err(Error::Malformed(_))));
}

#[test]
fn generated_keys_are_pkcs8_ecdsa() {
    let ca = Ca::generate("root", now(), DAY).unwrap();
    let key = pem::private_key(ca.key_pem().expose()).unwrap();
    assert!(matches!(key, PrivateKeyDer::Pkcs8(_)));
}

#[test]
fn certificate_shows_its_key_type_and_hosts() {
    let ca = Ca::generate_with(KeyAlgorithm::EcdsaP384, "root", now(), 10 * DAY).unwrap();
    assert_eq!(ca.certificate().public_key, PublicKey { kind: "ECDSA", bits: 384 });
    let hosts = ["principal.example", "*.clusters.example", "10.0.0.1", "2001:db8::1"].map(str::to_owned);
    for (key, kind, bits) in [
        (KeyAlgorithm::EcdsaP256, "ECDSA", 256),
        (KeyAlgorithm::EcdsaP521, "ECDSA", 521),
        (KeyAlgorithm::Ed25519, "Ed25519", 256),
        (KeyAlgorithm::Rsa2048, "RSA", 2048),
    ] {
        let leaf = CertificateSpec {
            common_name: "principal",
            hosts: &hosts,
            usage: Usage::Server,
            mark: None,
            key,
        };
        let issued = ca.issue(&leaf, now(), DAY).unwrap();
        let leaf = issued.leaf().unwrap().unwrap();
        assert_eq!((leaf.public_key.kind, leaf.public_key.bits), (kind, bits));
        assert_eq!(leaf.subject, "CN=principal");
        for host in ["Principal.Example", "a.clusters.example", "10.0.0.1", "[2001:db8::1]"] {
            assert!(leaf.matches_host(host), "{host}");
        }
        for host in
            ["", "principal", "clusters.example", ".clusters.example", "a.b.clusters.example", "10.0.0.2"]
        {
            assert!(!leaf.matches_host(host), "{host}");
        }
        ServerTls::new(&issued, Policy::mutual()).unwrap();
        assert_eq!(verify_chain(&issued.chain, &issued.ca, Usage::Server, now()).unwrap(), Ok(()));
    }
}

#[test]
fn renewal_keeps_names_purpose_and_key_type() {
    let ca = Ca::generate("root", now(), 10 * DAY).unwrap();
    let hosts = ["principal.example", "192.0.2.1"].map(str::to_owned);
    let mark = Some(Purpose::Cluster.since(now()));
    let key = KeyAlgorithm::EcdsaP384;
    let leaf = CertificateSpec { common_name: "shared", hosts: &hosts, usage: Usage::Client, mark, key };
    let old = ca.issue(&leaf, now(), DAY).unwrap().leaf().unwrap().unwrap();
    let new = ca.renew(&old, Usage::Client, now() + DAY, DAY).unwrap().leaf().unwrap().unwrap();
    assert_eq!(
        (&new.subject, &new.dns_names, &new.addresses),
        (&old.subject, &old.dns_names, &old.addresses)
    );
    assert_eq!((new.mark, new.public_key), (mark, old.public_key));
    assert!(!new.has_same_key(&old));
}

#[test]
fn chain_is_verified_as_in_handshake() {
    let (ca, namesake) =
        (Ca::generate("root", now(), 10 * DAY).unwrap(), Ca::generate("root", now(), 10 * DAY).unwrap());
    let client = ca.issue_client::<&str>("agent", &[], now(), DAY).unwrap();
    let verdict =
        |ca: &Ca, usage, at| verify_chain(&client.chain, ca.certificate_pem().as_bytes(), usage, at).unwrap();
    assert_eq!(verdict(&ca, Usage::Client, now()), Ok(()));
    assert_eq!(verdict(&ca, Usage::Server, now()), Err(VerifyError::WrongUsage));
    assert_eq!(verdict(&namesake, Usage::Client, now()), Err(VerifyError::UnknownIssuer));
    assert_eq!(verdict(&ca, Usage::Client, now() + 2 * DAY), Err(VerifyError::Expired));
    assert_eq!(verdict(&ca, Usage::Client, now() - 2 * DAY), Err(VerifyError::NotYetValid));
    assert!(verify_chain(b"", &client.ca, Usage::Client, now()).is_err());
}

#[test]
fn short_lived_certificate_is_due_in_its_last_fifth() {
    let hours_before_end = |days: u64| {
        let ca = Ca::generate("ca", Timestamp::UNIX_EPOCH, Duration::from_hours(24 * days)).unwrap();
        ca.certificate().not_after.duration_since(ca.certificate().due()).as_hours()
    };
    assert_eq!([1, 30, 70, 100].map(hours_before_end), [4, 6 * 24, 14 * 24, 14 * 24]);
}

#[test]
fn only_root_ca_is_due_in_its_last_tenth() {
    let days_before_end =
        |ca: &Ca| ca.certificate().not_after.duration_since(ca.certificate().due()).as_hours() / 24;
    let root = Ca::generate("root", now(), 3650 * DAY).unwrap();
    let intermediate = root.issue_intermediate("signer", now(), 365 * DAY).unwrap();
    assert_eq!([&root, &intermediate].map(days_before_end), [365, 14]);
}
