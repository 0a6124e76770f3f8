//! Limits of writes, imports and answers.

use serde_json::{Value, json};
use tiphys_catalog::Config;

use crate::stage::{Catalog, Cluster, exports_of, until};

const REGISTER: &str = "/v1/agent/service/register";

/// It has 4 MiB for keys and registrations, 2.6 for imports, and 3 for an answer.
async fn small(cluster: &Cluster) -> Catalog {
    let catalog = cluster.start_with(Config { memory_limit: 16 << 20, ..Config::on_loopback("here") }).await;
    catalog.until_ready().await;
    catalog
}

fn nodes(count: usize, checks: &Value) -> Value {
    let service = |id: usize| json!({"id": id.to_string(), "port": 80, "about": {"name": "web"}});
    json!([{"address": "10.0.0.1", "services": (0..count).map(service).collect::<Value>(), "checks": checks}])
}

#[tokio::test]
async fn registration_with_a_huge_answer_is_refused() {
    let caller = Cluster::new().await.start().await.caller(2);
    for id in 0..20 {
        caller.register(json!({"Name": "web", "ID": id.to_string()})).await;
    }
    let check = json!({"Name": "disk", "TTL": "1h", "Notes": "n".repeat(440_000)}).to_string();
    let answer = caller.send("PUT", "/v1/agent/check/register", check.as_bytes()).await;
    assert_eq!((answer.code, answer.text().contains("repeat a node's checks")), (413, true));
    let mut codes = Vec::new();
    for id in 0..5 {
        let service = json!({"Name": "db", "ID": format!("db-{id}"), "Tags": vec!["a"; 16_000], "Checks": vec![json!({"TTL": "1h"}); 16]});
        codes.push(caller.send("PUT", REGISTER, service.to_string().as_bytes()).await.code);
    }
    assert_eq!(codes, [200, 200, 200, 413, 413]);
    assert_eq!(caller.get("/v1/health/service/web").await.nodes().len(), 20);
}

#[tokio::test]
async fn full_catalog_refuses_growth_and_serves_the_rest() {
    let cluster = Cluster::new().await;
    let caller = small(&cluster).await.caller(2);
    caller.register(json!({"Name": "web"})).await;
    let (value, mut keys) = ([b'x'; 100_000], 0);
    while caller.send("PUT", &format!("/v1/kv/large/{keys}"), &value).await.code == 200 {
        keys += 1;
        assert!(keys < 42);
    }
    let large = json!({"Name": "db", "Tags": vec!["a"; 16_000]}).to_string();
    let answer = caller.send("PUT", REGISTER, large.as_bytes()).await;
    assert_eq!((answer.code, answer.text().contains("memory limit")), (413, true));
    // A program that restarts registers the same again.
    caller.register(json!({"Name": "web"})).await;
    assert_eq!(caller.send("PUT", "/v1/kv/large/0", &value).await.code, 200);
    let all = caller.get("/v1/kv/large/?recurse").await;
    assert_eq!((all.code, all.text().contains("ask for less")), (500, true));
    assert_eq!(caller.get("/v1/kv/large/1?recurse&pretty").await.json().as_array().unwrap().len(), 11);
    for key in 0..20 {
        caller.send("DELETE", &format!("/v1/kv/large/{key}"), b"").await;
    }
    assert_eq!(caller.send("PUT", REGISTER, large.as_bytes()).await.code, 200);
}

#[tokio::test]
async fn import_that_is_invalid_or_too_large_stops_only_itself() {
    let cluster = Cluster::new().await;
    let notes =
        json!([{"id": "a", "name": "", "service": "", "status": "passing", "notes": "n".repeat(400_000)}]);
    let many = nodes(3700, &json!([]));
    let exports = [
        ("a", &nodes(300, &notes)),
        ("b", &json!(1)),
        ("c", &many),
        ("d", &many),
        ("e", &many),
        ("f", &many),
    ];
    for (name, nodes) in exports.into_iter().chain([("g", &nodes(1, &json!([])))]) {
        cluster.apply(&exports_of(name, &json!({"nodes": nodes, "keys": []}))).await;
    }
    let catalog = small(&cluster).await;
    let ask = async |name: &str| catalog.caller(1).get(&format!("/v1/catalog/services?dc={name}")).await;
    for (name, text) in
        [("a", "answers about"), ("b", "unreadable"), ("c", "web"), ("f", "no room"), ("g", "web")]
    {
        assert!(ask(name).await.text().contains(text), "{name}: {}", ask(name).await.text());
    }
    catalog.until_metric("tiphys_catalog_refused_imports 3").await;
    // The former state must not pass for the present one.
    cluster.apply(&exports_of("g", &json!({"nodes": many, "keys": []}))).await;
    until("the refusal", async || ask("g").await.code == 500).await;
    cluster.apply(&exports_of("f", &json!({"nodes": nodes(1, &json!([])), "keys": []}))).await;
    until("the smaller exports", async || ask("f").await.code == 200).await;
}

#[tokio::test]
async fn query_that_would_expand_in_memory_is_refused() {
    let caller = Cluster::new().await.start().await.caller(2);
    for (query, code) in [
        ("&tag=a".repeat(32), 200),
        ("&a".repeat(30_000), 400),
        (format!("filter={}", ["Node+matches+a"; 8].join("+or+")), 200),
        (format!("filter={}", ["Node+matches+a"; 9].join("+or+")), 400),
    ] {
        assert_eq!(caller.get(&format!("/v1/catalog/services?{query}")).await.code, code, "{query:.40}");
    }
}
