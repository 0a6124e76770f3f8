use std::time::Duration;

use jiff::Timestamp;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::security::pki::Ca;

const DAY: Duration = Duration::from_secs(86_400);

fn ca() -> Ca {
    Ca::generate("test ca", Timestamp::now(), DAY).unwrap()
}

fn server(ca: &Ca) -> TlsCredentials {
    ca.issue_server(&["localhost", "127.0.0.1"], Timestamp::now(), DAY).unwrap()
}

fn client(ca: &Ca) -> TlsCredentials {
    ca.issue_client::<&str>("agent", &[], Timestamp::now(), DAY).unwrap()
}

/// Connects in memory and sends one byte in each direction. Returns the negotiated version.
async fn shake(server: &ServerTls, client: &ClientTls) -> Result<rustls::ProtocolVersion, std::io::Error> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let accept = async {
        let mut stream = TlsAcceptor::from(server.current()).accept(far).await?;
        stream.write_u8(1).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    let connect = async {
        let name = ServerName::try_from("localhost").unwrap();
        let mut stream = TlsConnector::from(client.current()).connect(name, near).await?;
        stream.read_u8().await?;
        stream.write_u8(2).await?;
        stream.flush().await?;
        Ok::<_, std::io::Error>(stream.get_ref().1.protocol_version().unwrap())
    };
    let (accepted, connected) = tokio::join!(accept, connect);
    accepted?;
    connected
}

#[tokio::test]
async fn default_is_tls_1_3_and_mutual_checks_client() {
    let ca = ca();
    let server = ServerTls::new(&server(&ca), Policy::mutual()).unwrap();
    let good = ClientTls::new(&client(&ca), Policy::default()).unwrap();
    assert_eq!(shake(&server, &good).await.unwrap(), rustls::ProtocolVersion::TLSv1_3);

    let nobody = TlsCredentials::ca_only(ca.certificate_pem());
    let nobody = ClientTls::new(&nobody, Policy::default()).unwrap();
    assert!(shake(&server, &nobody).await.is_err());

    let other_ca = Ca::generate("test ca", Timestamp::now(), DAY).unwrap();
    let mut stranger = client(&other_ca);
    stranger.ca = ca.certificate_pem().into();
    let stranger = ClientTls::new(&stranger, Policy::default()).unwrap();
    assert!(shake(&server, &stranger).await.is_err());
}

#[tokio::test]
async fn requested_certificate_may_be_absent_but_not_wrong() {
    let (ca, other) = (ca(), ca());
    let policy = Policy { client_certificate: ClientCertificate::Requested, ..Policy::default() };
    let server = ServerTls::new(&server(&ca), policy).unwrap();
    let none = TlsCredentials::ca_only(ca.certificate_pem());
    shake(&server, &ClientTls::new(&none, Policy::default()).unwrap()).await.unwrap();
    let mut wrong = client(&other);
    wrong.ca = ca.certificate_pem().into();
    assert!(shake(&server, &ClientTls::new(&wrong, Policy::default()).unwrap()).await.is_err());
}

#[tokio::test]
async fn insecure_client_accepts_any_server() {
    let server = ServerTls::new(&server(&ca()), Policy::default()).unwrap();
    let strict = ClientTls::new(&TlsCredentials::ca_only(ca().certificate_pem()), Policy::default()).unwrap();
    assert!(shake(&server, &strict).await.is_err());
    let insecure = ClientTls::new(&TlsCredentials::default(), Policy::unverified()).unwrap();
    shake(&server, &insecure).await.unwrap();
    let range = Policy { min_version: Version::Tls12, max_version: Version::Tls12, ..Policy::default() };
    let old_server = ServerTls::new(&self::server(&ca()), range.clone()).unwrap();
    let old =
        ClientTls::new(&TlsCredentials::default(), Policy { server: ServerIdentity::Unverified, ..range })
            .unwrap();
    assert_eq!(shake(&old_server, &old).await.unwrap(), rustls::ProtocolVersion::TLSv1_2);
}

#[tokio::test]
async fn valid_replacement_applies_to_next_handshake() {
    let (old, new) = (ca(), ca());
    let server_tls = ServerTls::new(&server(&old), Policy::default()).unwrap();
    let client_tls =
        ClientTls::new(&TlsCredentials::ca_only(old.certificate_pem()), Policy::default()).unwrap();
    shake(&server_tls, &client_tls).await.unwrap();

    server_tls.replace(&server(&new)).unwrap();
    assert!(shake(&server_tls, &client_tls).await.is_err());
    client_tls.replace(&TlsCredentials::ca_only(new.certificate_pem())).unwrap();
    shake(&server_tls, &client_tls).await.unwrap();

    assert!(matches!(
        client_tls.replace(&TlsCredentials::ca_only("rubbish")),
        Err(Error::NoCertificate { .. })
    ));
    let mixed = TlsCredentials { key: server(&new).key, ..server(&new) };
    assert!(matches!(server_tls.replace(&mixed), Err(Error::KeyMismatch)));
    assert!(matches!(server_tls.replace(&TlsCredentials::default()), Err(Error::NoCertificate { .. })));
    shake(&server_tls, &client_tls).await.unwrap();
}

#[tokio::test]
async fn bundle_trusts_all_its_cas() {
    let (old, new) = (ca(), ca());
    let bundle = format!("# old and new\n{}\n{}", old.certificate_pem(), new.certificate_pem());
    let client = ClientTls::new(&TlsCredentials::ca_only(bundle), Policy::default()).unwrap();
    for ca in [old, new] {
        let server = ServerTls::new(&server(&ca), Policy::default()).unwrap();
        shake(&server, &client).await.unwrap();
    }
}

/// Like the output of `openssl req -x509`: a self-signed certificate that is also its own CA bundle. `begins` is the
/// first valid day, counted from 2026-01-01.
fn self_signed(name: &str, is_ca: bool, begins: i64) -> TlsCredentials {
    let mut wanted = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
    if is_ca {
        wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    }
    let at = |days: i64| {
        rcgen::date_time_ymd(2026, 1, 1) + Duration::from_secs(86_400) * u32::try_from(days).unwrap()
    };
    (wanted.not_before, wanted.not_after) = (at(begins), at(begins + 36_500));
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = wanted.self_signed(&key).unwrap().pem();
    TlsCredentials::new(certificate.clone(), key.serialize_pem().into_bytes(), certificate)
}

#[tokio::test]
async fn self_signed_certificate_can_be_own_ca() {
    let mutual = |material: &TlsCredentials| ServerTls::new(material, Policy::mutual()).unwrap();
    let client = |material: &TlsCredentials| ClientTls::new(material, Policy::default()).unwrap();
    for is_ca in [true, false] {
        let own = self_signed("localhost", is_ca, 0);
        shake(&mutual(&own), &client(&own)).await.unwrap();
        // A client can trust a single server certificate without the CA that signed it.
        let issued = server(&ca());
        let pinned = TlsCredentials::ca_only(issued.chain.clone());
        let open = ServerTls::new(&issued, Policy::default()).unwrap();
        shake(&open, &client(&pinned)).await.unwrap();
        // Host name and validity are still checked, and another certificate with the same name is refused.
        let elsewhere = self_signed("principal.example.com", is_ca, 0);
        assert!(shake(&mutual(&elsewhere), &client(&elsewhere)).await.is_err());
        let early = self_signed("localhost", is_ca, 20_000);
        let error = shake(&mutual(&early), &client(&early)).await.unwrap_err().to_string();
        // TLS has the same alert for expired and for not yet valid certificates.
        assert!(error.contains("CertificateExpired"), "{error}");
        let other = self_signed("localhost", is_ca, 0);
        assert!(shake(&mutual(&own), &client(&other)).await.is_err());
    }
}

#[test]
fn client_verification_needs_ca() {
    let without = TlsCredentials { ca: Vec::new(), ..server(&ca()) };
    assert!(matches!(ServerTls::new(&without, Policy::mutual()), Err(Error::NoCa)));
    ServerTls::new(&without, Policy::default()).unwrap();
}

#[test]
fn common_key_formats_are_accepted() {
    for (form, certificate, key) in [
        ("pkcs8 rsa", include_str!("testdata/rsa.crt"), include_str!("testdata/rsa.pkcs8.key")),
        ("pkcs1 rsa", include_str!("testdata/rsa.crt"), include_str!("testdata/rsa.pkcs1.key")),
        ("sec1 ec", include_str!("testdata/ec.crt"), include_str!("testdata/ec.sec1.key")),
        ("pkcs8 ec", include_str!("testdata/ec.crt"), include_str!("testdata/ec.pkcs8.key")),
    ] {
        let material = TlsCredentials::new(certificate, key, "");
        if let Err(error) = ServerTls::new(&material, Policy::default()) {
            panic!("{form}: {error}");
        }
    }
    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    let material = TlsCredentials::new(include_str!("testdata/ec.crt"), encrypted, "");
    let error = ServerTls::new(&material, Policy::default()).unwrap_err().to_string();
    assert!(error.contains("not encrypted"), "{error}");
}

#[test]
fn obsolete_versions_are_refused_with_reason() {
    assert_eq!("tls1.2".parse::<Version>().unwrap(), Version::Tls12);
    assert_eq!("tls1.3".parse::<Version>().unwrap(), Version::Tls13);
    let error = "tls1.1".parse::<Version>().unwrap_err().to_string();
    assert!(error.contains("obsolete") && error.contains("tls1.2"), "{error}");
    assert!(matches!("tls2".parse::<Version>(), Err(Error::UnknownVersion(_))));
    let upside_down =
        Policy { min_version: Version::Tls13, max_version: Version::Tls12, ..Policy::default() };
    assert!(matches!(ServerTls::new(&server(&ca()), upside_down), Err(Error::VersionOrder { .. })));
}

#[tokio::test]
async fn cipher_suites_have_go_names_and_fit_versions() {
    let ca = ca();
    let suite = |name: &str| cipher_suite(name).unwrap();
    let policy = Policy { cipher_suites: vec![suite("TLS_AES_256_GCM_SHA384")], ..Policy::default() };
    let server_tls = ServerTls::new(&server(&ca), policy).unwrap();
    let other = Policy { cipher_suites: vec![suite("TLS_AES_128_GCM_SHA256")], ..Policy::default() };
    let trust = TlsCredentials::ca_only(ca.certificate_pem());
    assert!(shake(&server_tls, &ClientTls::new(&trust, other).unwrap()).await.is_err());
    shake(&server_tls, &ClientTls::new(&trust, Policy::default()).unwrap()).await.unwrap();

    let old = suite("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305");
    let out_of_range = Policy { cipher_suites: vec![old], ..Policy::default() };
    assert!(matches!(ServerTls::new(&server(&ca), out_of_range), Err(Error::CipherSuiteOutOfRange { .. })));
    // As in Go, a list of TLS 1.2 suites does not restrict TLS 1.3.
    let both = Policy { cipher_suites: vec![old], min_version: Version::Tls12, ..Policy::default() };
    let server_tls = ServerTls::new(&server(&ca), both).unwrap();
    shake(&server_tls, &ClientTls::new(&trust, Policy::default()).unwrap()).await.unwrap();

    let error = cipher_suite("TLS_RSA_WITH_RC4_128_SHA").unwrap_err().to_string();
    assert!(error.contains("TLS_AES_128_GCM_SHA256"), "{error}");
}

#[tokio::test]
async fn client_without_chain_survives_renewed_intermediate() {
    let now = Timestamp::now();
    let root = Ca::generate("root", now, 9 * DAY).unwrap();
    let [old, new] = [2, 3].map(|days| root.issue_intermediate("signer", now, days * DAY).unwrap());
    let bundle = |signer: &Ca| [root.certificate_pem(), signer.certificate_pem()].concat();
    let issued = client(&old);
    let bare = TlsCredentials::new(issued.leaf().unwrap().unwrap().to_pem(), issued.key, bundle(&old));
    let agent = ClientTls::new(&bare, Policy::default()).unwrap();

    let long = new.issue_server(&["localhost"], now, 5 * DAY).unwrap();
    let principal = TlsCredentials::new(long.chain, long.key, bundle(&new));
    let principal = ServerTls::new(&principal, Policy::mutual()).unwrap();
    shake(&principal, &agent).await.unwrap();

    assert_eq!(agent.validity().first_ca, Some(root.certificate().not_after));
    assert_eq!(principal.validity().first_ca, Some(new.certificate().not_after));
    assert_eq!(principal.validity().certificate, Some(new.certificate().not_after));
}

#[test]
fn credentials_do_not_print_their_key() {
    let text = format!("{:?}", server(&ca()));
    assert!(text.contains("Secret(hidden)"), "{text}");
}

#[tokio::test]
async fn svid_is_verified_by_its_id_and_its_ca() {
    let (ca, other) = (ca(), ca());
    let attempt = async |issuer: &Ca, name: &str, expected: Option<&str>| {
        let signer = rcgen::KeyPair::from_pem(str::from_utf8(issuer.key_pem().expose()).unwrap()).unwrap();
        let issuer = rcgen::Issuer::from_ca_cert_pem(issuer.certificate_pem(), signer).unwrap();
        let (key, mut params) = (rcgen::KeyPair::generate().unwrap(), rcgen::CertificateParams::default());
        params.subject_alt_names = vec![rcgen::SanType::URI(name.try_into().unwrap())];
        let svid =
            TlsCredentials::new(params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem(), "");
        let server = ServerIdentity::Spiffe(expected.map(|id| id.parse().unwrap()));
        let trusted = TlsCredentials::ca_only(ca.certificate_pem());
        let client = ClientTls::new(&trusted, Policy { server, ..Policy::default() }).unwrap();
        shake(&ServerTls::new(&svid, Policy::default()).unwrap(), &client).await.is_ok()
    };
    let principal = "spiffe://example.org/principal";
    assert!(attempt(&ca, principal, Some(principal)).await);
    assert!(attempt(&ca, "spiffe://example.org/edge-1", None).await);
    assert!(!attempt(&ca, "spiffe://example.org/edge-1", Some(principal)).await);
    assert!(!attempt(&other, principal, Some(principal)).await);
    assert!(!attempt(&other, principal, None).await);
    assert!(!attempt(&ca, "https://localhost", None).await, "no SVID");
}
