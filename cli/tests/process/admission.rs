//! A deleted agent stays out, however it logs in, and commands use only the cluster Secret that counts.

use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry, SecretIdentity};
use tiphys_core::process::clock;
use tiphys_core::security::passwords;
use tiphys_model::argocd::label;

use crate::free_port;
use crate::serve::{DAY, Process, Stage, UNWATCHED, stage};

const REFUSAL: &str = "agent edge-1 is refused: it was deleted";

struct Pair {
    stage: Stage,
    port: String,
    auth: String,
    creds: String,
}

impl Pair {
    fn new(stage: Stage, auth: &str, creds: &str) -> Self {
        Self { stage, port: free_port().to_string(), auth: auth.to_owned(), creds: creds.to_owned() }
    }

    fn principal(&self) -> Process {
        let mut principal = self.principal_with(&[]);
        principal.wait_for("accepting agents");
        principal
    }

    fn principal_with(&self, options: &[&str]) -> Process {
        let metrics = format!("--metrics-port={}", free_port());
        let fixed = [
            "principal",
            "--namespace=argocd",
            "--healthz-port=0",
            "--resource-proxy-listen-port=0",
            "--redis-proxy-port=0",
        ];
        let own = [
            "--kubeconfig",
            &self.stage.control.kubeconfig,
            "--listen-port",
            &self.port,
            "--auth",
            &self.auth,
            &metrics,
        ];
        Process::start(&[&fixed[..], &own, options].concat())
    }

    fn agent(&self) -> Process {
        let fixed = [
            "agent",
            "--namespace=argocd",
            "--agent-mode=managed",
            "--server-address=localhost",
            "--redis-addr=none",
        ];
        let own = [
            "--kubeconfig",
            &self.stage.edge.kubeconfig,
            "--server-port",
            &self.port,
            "--creds",
            &self.creds,
        ];
        Process::start(&[&fixed[..], &own, &UNWATCHED].concat())
    }

    fn does(&self, line: &str) -> String {
        let words: Vec<&str> =
            line.split(' ').chain(["--kubeconfig", &self.stage.control.kubeconfig]).collect();
        let run = crate::run(&words);
        assert_eq!(run.code, Some(0), "{line}: {}", run.stderr);
        run.stdout + &run.stderr
    }

    /// Deletes the connected agent. Then its issuer gives it a certificate that the blocklist's time does not cover.
    async fn delete_renew_and_approve(&self) {
        self.does("agent create edge-1");
        let mut principal = self.principal();
        let agent = self.agent();
        principal.wait_for("agent connected");
        self.does("agent delete edge-1 --yes");
        principal.wait_for("stream ended");
        drop((principal, agent));

        let secrets: Api<Secret> = Api::namespaced(self.stage.edge.client.clone(), "argocd");
        secrets.delete("argocd-agent-client-tls", &Default::default()).await.unwrap();
        let mark = tiphys_core::security::pki::Purpose::Agent.since(clock::now()).to_string();
        let renewed = self.stage.ca.issue_client("edge-1", &[mark], clock::now(), DAY).unwrap();
        self.stage.edge.create_pair("argocd-agent-client-tls", &renewed).await;
        let mut principal = self.principal();
        let mut agent = self.agent();
        agent.wait_for(REFUSAL);
        assert!(principal.wait_for("agent refused").contains("audit"));
        assert!(!self.does("agent list").contains("edge-1"));

        self.does("agent approve edge-1 --yes");
        principal.wait_for("agent connected");
    }
}

/// Returns a pair whose agent logs in with a password.
async fn with_password() -> Pair {
    let stage = stage().await;
    let secrets: Api<Secret> = Api::namespaced(stage.edge.client.clone(), "argocd");
    secrets.delete("argocd-agent-client-tls", &Default::default()).await.unwrap();
    // The blocklist cannot tell that this certificate is the agent's.
    let shared = stage.ca.issue_client::<&str>("all-agents", &[], clock::now(), DAY).unwrap();
    stage.edge.create_pair("argocd-agent-client-tls", &shared).await;
    let hash = passwords::hash(&"secret".to_owned().into()).unwrap();
    let [auth, creds] = [("passwd", hash.as_str()), ("creds", "secret")].map(|(name, password)| {
        let file = stage.folder.join(name);
        std::fs::write(&file, format!("edge-1:{password}\n")).unwrap();
        format!("userpass:{}", file.display())
    });
    Pair::new(stage, &auth, &creds)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_agent_with_new_certificate_stays_out() {
    Pair::new(stage().await, "mtls:subject:CN=([^,]+)", "mtls:any").delete_renew_and_approve().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_agent_with_password_stays_out() {
    with_password().await.delete_renew_and_approve().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn withdrawn_password_ends_the_session() {
    let pair = with_password().await;
    let mut principal = pair.principal();
    let _agent = pair.agent();
    principal.wait_for("agent connected");
    std::fs::write(pair.stage.folder.join("passwd"), "# nobody\n").unwrap();
    principal.wait_for_each(&["no longer has this user", "stream ended"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_refuses_a_blocked_name() {
    let pair = with_password().await;
    pair.does("agent create edge-1");
    pair.does("agent delete edge-1 --yes --force");
    let mut standby = pair.principal_with(&[
        "--ha-enabled",
        "--ha-preferred-role=replica",
        "--ha-peer-address=127.0.0.1:1",
    ]);
    standby.wait_for("this site is on standby");
    pair.agent().wait_for(REFUSAL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_leave_out_the_secret_of_a_team() {
    let pair = Pair::new(stage().await, "mtls:subject:CN=([^,]+)", "mtls:any");
    let client = &pair.stage.control.client;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), "argocd");
    let create = async |name: &str, project: &str| {
        let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: "edge-1", "env": name});
        let server = format!("https://{name}?agentName=edge-1");
        let entries = json!({"name": name, "server": server, "project": project});
        let secret = json!({"metadata": {"name": name, "labels": labels}, "stringData": entries});
        secrets.create(&Default::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    };
    let remember = |entry: &mut Entry| entry.secret = Some(SecretIdentity::new("lost", None, "lost", ""));
    let maps = Api::namespaced(client.clone(), "argocd");
    agent_registry::update(&maps, &"edge-1".parse().unwrap(), remember).await.unwrap();
    create("of-team", "team").await;
    create("successor", "").await;

    assert!(pair.does("agent approve edge-1 --yes").contains("successor is the cluster Secret"));
    assert!(pair.does("agent list --label env=successor").contains("edge-1"));
    assert!(pair.does("agent list --label env=of-team").contains("no agent matches"));
    assert!(
        pair.does("agent delete edge-1 --yes --force").contains("of-team names agent edge-1 but is ignored")
    );
    assert!(secrets.get_opt("successor").await.unwrap().is_none());
    assert!(secrets.get_opt("of-team").await.unwrap().is_some());
}
