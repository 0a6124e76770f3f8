//! Logins and permissions at NATS, and the errors without them.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use nkeys::KeyPair;
use prometheus::IntGauge;
use serde_json::{Value, json};
use tiphys_core::security::tls::Policy;
use tiphys_net::transport::bus::{BusOptions, Listener};
use tiphys_net::transport::{self, DialOptions};
use tiphys_test::brokers::Nats;
use tiphys_test::installation::{ANY_PORT, Builder, ControlPlane, Servers, server_certificate};
use tiphys_test::load::principals::process::Principal;
use tiphys_test::program;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::until_logged;
use crate::suite::harness::fleet::Fleet;

/// Connects as the agent `edge`, whose certificate `builder` issues.
async fn dial(builder: &Builder, nats: &Nats, ca: Option<&Path>, credentials: &Path) -> Result<(), String> {
    let (bus_ca, bus_credentials) = (ca.map(Path::to_owned), Some(credentials.to_owned()));
    dial_with(builder, &BusOptions { bus: Some(nats.url()), bus_ca, bus_credentials, bus_tls_first: false })
        .await
}

async fn dial_with(builder: &Builder, options: &BusOptions) -> Result<(), String> {
    let bus = options.check(false).unwrap();
    let dial = DialOptions { bus, ..builder.dial_options("edge", 1).unwrap() };
    transport::dial(&dial).await.map(drop).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_fails(outcome: Result<(), String>, text: &str) {
    assert!(outcome.as_ref().is_err_and(|error| error.contains(text)), "{outcome:?} lacks {text:?}");
}

/// The manual's permissions, with `edge` and `other` as agents.
pub(super) fn documented_users() -> String {
    let page = include_str!("../../../../docs/src/nats.md");
    let block = page.split("```").find(|block| block.contains("authorization {")).unwrap();
    block
        .split_once('\n')
        .unwrap()
        .1
        .replace("edge-1", "edge")
        .replace("edge-2", "other")
        .replace("$PASSWORD", "secret")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_permissions_suffice_and_errors_say_why() {
    let (control, stranger) =
        (ControlPlane::start(Servers::Embedded).await.unwrap(), Builder::new("argocd").unwrap());
    let file = |name: &str, content: &[u8]| {
        let path = control.folder().join(name);
        std::fs::write(&path, content).unwrap();
        path
    };
    let own = server_certificate(&stranger.ca).unwrap();
    let (ca, certificate, key) =
        (file("ca", &own.ca), file("crt", &own.chain), file("key", own.key.expose()));
    let tls = format!("tls {{ cert_file: {certificate:?}, key_file: {key:?} }}");
    let nats = Nats::start(&format!("{tls}\n{}", documented_users())).await.unwrap();
    let (ca, edge) = (Some(&*ca), file("edge", b"edge:secret\n"));
    assert_fails(dial(&control, &nats, ca, &edge).await, "no principal listens on tiphys.connect.edge");

    let login = file("principal", b"edge:secret");
    let options = [
        ("bus", nats.url()),
        ("bus-ca", ca.unwrap().display().to_string()),
        ("bus-credentials", login.display().to_string()),
    ];
    let options = options.map(|(name, value)| format!("--{name}={value}"));
    let program = program::built(None).unwrap();
    let principal =
        Principal::start("principal", &program, &control, &options.each_ref().map(String::as_str))
            .await
            .unwrap();
    until_logged(
        &principal.process,
        &["cannot accept agents on the bus", "tiphys.connect.*", "allow this subject"],
    )
    .await;
    file("principal", b"principal:secret");
    until_logged(&principal.process, &["accepting agents on the bus"]).await;

    dial(&control, &nats, ca, &edge).await.unwrap();
    let windows = |text: &[u8]| {
        [b"\xef\xbb\xbf", String::from_utf8_lossy(text).replace('\n', "\r\n").as_bytes()].concat()
    };
    dial(&control, &nats, Some(&file("odd-ca", &windows(&own.ca))), &file("odd", &windows(b"edge:secret\n")))
        .await
        .unwrap();

    assert_fails(dial(&control, &nats, ca, &file("wrong", b"edge:guess")).await, "refused the login");
    assert_fails(
        dial(&control, &nats, ca, &file("other", b"other:secret")).await,
        "Subscription to \"tiphys.agent.edge.*.down\"",
    );
    assert_fails(dial(&control, &nats, ca, Path::new("/no/such")).await, "/no/such cannot be read");
    let foreign = file("foreign", control.ca.certificate_pem().as_bytes());
    assert_fails(dial(&control, &nats, Some(&foreign), &edge).await, "check --bus-ca");
    // A login at the broker is no login at the principal.
    assert_fails(dial(&stranger, &nats, ca, &edge).await, "signed by an unknown ca");
    until_logged(&principal.process, &["incoming connection failed", "\"bus_name\":\"edge\""]).await;
    // A broker without TLS does not get the password.
    assert_fails(dial(&control, &Nats::start("").await.unwrap(), ca, &edge).await, "tls with the broker");
    assert!(!std::fs::read_to_string(principal.process.log()).unwrap().contains(":secret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_server_is_tried_and_limits_are_named() {
    let builder = Builder::new("argocd").unwrap();
    let dial = async |nats: &Nats| {
        let urls = format!("nats://127.0.0.1:1,{},nats://127.0.0.1:2", nats.url());
        let bus = BusOptions { bus: Some(urls), ..BusOptions::default() }.check(false).unwrap();
        let dial = DialOptions { bus, ..builder.dial_options("edge", 1).unwrap() };
        transport::dial(&dial).await.map(drop).map_err(|error| error.to_string())
    };
    let (open, small) = (Nats::start("").await.unwrap(), Nats::start("max_payload: 1024").await.unwrap());
    for _ in 0..10 {
        assert_fails(dial(&open).await, "no principal listens");
        assert_fails(dial(&small).await, "max_payload is 1024");
    }
    let full = Nats::start("max_connections: 1").await.unwrap();
    let _only = Listener::start(full.bus().unwrap(), IntGauge::new("up", "up").unwrap());
    let is_full =
        async || dial(&full).await.err().filter(|error| error.contains("raise its max_connections"));
    Fleet::until("the refusal", is_full).await;
}

/// `handshake_first` is missing in nats-server 2.9, which Debian 12 has. A proxy that terminates TLS looks the same to a
/// client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_first_reaches_only_a_broker_that_waits_for_it() {
    let folder = tempfile::tempdir().unwrap();
    let builder = Builder::new("argocd").unwrap();
    let ca = folder.path().join("ca");
    std::fs::write(&ca, builder.ca.certificate_pem().as_bytes()).unwrap();
    let options = |url: String| BusOptions {
        bus: Some(url),
        bus_ca: Some(ca.clone()),
        bus_credentials: None,
        bus_tls_first: true,
    };
    let nats = Nats::start("").await.unwrap();
    let is_explained = async || {
        let error = dial_with(&builder, &options(nats.url())).await.err()?;
        error.contains("leave out --bus-tls-first").then_some(())
    };
    Fleet::until("the remedy", is_explained).await;

    let port = TcpListener::bind(ANY_PORT).await.unwrap();
    let through_proxy = options(format!("tls://{}", port.local_addr().unwrap()));
    let acceptor = TlsAcceptor::from(builder.server_tls(Policy::default()).unwrap().current());
    let proxy = async {
        let (client, _) = port.accept().await.unwrap();
        let mut client = acceptor.accept(client).await.unwrap();
        let mut broker = TcpStream::connect(nats.url().replace("nats://", "")).await.unwrap();
        // The client may hang up without ending TLS.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut broker).await;
        std::future::pending().await
    };
    let outcome = tokio::select! {
        outcome = dial_with(&builder, &through_proxy) => outcome,
        outcome = proxy => outcome,
    };
    assert_fails(outcome, "no principal listens");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demanded_client_certificate_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let builder = Builder::new("argocd").unwrap();
    let file = |name: &str, content: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    };
    let own = server_certificate(&builder.ca).unwrap();
    let ca = file("ca", &own.ca);
    let certificate = file("crt", &own.chain);
    let key = file("key", own.key.expose());
    let tls =
        format!("tls {{ cert_file: {certificate:?}, key_file: {key:?}, ca_file: {ca:?}, verify: true }}");
    let nats = Nats::start(&tls).await.unwrap();

    let options = BusOptions { bus: Some(nats.url()), bus_ca: Some(ca), ..BusOptions::default() };
    // The broker's reset of the connection can come before its alert is read.
    let is_explained = async || {
        let error = dial_with(&builder, &options).await.err()?;
        error.contains("demands a client certificate").then_some(())
    };
    Fleet::until("the remedy", is_explained).await;
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, mut claims: Value) -> String {
    claims["version"] = json!(2);
    let claims = json!({"iss": issuer.public_key(), "sub": subject.public_key(), "iat": 1, "name": "test", "nats": claims});
    let signed = [json!({"typ": "JWT", "alg": "ed25519-nkey"}), claims]
        .map(|it| URL_SAFE_NO_PAD.encode(it.to_string()))
        .join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn creds_file_and_token_log_in() {
    let (folder, builder) = (tempfile::tempdir().unwrap(), Builder::new("argocd").unwrap());
    let (operator, account, user) = (KeyPair::new_operator(), KeyPair::new_account(), KeyPair::new_user());
    let limits = json!({"subs": -1, "data": -1, "payload": -1, "conn": -1, "wildcards": true});
    let config = format!(
        "operator: {:?}, resolver: MEMORY, resolver_preload: {{ {}: {:?} }}",
        jwt(&operator, &operator, json!({"type": "operator"})),
        account.public_key(),
        jwt(&operator, &account, json!({"type": "account", "limits": limits})),
    );
    let creds = format!(
        "-----BEGIN NATS USER JWT-----\r\n{}\r\n------END NATS USER JWT------\r\n\r\n\
         -----BEGIN USER NKEY SEED-----\r\n{}\r\n------END USER NKEY SEED------",
        jwt(&account, &user, json!({"type": "user", "subs": -1, "data": -1, "payload": -1})),
        user.seed().unwrap(),
    );
    let file = folder.path().join("login");
    for (config, login) in
        [(config.as_str(), creds.as_str()), ("authorization { token: secret }", "secret\n")]
    {
        let nats = Nats::start(config).await.unwrap();
        std::fs::write(&file, login).unwrap();
        assert_fails(dial(&builder, &nats, None, &file).await, "no principal listens");
        std::fs::write(&file, "guess").unwrap();
        assert_fails(dial(&builder, &nats, None, &file).await, "refused the login");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nkey_seed_logs_in_and_is_not_sent() {
    let folder = tempfile::tempdir().unwrap();
    let builder = Builder::new("argocd").unwrap();
    let file = folder.path().join("login");
    let user = KeyPair::new_user();
    let seed = user.seed().unwrap();
    let public_key = user.public_key();

    let nats = Nats::start(&format!("authorization {{ users: [{{nkey: {public_key:?}}}] }}")).await.unwrap();
    for login in [format!("{seed}\r\n"), format!("{seed}\n{public_key}\n")] {
        std::fs::write(&file, login).unwrap();
        assert_fails(dial(&builder, &nats, None, &file).await, "no principal listens");
    }

    // This broker would accept a client that sends the seed itself.
    let nats = Nats::start(&format!("authorization {{ token: {seed:?} }}")).await.unwrap();
    std::fs::write(&file, &seed).unwrap();
    assert_fails(dial(&builder, &nats, None, &file).await, "refused the login");
}
