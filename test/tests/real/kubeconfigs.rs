//! kubectl and Tiphys read the same kubeconfigs: both must reach the API server, or both must fail.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tiphys_apiserver::{ApiServer, Options};
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::{Alpn, Policy, ServerTls};
use tiphys_kube::client::{self, Access};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

const DAY: Duration = Duration::from_secs(86_400);

/// Name, changes to the cluster entry, changes to the user entry, extra files, and whether the connection works.
type Case = (&'static str, Value, Value, Vec<(&'static str, String)>, bool);

async fn kubectl(file: &Path) -> bool {
    let mut command = Command::new("kubectl");
    command.arg("--kubeconfig").arg(file).args([
        "--request-timeout=10s",
        "get",
        "--raw",
        "/api/v1/namespaces",
    ]);
    command.env_remove("KUBECONFIG").env("HOME", file.parent().unwrap()).kill_on_drop(true);
    command.output().await.expect("kubectl is on the path").status.success()
}

async fn tiphys(file: &Path) -> Result<String, String> {
    let access = Access { kubeconfig: Some(file.to_owned()), context: None };
    let client = client::connect(&access).await.map_err(|error| error.to_string())?;
    let request = http::Request::get("/api/v1/namespaces").body(Vec::new()).unwrap();
    client.request_text(request).await.map_err(|error| client::api_message(&error))
}

#[tokio::test(flavor = "multi_thread")]
async fn tiphys_accepts_same_kubeconfigs_as_kubectl() {
    let (ca, other) =
        (Ca::generate("one", clock::now(), DAY).unwrap(), Ca::generate("two", clock::now(), DAY).unwrap());
    let served = ca.issue_server(&["localhost", "api.example.com"], clock::now(), DAY).unwrap();
    let tls = ServerTls::new(&served, Policy { alpn: Alpn::H2OrHttp1, ..Policy::default() }).unwrap();
    let tokens = [("secret".to_owned(), "me".to_owned())].into();
    let server = ApiServer::new(Options { tokens, ..Options::default() });
    let bound = server.bind("127.0.0.1:0".parse().unwrap(), Some(tls.current())).await.unwrap();
    let port = bound.local_addr().port();
    let stop = CancellationToken::new();
    let _guard = stop.clone().drop_guard();
    tokio::spawn(bound.run(stop));

    let url = format!("https://localhost:{port}");
    let leaf = String::from_utf8(served.chain.clone()).unwrap();
    let root = ca.certificate_pem().to_owned();
    let with_ca = |file: &str| json!({"server": url, "certificate-authority": file});
    let me = || json!({"token": "secret"});
    let cases: Vec<Case> = vec![
        ("a file beside", with_ca("ca.crt"), me(), vec![("ca.crt", root.clone())], true),
        ("line ends of Windows", with_ca("ca.crt"), me(), vec![("ca.crt", root.replace('\n', "\r\n"))], true),
        ("the server's own certificate", with_ca("ca.crt"), me(), vec![("ca.crt", leaf.clone())], true),
        (
            "a bundle",
            with_ca("ca.crt"),
            me(),
            vec![("ca.crt", format!("{}{root}", other.certificate_pem()))],
            true,
        ),
        ("another CA", with_ca("ca.crt"), me(), vec![("ca.crt", other.certificate_pem().to_owned())], false),
        ("no such file", with_ca("missing.crt"), me(), vec![], false),
        ("no CA", json!({"server": url}), me(), vec![], false),
        ("no check", json!({"server": url, "insecure-skip-tls-verify": true}), me(), vec![], true),
        (
            "another name",
            json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.crt",
                   "tls-server-name": "api.example.com"}),
            me(),
            vec![("ca.crt", root.clone())],
            true,
        ),
        (
            "a name that the certificate lacks",
            json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.crt"}),
            me(),
            vec![("ca.crt", root.clone())],
            false,
        ),
        (
            "a slash at the end",
            json!({"server": format!("{url}/"), "certificate-authority": "ca.crt"}),
            me(),
            vec![("ca.crt", root.clone())],
            true,
        ),
        (
            "a token in a file with a line break",
            with_ca("ca.crt"),
            json!({"tokenFile": "token"}),
            vec![("ca.crt", root.clone()), ("token", "secret\n".to_owned())],
            true,
        ),
        (
            "an old token beside a token file",
            with_ca("ca.crt"),
            json!({"tokenFile": "token", "token": "old"}),
            vec![("ca.crt", root.clone()), ("token", "secret".to_owned())],
            true,
        ),
        ("a wrong token", with_ca("ca.crt"), json!({"token": "x"}), vec![("ca.crt", root.clone())], false),
        ("no user", with_ca("ca.crt"), json!({}), vec![("ca.crt", root.clone())], false),
        (
            "a proxy that is not there",
            json!({"server": url, "certificate-authority": "ca.crt", "proxy-url": "http://127.0.0.1:1"}),
            me(),
            vec![("ca.crt", root.clone())],
            false,
        ),
    ];
    for (what, cluster, user, files, works) in cases {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        let file = folder.path().join("config");
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": cluster}], "users": [{"name": "it", "user": user}],
        });
        std::fs::write(&file, config.to_string()).unwrap();
        assert_eq!(kubectl(&file).await, works, "kubectl, {what}");
        let answer = tiphys(&file).await;
        assert_eq!(answer.is_ok(), works, "tiphys, {what}: {answer:?}");
    }
}
