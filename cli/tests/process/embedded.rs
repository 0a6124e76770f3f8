//! The embedded control plane, including its recovery after `kill -9`.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ListParams, ObjectMeta, Patch, PatchParams,
    PostParams, WatchEvent, WatchParams,
};
use kube::{Api, Client};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::security::pki::{Ca, Certificate};
use tiphys_kube::client::{self, Access};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;

use crate::serve::{Cluster, DAY, Process, UNWATCHED, cluster};
use crate::wait::{DEADLINE, until};
use crate::{free_port, tiphys};

/// Starts the principal on a folder.
pub(crate) fn principal(folder: &Path) -> Process {
    Process::start(&[&options(folder)[..], &UNWATCHED].concat())
}

fn options(folder: &Path) -> [&str; 6] {
    [
        "principal",
        "--embedded",
        folder.to_str().unwrap(),
        "--embedded-listen-port=0",
        "--listen-port=0",
        "--resource-proxy-listen-port=0",
    ]
}

pub(crate) async fn connect(folder: &Path) -> Client {
    let access = Access { kubeconfig: Some(folder.join("kubeconfig")), context: None };
    client::connect(&access).await.unwrap()
}

pub(crate) fn argo(client: &Client, namespace: &str, kind: &str) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("argoproj.io", "v1alpha1", kind));
    Api::namespaced_with(client.clone(), namespace, &resource)
}

pub(crate) fn application(name: &str) -> DynamicObject {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("argoproj.io", "v1alpha1", "Application"));
    DynamicObject::new(name, &resource).data(json!({
        "spec": {
            "project": "default",
            "source": { "repoURL": "https://example.com/repository", "path": "." },
            "destination": { "name": "edge-1", "namespace": "app" },
        },
    }))
}

fn named(name: &str) -> ObjectMeta {
    ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() }
}

pub(crate) async fn create_namespace(client: &Client, name: &str) {
    let namespace = Namespace { metadata: named(name), ..Namespace::default() };
    Api::all(client.clone()).create(&PostParams::default(), &namespace).await.unwrap();
}

/// Creates the agent's Secrets on its cluster, signed by the control plane's CA.
async fn admit(control: &Client, edge: &Cluster) {
    let secrets: Api<Secret> = Api::namespaced(control.clone(), "argocd");
    let secret = secrets.get("argocd-agent-ca").await.unwrap().data.unwrap();
    let ca = Ca::from_pem(&secret["tls.crt"].0, &secret["tls.key"].0).unwrap();
    // Like `tiphys pki`: after a lost CA, `ca.crt` has two.
    let believed =
        secret.get("ca.crt").filter(|bundle| !bundle.0.is_empty()).unwrap_or_else(|| &secret["tls.crt"]);
    edge.create_secret("argocd-agent-ca", &[("ca.crt", &believed.0)]).await;
    let certificate = ca.issue_client::<&str>("edge-1", &[], clock::now(), DAY).unwrap();
    edge.create_pair("argocd-agent-client-tls", &certificate).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_plane_starts_and_restarts_from_folder() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("deep/control-plane");
    let mut process = principal(&folder);
    process.wait_for("control plane is served");
    let port = port(&mut process);

    let control = connect(&folder).await;
    let edge = cluster(temporary.path(), "edge").await;
    admit(&control, &edge).await;
    let agent = edge.agent(&port, &[]);
    process.wait_for("agent connected");
    create_namespace(&control, "edge-1").await;
    argo(&control, "edge-1", "Application")
        .create(&PostParams::default(), &application("guestbook"))
        .await
        .unwrap();
    let arrived = edge.objects("argocd", "Application");
    let begin = Instant::now();
    while arrived.get_opt("guestbook").await.unwrap().is_none() {
        assert!(begin.elapsed() < DEADLINE, "it did not arrive:\n{}", agent.said.join("\n"));
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }

    // A second process is refused, and only the owner can read the files.
    let second = tiphys().args(options(&folder)).args(UNWATCHED).output().unwrap();
    let said = String::from_utf8(second.stderr).unwrap();
    assert_eq!(second.status.code(), Some(1), "{said}");
    assert!(said.contains("is in use by another process") && said.contains("remedy:"), "{said}");
    let files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap()).collect();
    assert_eq!(files.len(), 4, "{files:?}");
    for file in files {
        let mode = std::os::unix::fs::PermissionsExt::mode(&file.metadata().unwrap().permissions());
        assert_eq!(mode & 0o077, 0, "{file:?}");
    }
    let access = Access { kubeconfig: Some(folder.join("kubeconfig")), context: None };
    let mut anonymous = client::process_config(&access).await.unwrap();
    anonymous.auth_info.token = None;
    let refused = client::client(&anonymous).unwrap();
    let refused = Api::<Secret>::all(refused).list(&ListParams::default()).await.unwrap_err();
    assert!(matches!(&refused, kube::Error::Api(status) if status.code == 401), "{refused}");

    let secrets: Api<Secret> = Api::namespaced(control.clone(), "argocd");
    let before = secrets.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(before.len(), 4, "CA, two certificates and a key");
    let token = std::fs::read_to_string(folder.join("kubeconfig")).unwrap();
    agent.signal("-TERM");
    process.signal("-TERM");
    assert_eq!(process.exit_code(), Some(0));

    let mut process = principal(&folder);
    process.wait_for("control plane is served");
    let again: Api<Secret> = Api::namespaced(connect(&folder).await, "argocd");
    assert_eq!(again.list(&ListParams::default()).await.unwrap().items, before);
    let line = |text: &str| text.lines().find(|line| line.contains("token:")).map(str::to_owned);
    let kept = std::fs::read_to_string(folder.join("kubeconfig")).unwrap();
    assert!(line(&token).is_some());
    assert_eq!(line(&token), line(&kept), "whoever has the kubeconfig goes on");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn operator_commands_find_embedded_principal() {
    let folder = tempfile::tempdir().unwrap();
    let [metrics, agents, proxy] = [(); 3].map(|()| free_port().to_string());
    let mut process = Process::start(&[
        "principal",
        "--embedded",
        folder.path().to_str().unwrap(),
        "--embedded-listen-port=0",
        "--embedded-names=principal.example.com",
        "--healthz-port=0",
        "--metrics-port",
        &metrics,
        "--listen-port",
        &agents,
        "--resource-proxy-listen-port",
        &proxy,
    ]);
    port(&mut process);
    let kubeconfig = folder.path().join("kubeconfig").display().to_string();
    let does = |line: &str| {
        let run =
            crate::run(&[&line.split(' ').collect::<Vec<_>>()[..], &["--kubeconfig", &kubeconfig]].concat());
        assert_eq!(run.code, Some(0), "{line}: {}", run.stderr);
        run.stdout
    };
    assert!(does("status").contains("0 of 0 agents connected"));
    assert!(does("config show principal").contains(&format!("metrics-port                {metrics}")));
    assert!(does("explain edge-1 project default").contains("AppProject argocd/default"));
    // The shell drops the option for the log, which is for principals and agents.
    let line =
        ["-c", r#"exec "$0" status --watch --kubeconfig "$1""#, env!("CARGO_BIN_EXE_tiphys"), &kubeconfig];
    let mut watch = Process::spawn(Command::new("sh"), &line);
    watch.wait_for("0 of 0 agents connected");
    does("agent create edge-1");
    assert!(watch.wait_for("edge-1").contains("disconnected"));
    watch.signal("-INT");
    assert_eq!(watch.exit_code(), Some(0));
    let entry: Value = serde_json::from_str(&does("agent inspect edge-1 -o json")).unwrap();
    assert_eq!(entry["server"], format!("https://127.0.0.1:{proxy}?agentName=edge-1"));
    let token: Value = serde_json::from_str(&does("agent token create edge-1 --json")).unwrap();
    let join = format!("tiphys join --server principal.example.com:{agents} --token ");
    assert!(token["join"].as_str().unwrap().starts_with(&join), "{token}");
    does("fleet pause --name nights");
    let refused = crate::run(&["agent", "delete", "edge-1", "--yes", "--kubeconfig", &kubeconfig]);
    assert!(refused.stderr.contains("would stay on the cluster"), "{}", refused.stderr);
    let before = does("pki inspect -o json").matches("principal.example.com").count();
    does("pki issue principal --upsert --dns new.example.com");
    process.wait_for("certificate is renewed");
    let renewed = loop {
        let certificates = does("pki inspect -o json");
        if certificates.matches("principal.example.com").count() >= before {
            break certificates;
        }
    };
    assert!(renewed.contains("new.example.com"), "{renewed}");
    // A cluster that joins is registered with the same address. The namespace default stands for it.
    let token = does("agent token create edge-2");
    does(&format!("join --server localhost:{agents} -n default --token {}", token.trim()));
    assert!(does("agent inspect edge-2").contains(&format!("https://127.0.0.1:{proxy}?agentName=edge-2")));
}

/// Waits until agents are served, and returns the port.
pub(crate) fn port(principal: &mut Process) -> String {
    port_in(&principal.wait_for("principal listens"))
}

fn port_in(line: &str) -> String {
    let line: Value = serde_json::from_str(line).unwrap();
    line["address"].as_str().unwrap().rsplit(':').next().unwrap().to_owned()
}

/// Waits for a line with each text. Lines of stdout and stderr may arrive in any order.
fn lines<const N: usize>(process: &mut Process, texts: [&str; N]) -> [String; N] {
    let before = process.said.len();
    process.wait_for_each(&texts);
    texts.map(|text| process.said[before..].iter().find(|line| line.contains(text)).unwrap().clone())
}

/// Creates a control plane, changes its Secrets, and stops it.
async fn prepared(folder: &Path, change: impl AsyncFnOnce(Api<Secret>)) {
    let mut process = principal(folder);
    port(&mut process);
    change(Api::namespaced(connect(folder).await, "argocd")).await;
    process.signal("-TERM");
    assert_eq!(process.exit_code(), Some(0));
}

async fn set(secrets: &Api<Secret>, name: &str, key: &str, value: Option<&[u8]>) {
    let value = value.map(|bytes| ByteString(bytes.to_vec()));
    let patch = Patch::Merge(json!({ "data": { key: value } }));
    secrets.patch(name, &PatchParams::default(), &patch).await.unwrap();
}

async fn readyz(port: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(format!("127.0.0.1:{port}")).await.unwrap();
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn bad_secrets_block_agents_but_not_api_server() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let mut key = None;
    prepared(folder, async |secrets| {
        key = secrets.get("argocd-agent-jwt").await.unwrap().data.unwrap().remove("jwt.key");
        set(&secrets, "argocd-agent-ca", "ca.crt", Some(b"no PEM")).await;
        set(&secrets, "argocd-agent-principal-tls", "tls.crt", Some(b"no PEM")).await;
        set(&secrets, "argocd-agent-jwt", "jwt.key", Some(b"")).await;
    })
    .await;

    let health = free_port().to_string();
    let ports = ["--metrics-port=0", "--healthz-port", &health];
    let mut process = Process::start(&[&options(folder)[..], &ports].concat());
    let reports = [
        "Secret argocd/argocd-agent-ca",
        "Secret argocd/argocd-agent-principal-tls",
        "Secret argocd/argocd-agent-jwt",
    ];
    let [ca, pair, key_report] = reports;
    lines(&mut process, [ca, pair, key_report, "control plane is served", "as soon as this is fixed"]);
    let page = readyz(&health).await;
    assert!(page.starts_with("HTTP/1.1 503") && reports.iter().all(|report| page.contains(report)), "{page}");

    // Each problem alone keeps agents waiting. They are served once the last one is fixed.
    let secrets: Api<Secret> = Api::namespaced(connect(folder).await, "argocd");
    set(&secrets, "argocd-agent-ca", "ca.crt", None).await;
    process.wait_for("as soon as this is fixed");
    let page = readyz(&health).await;
    assert!(!page.contains(ca) && page.contains(pair) && page.contains(key_report), "{page}");
    set(&secrets, "argocd-agent-jwt", "jwt.key", Some(&key.unwrap().0)).await;
    let left = process.wait_for("error: agents are not served yet");
    assert!(left.contains(pair), "{left}");
    let remedy = process.wait_for("remedy: ");
    assert!(remedy.contains("delete secret argocd-agent-principal-tls (it is created again)"), "{remedy}");
    secrets.delete("argocd-agent-principal-tls", &DeleteParams::default()).await.unwrap();
    let port = port(&mut process);
    process.wait_for("accepting agents");
    let page = readyz(&health).await;
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");

    let temporary = tempfile::tempdir().unwrap();
    let edge = cluster(temporary.path(), "edge").await;
    admit(&connect(folder).await, &edge).await;
    let _agent = edge.agent(&port, &[]);
    process.wait_for("agent connected");
}

async fn set_pair(secrets: &Api<Secret>, name: &str, certificate: &[u8], key: &[u8]) {
    let data =
        json!({"data": {"tls.crt": ByteString(certificate.to_vec()), "tls.key": ByteString(key.to_vec())}});
    secrets.patch(name, &PatchParams::default(), &Patch::Merge(data)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn certificates_of_wrong_clock_are_renewed_while_it_runs() {
    const PAIR: &str = "argocd-agent-principal-tls";
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("control-plane");
    let health = free_port().to_string();
    let mut process =
        Process::start(&[&options(&folder)[..], &["--metrics-port=0", "--healthz-port", &health]].concat());
    let port = port(&mut process);
    let control = connect(&folder).await;
    let secrets: Api<Secret> = Api::namespaced(control.clone(), "argocd");
    let is_valid = async |name: &str| {
        let data = secrets.get(name).await.unwrap().data.unwrap();
        Certificate::from_pem(&data["tls.crt"].0).unwrap().is_valid_at(clock::now())
    };
    for (number, wrong) in [clock::now() + 3 * DAY, clock::now() - 4000 * DAY].into_iter().enumerate() {
        let ca = Ca::generate("argocd-agent-ca", wrong, 3650 * DAY).unwrap();
        set_pair(&secrets, "argocd-agent-ca", ca.certificate_pem().as_bytes(), ca.key_pem().expose()).await;
        let own = ca.issue_server(&["localhost", "127.0.0.1"], wrong, 365 * DAY).unwrap();
        set_pair(&secrets, PAIR, &own.chain, own.key.expose()).await;
        until("valid certificates", async || is_valid("argocd-agent-ca").await && is_valid(PAIR).await).await;
        // The agent has the CA's certificate from before.
        let edge = cluster(temporary.path(), &format!("edge-{number}")).await;
        edge.create_secret("argocd-agent-ca", &[("ca.crt", ca.certificate_pem().as_bytes())]).await;
        let client = ca.issue_client::<&str>(&format!("edge-{number}"), &[], clock::now(), DAY).unwrap();
        edge.create_pair("argocd-agent-client-tls", &client).await;
        edge.agent(&port, &[]).wait_for("\"connected to the principal");
    }

    let other = Ca::generate("other", clock::now(), DAY).unwrap();
    let expired = other.issue_server(&["localhost"], clock::now() - 2 * DAY, DAY).unwrap();
    set_pair(&secrets, PAIR, &expired.chain, expired.key.expose()).await;
    until("the problem at /readyz", async || {
        readyz(&health).await.contains(&format!("argocd/{PAIR} is valid from"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_ca_crt_falls_back_to_tls_crt() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("control-plane");
    prepared(&folder, async |secrets| set(&secrets, "argocd-agent-ca", "ca.crt", Some(b"")).await).await;
    let mut process = principal(&folder);
    let port = port(&mut process);
    let control = connect(&folder).await;
    let edge = cluster(temporary.path(), "edge").await;
    admit(&control, &edge).await;
    let trusted: Api<Secret> = Api::namespaced(edge.client.clone(), "argocd");
    let ca = trusted.get("argocd-agent-ca").await.unwrap().data.unwrap().remove("ca.crt").unwrap();
    set(&trusted, "argocd-agent-ca", "tls.crt", Some(&ca.0)).await;
    set(&trusted, "argocd-agent-ca", "ca.crt", Some(b"\n")).await;
    let mut agent = edge.agent(&port, &[]);
    agent.wait_for("connected to the principal");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_of_deleted_ca_still_connect() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("control-plane");
    let old = cluster(temporary.path(), "old").await;
    prepared(&folder, async |secrets| {
        admit(&connect(&folder).await, &old).await;
        secrets.delete("argocd-agent-ca", &DeleteParams::default()).await.unwrap();
    })
    .await;
    let mut process = principal(&folder);
    let [_, listens] = lines(&mut process, ["the Secret with the CA was missing", "principal listens"]);
    let port = port_in(&listens);
    let new = cluster(temporary.path(), "new").await;
    admit(&connect(&folder).await, &new).await;
    for edge in [&old, &new] {
        let mut agent = edge.agent(&port, &[]);
        agent.wait_for("connected to the principal");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_ca_certificate_is_not_replaced() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("control-plane");
    let edge = cluster(temporary.path(), "edge").await;
    prepared(&folder, async |secrets| {
        admit(&connect(&folder).await, &edge).await;
        for name in ["argocd-agent-principal-tls", "argocd-agent-resource-proxy-tls"] {
            set(&secrets, name, "ca.crt", None).await;
        }
        secrets.delete("argocd-agent-ca", &DeleteParams::default()).await.unwrap();
    })
    .await;
    let mut process = principal(&folder);
    let line = process.wait_for("error: agents are not served yet");
    assert!(line.contains("Secret argocd/argocd-agent-ca with the CA is missing"), "{line}");
    let remedy = process.wait_for("remedy: ");
    assert!(remedy.contains("restore the CA's certificate as ca.crt"), "{remedy}");
    let secrets: Api<Secret> = Api::namespaced(connect(&folder).await, "argocd");
    assert!(secrets.get_opt("argocd-agent-ca").await.unwrap().is_none());

    // Follow the remedy: the agent's cluster has a copy.
    let kept: Api<Secret> = Api::namespaced(edge.client.clone(), "argocd");
    let data = kept.get("argocd-agent-ca").await.unwrap().data;
    let secret = Secret { metadata: named("argocd-agent-ca"), data, ..Secret::default() };
    secrets.create(&PostParams::default(), &secret).await.unwrap();
    let port = port(&mut process);
    let mut agent = edge.agent(&port, &[]);
    agent.wait_for("connected to the principal");
}

/// The program without root's capability to ignore file permissions.
fn unprivileged() -> Command {
    if !rustix::process::geteuid().is_root() {
        return tiphys();
    }
    let mut command = Command::new("setpriv");
    command.env_clear().env("HOME", "/nonexistent").env("NO_COLOR", "1").env("PATH", "/usr/bin:/bin");
    command.args(["--inh-caps=-all", "--bounding-set=-all", env!("CARGO_BIN_EXE_tiphys")]);
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwritable_kubeconfig_is_warning_until_written() {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    prepared(folder, async |_| {}).await;
    let permit = |mode| {
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(folder, permissions).unwrap();
    };
    permit(0o500);
    let mut process = Process::spawn(unprivileged(), &[&options(folder)[..], &UNWATCHED].concat());
    let texts = ["the kubeconfig may be out of date", "control plane is served", "accepting agents"];
    let [warning, served, _] = lines(&mut process, texts);
    let server = format!("https://127.0.0.1:{}", port_in(&served));
    assert!(warning.contains(&format!("--server {server}")), "{warning}");

    // Connect as the warning suggests.
    let access = Access { kubeconfig: Some(folder.join("kubeconfig")), context: None };
    let mut config = client::process_config(&access).await.unwrap();
    assert_ne!(config.cluster_url.to_string().trim_end_matches('/'), server);
    config.cluster_url = server.parse().unwrap();
    let secrets: Api<Secret> = Api::namespaced(client::client(&config).unwrap(), "argocd");
    secrets.get("argocd-agent-ca").await.unwrap();

    permit(0o700);
    process.wait_for("the kubeconfig is written");
    let secrets: Api<Secret> = Api::namespaced(connect(folder).await, "argocd");
    secrets.get("argocd-agent-ca").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kubectl"]
async fn kubectl_lists_applications_by_the_kubeconfig() {
    let folder = tempfile::tempdir().unwrap();
    let mut process = Process::start(&[&options(folder.path())[..], &UNWATCHED].concat());
    process.wait_for("accepting agents");
    let kubectl = |line: &str, input: &str| {
        let script =
            format!("kubectl --cache-dir cache --kubeconfig kubeconfig {line} <<'END'\n{input}\nEND");
        let output = Command::new("sh").args(["-c", &script]).current_dir(folder.path()).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let application = "{apiVersion: argoproj.io/v1alpha1, kind: Application, metadata: {name: guestbook}, \
                       spec: {project: default, destination: {}}}";
    kubectl("create --filename -", &format!("---\n{application}"));
    let listed = kubectl("get applications --all-namespaces --output name", "");
    assert_eq!(listed, "application.argoproj.io/guestbook\n");
}

#[test]
fn second_control_plane_and_foreign_file_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().to_str().unwrap();
    let said = crate::run(&["principal", "--embedded", path, "--kubeconfig", "k", "--kubecontext", "c"]);
    assert_eq!(said.code, Some(2), "{}", said.stderr);
    for option in ["--kubeconfig", "--kubecontext"] {
        assert!(
            said.stderr.contains(&format!("--embedded is set together with {option}")),
            "{}",
            said.stderr
        );
    }
    std::fs::write(folder.path().join("control-plane.redb"), "mine").unwrap();
    let said = crate::run(&[&options(folder.path())[..], &UNWATCHED].concat());
    assert_eq!(said.code, Some(1), "{}", said.stderr);
    assert!(said.stderr.contains("was not written by tiphys"), "{}", said.stderr);
    assert_eq!(std::fs::read(folder.path().join("control-plane.redb")).unwrap(), b"mine");
    let said = crate::run(&["export", "--embedded", "/nonexistent"]);
    assert_eq!(said.code, Some(1), "{}", said.stderr);
    assert!(said.stderr.contains("there is no control plane in /nonexistent"), "{}", said.stderr);
}

/// Number, resource version and UID of an object; `None` if it does not exist.
type State = Option<(u64, u64, String)>;

/// A writer's knowledge about an object.
#[derive(Debug, Clone, Default)]
struct Known {
    acknowledged: State,
    /// The last write without a response. It may have been applied.
    unanswered: Option<Attempt>,
    /// The highest number that was ever sent.
    number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Attempt {
    Put(u64),
    Delete,
}

/// A ConfigMap whose two fields and text length all encode `number`, to detect partial writes.
fn content(name: &str, number: u64) -> ConfigMap {
    let text = "x".repeat((number * 37 % 3000) as usize);
    let data = [("a", number.to_string()), ("b", number.to_string()), ("text", text)];
    ConfigMap {
        metadata: named(name),
        data: Some(data.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
        ..ConfigMap::default()
    }
}

fn state(map: &ConfigMap) -> (u64, u64, String) {
    let data = map.data.as_ref().unwrap();
    let number: u64 = data["a"].parse().unwrap();
    let name = map.metadata.name.as_deref().unwrap();
    assert_eq!(Some(data), content(name, number).data.as_ref(), "{name} is torn");
    let version = map.metadata.resource_version.as_deref().unwrap().parse().unwrap();
    (number, version, map.metadata.uid.clone().unwrap())
}

/// Writes to its own objects until the server is gone.
async fn write(
    maps: Api<ConfigMap>,
    mut known: BTreeMap<String, Known>,
    acknowledged: Arc<AtomicUsize>,
    heard: Arc<Notify>,
) -> BTreeMap<String, Known> {
    let names: Vec<String> = known.keys().cloned().collect();
    loop {
        let name = fastrand::choice(&names).unwrap();
        let Some(object) = known.get_mut(name) else { unreachable!("names are those of the map") };
        let attempt = match object.acknowledged {
            Some(_) if fastrand::u8(..) < 50 => Attempt::Delete,
            _ => Attempt::Put(object.number + 1),
        };
        object.unanswered = Some(attempt);
        let result = match attempt {
            Attempt::Delete => maps.delete(name, &DeleteParams::default()).await.map(|_| None),
            Attempt::Put(number) => {
                object.number = number;
                let map = content(name, number);
                let written = match object.acknowledged {
                    None => maps.create(&PostParams::default(), &map).await,
                    Some(_) => maps.patch(name, &PatchParams::default(), &Patch::Merge(&map)).await,
                };
                written.map(|map| Some(state(&map)))
            }
        };
        match result {
            Ok(state) => object.acknowledged = state,
            Err(kube::Error::Api(status)) => panic!("{name} was refused: {status:?}"),
            Err(_) => return known,
        }
        object.unanswered = None;
        acknowledged.fetch_add(1, Ordering::SeqCst);
        heard.notify_one();
    }
}

/// Watches from `highest` on. Returns the last resource version and the last number of each object.
async fn watch(maps: Api<ConfigMap>, mut highest: u64) -> (u64, BTreeMap<String, u64>) {
    let mut numbers = BTreeMap::new();
    let from = highest.to_string();
    let Ok(events) = maps.watch(&WatchParams::default(), &from).await else { return (highest, numbers) };
    let mut events = events.boxed();
    while let Ok(Some(event)) = events.try_next().await {
        if let WatchEvent::Added(map) | WatchEvent::Modified(map) = event {
            let (number, version, _) = state(&map);
            assert!(version >= highest, "version {version} after {highest}");
            highest = version;
            numbers.insert(map.metadata.name.unwrap(), number);
        }
    }
    (highest, numbers)
}

/// Compares the stored objects with the writers' knowledge, and updates the latter.
fn verify(known: &mut BTreeMap<String, Known>, present: &[ConfigMap], shown: &BTreeMap<String, u64>) {
    let mut present: BTreeMap<_, _> =
        present.iter().map(|map| (map.metadata.name.clone().unwrap(), state(map))).collect();
    for (name, known) in known.iter_mut() {
        let found = present.remove(name);
        let number = found.as_ref().map(|(number, ..)| *number);
        let as_acknowledged = found == known.acknowledged;
        let as_unanswered = match known.unanswered {
            None => false,
            Some(Attempt::Delete) => found.is_none(),
            Some(Attempt::Put(tried)) => number == Some(tried),
        };
        assert!(as_acknowledged || as_unanswered, "{name} is {found:?}, known is {known:?}");
        if let (Some((_, version, uid)), Some((_, before, known_uid))) = (&found, &known.acknowledged) {
            assert!(version >= before && uid == known_uid, "{name} is {found:?}, known is {known:?}");
        }
        if let (Some(number), Some(shown)) = (number, shown.get(name)) {
            assert!(number >= *shown, "{name} has number {number}, and {shown} was shown");
        }
        known.acknowledged = found;
        known.unanswered = None;
    }
    present.retain(|name, _| name != "kube-root-ca.crt");
    assert!(present.is_empty(), "nobody wrote {present:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kill_9() {
    const WRITERS: usize = 6;
    let kills: usize = std::env::var("TIPHYS_KILLS").map_or(6, |text| text.parse().unwrap());
    let seed = std::env::var("TIPHYS_SEED").map_or_else(|_| fastrand::u64(..), |text| text.parse().unwrap());
    eprintln!("TIPHYS_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().to_owned();
    let mut known: Vec<BTreeMap<String, Known>> = (0..WRITERS)
        .map(|writer| (0..4).map(|name| (format!("w{writer}-{name}"), Known::default())).collect())
        .collect();
    let (mut highest, mut shown, mut total) = (0, BTreeMap::new(), 0);

    // Kill the first start while it creates the control plane.
    let beginning = principal(&folder);
    let begin = Instant::now();
    while !folder.join("control-plane.redb").exists() {
        assert!(begin.elapsed() < DEADLINE, "it does not begin");
        tokio::task::yield_now().await;
    }
    drop(beginning);

    for kill in 0..=kills {
        if random.u8(..) < 80 {
            // Kill it again during the start, which interrupts a recovery.
            let mut process = principal(&folder);
            process.wait_for("options given");
            drop(process);
        }
        let mut process = principal(&folder);
        process.wait_for("control plane is served");
        let control = connect(&folder).await;
        let maps: Api<ConfigMap> = Api::namespaced(control.clone(), "default");
        let list = maps.list(&ListParams::default()).await.unwrap();
        let version: u64 = list.metadata.resource_version.unwrap().parse().unwrap();
        assert!(version >= highest, "version {version} after {highest}");
        let mut all: BTreeMap<_, _> = known.iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
        verify(&mut all, &list.items, &shown);
        if kill == kills {
            break;
        }
        let written = Arc::new(AtomicUsize::new(0));
        let heard = Arc::new(Notify::new());
        let watcher = tokio::spawn(watch(maps.clone(), version));
        let writers: Vec<_> = known
            .drain(..)
            .map(|own| own.into_keys().map(|name| (name.clone(), all[&name].clone())).collect())
            .map(|own| tokio::spawn(write(maps.clone(), own, Arc::clone(&written), Arc::clone(&heard))))
            .collect();
        let enough = random.usize(1..120);
        while written.load(Ordering::SeqCst) < enough {
            heard.notified().await;
        }
        process.child.kill().unwrap();
        for writer in writers {
            known.push(writer.await.unwrap());
        }
        let acknowledged = known.iter().flatten().filter_map(|(_, known)| known.acknowledged.as_ref());
        highest = acknowledged.map(|(_, version, _)| *version).chain([highest]).max().unwrap_or_default();
        let seen;
        (seen, shown) = watcher.await.unwrap();
        highest = highest.max(seen);
        total += written.load(Ordering::SeqCst);
    }
    eprintln!("{total} acknowledged writes survived {kills} kills");
}
