//! Clusters and join tokens that are declared as Secrets, as from Git.

use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::{Value, json};
use tiphys_agent::fleet::onboarding::join::{self, Joined, SecretStore};
use tiphys_core::process::clock;
use tiphys_core::security::join_token::{JoinToken, hash_secret};
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::argocd::{annotation, label};
use tiphys_model::{AgentName, Kind};
use tiphys_test::installation::resources;

use super::{NAMESPACE, Stage};
use crate::harness::fleet::{DAY, Fleet, application, create_namespace};

const RANDOM: &str = "0123456789abcdef0123456789abcdef";

fn secrets(stage: &Stage) -> Api<Secret> {
    Api::namespaced(stage.control.client(), NAMESPACE)
}

async fn create_secret(stage: &Stage, name: &str, labels: Value, data: Value) {
    let secret = json!({"metadata": {"name": name, "labels": labels}, "stringData": data});
    let secret: Secret = serde_json::from_value(secret).unwrap();
    secrets(stage).create(&PostParams::default(), &secret).await.unwrap();
}

/// Declares the token `NAME.RANDOM` for a day, with the further keys in `data`.
async fn declare_token(stage: &Stage, name: &str, mut data: Value) {
    data["tokenHash"] = json!(hash_secret(format!("{name}.{RANDOM}").as_bytes()));
    data["expires"] = json!((clock::now() + DAY).to_string());
    let labels = json!({label::JOIN_TOKENS: "true"});
    create_secret(stage, &format!("tiphys-join-token-{name}"), labels, data).await;
}

/// Declares a production cluster without credentials.
async fn declare_cluster(stage: &Stage, agent: &str) {
    let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: agent, "env": "production"});
    create_secret(stage, &format!("cluster-{agent}"), labels, json!({"name": "Berlin"})).await;
}

/// Waits until the agent's cluster Secret has credentials, and the principal's routing knows it.
async fn until_complete(stage: &Stage, agent: &str) -> Secret {
    Fleet::until("the credentials", async || {
        let secret = secrets(stage).get(&format!("cluster-{agent}")).await.ok()?;
        let is_known = secret.annotations().contains_key(annotation::SKIP_RECONCILE);
        (is_known && Cluster::read(&secret).is_ok()).then_some(secret)
    })
    .await
}

async fn join_as(stage: &Stage, token: &str, agent: &str) -> Result<Joined, join::Error> {
    let ca = stage.control.ca.certificate_pem().as_bytes();
    let token =
        JoinToken::declared(&format!("{token}.{RANDOM}"), AgentName::new(agent).unwrap(), ca).unwrap();
    join::enrol_trusting("127.0.0.1", stage.control.address.port(), None, &token, Some(ca)).await
}

async fn assert_refused(stage: &Stage, token: &str, agent: &str, reason: &str) {
    let error = join_as(stage, token, agent).await.expect_err(agent);
    assert!(error.needs_new_token() && error.to_string().contains(reason), "{agent}: {error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn declared_cluster_gets_credentials_and_keeps_labels() {
    let stage = Stage::start(&[]).await;
    declare_cluster(&stage, "edge-1").await;
    declare_token(&stage, "edge-1", json!({"agent": "edge-1", "labels": "env=test"})).await;
    assert_refused(&stage, "edge-1", "edge-2", "another agent").await;
    let joined = join_as(&stage, "edge-1", "edge-1").await.unwrap();
    assert!(joined.warning.is_some_and(|warning| warning.contains("labels")));
    // A rebuilt cluster uses the token again.
    join_as(&stage, "edge-1", "edge-1").await.unwrap();

    let secret = until_complete(&stage, "edge-1").await;
    let cluster = Cluster::read(&secret).unwrap();
    assert_eq!(secret.labels()["env"], "production");
    assert_eq!(cluster.name, "Berlin");
    assert_eq!(cluster.agent_in_url(), Some("edge-1"));
    assert!(cluster.certificate().unwrap().is_renewed_by_principal());

    // The Secret is pruned and applied again, without another join.
    secrets(&stage).delete("cluster-edge-1", &DeleteParams::default()).await.unwrap();
    declare_cluster(&stage, "edge-1").await;
    until_complete(&stage, "edge-1").await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_for_many_takes_no_name_in_use_and_no_other_label() {
    let stage = Stage::start(&[]).await;
    let client = stage.control.client();
    declare_token(&stage, "all", json!({"agentPattern": "*", "labels": "env=test"})).await;
    declare_token(&stage, "own", json!({"agent": "promised"})).await;
    let direct = json!({"name": "direct", "server": "https://10.0.0.1", "config": "{}"});
    create_secret(&stage, "by-argo-cd", json!({label::SECRET_TYPE: "cluster"}), direct).await;
    declare_cluster(&stage, "declared").await;
    let before = until_complete(&stage, "declared").await;

    // This agent has no cluster Secret. Its copy shows that the principal has seen the earlier Application, too.
    let certificate = stage.control.ca.issue_client::<&str>("connected", &[], clock::now(), DAY).unwrap();
    let edge = stage.agent(stage.known_cluster("connected", &certificate).await).await;
    create_namespace(&client, "prepared").await;
    for namespace in ["prepared", "connected"] {
        let originals = resources(&client, Kind::Application, Some(namespace));
        originals.create(&PostParams::default(), &application("shop", "main")).await.unwrap();
    }
    let copies = resources(&edge.cluster.client(), Kind::Application, Some(NAMESPACE));
    Fleet::until_is(&copies, "shop", "the copy", |_| true).await;

    let taken = ["declared", "direct", "connected", "prepared", "promised", NAMESPACE];
    futures::future::join_all(taken.map(|name| assert_refused(&stage, "all", name, "in use"))).await;
    assert_eq!(secrets(&stage).get("cluster-declared").await.unwrap(), before);

    let attempts = futures::future::join_all((0..4).map(|_| join_as(&stage, "all", "new"))).await;
    assert_eq!(attempts.iter().filter(|attempt| attempt.is_ok()).count(), 1, "{attempts:?}");
    let created = secrets(&stage).get("cluster-new").await.unwrap();
    let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: "new", "env": "test"});
    assert_eq!(json!(created.labels()), labels);
    assert_eq!(created.annotations()[annotation::JOIN_TOKEN], "tiphys-join-token-all");

    join_as(&stage, "all", "second").await.unwrap();
    secrets(&stage).delete("tiphys-join-token-all", &DeleteParams::default()).await.unwrap();
    assert_refused(&stage, "all", "third", "not known").await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn self_registration_gives_labels_credentials_and_namespace() {
    let stage = Stage::start(&[
        "--enable-self-cluster-registration=true",
        "--self-registration-client-cert-secret=shared",
        "--namespace-create-enable=true",
    ])
    .await;
    let shared = stage.control.ca.issue_client::<&str>("argocd", &[], clock::now(), DAY).unwrap();
    let data = [("tls.crt", &*shared.chain), ("tls.key", shared.key.expose()), ("ca.crt", &*shared.ca)];
    super::put(&stage.control.cluster, "shared", &data).await;
    declare_cluster(&stage, "edge-1").await;
    let declared = until_complete(&stage, "edge-1").await;
    assert!(Cluster::read(&declared).unwrap().token().is_some());

    declare_token(&stage, "stores", json!({"agentPattern": "store-*", "labels": "env=test"})).await;
    let joined = join_as(&stage, "stores", "store-1").await.unwrap();
    assert_eq!(until_complete(&stage, "store-1").await.labels()["env"], "test");

    // `Stage::cluster` creates a namespace of the name that it gets, which therefore is not the agent's.
    let cluster = stage.cluster("unnamed").await;
    SecretStore::new(cluster.client(), NAMESPACE, false).save(&joined.material).await.unwrap();
    let _edge = stage.agent(cluster).await;
    let namespaces: Api<Namespace> = Api::all(stage.control.client());
    Fleet::until("the namespace", async || namespaces.get("store-1").await.ok()).await;
    stage.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_of_another_name_stays_the_only_one() {
    let stage = Stage::start(&[]).await;
    let server = json!({"server": "https://argocd-agent-resource-proxy:9090?agentName=edge-1"});
    create_secret(&stage, "cluster-in-berlin", json!({label::SECRET_TYPE: "cluster"}), server).await;
    until_complete(&stage, "in-berlin").await;
    declare_token(&stage, "edge-1", json!({"agent": "edge-1"})).await;
    join_as(&stage, "edge-1", "edge-1").await.unwrap();
    assert_eq!(secrets(&stage).get_opt("cluster-edge-1").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ignored_secret_gets_credentials_once_it_counts() {
    let stage = Stage::start(&[]).await;
    declare_cluster(&stage, "edge-1").await;
    until_complete(&stage, "edge-1").await;
    let server = json!({"server": "https://argocd-agent-resource-proxy:9090?agentName=edge-1"});
    create_secret(&stage, "cluster-copy", json!({label::SECRET_TYPE: "cluster"}), server).await;
    // The Secrets are handled in their order.
    declare_cluster(&stage, "edge-2").await;
    until_complete(&stage, "edge-2").await;
    assert!(Cluster::read(&secrets(&stage).get("cluster-copy").await.unwrap()).is_err());

    secrets(&stage).delete("cluster-edge-1", &DeleteParams::default()).await.unwrap();
    until_complete(&stage, "copy").await;
    stage.end().await;
}
