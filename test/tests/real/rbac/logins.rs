//! Operators log in at a principal with each kind of kubeconfig. The principal has only the roles of its manifests.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use serde_json::{Value, json};
use tiphys_admin::pause_log;
use tiphys_test::load::runs;
use tiphys_test::process::free_port;

use super::super::managed::{certificate_of, config, file_of_control_plane};
use super::install::Installed;
use super::program::Program;
use super::{apply, joining, principal, unique};
use crate::suite::harness::fleet::{Fleet, create_namespace};
use crate::tiphys;

/// Returns a kubeconfig's user whose plugin prints this status.
fn plugin(status: &Value) -> Value {
    let version = "client.authentication.k8s.io/v1";
    let credential = json!({"apiVersion": version, "kind": "ExecCredential", "status": status});
    json!({"exec": {"apiVersion": version, "command": "echo", "args": [credential.to_string()], "interactiveMode": "Never"}})
}

async fn grant(name: &str, user: &str, rules: Value) {
    let group = "rbac.authorization.k8s.io";
    let role = json!({"apiVersion": format!("{group}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules});
    let binding = json!({
        "apiVersion": format!("{group}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": name},
        "subjects": [{"apiGroup": group, "kind": "User", "name": user}],
    });
    apply(&format!("{role}\n{binding}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kubeconfig_acts_as_its_user_within_its_roles() {
    let namespace = unique("logins");
    let folder = tempfile::tempdir().unwrap();
    let control = config("cluster-0").await;
    let admin = Client::try_from(control.clone()).unwrap();
    create_namespace(&admin, &namespace).await;
    let write = |name: &str, content: &[u8]| {
        let file = folder.path().join(name);
        std::fs::write(&file, content).unwrap();
        file
    };
    let run = async |user: &Value, line: &str| {
        let kubeconfig = json!({
            "current-context": "it", "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": {"server": control.cluster_url.to_string(), "certificate-authority": file_of_control_plane("ca.crt")}}],
            "users": [{"name": "it", "user": user}],
        });
        let file = write("kubeconfig", kubeconfig.to_string().as_bytes());
        let mut command = tiphys();
        command.args(line.split(' ')).args(["--principal-namespace", &namespace, "--kubeconfig"]).arg(file);
        String::from_utf8(command.output().await.unwrap().stderr).unwrap()
    };
    let root = json!({"client-certificate": file_of_control_plane("admin.crt"), "client-key": file_of_control_plane("admin.key")});
    assert!(run(&root, "pki init --dns localhost").await.contains("created"));

    let installed = Installed::apply(&principal("principal", &[]), "cluster-0", &control, &namespace).await;
    installed.until_allowed("list", "applications", "").await;
    installed.until_allowed("create", "configmaps", &namespace).await;
    let web_port = format!("--web-port={}", free_port().unwrap());
    let program =
        Program::start(&installed, folder.path(), &[&joining::line("0")[..], &[&web_port]].concat()).await;
    program.until_listens().await;

    // These users may not create ConfigMaps, so their pauses go through the principal.
    let rules = json!([
        {"apiGroups": ["", "apps", "coordination.k8s.io"], "resources": ["configmaps", "pods", "deployments", "leases"], "verbs": ["get", "list"]},
        {"nonResourceURLs": ["/tiphys/fleet/pause", "/tiphys/rollouts/vote/qa"], "verbs": ["post"]},
    ]);
    let person = unique("ada");
    grant(&person, &person, rules.clone()).await;
    let issued = certificate_of(&person);
    let [chain, key] = [&issued.chain[..], issued.key.expose()].map(String::from_utf8_lossy);
    let account = format!("system:serviceaccount:{namespace}:pipeline");
    let token = runs::user(&admin, &namespace, "pipeline", rules).await.unwrap();
    let users = [
        (
            &person,
            json!({"client-certificate": write("ada.crt", &issued.chain), "client-key": write("ada.key", issued.key.expose())}),
        ),
        (&person, plugin(&json!({"clientCertificateData": chain, "clientKeyData": key}))),
        (&account, json!({"token": token})),
        (&account, plugin(&json!({"token": token}))),
    ];
    let maps: Api<ConfigMap> = Api::namespaced(admin.clone(), &namespace);
    for (number, (name, user)) in users.iter().enumerate() {
        let refusal = format!("{name} may not post /tiphys/rollouts/");
        Fleet::until("the roles and the principal", async || {
            run(user, "rollout rollback shop").await.contains(&refusal).then_some(())
        })
        .await;
        assert!(run(user, "rollout vote shop yes --as security").await.contains(&refusal));
        let said = run(user, "rollout vote shop yes --as qa").await;
        assert!(said.contains("CRD"), "the vote has not reached the rollouts: {said}");

        let said = run(user, &format!("fleet pause --name try-{number}")).await;
        let log = pause_log::list(&maps).await.unwrap();
        assert_eq!(log.get(number).map(|record| &record.authenticated_as), Some(*name), "{said}");
    }
    program.stop().await;
}
