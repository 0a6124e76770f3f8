//! The defaults of a new installation, and of one that was upgraded.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;
use tiphys_catalog::Access;

use crate::stage::{Catalog, Cluster, NAMESPACE, config_map, until, with_access};

async fn start(cluster: &Cluster) -> Catalog {
    let catalog = cluster.start_with(with_access(Access::TokenInSecret("token".to_owned()))).await;
    catalog.until_ready().await;
    catalog
}

async fn token(cluster: &Cluster) -> Option<String> {
    let secrets =
        cluster.api(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": NAMESPACE}}));
    let secret = secrets.get_opt("token").await.unwrap()?;
    String::from_utf8(BASE64_STANDARD.decode(secret.data["data"]["token"].as_str()?).unwrap()).ok()
}

#[tokio::test]
async fn new_installation_gets_one_token_for_all_replicas() {
    let cluster = Cluster::new().await;
    let replicas = tokio::join!(start(&cluster), start(&cluster));
    let path = format!("/v1/catalog/services?token={}", token(&cluster).await.unwrap());
    for caller in [replicas.0.caller(1), replicas.1.caller(1)] {
        assert_eq!((caller.get("/v1/catalog/services").await.code, caller.get(&path).await.code), (403, 200));
    }
}

#[tokio::test]
async fn upgrade_adds_no_token_and_exports_no_registration() {
    let cluster = Cluster::new().await;
    let settings = config_map("catalog", &json!({"datacenter": "here"}));
    cluster.apply(&settings).await;
    // Also if the ConfigMap is deleted.
    for round in ["first", "second"] {
        let catalog = start(&cluster).await;
        catalog.caller(2).register(json!({"Name": "web"})).await;
        catalog.caller(2).put(&format!("/v1/kv/export/{round}"), 1).await;
        let exports = async || cluster.entry("exports", "exports.json").await.unwrap_or_default();
        until("the key", async || exports().await.contains(round)).await;
        assert!(!exports().await.contains("web"));
        cluster.delete(&settings).await;
        until("the defaults", async || cluster.entry("catalog", "defaults").await.is_some()).await;
        catalog.stop().await;
    }
    assert_eq!(token(&cluster).await, None);
}

#[tokio::test]
async fn upgraded_cluster_with_a_token_never_opens_again() {
    let cluster = Cluster::new().await;
    cluster.apply(&config_map("catalog", &json!({"datacenter": "here"}))).await;
    let metadata = json!({"name": "token", "namespace": NAMESPACE});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"token": BASE64_STANDARD.encode("ours")}});
    cluster.apply(&secret).await;
    start(&cluster).await.stop().await;
    cluster.delete(&secret).await;
    assert_eq!(start(&cluster).await.caller(1).get("/v1/catalog/services").await.code, 403);
    assert!(token(&cluster).await.is_some_and(|token| token != "ours"));
}
