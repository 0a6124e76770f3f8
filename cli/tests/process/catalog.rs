//! The options of `catalog serve` that the library does not have: its file, and TLS.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use serde_json::Value;
use tiphys_core::process::clock;

use crate::serve::{Cluster, DAY, Process, stage};

/// Returns the ports of HTTP and DNS when it holds the Lease.
pub(crate) async fn serve(cluster: &Cluster, options: &[&str]) -> (Process, [u16; 2]) {
    cluster.create_namespace("tiphys-catalog").await;
    let fixed = [
        "catalog",
        "serve",
        "--datacenter=edge-1",
        "--http-address=127.0.0.1:0",
        "--dns-address=127.0.0.1:0",
    ];
    let mut process = Process::start(&[&fixed[..], &["--kubeconfig", &cluster.kubeconfig], options].concat());
    let line: Value = serde_json::from_str(&process.wait_for("the catalog listens")).unwrap();
    process.wait_for("runs the checks");
    (process, ["http", "dns"].map(|name| line[name].as_str().unwrap().parse::<SocketAddr>().unwrap().port()))
}

pub(crate) fn put(port: u16, path: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    let head = format!("Host: localhost\r\nConnection: close\r\nContent-Length: {}", body.len());
    write!(stream, "PUT {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    (answer.split(' ').nth(1).unwrap().parse().unwrap(), answer.split_once("\r\n\r\n").unwrap().1.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_takes_a_new_token_and_keeps_all_after_a_mistake() {
    let stage = stage().await;
    let [config, token] = ["agent-config.yaml", "token"].map(|name| stage.folder.join(name));
    let write = |limit: &str, secret: &str| {
        let text = format!(
            "agent:\n  token-file: {}\n  cache: {{kv_ttl: 300s}}\n  resources: {{{limit}}}\n",
            token.display()
        );
        std::fs::write(&config, text).unwrap();
        std::fs::write(&token, secret).unwrap();
    };
    write("memory_limit: 128Mi", "first");
    let (_catalog, [port, _]) = serve(&stage.edge, &["--config", config.to_str().unwrap()]).await;
    for (limit, mistake) in [("memory_limit: 1Gi", "needs a restart"), ("memory_limt: 128Mi", "memory_limt")]
    {
        write(limit, "second");
        let (status, text) = put(port, "/agent/reload?token=first", "");
        assert!(status != 200 && text.contains(mistake), "{status} {text}");
    }
    write("memory_limit: 128Mi", "second");
    assert_eq!(put(port, "/agent/reload?token=first", "").0, 200);
    assert_eq!(["first", "second"].map(|it| put(port, &format!("/v1/kv/a?token={it}"), "1").0), [403, 200]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn api_speaks_only_tls_with_a_certificate() {
    let stage = stage().await;
    let pair = stage.ca.issue_server(&["localhost"], clock::now(), DAY).unwrap();
    let [ca, certificate, key] =
        ["ca", "certificate", "key"].map(|name| stage.folder.join(name).display().to_string());
    for (path, content) in
        [(&ca, stage.ca.certificate_pem().as_bytes()), (&certificate, &pair.chain), (&key, pair.key.expose())]
    {
        std::fs::write(path, content).unwrap();
    }
    let (_catalog, [port, _]) = serve(&stage.edge, &["--tls-cert", &certificate, "--tls-key", &key]).await;
    let answers = ["https", "http"].map(|scheme| {
        let url = format!("{scheme}://localhost:{port}/v1/catalog/datacenters");
        let curl =
            std::process::Command::new("curl").args(["--noproxy", "*", "--cacert", &ca, &url]).output();
        String::from_utf8(curl.unwrap().stdout).unwrap()
    });
    assert_eq!(answers, [r#"["edge-1"]"#, ""]);
}
