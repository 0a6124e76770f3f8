//! Agents that authenticate, and are refused with a reason that the registry stores.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry, RefusalReason};
use tiphys_admin::held_deletion::KNOWN_ORIGINALS;
use tiphys_core::process::clock;
use tiphys_core::security::blocklist::Revoked;
use tiphys_core::security::pki::{Ca, Purpose};
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, TlsCredentials};
use tiphys_model::Kind;
use tiphys_net::transport::{self, DialOptions};
use tiphys_principal::fleet::sessions::blocklist;
use tiphys_proto::join::RenewRequest;
use tiphys_proto::join::renewal_client::RenewalClient;
use tiphys_test::installation::{Edge, resources};

use super::{NAMESPACE, Stage};
use crate::harness::fleet::{DAY, Fleet, application, create_namespace, delete, revision};

const AGENT: &str = "edge-1";

fn maps(stage: &Stage) -> Api<ConfigMap> {
    Api::namespaced(stage.control.client(), NAMESPACE)
}

fn issued_by(ca: &Ca) -> TlsCredentials {
    ca.issue_client(AGENT, &[Purpose::Agent.since(clock::now()).to_string()], clock::now(), DAY).unwrap()
}

async fn until_entry(stage: &Stage, agent: &str, what: &str, is_so: impl Fn(&Entry) -> bool) {
    let read = async || agent_registry::read(&maps(stage), &agent.parse().unwrap()).await.unwrap();
    Fleet::until(what, async || is_so(&read().await).then_some(())).await;
}

async fn until_refused(stage: &Stage, agent: &str, reason: RefusalReason) {
    let has_reason = |entry: &Entry| entry.refused.as_ref().is_some_and(|refusal| refusal.reason == reason);
    until_entry(stage, agent, &format!("{reason:?}"), has_reason).await;
}

async fn until_connected(edge: &Edge) {
    Fleet::until("the connection", async || edge.handle.is_connected().then_some(())).await;
}

async fn register(stage: &Stage) {
    stage.control.create_cluster_secret(stage.proxy.port(), AGENT).await.unwrap();
}

async fn block(stage: &Stage, entry: &Revoked) {
    let map = json!({"metadata": {"name": blocklist::NAME}, "data": {entry.to_string(): "stolen"}});
    maps(stage).create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();
}

/// Returns the principal's answer to a renewal without a signing request, which it reads last.
async fn renewal_error(stage: &Stage, certificate: &TlsCredentials) -> String {
    let tls = ClientTls::new(certificate, Policy { alpn: Alpn::H2, ..Policy::default() }).unwrap();
    match transport::dial(&DialOptions::new("127.0.0.1", stage.control.address.port(), Some(tls))).await {
        Ok(channel) => {
            RenewalClient::new(channel).renew(RenewRequest::default()).await.unwrap_err().to_string()
        }
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruned_cluster_secret_deletes_no_workload() {
    let stage = Stage::start(&[]).await;
    register(&stage).await;
    let certificate = issued_by(&stage.control.ca);
    let edge = stage.agent(stage.known_cluster(AGENT, &certificate).await).await;
    let originals = resources(&stage.control.client(), Kind::Application, Some(AGENT));
    let copies = resources(&edge.cluster.client(), Kind::Application, Some(NAMESPACE));
    let generate = async |target: &str| {
        let mut shop = application("shop", target);
        shop.data["spec"]["destination"] = json!({"name": AGENT, "namespace": "shop"});
        shop.finalizers_mut().push("resources-finalizer.argocd.argoproj.io".to_owned());
        originals.create(&PostParams::default(), &shop).await.unwrap();
        // No Argo CD runs here, so a copy that was deleted with its workload would stay in the way.
        Fleet::until_is(&copies, "shop", "the copy", |copy| {
            revision(copy) == target && copy.metadata.deletion_timestamp.is_none()
        })
        .await;
    };
    generate("first").await;

    let secrets: Api<Secret> = Api::namespaced(stage.control.client(), NAMESPACE);
    secrets.delete("cluster-edge-1", &DeleteParams::default()).await.unwrap();
    until_refused(&stage, AGENT, RefusalReason::SecretGone).await;
    assert!(renewal_error(&stage, &certificate).await.contains("its cluster Secret is gone"));
    // An ApplicationSet deletes the Application, and generates it again when the Secret is back.
    delete(&originals, "shop").await;
    Fleet::until_gone(&originals, "shop").await;
    register(&stage).await;
    until_connected(&edge).await;
    generate("second").await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn running_agent_keeps_its_name_without_its_secret() {
    let stage = Stage::start(&[]).await;
    let gone = "edge-2";
    let mut edges = Vec::new();
    for agent in [AGENT, gone] {
        stage.control.create_cluster_secret(stage.proxy.port(), agent).await.unwrap();
        edges.push(stage.control.edge(agent, &[]).await.unwrap());
        until_entry(&stage, agent, "its cluster", |entry| entry.registered && entry.cluster.is_some()).await;
    }
    let secrets: Api<Secret> = Api::namespaced(stage.control.client(), NAMESPACE);
    secrets.delete("cluster-edge-1", &DeleteParams::default()).await.unwrap();
    until_refused(&stage, AGENT, RefusalReason::SecretGone).await;

    // The other agent is deleted later. So when its name is free, the principal has decided about the first one's, too.
    secrets.delete("cluster-edge-2", &DeleteParams::default()).await.unwrap();
    until_refused(&stage, gone, RefusalReason::SecretGone).await;
    block(&stage, &Revoked::Name(gone.parse().unwrap())).await;
    until_entry(&stage, gone, "a free name", |entry| entry.cluster.is_none()).await;
    let entry = agent_registry::read(&maps(&stage), &AGENT.parse().unwrap()).await.unwrap();
    assert!(!entry.admits("another cluster", clock::now()));
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deleted_agent_ends_the_deletions_that_wait_for_it() {
    let stage = Stage::start(&[]).await;
    register(&stage).await;
    let originals = resources(&stage.control.client(), Kind::Application, Some(AGENT));
    create_namespace(&stage.control.client(), AGENT).await;
    let mut shop = application("shop", "main");
    shop.finalizers_mut().push("resources-finalizer.argocd.argoproj.io".to_owned());
    originals.create(&PostParams::default(), &shop).await.unwrap();
    delete(&originals, "shop").await;
    Fleet::until("the record of the deletion", async || {
        maps(&stage).get(KNOWN_ORIGINALS).await.ok()?.binary_data?.remove("released")
    })
    .await;

    let secrets: Api<Secret> = Api::namespaced(stage.control.client(), NAMESPACE);
    secrets.delete("cluster-edge-1", &DeleteParams::default()).await.unwrap();
    Fleet::until_is(&originals, "shop", "the remedy", |it| {
        it.data.to_string().contains("tiphys agent delete")
    })
    .await;
    block(&stage, &Revoked::Name(AGENT.parse().unwrap())).await;
    Fleet::until_gone(&originals, "shop").await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_and_people_are_no_agents() {
    let stage = Stage::start(&["--require-registration", "--resource-proxy-operators=bob"]).await;
    let edge = stage.control.edge(AGENT, &[]).await.unwrap();
    let certificate = stage.control.ca.issue_client::<&str>("bob", &[], clock::now(), DAY).unwrap();
    let _laptop = stage.control.agent(stage.known_cluster("bob", &certificate).await, &[]).await.unwrap();
    until_refused(&stage, "bob", RefusalReason::OperatorCertificate).await;
    until_refused(&stage, AGENT, RefusalReason::NotRegistered).await;
    register(&stage).await;
    until_connected(&edge).await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_predecessor_renews_its_certificate() {
    let stage = Stage::start(&[]).await;
    let mut generations = Vec::new();
    for name in ["first", "second", "third"] {
        let replace = |entry: &mut Entry| entry.replace_until = Some(clock::now() + DAY);
        agent_registry::update(&maps(&stage), &AGENT.parse().unwrap(), replace).await.unwrap();
        let certificate = issued_by(&stage.control.ca);
        let edge = stage.agent(stage.known_cluster(name, &certificate).await).await;
        let is_stored =
            |entry: &Entry| entry.cluster.is_some() && (name == "first" || entry.replace_until.is_none());
        until_entry(&stage, AGENT, name, is_stored).await;
        generations.push((certificate, edge));
    }
    for ((certificate, _), is_refused) in generations.iter().zip([true, true, false]) {
        let error = renewal_error(&stage, certificate).await;
        assert_eq!(error.contains("was replaced"), is_refused, "{error}");
    }
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_intermediate_and_expiry_are_reported() {
    let stage = Stage::start(&[]).await;
    register(&stage).await;
    let expired = stage.control.ca.issue_client::<&str>(AGENT, &[], clock::now() - DAY * 2, DAY).unwrap();
    assert!(renewal_error(&stage, &expired).await.contains("expired"));
    until_refused(&stage, AGENT, RefusalReason::CertificateExpired).await;

    let signer = stage.control.ca.issue_intermediate("signer", clock::now(), DAY).unwrap();
    let certificate = TlsCredentials { ca: expired.ca, ..issued_by(&signer) };
    let _edge = stage.agent(stage.known_cluster(AGENT, &certificate).await).await;
    block(&stage, &Revoked::CaKey(signer.certificate().key_fingerprint.clone())).await;
    until_refused(&stage, AGENT, RefusalReason::CertificateRevoked).await;
    stage.end().await;
}
