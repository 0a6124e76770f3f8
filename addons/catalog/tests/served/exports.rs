//! Services and keys on their way to and from other clusters.

use serde_json::{Value, json};

use crate::stage::{Cluster, exports_of, service, until};

async fn until_exported(cluster: &Cluster, text: &str) -> String {
    let exports = async || cluster.entry("exports", "exports.json").await.unwrap_or_default();
    until(text, async || exports().await.contains(text)).await;
    exports().await
}

#[tokio::test]
async fn program_registers_the_name_of_its_exported_service() {
    let cluster = Cluster::new().await;
    let catalog = cluster.start().await;
    let registration = json!({"Name": "web", "Port": 8080, "Tags": ["v2"]});
    let mut exported = service("shop");
    exported["metadata"]["annotations"] = json!({"tiphys.io/export": "true"});
    cluster.apply(&exported).await;
    for last in [2, 3] {
        catalog.caller(last).register(registration.clone()).await;
    }
    catalog.caller(1).until_listed("web?tag=v2", &["127.0.0.2", "127.0.0.3"]).await;
    until_exported(&cluster, "127.0.0.3").await;
}

#[tokio::test]
async fn registration_is_exported_without_its_credentials() {
    let cluster = Cluster::new().await;
    let caller = cluster.start().await.caller(2);
    let check =
        json!({"HTTP": "http://user:s3cret@localhost:1/private", "Interval": "1h", "Notes": "private"});
    caller.register(json!({"Name": "web", "Check": check})).await;
    let text = until_exported(&cluster, "service:web").await;
    assert!(!text.contains("private") && !text.contains("Basic"), "{text}");
}

#[tokio::test]
async fn key_that_does_not_fit_into_the_exports_is_refused() {
    let caller = Cluster::new().await.start().await.caller(2);
    for (name, bytes, code) in
        [("a", 400_000, 413), ("a", 300_000, 200), ("b", 100_000, 413), ("a", 350_000, 200)]
    {
        assert_eq!(caller.send("PUT", &format!("/v1/kv/export/{name}"), &vec![b'x'; bytes]).await.code, code);
    }
}

#[tokio::test]
async fn services_of_a_disconnected_cluster_are_critical() {
    let cluster = Cluster::new().await;
    let node =
        json!({"address": "10.0.0.1", "services": [{"id": "a", "port": 80, "about": {"name": "web"}}]});
    let mut exports = exports_of("there", &json!({"nodes": [node], "keys": []}));
    cluster.apply(&exports).await;
    let catalog = cluster.start().await;
    let (caller, path) = (catalog.caller(1), "/v1/health/service/web?dc=there&passing");
    let first = caller.get(path).await;
    assert_eq!((first.nodes().len(), first.header("X-Consul-Knownleader")), (1, "true"));
    exports["metadata"]["annotations"]["tiphys.io/disconnected-since"] = "2020-01-01T00:00:00Z".into();
    let marking = async {
        catalog.until_metric("tiphys_catalog_blocked_queries 1").await;
        cluster.apply(&exports).await;
    };
    let blocking = format!("{path}&index={}", first.index());
    let (second, ()) = tokio::join!(caller.get(&blocking), marking);
    assert_eq!((second.json(), second.header("X-Consul-Knownleader")), (Value::from_iter([0; 0]), "false"));
    assert_eq!(
        caller.get("/v1/health/service/web?dc=there").await.json()[0]["Checks"][0]["Status"],
        "critical"
    );
}
