//! No command loses private keys or trusted CAs.

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_core::security::join_token::JoinToken;
use tiphys_core::security::pki::{Ca, Certificate};
use tiphys_core::security::token::Issuer;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;

use crate::operator::{Operator, operator};
use crate::serve::DAY;

const CA: &str = "argocd-agent-ca";

/// A CA for a Secret of type Opaque, as from `kubectl create secret generic`, so its type does not protect it.
fn plain_pair() -> Ca {
    Ca::generate("kept", clock::now(), DAY).unwrap()
}

impl Operator {
    /// A kubeconfig with another URL for the control plane.
    fn by_another_name(&self) -> String {
        let path = &self.control.kubeconfig;
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.contains("127.0.0.1"), "{text}");
        let other = format!("{path}.other");
        std::fs::write(&other, text.replace("127.0.0.1", "localhost")).unwrap();
        other
    }

    /// Fingerprints of the CAs that the agent's cluster trusts.
    async fn believed(&self) -> Vec<String> {
        let data = self.secret(&self.edge, CA).await.data.unwrap();
        let bundle = Certificate::all_from_pem(&data["ca.crt"].0).unwrap();
        bundle.into_iter().map(|one| one.fingerprint).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_key_is_never_overwritten_by_its_certificate() {
    let operator = operator().await;
    operator.does("pki init").await;
    let mut replaced = operator.secret(&operator.control, CA).await;
    let api: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    api.delete(CA, &kube::api::DeleteParams::default()).await.unwrap();
    replaced.type_ = Some("Opaque".to_owned());
    replaced.metadata.resource_version = None;
    api.create(&PostParams::default(), &replaced).await.unwrap();
    let own = plain_pair();
    let pair = [("tls.crt", own.certificate_pem().as_bytes()), ("tls.key", own.key_pem().expose())];
    operator.edge.create_secret(CA, &pair).await;
    let before = operator.kept().await;

    let edge = format!("--agent-kubeconfig {}", operator.edge.kubeconfig);
    let here = format!("--agent-kubeconfig {}", operator.by_another_name());
    let token = JoinToken::generate(AgentName::new("edge-1").unwrap(), own.certificate_pem().as_bytes());
    let join = format!("join --server 127.0.0.1:1 --token {}", token.unwrap());
    for (line, answer) in [
        // The agent's cluster is also a control plane.
        (format!("pki issue agent edge-1 {edge}"), "holds a private key, tls.key"),
        (format!("pki issue agent edge-1 --upsert {edge}"), "holds a private key, tls.key"),
        (format!("pki propagate --force {edge}"), "holds a private key, tls.key"),
        // The agent's cluster is the control plane itself, under another URL.
        (format!("pki issue agent edge-1 {here}"), "holds the CA with its key"),
        (format!("pki propagate --force {here}"), "holds the CA with its key"),
        (format!("pki issue agent edge-1 --agent-namespace default {here}"), "--same-context"),
        (join.clone(), "holds a private key, tls.key"),
        (format!("{join} --replace"), "--agent-namespace"),
    ] {
        let run = operator.run(&line).await;
        assert!(matches!(run.code, Some(1 | 2)), "{line}: {:?} {}", run.code, run.stderr);
        assert!(run.stderr.contains(answer), "{line}: {}", run.stderr);
        assert!(!run.stderr.contains("kubectl"), "{line} has the CA deleted: {}", run.stderr);
        assert_eq!(operator.kept().await, before, "{line} changed something");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_is_replaced_while_both_are_trusted() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does_to_agent("pki issue agent edge-1").await;
    let [old] = &operator.believed().await[..] else { panic!("one CA is believed") };

    let ca = operator.secret(&operator.control, CA).await.data.unwrap()["tls.crt"].clone();
    let api: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    let bundle = Patch::Merge(json!({"data": {"ca.crt": ca}}));
    api.patch(CA, &PatchParams::default(), &bundle).await.unwrap();
    let run = operator.does("pki init --force").await;
    assert!(run.stderr.contains(&format!("ca.crt still has the CA CN=argocd-agent-ca with SHA-256 {old}")));
    let data = operator.secret(&operator.control, CA).await.data.unwrap();
    let new = Certificate::from_pem(&data["tls.crt"].0).unwrap().fingerprint;
    let bundle: Vec<String> = Certificate::all_from_pem(&data["ca.crt"].0)
        .unwrap()
        .into_iter()
        .map(|one| one.fingerprint)
        .collect();
    assert_eq!(bundle, [old.clone(), new.clone()]);

    operator.does_to_agent("pki propagate --force").await;
    assert_eq!(operator.believed().await, bundle);
    operator.does_to_agent("pki issue agent edge-1 --upsert").await;
    assert_eq!(operator.believed().await, bundle, "the overlap ends when a certificate is issued");

    let alone = Patch::Merge(json!({"data": {"ca.crt": null}}));
    api.patch(CA, &PatchParams::default(), &alone).await.unwrap();
    let run = operator.does_to_agent("pki issue agent edge-1 --upsert").await;
    assert!(run.stderr.contains(&format!("still has the CA CN=argocd-agent-ca with SHA-256 {old}")));
    assert_eq!(operator.believed().await, bundle);
    let run = operator.does_to_agent("pki propagate --force").await;
    assert!(run.stderr.contains(&format!("no longer has the CA CN=argocd-agent-ca with SHA-256 {old}")));
    assert_eq!(operator.believed().await, [new]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewed_ca_keeps_its_key_and_is_never_shortened() {
    let operator = operator().await;
    operator.does("pki init --days 30").await;
    let before = operator.secret(&operator.control, CA).await.data.unwrap();
    let api: Api<Secret> = Api::namespaced(operator.control.client.clone(), "argocd");
    let bundle = Patch::Merge(json!({"data": {"ca.crt": before["tls.crt"]}}));
    api.patch(CA, &PatchParams::default(), &bundle).await.unwrap();

    operator.does("pki renew").await;
    let after = operator.secret(&operator.control, CA).await.data.unwrap();
    assert_eq!((&after["tls.key"], &after["ca.crt"]), (&before["tls.key"], &after["tls.crt"]));
    let ca = Ca::from_pem(&after["tls.crt"].0, &after["tls.key"].0).unwrap();
    assert!(ca.certificate().not_after > clock::now() + 3000 * DAY);
    assert_eq!(operator.run("pki renew --days 30").await.code, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issued_certificates_ask_for_renewal_and_trust_root() {
    const CLIENT: &str = "argocd-agent-client-tls";
    let operator = operator().await;
    let root = Ca::generate("root", clock::now(), 400 * DAY).unwrap();
    let signer = root.issue_intermediate("signer", clock::now(), 200 * DAY).unwrap();
    let entries = [
        ("tls.crt", signer.certificate_pem().as_bytes()),
        ("tls.key", signer.key_pem().expose()),
        ("ca.crt", root.certificate_pem().as_bytes()),
    ];
    operator.control.create_secret(CA, &entries).await;

    operator.does("agent create edge-1").await;
    let chain = operator.does("agent print-tls edge-1").await.stdout;
    let chain = Certificate::all_from_pem(chain.as_bytes()).unwrap();
    assert!(chain[0].is_renewed_by_principal() && chain[1] == *signer.certificate());
    assert_eq!(
        operator.does("agent print-tls edge-1 -t ca").await.stdout.trim(),
        root.certificate_pem().trim()
    );

    operator.does_to_agent("pki issue agent edge-1").await;
    assert_eq!(operator.believed().await, [root.certificate().fingerprint.as_str()]);
    assert_eq!(operator.secret(&operator.edge, CLIENT).await.labels()[label::RENEW], "true");
    let api: Api<Secret> = Api::namespaced(operator.edge.client.clone(), "argocd");
    let opt_out = Patch::Merge(json!({"metadata": {"labels": {label::RENEW: "false"}}}));
    api.patch(CLIENT, &PatchParams::default(), &opt_out).await.unwrap();
    operator.does_to_agent("pki issue agent edge-1 --upsert").await;
    assert_eq!(operator.secret(&operator.edge, CLIENT).await.labels()[label::RENEW], "false");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_without_names_is_not_issued() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does("pki issue principal").await;
    let before = operator.kept().await;
    let run = operator.run("pki issue principal --upsert --dns= --ip=").await;
    assert_eq!(run.code, Some(2), "{}", run.stderr);
    assert!(run.stderr.contains("give --dns or --ip"), "{}", run.stderr);
    assert_eq!(operator.kept().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_is_generated_only_if_it_can_be_stored() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.control.create_secret("argocd-agent-jwt", &[("jwt.key", b"kept")]).await;
    for line in
        ["jwt create-key", "pki init --key-algorithm rsa", "jwt create-key --principal-namespace none"]
    {
        let run = operator.run(line).await;
        assert_eq!(run.code, Some(1), "{line}: {}", run.stderr);
        assert!(!run.stderr.contains("generating a key"), "{line}: {}", run.stderr);
    }
    let run = operator.does("pki init --force --key-size 2048").await;
    assert!(run.stderr.starts_with("generating a key, which takes a moment\n"), "{}", run.stderr);
    let run = operator.does("pki init --force").await;
    assert!(!run.stderr.contains("generating a key"), "{}", run.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signing_key_of_cert_manager_is_inspected() {
    let operator = operator().await;
    let key = Issuer::generate_key(2048).unwrap();
    operator.control.create_secret("argocd-agent-jwt", &[("tls.key", key.expose())]).await;
    assert!(operator.does("jwt inspect-key").await.stdout.contains("2048"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_certificate_does_not_hide_others() {
    let operator = operator().await;
    operator.does("pki init").await;
    operator.does("pki issue resource-proxy --dns proxy").await;
    operator.control.create_secret("argocd-agent-principal-tls", &[("tls.crt", b"rubbish")]).await;
    let run = operator.run("pki inspect").await;
    assert_eq!(run.code, Some(1), "{}", run.stderr);
    assert!(run.stdout.contains("CN=argocd-agent-ca") && run.stdout.contains("proxy"), "{}", run.stdout);
    assert!(run.stdout.contains("cannot be read"), "{}", run.stdout);
    assert!(run.stderr.contains("argocd/argocd-agent-principal-tls"), "{}", run.stderr);
    let run = operator.run("pki inspect -o json").await;
    assert_eq!(run.code, Some(1), "{}", run.stderr);
    let report: Value = serde_json::from_str(&run.stdout).unwrap();
    assert_eq!(report["ca"]["subject"], "CN=argocd-agent-ca");
    assert_eq!(report["resourceProxy"]["dns"], json!(["proxy"]));
    assert_eq!(report.get("principal"), None);
    assert!(report["unreadable"]["principal"].as_str().unwrap().contains("cannot be read"), "{report}");
    let run = operator.run("pki inspect --full").await;
    assert_eq!((run.code, run.stdout.matches("BEGIN CERTIFICATE").count()), (Some(1), 2), "{}", run.stderr);
}
