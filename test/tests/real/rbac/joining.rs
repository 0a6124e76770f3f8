//! Clusters join with a token, renew their certificates and log in, with only the roles of the manifests.

use std::path::Path;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::{Client, Config, ResourceExt as _};
use serde_json::json;
use tiphys_admin::{agent_registry, join_secret};
use tiphys_core::process::clock;
use tiphys_core::security::pki::{Ca, Certificate};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_core::security::token::Issuer;
use tiphys_model::Kind;
use tiphys_test::installation::resources;

use super::super::managed::config;
use super::install::{Installed, Variant};
use super::program::Program;
use super::{agent, apply_policy, principal, unique};
use crate::suite::harness::fleet::{DAY, Fleet, application, create_namespace};
use crate::tiphys;

const CLIENT_TLS: &str = "argocd-agent-client-tls";

/// Writes these keys of a Secret with server-side apply; other keys stay.
async fn put(secrets: &Api<Secret>, name: &str, data: &[(&str, &[u8])]) {
    let data: std::collections::BTreeMap<_, _> =
        data.iter().map(|(key, value)| (*key, ByteString(value.to_vec()))).collect();
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data});
    secrets.patch(name, &PatchParams::apply("test").force(), &Patch::Apply(secret)).await.unwrap();
}

async fn put_pair(secrets: &Api<Secret>, name: &str, pair: &TlsCredentials) {
    put(secrets, name, &[("tls.crt", &pair.chain), ("tls.key", pair.key.expose()), ("ca.crt", &pair.ca)])
        .await;
}

/// Runs `tiphys` as the clusters' administrator, and returns standard output and standard error.
pub(super) async fn operate(line: &[&str]) -> (String, String) {
    let clusters = std::env::var("TIPHYS_TEST_KUBECONFIG").unwrap();
    let output = tiphys().args(line).args(["--kubeconfig", &clusters]).output().await.unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(output.status.success(), "{line:?}: {out}{err}");
    (out.trim().to_owned(), err)
}

/// Applies the admission policy, and waits until it forbids the principal to create tokens of other service accounts.
pub(super) async fn restrict(principal: &Installed) {
    apply_policy("principal-secrets.yaml", &principal.namespace).await;
    let own: Api<Secret> =
        Api::namespaced(Client::try_from(principal.config.clone()).unwrap(), &principal.namespace);
    let token = serde_json::from_value(json!({
        "metadata": {
            "name": "cluster-stolen", "annotations": {"kubernetes.io/service-account.name": "default"},
            "labels": {"argocd.argoproj.io/secret-type": "cluster"},
        },
        "type": "kubernetes.io/service-account-token",
    }))
    .unwrap();
    let trial = PostParams { dry_run: true, ..PostParams::default() };
    let refusal = Fleet::until("the admission policy", async || own.create(&trial, &token).await.err()).await;
    assert!(refusal.to_string().contains("makes and changes cluster Secrets"), "{refusal}");
    let other = serde_json::from_value(json!({"metadata": {"name": "other"}})).unwrap();
    own.create(&trial, &other).await.unwrap_err();
}

struct Site {
    name: String,
    admin: Config,
    installed: Installed,
    program: Program,
}

impl Site {
    fn client(&self) -> Client {
        Client::try_from(self.admin.clone()).unwrap()
    }
}

struct Stage {
    namespace: String,
    admin: Client,
    ca: Ca,
    address: String,
}

impl Stage {
    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.admin.clone(), &self.namespace)
    }

    /// Lets a cluster join, replaces its certificate with one that is due for renewal, and starts the agent.
    async fn join(&self, context: &str, name: &str, variant: &Variant, folder: &Path) -> Site {
        let admin = config(context).await;
        create_namespace(&Client::try_from(admin.clone()).unwrap(), &self.namespace).await;
        let at = ["--namespace", &self.namespace, "--kubecontext", "cluster-0"];
        let (token, _) = operate(&[&["agent", "token", "create", "--name", name], &at[..]].concat()).await;
        let id = token.split('.').nth(2).unwrap().to_owned();
        let place = ["--agent-namespace", &self.namespace, "--kubecontext", context];
        let (_, said) =
            operate(&[&["join", "--server", &self.address, "--token", &token], &place[..]].concat()).await;
        assert!(!said.contains("warning"), "{said}");
        let known = self.secrets().get(&format!("cluster-{name}")).await.unwrap();
        assert_eq!(known.labels()["argocd-agent.argoproj-labs.io/agent-name"], name);
        let tokens = self.secrets().get(&join_secret::name(&id)).await.unwrap().data.unwrap_or_default();
        assert!(!tokens.contains_key(&id), "the token can be used again");

        let secrets: Api<Secret> = Api::namespaced(Client::try_from(admin.clone()).unwrap(), &self.namespace);
        let aged = self.ca.issue_client::<&str>(name, &[], clock::now() - 10 * DAY, 11 * DAY).unwrap();
        let pair = json!({"tls.crt": ByteString(aged.chain.clone()), "tls.key": ByteString(aged.key.expose().to_vec())});
        secrets
            .patch(CLIENT_TLS, &PatchParams::default(), &Patch::Merge(json!({"data": pair})))
            .await
            .unwrap();
        let installed = Installed::apply(variant, context, &admin, &self.namespace).await;
        installed.until_allowed("watch", "applications", &self.namespace).await;
        if variant.base == "agent-autonomous" {
            let own = async || {
                let may = installed.may_with("update", "secrets", &self.namespace, CLIENT_TLS).await;
                may.then_some(())
            };
            Fleet::until("permission to renew", own).await;
        }
        let (host, port) = self.address.rsplit_once(':').unwrap();
        let options = ["--server-address", host, "--server-port", port, "--redis-addr=none"];
        let program = Program::start(&installed, folder, &options).await;
        Fleet::until("the renewal", async || {
            let pem = secrets.get(CLIENT_TLS).await.ok()?.data?.get("tls.crt")?.0.clone();
            let now = Certificate::from_pem(&pem).ok()?;
            (now.fingerprint != aged.leaf().ok()??.fingerprint).then_some(())
        })
        .await;
        Site { name: name.to_owned(), admin, installed, program }
    }
}

pub(super) fn line(port: &str) -> [&str; 5] {
    [
        "--listen-host=127.0.0.1",
        "--listen-port",
        port,
        "--resource-proxy-listen-port=0",
        "--disable-redis-proxy",
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_suffice_to_join_renew_and_register() {
    let namespace = format!("argocd-{}-joining", std::process::id());
    let (managed, autonomous) = (unique("joined"), unique("renewing"));
    let folder = tempfile::tempdir().unwrap();
    let control = config("cluster-0").await;
    let admin = Client::try_from(control.clone()).unwrap();
    for name in [&namespace, &managed] {
        create_namespace(&admin, name).await;
    }
    let ca = Ca::generate("joining", clock::now(), 10 * DAY).unwrap();
    let mut stage = Stage { namespace, admin, ca, address: String::new() };
    let (namespace, secrets) = (stage.namespace.clone(), stage.secrets());
    for name in ["argocd-agent-principal-tls", "argocd-agent-resource-proxy-tls"] {
        let pair = stage.ca.issue_server(&["localhost", "127.0.0.1"], clock::now(), DAY).unwrap();
        put_pair(&secrets, name, &pair).await;
    }
    let pem = stage.ca.certificate_pem().as_bytes();
    put(&secrets, "argocd-agent-ca", &[("tls.crt", pem), ("tls.key", stage.ca.key_pem().expose())]).await;
    let new_key = || Issuer::generate_key(2048).unwrap();
    put(&secrets, "argocd-agent-jwt", &[("jwt.key", new_key().expose())]).await;

    let variant = principal("principal", &["principal-namespace-creation"]);
    let installed = Installed::apply(&variant, "cluster-0", &control, &namespace).await;
    installed.until_allowed("create", "secrets", &namespace).await;
    installed.until_allowed("list", "applications", "").await;
    installed.until_allowed("update", "applications", &managed).await;
    installed.until_allowed("create", "namespaces", "").await;
    // It may not delete any. An admission policy limits which ones it may update.
    let tokens = join_secret::name("f");
    for (verb, name) in [("patch", "argocd-agent-ca"), ("delete", &*tokens)] {
        assert!(!installed.may_with(verb, "secrets", &namespace, name).await, "it may {verb} {name}");
    }
    let own: Api<Secret> = Api::namespaced(Client::try_from(installed.config.clone()).unwrap(), &namespace);
    let refused = own.delete("argocd-agent-jwt", &DeleteParams::default()).await.unwrap_err();
    assert!(matches!(&refused, kube::Error::Api(status) if status.code == 403), "{refused}");
    for verb in ["get", "list", "create"] {
        assert!(!installed.may(verb, "secrets", "kube-system").await, "it may {verb} secrets elsewhere");
    }

    restrict(&installed).await;
    let program = Program::start(&installed, folder.path(), &line("0")).await;
    stage.address = program.until_listens().await.to_string();
    let first = stage.join("cluster-1", &managed, &agent("agent-managed", &[]), folder.path()).await;
    let elsewhere = folder.path().join("autonomous");
    std::fs::create_dir(&elsewhere).unwrap();
    let second = stage.join("cluster-2", &autonomous, &agent("agent-autonomous", &[]), &elsewhere).await;
    let others = second.installed.may_with("update", "secrets", &namespace, "argocd-agent-ca").await;
    assert!(!others, "an autonomous agent may change the CAs that it believes");

    // Both agents are connected and synchronise Applications.
    let app = application("guestbook", "main");
    let from = resources(&stage.admin, Kind::Application, Some(&managed));
    from.create(&PostParams::default(), &app).await.unwrap();
    let to = resources(&first.client(), Kind::Application, Some(&namespace));
    Fleet::until_is(&to, "guestbook", "the copy", |_| true).await;
    let from = resources(&second.client(), Kind::Application, Some(&namespace));
    from.create(&PostParams::default(), &app).await.unwrap();
    let to = resources(&stage.admin, Kind::Application, Some(&autonomous));
    Fleet::until_is(&to, "guestbook", "it to be shown", |_| true).await;
    program.assert_nothing_was_refused().await;
    program.stop().await;

    // Agents that register themselves.
    let shared = stage.ca.issue_client::<&str>("argocd", &[], clock::now(), DAY).unwrap();
    put_pair(&secrets, "argocd-agent-cluster-client", &shared).await;
    let name = format!("cluster-{}", first.name);
    secrets.delete(&name, &DeleteParams::default()).await.unwrap();
    let components = &["principal-namespace-creation", "principal-self-registration"];
    let installed =
        Installed::apply(&principal("principal", components), "cluster-0", &control, &namespace).await;
    installed.until_allowed("update", "secrets", &namespace).await;
    let port = stage.address.rsplit_once(':').unwrap().1;
    let program = Program::start(&installed, folder.path(), &line(port)).await;
    // A cluster whose Secret was deleted registers itself only after `tiphys agent approve`, which does this.
    let maps = Api::namespaced(stage.admin.clone(), &namespace);
    agent_registry::update(&maps, &first.name.parse().unwrap(), |entry| entry.registered = false)
        .await
        .unwrap();
    let made = Fleet::until("the cluster Secret", async || secrets.get_opt(&name).await.unwrap()).await;
    assert_eq!(made.labels()["argocd-agent.argoproj-labs.io/self-registered-cluster"], "true");
    put(&secrets, "argocd-agent-jwt", &[("jwt.key", new_key().expose())]).await;
    Fleet::until("a token by the new key", async || {
        let now = secrets.get(&name).await.unwrap();
        (now.data != made.data).then_some(())
    })
    .await;
    assert!(!installed.may("delete", "secrets", &namespace).await, "it may delete secrets");
    let own: Api<Secret> = Api::namespaced(Client::try_from(installed.config.clone()).unwrap(), &namespace);
    let ca = own.get("argocd-agent-ca").await.unwrap();
    let refused = own.replace("argocd-agent-ca", &PostParams::default(), &ca).await.unwrap_err();
    assert!(refused.to_string().contains("makes and changes cluster Secrets"), "{refused}");
    let renewed = own.get("argocd-agent-principal-tls").await.unwrap();
    own.replace("argocd-agent-principal-tls", &PostParams::default(), &renewed).await.unwrap();
    // After `argocd cluster set --label`, only the URL names the agent.
    for (name, server, may_change) in [
        ("cluster-relabelled", "https://proxy:9090?agentName=relabelled", true),
        ("cluster-other", "https://10.0.0.1:6443", false),
    ] {
        let secret = json!({
            "metadata": {"name": name, "labels": {"argocd.argoproj.io/secret-type": "cluster"}},
            "data": {"server": ByteString(server.as_bytes().to_vec())},
            "type": "Opaque",
        });
        let secret: Secret = serde_json::from_value(secret).unwrap();
        secrets.create(&PostParams::default(), &secret).await.unwrap();
        // This update names no resource version, because the principal adds credentials at the same time.
        match own.replace(name, &PostParams::default(), &secret).await {
            Ok(_) => assert!(may_change, "it may change {name}"),
            Err(refused) => {
                assert!(!may_change, "{name}: {refused}");
                assert!(refused.to_string().contains("makes and changes cluster Secrets"), "{refused}");
            }
        }
    }

    for program in [program, first.program, second.program] {
        program.assert_nothing_was_refused().await;
        program.stop().await;
    }
}
