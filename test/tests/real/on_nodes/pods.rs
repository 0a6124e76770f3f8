//! kubectl's commands for pods, through the resource proxy, over WebSocket and SPDY.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;
use serde_json::json;
use tiphys_agent::{AllowList, ProxyPolicy};
use tiphys_core::process::clock;
use tiphys_test::TOOLS_IMAGE;
use tiphys_test::brokers::Nats;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::brokers::nats::through;
use crate::kubectl::{Going, Kubectl, Transport};
use crate::managed::cluster;
use crate::suite::harness::fleet::{DAY, Fleet};
use crate::tiphys;

/// Port at which the pods repeat their input.
const ECHO: u16 = 7000;

fn name_of(test: &str) -> String {
    format!("{test}-{}", std::process::id())
}

async fn fleet(agent: &str) -> Fleet {
    let clusters = BTreeMap::from([(agent.to_owned(), cluster("cluster-1").await)]);
    Fleet::start(cluster("cluster-0").await, clusters, &[]).await
}

/// Both containers log their input.
async fn pod(kubectl: &Kubectl, name: &str) {
    let container = |name: &str, before: &str| {
        let command = ["sh", "-c", &format!("{before} echo {name} of $HOSTNAME runs; exec cat")];
        json!({"name": name, "image": TOOLS_IMAGE, "command": command, "stdin": true, "workingDir": "/tmp"})
    };
    let containers = [container("main", &format!("nc -ll -p {ECHO} -e cat &")), container("side", "")];
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "containers": containers},
    });
    // Kubernetes refuses pods until its controller has created this account.
    kubectl.run(&["wait", "--for=create", "serviceaccount/default"]).await;
    kubectl.feed(&["apply", "-f", "-"], &pod.to_string()).await;
    kubectl.run(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=60s"]).await;
}

/// Sends lines to a container, and waits until it has repeated the last one. The runtime stops to send output when the
/// input ends.
async fn speak(kubectl: &Kubectl, pod: &str, container: &str, text: &str) {
    let mut attached = kubectl.begin(&["attach", "-i", pod, "-c", container]);
    let (mut input, last) = (attached.stdin(), text.lines().last().unwrap());
    tokio::join!(input.write_all(text.as_bytes()), attached.line_that(|line| line == last)).0.unwrap();
    drop(input);
    let (code, complaint) = attached.end().await;
    assert_eq!(code, 0, "{complaint}");
}

/// Waits until the log ends so. The runtime writes it a moment after the output.
async fn until_logged(kubectl: &Kubectl, pod: &str, container: &str, end: &str) {
    Fleet::until("the log", async || {
        kubectl.run(&["logs", pod, "-c", container]).await.ends_with(end).then_some(())
    })
    .await;
}

/// Sends bytes to [`ECHO`], and compares those that come back.
async fn echo(stream: &mut TcpStream, sent: &[u8]) {
    let ((mut reader, mut writer), mut received) = (stream.split(), vec![0; sent.len()]);
    tokio::try_join!(reader.read_exact(&mut received), writer.write_all(sent)).unwrap();
    assert!(received == sent);
}

fn noise(length: usize) -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(length).collect()
}

/// Runs a test over both protocols, each with a new pod.
async fn over_both(test: &str, mut what: impl AsyncFnMut(&Kubectl, &str)) {
    let agent = name_of(test);
    let fleet = fleet(&agent).await;
    let mut kubectl = Kubectl::operator(&fleet, &agent);
    kubectl.until_served().await;
    for (transport, name) in [(Transport::WebSocket, "websocket"), (Transport::Spdy, "spdy")] {
        kubectl.transport = transport;
        pod(&kubectl, name).await;
        what(&kubectl, name).await;
        kubectl.run(&["delete", "pod", name, "--ignore-not-found"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_has_three_streams_and_exit_code() {
    over_both("exec", async |kubectl, pod| {
        let exec = |line: &[&'static str]| [&["exec", pod, "-c", "main", "--"], line].concat();
        let said = kubectl.ask(&exec(&["sh", "-c", "echo out; echo err >&2; exit 7"]), b"").await;
        assert_eq!((said.code, said.text()), (7, "out\n"), "{}", said.err);
        assert!(said.err.starts_with("err\n"), "{}", said.err);
        assert_eq!(kubectl.run(&exec(&["true"])).await, "");
        assert_eq!(kubectl.ask(&exec(&["false"]), b"").await.code, 1);
        assert_ne!(kubectl.ask(&exec(&["no-such-command"]), b"").await.code, 0);

        // Check the protocol: if an upgrade to WebSocket fails, kubectl silently falls back to SPDY.
        let told = kubectl.ask(&["exec", "-v=9", pod, "-c", "main", "--", "true"], b"").await.err;
        let protocol = match kubectl.transport {
            Transport::WebSocket => "websocket",
            Transport::Spdy => "SPDY/3.1",
        };
        let upgraded = told
            .lines()
            .find(|line| line.contains("Upgrade: ") && !line.contains("Connection"))
            .unwrap_or_default();
        assert!(upgraded.to_lowercase().contains(&protocol.to_lowercase()), "{told}");

        let input = noise(8 << 20);
        let interactive = |line: &[&'static str]| [&["exec", "-i", pod, "-c", "main", "--"], line].concat();
        let said = kubectl.ask(&interactive(&["cat"]), &input).await;
        assert!(
            said.code == 0 && said.out == input,
            "{} of {} bytes came back: {}",
            said.out.len(),
            input.len(),
            said.err
        );
        // These commands go on only after the end of their input.
        let said = kubectl.ask(&interactive(&["sh", "-c", "wc -c; exit 3"]), &input).await;
        assert_eq!((said.code, said.text().trim()), (3, "8388608"), "{}", said.err);

        // Kubernetes can lose the end of a long output if the command ends before kubectl has read it, also without Tiphys:
        // https://github.com/kubernetes/kubernetes/issues/124571. So this command waits for the end of its input.
        let mut counting = kubectl.begin(&interactive(&["sh", "-c", "seq 3000000; cat"]));
        let input = counting.stdin();
        let expected: String = (1..=3_000_000).map(|number| format!("{number}\n")).collect();
        assert!(counting.read(expected.len()).await == expected.as_bytes(), "the output differs");
        drop(input);
        let (code, complaint) = counting.end().await;
        assert_eq!(code, 0, "{complaint}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terminals_logs_and_ports_work_through_nats() {
    let (agent, nats) = (name_of("nats"), Nats::start("").await.unwrap());
    let clusters = BTreeMap::from([(agent.clone(), cluster("cluster-1").await)]);
    let mut fleet = Fleet::prepare(cluster("cluster-0").await, clusters, &[], 16 << 20).await;
    through(&mut fleet, &nats);
    fleet.start_all().await;
    let kubectl = Kubectl::operator(&fleet, &agent);
    kubectl.until_served().await;
    pod(&kubectl, "nats").await;
    assert_eq!(
        kubectl.feed(&["exec", "-i", "nats", "-c", "main", "--", "cat"], "typed").await.trim(),
        "typed"
    );
    speak(&kubectl, "nats", "side", "logged\n").await;
    until_logged(&kubectl, "nats", "side", "logged\n").await;
    let (forwarding, address) = forward(&kubectl, "nats", ECHO).await;
    echo(&mut TcpStream::connect(address).await.unwrap(), &noise(2 << 20)).await;
    forwarding.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_clients_block_no_others() {
    over_both("stuck", async |kubectl, pod| {
        let stuck: Vec<_> =
            (0..4).map(|_| kubectl.begin(&["exec", pod, "-c", "main", "--", "cat", "/dev/zero"])).collect();
        let script = "echo began; cat; echo over > left";
        let mut leaving = kubectl.begin(&["exec", "-i", pod, "-c", "main", "--", "sh", "-c", script]);
        leaving.line_that(|line| line == "began").await;
        for _ in 0..4 {
            assert_eq!(kubectl.run(&["exec", pod, "-c", "main", "--", "echo", "yes"]).await, "yes\n");
            kubectl.run(&["get", "pods"]).await;
        }
        leaving.kill().await;
        Fleet::until("the end of what was left", async || {
            let said = kubectl.ask(&["exec", pod, "-c", "main", "--", "cat", "left"], b"").await;
            (said.text() == "over\n").then_some(())
        })
        .await;
        drop(stuck);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_followed_and_containers_attached() {
    over_both("logs", async |kubectl, pod| {
        assert_eq!(kubectl.run(&["logs", pod, "-c", "main"]).await, format!("main of {pod} runs\n"));
        let mut following = kubectl.begin(&["logs", "--follow", pod, "-c", "main"]);
        following.line_that(|line| line.starts_with("main of")).await;
        let mut listening = kubectl.begin(&["attach", pod, "-c", "main"]);

        let attach = ["attach", "-i", pod, "-c", "main"];
        speak(kubectl, pod, "main", "first\nsecond\n").await;
        following.line_that(|line| line == "first").await;
        following.line_that(|line| line == "second").await;
        assert_eq!(kubectl.run(&["logs", "--tail=1", pod, "-c", "main"]).await, "second\n");
        // The time at which the listener is attached is unknown, so the line is repeated.
        let mut speaking = kubectl.begin(&attach);
        let mut voice = speaking.stdin();
        let repeat = async {
            loop {
                voice.write_all(b"more\n").await.unwrap();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            _ = listening.line_that(|line| line == "more") => {}
            () = repeat => {}
        }
        following.line_that(|line| line == "more").await;
        drop(voice);
        let (code, complaint) = speaking.end().await;
        assert_eq!(code, 0, "{complaint}");

        // Many lines arrive completely and in order.
        let numbers: String = (0..20_000).map(|number| format!("line {number}\n")).collect();
        speak(kubectl, pod, "side", &numbers).await;
        until_logged(kubectl, pod, "side", &numbers).await;
        let both = kubectl.run(&["logs", pod, "--all-containers", "--prefix"]).await;
        assert!(both.contains("/main] ") && both.contains("/side] "));
        assert!(
            kubectl
                .run(&["logs", "--timestamps", "--tail=1", pod, "-c", "side"])
                .await
                .contains("Z line 19999\n")
        );

        // A followed log ends when its pod is deleted.
        kubectl.run(&["delete", "pod", pod]).await;
        let (code, complaint) = following.end().await;
        assert_eq!(code, 0, "{complaint}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_copied_in_both_directions() {
    over_both("cp", async |kubectl, pod| {
        let tree =
            [("data", noise(6 << 20)), ("deep/er/with space", noise(70_000)), ("deep/empty", Vec::new())];
        for (name, content) in &tree {
            let path = kubectl.path("tree").join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        kubectl.run(&["cp", "tree", &format!("{pod}:copy"), "-c", "main"]).await;
        kubectl.run(&["cp", &format!("{pod}:copy"), "back", "-c", "main"]).await;
        for (name, content) in &tree {
            let back = std::fs::read(kubectl.path("back").join(name)).unwrap();
            assert!(back == *content, "{name}: {} of {} bytes", back.len(), content.len());
        }
        for folder in ["tree", "back"] {
            std::fs::remove_dir_all(kubectl.path(folder)).unwrap();
        }
    })
    .await;
}

async fn forward(kubectl: &Kubectl, pod: &str, port: u16) -> (Going, String) {
    let mut going =
        kubectl.begin(&["port-forward", "--address=127.0.0.1", &format!("pod/{pod}"), &format!(":{port}")]);
    let line = going.line_that(|line| line.starts_with("Forwarding from")).await;
    let address = line.split_whitespace().nth(2).unwrap().to_owned();
    (going, address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_forward_supports_concurrent_connections() {
    over_both("forward", async |kubectl, pod| {
        let (_going, address) = forward(kubectl, pod, ECHO).await;
        let mut lasting = TcpStream::connect(&address).await.unwrap();
        echo(&mut lasting, b"a").await;
        let connect = async |_| echo(&mut TcpStream::connect(&address).await.unwrap(), &noise(1 << 20)).await;
        join_all((0..8).map(connect)).await;
        echo(&mut lasting, b"b").await;

        // The end of the input passes the pod, and comes back.
        lasting.shutdown().await.unwrap();
        assert_eq!(lasting.read(&mut [0]).await.unwrap(), 0);

        // A refused connection is reported to kubectl.
        let (going, address) = forward(kubectl, pod, ECHO + 1).await;
        let mut stream = TcpStream::connect(&address).await.unwrap();
        _ = stream.write_all(b"anybody there?").await;
        let (_, complaint) = going.end().await;
        assert!(complaint.contains("connection refused"), "{complaint}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_is_run_described_edited_and_deleted() {
    over_both("run", async |kubectl, pod| {
        kubectl.run(&["run", "once", "--image", TOOLS_IMAGE]).await;
        kubectl.run(&["wait", "--for=jsonpath={.status.phase}=Running", "pod/once", "--timeout=60s"]).await;
        assert!(kubectl.run(&["delete", "pod", "once", "--now"]).await.contains("\"once\" deleted"));

        assert!(kubectl.run(&["describe", "pod", pod]).await.contains(TOOLS_IMAGE));
        kubectl.run(&["annotate", "pod", pod, "note=before"]).await;
        kubectl.run(&["edit", "pod", pod]).await;
        let note = kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.metadata.annotations.note}"]).await;
        assert_eq!(note, "after");
        let node = kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.spec.nodeName}"]).await;
        assert!(kubectl.run(&["get", "pods", "-o", "wide"]).await.contains(&node));
        assert!(kubectl.run(&["describe", "node", &node]).await.contains(pod));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allow_list_applies_to_both_protocols() {
    let agent = name_of("allowed");
    let mut fleet = fleet(&agent).await;
    let mut kubectl = Kubectl::operator(&fleet, &agent);
    kubectl.until_served().await;
    pod(&kubectl, "web").await;

    fleet.kill_agent(&agent);
    let rules = AllowList::parse(
        "
rules:
- {verbs: [get], apiGroups: [''], resources: [pods, pods/log]}
- {verbs: [create], apiGroups: [''], resources: [pods/exec], names: ['we*']}
- {verbs: [get], nonResourceURLs: [/version, '/api*', '/openapi*']}
",
    )
    .unwrap();
    let (_sender, policy) = watch::channel(ProxyPolicy::AllowList(rules));
    fleet.served.policy = policy;
    fleet.start_agent(&agent);
    kubectl.until_served().await;
    for transport in [Transport::WebSocket, Transport::Spdy] {
        kubectl.transport = transport;
        assert_eq!(kubectl.run(&["exec", "web", "-c", "main", "--", "echo", "yes"]).await, "yes\n");
        assert!(kubectl.run(&["logs", "web", "-c", "main"]).await.contains("runs"));
        for refused in [
            &["attach", "web", "-c", "main"][..],
            &["port-forward", "web", ":80"],
            &["get", "pods"],
            &["delete", "pod", "web"],
        ] {
            let said = kubectl.ask(refused, b"").await;
            assert!(
                said.code == 1 && said.err.contains("--proxy-policy"),
                "{refused:?}: {} {}",
                said.text(),
                said.err
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn written_kubeconfig_supports_all_commands() {
    let agent = name_of("written");
    let fleet = fleet(&agent).await;
    let clusters = std::env::var("TIPHYS_TEST_KUBECONFIG").unwrap();
    let mut kubectl = Kubectl::without_config(&fleet);
    kubectl.namespace.clone_from(&fleet.namespace);

    // Argo CD's cluster Secret for the agent.
    let material = fleet.ca.issue_client::<&str>(&agent, &[], clock::now(), DAY).unwrap();
    let config = json!({"tlsClientConfig": {
        "caData": STANDARD.encode(fleet.ca.certificate_pem()),
        "certData": STANDARD.encode(&material.chain),
        "keyData": STANDARD.encode(material.key.expose()),
    }});
    let secret = serde_json::from_value(json!({
        "metadata": {"name": "cluster-edge", "labels": {
            "argocd.argoproj.io/secret-type": "cluster", "argocd-agent.argoproj-labs.io/agent-name": agent,
        }},
        "stringData": {
            "name": agent, "server": format!("https://{}?agentName={agent}", fleet.proxy), "config": config.to_string(),
        },
    }))
    .unwrap();
    let secrets: Api<Secret> = Api::namespaced(fleet.control.client(), &fleet.namespace);
    secrets.create(&PostParams::default(), &secret).await.unwrap();

    let written = tiphys()
        .args([
            "kubeconfig",
            "--agent",
            &agent,
            "--namespace",
            &fleet.namespace,
            "--kubecontext",
            "cluster-0",
        ])
        .args(["--kubeconfig", &clusters, "--use", "--output"])
        .arg(kubectl.config())
        .output()
        .await
        .unwrap();
    assert!(written.status.success(), "{}", String::from_utf8_lossy(&written.stderr));

    kubectl.until_served().await;
    pod(&kubectl, "web").await;
    std::fs::write(kubectl.path("file"), noise(100_000)).unwrap();
    for transport in [Transport::WebSocket, Transport::Spdy] {
        kubectl.transport = transport;
        let said = kubectl
            .ask(&["exec", "-i", "web", "-c", "main", "--", "sh", "-c", "cat; exit 5"], b"hello")
            .await;
        assert_eq!((said.code, said.text()), (5, "hello"), "{}", said.err);
        speak(&kubectl, "web", "main", "heard\n").await;
        until_logged(&kubectl, "web", "main", "heard\n").await;
        kubectl.run(&["cp", "file", "web:file", "-c", "main"]).await;
        kubectl.run(&["cp", "web:file", "back", "-c", "main"]).await;
        let files = ["file", "back"].map(|name| std::fs::read(kubectl.path(name)).unwrap());
        assert!(files[0] == files[1]);
        let (_going, address) = forward(&kubectl, "web", ECHO).await;
        echo(&mut TcpStream::connect(&address).await.unwrap(), b"hello").await;
    }
    assert!(kubectl.run(&["get", "pods"]).await.contains("web"));
}
