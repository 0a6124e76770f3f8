//! Operators' commands with exactly the roles in the manual, by port-forward to the pod of a principal.

use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::Client;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_test::TIPHYS_IMAGE;
use tiphys_test::installation::resources;

use super::super::managed::config;
use super::install::Installed;
use super::joining::{line, operate};
use super::program::assert_nothing_was_refused;
use super::{apply, principal, unique};
use crate::suite::harness::fleet::{Fleet, application, create_namespace};
use crate::tiphys;

const ROLES: &str = include_str!("../../../../docs/examples/operators/roles.yaml");

/// Runs the principal with the account and the settings of its Deployment.
async fn create_pod(pods: &Api<Pod>, installed: &Installed, options: &[&str]) {
    let (mut arguments, environment) = installed.command().await;
    arguments.extend(options.iter().map(|option| (*option).to_owned()));
    let environment: Value =
        environment.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    let pod = json!({
        "metadata": {"name": "principal"},
        "spec": {"serviceAccountName": installed.account, "automountServiceAccountToken": true, "containers": [{
            "name": "principal", "image": TIPHYS_IMAGE, "args": arguments, "env": environment,
            "ports": [{"name": "metrics", "containerPort": 8000}],
        }]},
    });
    pods.create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
}

/// A kubeconfig with the token of a service account that has the roles.
async fn operator(principal: &Installed, client: &Client, name: &str, roles: &str) -> Value {
    let (namespace, name) = (&principal.namespace, unique(name));
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), namespace);
    let account = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
    accounts.create(&PostParams::default(), &account).await.unwrap();
    let roles = roles.replace("namespace: argocd", &format!("namespace: {namespace}"));
    let subjects = json!([{"kind": "ServiceAccount", "name": name, "namespace": namespace}]);
    let binding = |kind: &str, role: &str, metadata: Value| {
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": metadata, "subjects": subjects,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": role, "name": name},
        })
    };
    let here = binding("RoleBinding", "Role", json!({"name": name, "namespace": namespace}));
    let everywhere = binding("ClusterRoleBinding", "ClusterRole", json!({"name": name}));
    let roles = roles.replace("name: tiphys-operators", &format!("name: {name}"));
    apply(&format!("{roles}\n---\n{here}\n---\n{everywhere}")).await;
    let request = serde_json::from_value(json!({"spec": {"audiences": []}})).unwrap();
    let token = accounts.create_token_request(&name, &PostParams::default(), &request).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let config = std::fs::read(principal.write_kubeconfig(folder.path())).unwrap();
    let mut config: Value = serde_json::from_slice(&config).unwrap();
    config["users"][0]["user"]["token"] = token.status.unwrap().token.into();
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_in_the_manual_suffice_for_operators() {
    let (namespace, agent) = (format!("argocd-{}-operated", std::process::id()), unique("operated"));
    let folder = tempfile::tempdir().unwrap();
    let control = config("cluster-0").await;
    let client = Client::try_from(control.clone()).unwrap();
    for name in [&namespace, &agent] {
        create_namespace(&client, name).await;
    }
    for command in [
        "pki init",
        "pki issue principal --dns localhost",
        "pki issue resource-proxy --dns localhost",
        "jwt create-key",
        &format!("agent create {agent}"),
    ] {
        let command: Vec<&str> = command.split(' ').collect();
        operate(&[&command, &["--namespace", &namespace, "--kubecontext", "cluster-0"][..]].concat()).await;
    }
    let applications = resources(&client, Kind::Application, Some(&agent));
    applications.create(&PostParams::default(), &application("guestbook", "main")).await.unwrap();
    let installed = Installed::apply(
        &principal("principal", &["principal-second-site"]),
        "cluster-0",
        &control,
        &namespace,
    )
    .await;
    installed.until_allowed("list", "applications", "").await;
    installed.until_allowed("update", "applications", &agent).await;
    installed.until_allowed("delete", "configmaps", &namespace).await;
    let options =
        [&line("0")[..], &["--metrics-login=all", "--allowed-namespaces=*", "--namespace", &namespace]]
            .concat();
    let pods = Api::namespaced(client.clone(), &namespace);
    create_pod(&pods, &installed, &options).await;

    // Users without the permission to the site's ConfigMap depend on the operator API.
    let remote = ROLES.replace("[tiphys-site]", "[another]");
    for (user, roles) in [("operators", ROLES), ("remote", &remote)] {
        let kubeconfig = operator(&installed, &client, user, roles).await;
        std::fs::write(folder.path().join(user), kubeconfig.to_string()).unwrap();
    }
    let run = async |user: &str, line: &str| {
        let kubeconfig = folder.path().join(user);
        let mut command = tiphys();
        command.args(line.split(' ')).args(["--namespace", &namespace]).arg("--kubeconfig").arg(&kubeconfig);
        let output = command.env_remove("KUBECONFIG").output().await.unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        (output.status.success(), out + &err)
    };
    let until = async |user: &str, line: &str, answer: &str| {
        Fleet::until(line, async || {
            let (is_done, said) = run(user, line).await;
            (is_done && said.contains(answer)).then_some(())
        })
        .await;
    };
    let check = async |user: &str, line: &str, answer: &str| {
        let (is_done, said) = run(user, line).await;
        assert!(is_done && said.contains(answer), "{user}, {line}: {said}");
    };
    // The principal starts, and the API server learns of the roles.
    until("operators", "fleet acks", "").await;
    for (line, answer) in [
        ("status", agent.as_str()),
        ("agent list", &agent),
        ("agent list --output wide", "disconnected"),
        (&format!("explain {agent} application guestbook"), "should have Application"),
        ("principals", "running"),
        ("deletions", "no deletions are held"),
        ("fleet pause --reason test", "pause by system:serviceaccount"),
        ("fleet state", "test"),
        ("fleet resume --preview", "0 changes"),
        (&format!("fleet pass {agent}/guestbook"), "passes"),
        ("fleet resume", "resumed by system:serviceaccount"),
        ("fleet undo", "pause again"),
        ("fleet wait --ignore-away", "1 disconnected"),
        ("fleet history", "pause"),
        ("fleet stats", "change_streams"),
    ] {
        check("operators", line, answer).await;
    }
    assert_nothing_was_refused(
        &client,
        &format!("/api/v1/namespaces/{namespace}/pods/principal:8000/proxy/metrics"),
    )
    .await;

    // Each promotion skips the term that the other site may have taken unnoticed.
    for (user, term) in [("remote", "term 3"), ("operators", "term 5")] {
        until(user, "fleet acks", "").await;
        check(user, "ha status", "active since").await;
        let (is_done, said) = run(user, "ha demote --yes").await;
        assert!(!is_done && said.contains("does not know the other one"), "{said}");
        check(user, "ha demote --force", "this site is on standby;").await;
        Fleet::until("the standby", async || {
            run(user, "fleet acks").await.1.contains("on standby").then_some(())
        })
        .await;
        check(user, "ha status", &format!("by system:serviceaccount:{namespace}:{user}")).await;
        check(user, "ha resync --yes", "replicates the other site from scratch").await;
        check(user, "ha promote --force", term).await;
    }
    pods.delete("principal", &DeleteParams::default()).await.unwrap();
    Fleet::until("the pod's end", async || pods.get_opt("principal").await.unwrap().is_none().then_some(()))
        .await;
    check("operators", "ha demote --force", "this site is on standby;").await;
    check("operators", "ha status", "disconnected since").await;
    check("operators", "ha promote --force", "term 7").await;
}
