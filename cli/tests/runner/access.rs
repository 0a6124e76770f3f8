//! Accounts, sockets and the environment. Some of the rules hold only for a runner that is root.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use http::{Method, StatusCode};
use tiphys_runs::runner::{Caller, Entry};

use crate::{Machine, bytes, is_root, order, set_mode};

const NOBODY: u32 = 65534;

/// Returns the answer, or the error of curl.
async fn curl_as_nobody(arguments: &[&str]) -> String {
    let mut curl = tokio::process::Command::new("curl");
    let output = curl
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .uid(NOBODY)
        .gid(NOBODY)
        .arg("-sS")
        .args(arguments)
        .output();
    let output = output.await.unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

async fn refusal_to_start(machine: &Machine) -> String {
    let output = machine.command_line().output().await.unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test]
async fn second_runner_refuses_to_start() {
    let mut machine = Machine::running().await;
    assert!(refusal_to_start(&machine).await.contains("another runner uses it"));
    machine.options.push("--data=other".to_owned());
    assert!(refusal_to_start(&machine).await.contains("another runner listens"));
    machine.options.push("--listen=unix:log".to_owned());
    assert!(refusal_to_start(&machine).await.contains("not a socket"));
    assert_eq!(machine.get("/commands").await.status(), StatusCode::OK);
}

#[tokio::test]
async fn port_refuses_web_pages() {
    let mut machine = Machine::new();
    machine.options.push("--listen=127.0.0.1:0".to_owned());
    machine.restart().await;
    for (name, value, status) in [
        ("host", "localhost:8505", 200),
        ("host", "[::1]:8505", 200),
        ("host", "rebound.example:8505", 403),
        ("origin", "http://localhost", 403),
    ] {
        let mut request = machine.request(Method::GET, "/commands", String::new());
        request.headers_mut().insert(name, value.parse().unwrap());
        assert_eq!(machine.send(request).await.status().as_u16(), status, "{value}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn port_of_root_refuses_other_accounts() {
    let mut machine = Machine::new();
    machine.options.push("--listen=127.0.0.1:0".to_owned());
    machine.restart().await;
    let answer = curl_as_nobody(&[&format!("http://{}/commands", machine.address)]).await;
    assert!(answer.contains("answers only root"), "{answer}");
}

/// The user and the approver of a run.
async fn author(machine: &Machine, id: &str) -> (String, Option<String>) {
    let entry: Entry =
        serde_json::from_slice(&bytes(machine.get(&format!("/runs/{id}")).await).await).unwrap();
    (entry.by, entry.approved_by)
}

#[tokio::test]
async fn request_without_user_is_of_the_local_account() {
    let mut machine = Machine::running().await;
    assert_eq!(fs::metadata(machine.path("socket")).unwrap().mode() & 0o777, 0o600);
    let plain = machine.script("plain", "true", "");
    machine.caller = Caller { approver: Some("bob".to_owned()), ..Caller::default() };
    machine.run("own", &plain).await;
    assert!(matches!(author(&machine, "own").await, (by, None) if by.starts_with("local:")));
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_trusted_accounts_name_a_user() {
    let mut machine = Machine::new();
    let plain = machine.script("plain", "true", "");
    for (option, by, approver) in
        [("socket-group", "local:nobody", None), ("agent-user", "carol", Some("bob"))]
    {
        machine.options = vec![format!("--{option}={NOBODY}")];
        machine.restart().await;
        let start = serde_json::json!({"order": plain, "folder": machine.check(&plain).await.folder, "intent": "start"});
        let (socket, url) =
            (machine.path("socket").display().to_string(), format!("http://runner/runs/{option}"));
        let headers = ["-Htiphys-user: carol", "-Htiphys-approver: bob"];
        curl_as_nobody(
            &[&["--unix-socket", &socket, "-XPUT", "-d", &start.to_string(), &url], &headers[..]].concat(),
        )
        .await;
        assert_eq!(author(&machine, option).await, (by.to_owned(), approver.map(str::to_owned)));
    }
}

#[tokio::test]
async fn command_has_a_clean_environment() {
    let machine = Machine::running().await;
    machine.write("secrets", "# Comment\nexport A=\"from file\"\r\nB=overridden\n");
    let secrets = machine.path("commands/secrets");
    let script = "echo \"$A,$B,$OF_THE_RUNNER,$TIPHYS_RUN_ID,$TIPHYS_RUN_BY\"";
    let more = format!("env: {{B: 1.10}}\nenvFile: {}", secrets.display());
    machine.run("a", &machine.script("show", script, &more)).await;
    assert_eq!(machine.stdout("a").await, "from file,1.10,,a,alice\n");
    machine.run("b", &machine.script("show", script, "passEnv: [OF_THE_RUNNER]")).await;
    assert_eq!(machine.stdout("b").await, ",,hidden,b,alice\n");
}

#[tokio::test]
async fn only_a_root_runner_changes_the_account() {
    let mut machine = Machine::new();
    // As an emptyDir.
    fs::create_dir(machine.path("data")).unwrap();
    set_mode(&machine.path("data"), 0o777);
    machine.restart().await;
    let as_root = machine.run("root", &machine.script("root", "id -u", "user: root")).await;
    if !is_root() {
        return assert!(as_root.message.contains("only root can change"), "{as_root:?}");
    }
    assert_eq!(machine.stdout("root").await, "0\n");
    let script = "id -u; id -G; for path in data data/runs socket; do [ ! -w ../$path ] || echo $path; done";
    machine.run("a", &machine.script("default", script, "")).await;
    assert_eq!(machine.stdout("a").await, format!("{NOBODY}\n{NOBODY}\n"));
}

#[tokio::test]
async fn root_refuses_files_that_others_can_write() {
    let machine = Machine::running().await;
    machine.script("plain", "true", "");
    for (path, open, closed) in
        [("commands/plain.yaml", 0o664, 0o644), ("commands", 0o1777, 0o755), ("", 0o757, 0o755)]
    {
        set_mode(&machine.path(path), open);
        assert_eq!(machine.check(&order("plain")).await.obstacle.is_some(), is_root(), "{path}");
        set_mode(&machine.path(path), closed);
        assert_eq!(machine.check(&order("plain")).await.obstacle, None);
    }
}
