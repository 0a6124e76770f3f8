//! The agent of a machine without Kubernetes, with an embedded control plane.

use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use kube::api::{DeleteParams, ListParams};
use serde_json::Value;

use crate::embedded::{connect, port};
use crate::serve::Process;
use crate::wait::DEADLINE;
use crate::{Run, free_port, tiphys};

/// A folder with a control plane and a machine.
struct Lab {
    folder: tempfile::TempDir,
    /// For agents.
    port: u16,
}

impl Lab {
    fn new() -> Self {
        let lab = Self { folder: tempfile::tempdir().unwrap(), port: free_port() };
        fs::create_dir(lab.path("commands")).unwrap();
        lab.configure("port: 0");
        lab
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn configure(&self, more: &str) {
        let at = self.folder.path().display();
        let text = format!(
            "# Mine.\ncache_dir: {at}/agent\ncommands_dir: {at}/commands\nrunner_dir: {at}/runner\n\
             runner_socket: {at}/runner.sock\nretry_policy: {{backoff: 50ms, max_backoff: 200ms}}\n{more}\n"
        );
        self.write("agent.yaml", &text, 0o644);
    }

    fn write(&self, name: &str, text: &str, mode: u32) {
        fs::write(self.path(name), text).unwrap();
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = tiphys();
        command.args(line.split(' ')).env("VENDETTA_CONFIG", self.path("agent.yaml"));
        command.env("KUBECONFIG", self.path("control/kubeconfig"));
        command.env("PATH", format!("{}:{}", self.folder.path().display(), std::env::var("PATH").unwrap()));
        command
    }

    fn run(&self, line: &str) -> Run {
        self.command(line).output().unwrap().into()
    }

    fn does(&self, line: &str) -> String {
        let run = self.run(line);
        assert_eq!(run.code, Some(0), "{line}: {}", run.stderr);
        run.stdout + &run.stderr
    }

    fn refuses(&self, line: &str, why: &str) {
        let run = self.run(line);
        assert!(run.code != Some(0) && run.stderr.contains(why), "{line}: {:?}, {}", run.code, run.stderr);
    }

    fn start(&self, line: &str) -> Process {
        Process::exactly(self.command(line))
    }

    fn principal(&self) -> Process {
        let (folder, listen) = (self.path("control"), format!("--listen-port={}", self.port));
        let metrics = format!("--metrics-port={}", free_port());
        let ports = ["--embedded-listen-port=0", "--resource-proxy-listen-port=0", "--healthz-port=0"];
        let own = ["principal", "--embedded", folder.to_str().unwrap(), &listen, &metrics];
        let mut principal = Process::start(&[&own[..], &ports].concat());
        port(&mut principal);
        principal
    }

    /// The command that connects the machine with a new token.
    fn connect_line(&self, options: &str) -> String {
        let token = self.run(&format!("agent token create {options}")).stdout;
        format!("machine connect https://localhost:{} --token {}", self.port, token.trim())
    }

    /// Repeats a command until a line of its output has all the words.
    async fn until(&self, line: &str, words: &[&str]) {
        let begin = Instant::now();
        loop {
            let run = self.run(line);
            let said = run.stdout + &run.stderr;
            if said.lines().any(|line| words.iter().all(|word| line.contains(word))) {
                return;
            }
            assert!(begin.elapsed() < DEADLINE, "{line}: no {words:?} in\n{said}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

fn get(port: u16, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[tokio::test]
#[ignore = "slow"]
async fn machine_joins_late_reports_health_and_stays_listed() {
    let lab = Lab::new();
    let principal = lab.principal();
    let line = lab.connect_line("pump --machine");
    drop(principal);
    lab.does(&line);
    assert!(fs::read_to_string(lab.path("agent.yaml")).unwrap().starts_with("# Mine.\n"));
    let mut agent = lab.start("machine start");
    agent.wait_for("not connected to the principal");
    let principal = lab.principal();
    lab.until("status", &["pump", "its runner does not answer"]).await;
    let _runner = lab.start("machine runner");
    lab.until("status", &["pump ", " connected"]).await;
    lab.refuses("machine start", "an agent runs already");
    lab.does("fleet shutdown --reason test --yes");
    lab.until("machine status", &["pump", " dormant "]).await;
    lab.does("fleet resume");
    lab.until("machine status", &["pump", " connected "]).await;

    drop(agent);
    let agent = lab.start("machine start");
    lab.until("machine status", &["pump", " connected "]).await;
    lab.does("machine stop");
    assert_eq!(agent.exit_code(), Some(0));
    drop(principal);
    let _principal = lab.principal();
    lab.until("status", &["pump", "disconnected"]).await;
    let secrets: Api<Secret> = Api::namespaced(connect(&lab.path("control")).await, "argocd");
    let of_argo_cd = ListParams::default().labels("argocd.argoproj.io/secret-type=cluster");
    assert!(secrets.list(&of_argo_cd).await.unwrap().items.is_empty());
    assert!(!lab.does("validate principal").contains("cluster-pump"));
}

#[tokio::test]
async fn running_agent_takes_new_token_after_a_refused_one() {
    let lab = Lab::new();
    let _principal = lab.principal();
    let _agent = lab.start("machine start");
    lab.until("machine status", &["unjoined"]).await;
    let revoked = lab.connect_line("pump --machine");
    let tokens: Value = serde_json::from_str(&lab.does("agent token list --json")).unwrap();
    lab.does(&format!("agent token delete {}", tokens[0]["id"].as_str().unwrap()));
    lab.refuses(&revoked, "cannot join");
    lab.does(&lab.connect_line("pump --machine"));
    lab.until("machine status", &["pump", " connected "]).await;
}

#[tokio::test]
async fn token_of_another_machine_needs_rejoin() {
    let lab = Lab::new();
    let _principal = lab.principal();
    lab.does(&lab.connect_line("pump-7 --machine"));
    let agent = lab.start("machine start");
    lab.until("machine status", &["pump-7", " connected "]).await;
    let (other, before) = (lab.connect_line("pump-8 --machine"), fs::read(lab.path("agent.yaml")).unwrap());
    lab.refuses(&other, "has joined as pump-7");
    assert_eq!(fs::read(lab.path("agent.yaml")).unwrap(), before);

    drop(agent);
    let token = other.rsplit(' ').next().unwrap();
    lab.configure(&format!("port: 0\ncoordination_url: https://localhost:{}\nauth_token: {token}", lab.port));
    let mut agent = lab.start("machine start");
    agent.wait_for("has joined as pump-7");
    lab.until("machine status", &["pump-7", " connected "]).await;
    lab.does(&format!("{other} --rejoin"));
    lab.until("machine status", &["pump-8", " connected "]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn connect_fails_if_token_or_agent_is_refused() {
    let (lab, second) = (Lab::new(), Lab::new());
    let _principal = lab.principal();
    let used = lab.connect_line("pump --machine");
    lab.does(&used);
    let _agent = lab.start("machine start");
    lab.until("machine status", &["pump", " connected "]).await;
    lab.does(&lab.connect_line("pump --machine"));
    lab.until("machine status", &["pump", " connected "]).await;
    lab.refuses(&used, "the token is refused");

    let _namesake = second.start("machine start");
    second.until("machine status", &["unjoined"]).await;
    second.refuses(&lab.connect_line("pump --machine"), "the principal refused this agent");
}

#[tokio::test]
async fn deleted_secret_is_created_again() {
    let lab = Lab::new();
    let _principal = lab.principal();
    lab.does(&lab.connect_line("pump --machine"));
    let _agent = lab.start("machine start");
    lab.until("machine status", &["pump", " connected "]).await;
    let client = connect(&lab.path("control")).await;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "argocd");
    // The principal records the name a moment after the connection.
    let is_recorded = |map: Option<&ConfigMap>| {
        map.and_then(|map| map.data.as_ref()).is_some_and(|it| it.contains_key("pump"))
    };
    let shard = tiphys_admin::agent_registry::shard_of(&"pump".parse().unwrap());
    let recorded = kube::runtime::wait::await_condition(maps, &shard, is_recorded);
    tokio::time::timeout(std::time::Duration::from_secs(60), recorded).await.unwrap().unwrap();
    let secrets: Api<Secret> = Api::namespaced(client, "argocd");
    secrets.delete("cluster-pump", &DeleteParams::default()).await.unwrap();
    lab.refuses("agent token create pump --machine", "give --rejoin");
    lab.does("agent token create pump --machine --rejoin");
    lab.refuses("agent token create pump", "a machine has the name pump");
    lab.does("agent create edge");
    lab.refuses("agent token create edge --machine --rejoin", "a cluster has the name edge");
}

#[test]
fn machine_and_cluster_do_not_share_names_or_tokens() {
    let lab = Lab::new();
    let _principal = lab.principal();
    lab.does("agent create edge");
    lab.refuses("agent token create edge --machine", "a cluster has the name edge");
    lab.refuses(&lab.connect_line("edge"), "the token is for a cluster");
    lab.does("agent token create pump --machine");
    lab.refuses("agent token create pump", "a machine has the name pump");
    lab.refuses("agent create pump", "cluster-pump");
}

#[tokio::test]
async fn offline_agent_serves_pages_and_leaves_stop_to_systemd() {
    let (lab, port) = (Lab::new(), free_port());
    lab.configure(&format!("offline_mode: true\nport: {port}"));
    let _runner = lab.start("machine runner");
    // It stops only its own command.
    lab.write("commands/typo.yaml", "arg: [a]", 0o644);
    for (profiles, answer) in [("false", " 404 "), ("true", " 200 ")] {
        let mut command = lab.command("machine start");
        command.env("VENDETTA_DEBUG_PPROF", profiles).env("TIPHYS_UNIT", "mine.service");
        let mut agent = Process::exactly(command);
        let line: Value = serde_json::from_str(&agent.wait_for("agent starts")).unwrap();
        assert!(["level", "timestamp", "component"].iter().all(|key| line[key].is_string()), "{line}");
        lab.until("machine status", &["offline", " healthy"]).await;
        assert!(get(port, "/health").contains(r#""state":"offline""#));
        assert!(get(port, "/metrics").contains("process_resident_memory_bytes"));
        assert!(get(port, "/metrics").contains("tiphys_runner_running_commands 0"));
        assert!(get(port, "/debug/pprof").contains(answer));
        lab.refuses("machine stop", "systemctl stop mine.service");
        let stop = lab.command("machine stop").env("MAINPID", agent.child.id().to_string()).status().unwrap();
        assert!(stop.success());
        assert_eq!(agent.exit_code(), Some(0));
    }
    lab.refuses("machine status", "not running");
}

#[tokio::test]
async fn agent_runs_although_its_port_is_taken() {
    let (lab, taken) = (Lab::new(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    lab.configure(&format!("offline_mode: true\nport: {}", taken.local_addr().unwrap().port()));
    let mut agent = lab.start("machine start");
    agent.wait_for("/health and /metrics are not served");
    lab.until("machine status", &["offline"]).await;
}

#[tokio::test]
async fn token_is_not_spent_on_a_key_that_the_unit_would_lose() {
    let (lab, private) = (Lab::new(), tempfile::tempdir_in("/tmp").unwrap());
    let _principal = lab.principal();
    lab.does(&lab.connect_line("pump --machine"));
    let mut command = lab.command("machine start");
    command.env("TIPHYS_CACHE_DIR", private.path()).env("TIPHYS_UNIT", "tiphys-machine.service");
    Process::exactly(command).wait_for("does not outlast a restart");
    let _agent = lab.start("machine start");
    lab.until("machine status", &["pump", " connected "]).await;
}

#[test]
fn configuration_is_read_back_and_mistakes_are_named() {
    let lab = Lab::new();
    let defaults = lab.does("machine config --config /dev/null");
    lab.write("agent.yaml", &defaults, 0o644);
    assert_eq!(lab.does("machine config"), defaults);
    lab.write("agent.yaml", r#"{"heartbeat": {"interval": "7s", "retries": 9}}"#, 0o644);
    let run: Run =
        lab.command("machine config").env("VENDETTA_HEARTBEAT_RETRIES", "5").output().unwrap().into();
    assert!(
        run.stdout.contains("  interval: 7s\n") && run.stdout.contains("  retries: 5\n"),
        "{}",
        run.stdout
    );
    for (text, why) in [
        ("heartbeat: {intervall: 1s}", r#"unknown key "heartbeat.intervall""#),
        ("heartbeat: {interval: 0s}", "out of range"),
        ("coordination_url: http://principal.invalid", "is not secure"),
        ("cache_dir: agent", "not an absolute path"),
        ("access: {allowed_commands: [ls]}", "write a file for each command"),
        (
            "{providers: [lxc], access: {allowed_providers: [docker]}}",
            "lxc is not in access.allowed_providers",
        ),
        ("access: {allowed_ips: [everybody]}", "is no network"),
        ("max_commands: 0", "is not 1 to 500"),
        ("provider: dokcer", "is not a provider"),
        ("tls: {ca_file: /ca.crt}", "incomplete"),
    ] {
        lab.write("agent.yaml", text, 0o644);
        lab.refuses("machine config", why);
    }
}

#[test]
fn runner_takes_its_limits_from_the_file() {
    let lab = Lab::new();
    lab.configure("command_timeout: 1s\naccess: {allowed_providers: [process]}\nquotas: {memory: 2Gi}");
    lab.write("commands/wait.yaml", "argv: [/bin/sleep, '60']", 0o644);
    let mut runner = lab.start("machine runner");
    runner.wait_for("the runner listens");
    let local = format!("--local={}", lab.path("runner.sock").display());
    assert_eq!(lab.run(&format!("run wait {local}")).code, Some(124));
    let status = lab.does(&format!("system status --output json {local}"));
    assert!(status.contains(r#""providers": "process""#) && status.contains("2Gi"), "{status}");
}

#[test]
fn files_that_others_can_change_are_refused() {
    let lab = Lab::new();
    fs::set_permissions(lab.path("agent.yaml"), Permissions::from_mode(0o664)).unwrap();
    lab.refuses("machine runner", "another account can change");
    fs::create_dir(lab.path("agent")).unwrap();
    fs::set_permissions(lab.path("agent"), Permissions::from_mode(0o777)).unwrap();
    lab.refuses("machine start", "everybody may write to it");
}

#[test]
fn install_on_another_architecture_changes_nothing() {
    let lab = Lab::new();
    let _principal = lab.principal();
    // The machine's shell runs here, and ends at its first check.
    lab.write("ssh", "#!/bin/sh\nfor line; do :; done\nexec sh -c \"$line\"\n", 0o755);
    lab.write("id", "#!/bin/sh\necho 0\n", 0o755);
    lab.write("uname", "#!/bin/sh\necho VAX\n", 0o755);
    let run = lab.run("machine install admin@pump.invalid --name pump");
    assert!(
        run.stderr.contains("the machine is VAX") && run.stderr.contains("nothing was changed"),
        "{}",
        run.stderr
    );
    assert_eq!(run.code, Some(1));
    assert!(!(lab.does("agent list") + &lab.does("agent token list")).contains("pump"));
}

#[test]
fn install_with_invalid_label_or_unknown_name_changes_nothing() {
    let lab = Lab::new();
    let _principal = lab.principal();
    for name in ["tiphys", "tiphys-keeper"] {
        lab.write(name, "\x7fELF..............>\0", 0o755);
    }
    let install = format!(
        "machine install pump.invalid --server localhost:1 --programs {}",
        lab.folder.path().display()
    );
    for (is_own, more, why) in [(false, " --label site=north!", "cannot write Secret"), (true, "", "--name")]
    {
        let facts = format!(r#"{{"host_name":"pump","joined":null,"has_own_certificate":{is_own}}}"#);
        let ssh = format!("#!/bin/sh\nprintf 'tiphys-install:%s\\n' one two '{facts}'\ncat >/dev/null\n");
        lab.write("ssh", &ssh, 0o755);
        lab.refuses(&format!("{install}{more}"), why);
        assert!(!(lab.does("agent list") + &lab.does("agent token list")).contains("pump"));
    }
}
