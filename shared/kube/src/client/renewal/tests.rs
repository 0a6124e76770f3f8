use std::path::PathBuf;

use http::header::AUTHORIZATION;
use http_body_util::BodyExt as _;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tiphys_core::body;
use tiphys_core::security::pki::{Ca, Certificate};
use tokio::net::TcpListener;

use super::*;

const HOUR: SignedDuration = SignedDuration::from_hours(1);
const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// A plugin whose script can be changed.
struct Plugin {
    folder: tempfile::TempDir,
    config: Config,
}

impl Plugin {
    /// Its API server answers with the token of the request, and refuses the token "revoked".
    async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        let answer = service_fn(async |request: Request<_>| {
            let token = request.headers().get(AUTHORIZATION).map_or("", |it| it.to_str().unwrap());
            let token = token.replace("Bearer ", "");
            Response::builder().status(if token == "revoked" { 401 } else { 200 }).body(token)
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
            }
        });
        let folder = tempfile::tempdir().unwrap();
        let plugin = json!({
            "command": "sh", "args": ["-c", r#"cd "$0"; echo >> runs; . ./script"#, folder.path()],
            "env": [{"name": "PASSWORD", "value": "hunter2"}], "interactiveMode": "Never",
        });
        // With a paused clock, timeouts would end at once.
        (config.root_cert, config.connect_timeout, config.read_timeout) = (Some(Vec::new()), None, None);
        config.auth_info = serde_json::from_value(json!({"exec": plugin})).unwrap();
        Self { folder, config }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn does(&self, script: &str) -> &Self {
        std::fs::write(self.file("script"), script).unwrap();
        self
    }

    fn gives(&self, status: Value) -> &Self {
        std::fs::write(self.file("answer"), json!({"status": status}).to_string()).unwrap();
        self.does("cat answer")
    }

    fn gives_token(&self, token: &str, life: SignedDuration) -> &Self {
        self.gives(json!({"token": token, "expirationTimestamp": (Timestamp::now() + life).to_string()}))
    }

    fn connect(&self) -> ApiServer {
        renewing(&self.config, None).unwrap()
    }

    fn runs(&self) -> usize {
        std::fs::read(self.file("runs")).map_or(0, |lines| lines.len())
    }
}

/// The token that a request carries after this time and the check that is then due, or the error.
async fn token_after(time: Duration, server: &ApiServer) -> String {
    tokio::time::advance(time).await;
    token(server).await;
    // A paused clock waits for blocking tasks.
    tokio::time::sleep(Duration::from_millis(1)).await;
    token(server).await
}

async fn token(server: &ApiServer) -> String {
    match server.send(Request::new(body::empty())).await {
        Ok(response) => String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_token_that_expires_soon_is_renewed() {
    for (life, expected, runs) in [(HOUR, "old", 1), (60 * SECOND, "new", 2)] {
        let plugin = Plugin::new().await;
        let server = plugin.gives_token("old", life).connect();
        plugin.gives_token("new", HOUR);
        assert_eq!(token_after(URGENT.initial, &server).await, "old");
        assert_eq!(token_after(CHECK_INTERVAL, &server).await, expected);
        assert_eq!(plugin.runs(), runs);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_token_is_renewed_but_not_for_each_request() {
    let plugin = Plugin::new().await;
    let server = plugin.gives(json!({"token": "revoked"})).connect();
    plugin.gives(json!({"token": "new"}));
    for (time, expected) in
        [(Duration::ZERO, "revoked"), (Duration::ZERO, "revoked"), (URGENT.initial, "new")]
    {
        assert_eq!(token_after(time, &server).await, expected);
    }
    assert_eq!(plugin.runs(), 2);
}

#[tokio::test(start_paused = true)]
async fn plugin_whose_tokens_are_refused_runs_less_and_less_often() {
    let plugin = Plugin::new().await;
    let server = plugin.gives(json!({"token": "revoked"})).connect();
    for _ in 0..60 {
        token_after(Duration::from_secs(1), &server).await;
    }
    assert!((5..=14).contains(&plugin.runs()), "{}", plugin.runs());
}

#[tokio::test(start_paused = true)]
async fn failure_counts_only_after_expiry_and_shows_no_secret() {
    let failure = r#"the credential plugin "sh" failed (exit status: 3)"#;
    for (life, expected) in [(60 * SECOND, "old"), (-SECOND, failure)] {
        let plugin = Plugin::new().await;
        let server = plugin.gives_token("old", life).connect();
        plugin.does("echo $PASSWORD; exit 3");
        assert_eq!(token_after(CHECK_INTERVAL, &server).await, expected);
        assert_eq!(renewing(&plugin.config, None).err().unwrap().to_string(), failure);
        plugin.gives_token("new", HOUR);
        assert_eq!(token_after(CHECK_INTERVAL, &server).await, "new");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_plugin_delays_no_request_while_the_token_is_valid() {
    let plugin = Plugin::new().await;
    let server = plugin.gives_token("old", 60 * SECOND).connect();
    plugin
        .gives_token("new", HOUR)
        .does("until [ -e go ] || [ ! -e script ]; do sleep 0.01; done; cat answer");
    tokio::time::advance(CHECK_INTERVAL).await;
    assert_eq!([token(&server).await, token(&server).await], ["old"; 2]);
    std::fs::write(plugin.file("go"), "").unwrap();
    assert_eq!(token_after(Duration::ZERO, &server).await, "new");
    assert_eq!(plugin.runs(), 2);
}

#[tokio::test]
async fn certificate_expires_at_the_earlier_of_its_two_times() {
    let (plugin, now) = (Plugin::new().await, Timestamp::now());
    let ca = Ca::generate("ca", now, 9 * HOUR.unsigned_abs()).unwrap();
    let issued = ca.issue_client::<&str>("me", &[], now, 2 * HOUR.unsigned_abs()).unwrap();
    let end = Certificate::from_pem(&issued.chain).unwrap().not_after;
    let [chain, key] = [&issued.chain, issued.key.expose()].map(String::from_utf8_lossy);
    for (named, expected) in [(None, end), (Some(end + HOUR), end), (Some(end - HOUR), end - HOUR)] {
        let named = named.map(|time: Timestamp| time.to_string());
        plugin.gives(
            json!({"clientCertificateData": chain, "clientKeyData": key, "expirationTimestamp": named}),
        );
        assert_eq!(Current::new(&plugin.config).unwrap().valid_until, Some(expected));
    }
}

#[tokio::test]
async fn own_certificate_makes_the_plugin_unused() {
    let mut user = Plugin::new().await.config.auth_info;
    user.client_certificate = Some("tls.crt".to_owned());
    assert!(plugin::is_used(&user));
    user.client_key = Some("tls.key".to_owned());
    assert!(!plugin::is_used(&user));
}

#[tokio::test]
async fn token_with_a_line_break_is_an_error() {
    let plugin = Plugin::new().await;
    assert!(matches!(renewing(&plugin.gives_token("a\n", HOUR).config, None), Err(Error::Token)));
}

#[tokio::test]
async fn token_for_ever_does_not_expire() {
    let plugin = Plugin::new().await;
    plugin.gives(json!({"token": "a", "expirationTimestamp": "9999-12-31T23:59:59Z"}));
    assert_eq!(Current::new(&plugin.config).unwrap().valid_until, None);
}

#[tokio::test]
async fn answer_without_credentials_is_an_error() {
    let plugin = Plugin::new().await;
    for status in [Value::Null, json!({"token": ""}), json!({"clientKeyData": "hunter2"})] {
        let error = renewing(&plugin.gives(status).config, None).err().unwrap().to_string();
        assert!(error.ends_with("gave neither a token nor a certificate with its key"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn token_file_makes_the_plugin_unused() {
    let mut plugin = Plugin::new().await;
    std::fs::write(plugin.file("token"), "of-file").unwrap();
    plugin.config.auth_info.token_file = plugin.file("token").to_str().map(str::to_owned);
    assert_eq!(token_after(CHECK_INTERVAL, &plugin.connect()).await, "of-file");
    assert_eq!(plugin.runs(), 0);
}

#[tokio::test]
async fn process_picks_up_a_rotated_inline_token() {
    let plugin = Plugin::new().await;
    let path = plugin.file("kubeconfig");
    let write = |token: &str| {
        let cluster =
            json!({"server": plugin.config.cluster_url.to_string(), "insecure-skip-tls-verify": true});
        let file = json!({
            "current-context": "own",
            "contexts": [{"name": "own", "context": {"cluster": "it", "user": "own"}}],
            "clusters": [{"name": "it", "cluster": cluster}],
            "users": [{"name": "own", "user": {"token": token}}],
        });
        std::fs::write(&path, file.to_string()).unwrap();
    };
    write("revoked");
    let access = Access { kubeconfig: Some(path.clone()), context: None };
    let config = super::super::process_config(&access).await.unwrap();
    let server = ApiServer::connect_process(&access, &config).unwrap();
    assert_eq!(token(&server).await, "revoked");

    write("new");
    // The clock runs during requests, because a paused one would end the kubeconfig's timeouts at once.
    tokio::time::pause();
    tokio::time::advance(URGENT.initial).await;
    tokio::time::resume();
    assert_eq!(token(&server).await, "new");
}

#[tokio::test(start_paused = true)]
async fn process_follows_its_own_context_on_its_own_server() {
    let plugin = Plugin::new().await;
    let (path, here) = (plugin.file("kubeconfig"), plugin.config.cluster_url.to_string());
    let write = |current: &str, server: &str, token: &str| {
        let user = |token: &str| {
            let answer = json!({"status": {"token": token, "expirationTimestamp": "2001-01-01T00:00:00Z"}});
            json!({"exec": {"command": "echo", "args": [answer.to_string()]}})
        };
        let context = |name| json!({"name": name, "context": {"cluster": "it", "user": name}});
        let file = json!({
            "current-context": current, "contexts": [context("own"), context("other")],
            "clusters": [{"name": "it", "cluster": {"server": server, "insecure-skip-tls-verify": true}}],
            "users": [{"name": "own", "user": user(token)}, {"name": "other", "user": user("of another user")}],
        });
        std::fs::write(&path, file.to_string()).unwrap();
    };
    write("own", &here, "first");
    let access = Access { kubeconfig: Some(path.clone()), context: None };
    let config = super::super::process_config(&access).await.unwrap();
    let current = Mutex::new(Arc::new(Current::new(&config).unwrap()));
    let renewal =
        Renewal { access: with_context(&access), current, last_check: Arc::new(LastCheck::new().into()) };
    let renewed = || {
        renewal.renew().unwrap();
        renewal.current().config.auth_info.exec.clone().unwrap().args.unwrap().concat()
    };
    write("other", &here, "second");
    assert!(renewed().contains("second"));
    write("own", "http://127.0.0.1:1", "third");
    assert!(renewed().contains("second"));
    std::fs::remove_file(&path).unwrap();
    assert!(renewed().contains("second"));
    let with_user = |user: Value| {
        write("own", &here, "fourth");
        let mut file: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        file["users"][0]["user"] = user;
        std::fs::write(&path, file.to_string()).unwrap();
    };
    with_user(json!({}));
    assert!(renewed().contains("second"));
    for expected in ["fifth", "sixth"] {
        with_user(json!({"token": expected}));
        renewal.renew().unwrap();
        assert_eq!(json!(renewal.current().config.auth_info)["token"], expected);
    }
}
