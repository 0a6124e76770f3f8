//! Reads, registrations, and starts of a catalog.

use serde_json::json;
use tiphys_catalog::{Access, Config, Error};

use crate::stage::{Caller, Cluster, service, until, with_access};

const WEB: &str = "/v1/health/service/web?passing";

#[tokio::test]
async fn blocked_query_is_answered_only_for_its_own_change() {
    let cluster = Cluster::new().await;
    cluster.publish(&[("10.0.0.1", true)]).await;
    let catalog = cluster.start().await;
    let first = catalog.caller(1).get(WEB).await;
    assert_eq!((first.header("X-Consul-Knownleader"), first.header("X-Consul-Lastcontact")), ("true", "0"));
    let path = format!("{WEB}&index={}", first.index());
    let changes = async {
        catalog.until_metric("tiphys_catalog_blocked_queries 1").await;
        catalog.caller(2).register(json!({"Name": "other"})).await;
        cluster.publish(&[("10.0.0.1", true), ("10.0.0.2", false)]).await;
        catalog.caller(1).until_listed("web", &["10.0.0.1", "10.0.0.2"]).await;
        cluster.publish(&[("10.0.0.2", true)]).await;
    };
    let (second, ()) = tokio::join!(catalog.caller(1).get(&path), changes);
    assert_eq!(second.nodes(), ["10.0.0.2"]);
    assert!(second.index() > first.index());
    catalog.until_metric("tiphys_catalog_blocked_queries 0").await;
}

#[tokio::test]
async fn index_survives_a_restart_and_shows_a_deletion_during_it() {
    let cluster = Cluster::new().await;
    let catalog = cluster.start().await;
    for last in [2, 3] {
        catalog.caller(last).register(json!({"Name": "web"})).await;
    }
    let index = catalog.caller(1).get(WEB).await.index();
    catalog.stop().await;
    let catalog = cluster.start().await;
    assert_eq!(catalog.caller(1).get(WEB).await.index(), index);
    assert_eq!(catalog.caller(1).get(&format!("{WEB}&index={index}&wait=50ms")).await.index(), index);
    catalog.stop().await;
    // The older of the two, so that the newest version stays the same.
    let metadata = json!({"name": "caller-127-0-0-2", "namespace": crate::stage::NAMESPACE});
    cluster.delete(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})).await;
    let catalog = cluster.start().await;
    let answer = catalog.caller(1).get(&format!("{WEB}&index={index}")).await;
    assert_eq!(answer.nodes(), ["127.0.0.3"]);
    assert!(answer.index() > index);
    assert_eq!(catalog.caller(1).get(&format!("{WEB}&index={}", u64::MAX)).await.nodes(), ["127.0.0.3"]);
}

#[tokio::test]
async fn start_without_api_server_gives_errors_not_empty_lists() {
    let cluster = Cluster::new().await;
    cluster.publish(&[("10.0.0.1", true)]).await;
    cluster.set_away(true);
    let catalog = cluster.start_with(Config::on_loopback("here")).await;
    let caller = catalog.caller(1);
    until("the cause", async || caller.get(WEB).await.text().contains("connection refused")).await;
    for (path, code) in [
        (WEB, 500),
        ("/v1/kv/a", 500),
        ("/v1/agent/services", 500),
        ("/healthz", 503),
        ("/v1/status/leader", 200),
    ] {
        assert_eq!(caller.get(path).await.code, code, "{path}");
    }
    cluster.set_away(false);
    caller.register(json!({"Name": "early"})).await;
    cluster.set_away(true);
    assert_eq!(caller.get(WEB).await.nodes(), ["10.0.0.1"]);
    assert_eq!(caller.get(&format!("{WEB}&consistent")).await.code, 500);
    assert_eq!(caller.send("PUT", "/v1/kv/a", b"1").await.code, 500);
}

#[tokio::test]
async fn wrong_cluster_or_datacenter_does_not_start() {
    let cluster = Cluster::new().await;
    cluster.start().await.stop().await;
    let ended = cluster.start_with(Config::on_loopback("hear")).await.task.await.unwrap();
    assert!(matches!(ended, Err(Error::OtherDatacenter { .. })), "{ended:?}");
    let ended =
        Cluster::without_namespace(1).start_with(Config::on_loopback("here")).await.task.await.unwrap();
    assert!(ended.unwrap_err().to_string().contains("kubectl create namespace"));
}

#[tokio::test]
async fn callers_with_the_same_service_id_reach_only_their_own() {
    let catalog = Cluster::new().await.start().await;
    for last in [2, 3] {
        catalog
            .caller(last)
            .register(json!({"Name": "web", "ID": "web/1", "Tags": [format!("t{last}")]}))
            .await;
    }
    let both = catalog.caller(1).get(WEB).await.json();
    assert_ne!(both[0]["Node"]["ID"], both[1]["Node"]["ID"]);
    assert_eq!(catalog.caller(1).get("/v1/catalog/services").await.json(), json!({"web": ["t2", "t3"]}));
    assert_eq!(catalog.caller(1).get(&format!("{WEB}&tag=t3")).await.nodes(), ["127.0.0.3"]);
    assert_eq!(catalog.caller(1).send("PUT", "/v1/agent/service/deregister/web/1", b"").await.code, 404);
    assert_eq!(catalog.caller(2).send("DELETE", "/agent/service/deregister/web%2F1", b"").await.code, 200);
    assert_eq!(catalog.caller(1).get(WEB).await.nodes(), ["127.0.0.3"]);
    catalog.caller(3).put("/v1/agent/service/maintenance/web/1?enable=true", "").await;
    assert_eq!(catalog.caller(1).get(WEB).await.json(), json!([]));
    assert_eq!(catalog.caller(1).get("/v1/health/service/web?passing=false").await.nodes(), ["127.0.0.3"]);
}

#[tokio::test]
async fn filter_selects_in_each_kind_of_list() {
    let catalog = Cluster::new().await.start().await;
    let caller = catalog.caller(2);
    for (name, env) in [("web", "prod"), ("web", "test"), ("db", "test")] {
        let service = json!({"Name": name, "ID": format!("{name}-{env}"), "Tags": [env], "Meta": {"env": env}, "Check": {"TTL": "1h"}});
        caller.register(service).await;
    }
    for (path, filter) in [
        ("health/service/web", "Service.Meta.env==prod"),
        ("catalog/service/web", "prod+in+ServiceTags"),
        ("catalog/services", "ServiceMeta.env==prod"),
        ("catalog/node/127-0-0-2", "Meta.env!=test"),
        ("health/checks/web", "ServiceID+matches+prod"),
        ("health/state/any", "ServiceTags+contains+prod"),
        ("agent/services", "Meta.env==prod"),
        ("agent/checks", "prod+in+ServiceID"),
    ] {
        let text = caller.get(&format!("/v1/{path}?filter={filter}")).await.text();
        assert!(text.contains("prod") && !text.contains("test"), "{path}: {text}");
        assert_eq!(caller.get(&format!("/v1/{path}?filter=Mistyped==1")).await.code, 400, "{path}");
    }
}

#[tokio::test]
async fn concurrent_registrations_at_two_replicas_are_all_kept() {
    let cluster = Cluster::new().await;
    let replicas = [cluster.start().await, cluster.start().await];
    let register =
        |id: usize| replicas[id % 2].caller(2).register(json!({"Name": "web", "ID": id.to_string()}));
    futures::future::join_all((0..10).map(register)).await;
    assert_eq!(replicas[0].caller(1).get(&format!("{WEB}&consistent")).await.nodes().len(), 10);
}

#[tokio::test]
async fn name_of_a_service_is_refused_to_callers_and_newer_ones() {
    let cluster = Cluster::new().await;
    cluster.publish(&[]).await;
    // Of two that are equally old, the first by name counts.
    cluster.apply(&service(crate::stage::NAMESPACE)).await;
    let catalog = cluster.start().await;
    let refused = catalog.caller(2).send("PUT", "/v1/agent/service/register", br#"{"Name": "Web"}"#).await;
    assert_eq!((refused.code, refused.text().contains("shop/web")), (403, true));
    let events = cluster.api(&json!({"apiVersion": "v1", "kind": "Event"}));
    until("an Event", async || {
        let all = events.list(&Default::default()).await.unwrap();
        all.iter().any(|it| {
            it.data["reason"] == "CatalogMistake" && it.data["involvedObject"]["namespace"] != "shop"
        })
    })
    .await;
}

#[tokio::test]
async fn token_is_needed_in_one_of_three_places() {
    let cluster = Cluster::new().await;
    let catalog = cluster.start_with(with_access(Access::Token("s3cret".into()))).await;
    catalog.until_ready().await;
    for (headers, query, code) in [
        ("", "", 403),
        ("X-Consul-Token: s3cre\r\n", "&token=", 403),
        ("X-Consul-Token: s3cret\r\n", "", 200),
        ("Authorization: Bearer s3cret\r\n", "", 200),
        ("", "&token=s3cret", 200),
    ] {
        let mut caller: Caller = catalog.caller(1);
        caller.headers = headers;
        assert_eq!(caller.get(&format!("{WEB}{query}")).await.code, code, "{headers}{query}");
    }
    assert_eq!(catalog.caller(1).get("/v1/status/leader").await.code, 200);
}

#[tokio::test]
async fn requests_that_cannot_be_served_say_so() {
    let catalog = Cluster::new().await.start().await;
    for (method, path, code) in [
        ("GET", "/v1/health/service/web?filter=Service.Port=1", 400),
        ("GET", "/v1/health/service/web?ns=shop", 400),
        ("GET", "/v1/health/service/web?passing=yes", 400),
        ("GET", "/v1/health/service/web?wait=soon", 400),
        ("GET", "/v1/health/service/web?dc=there", 500),
        ("GET", "/v1/health/service/", 400),
        ("GET", "/v1/agent/service/register", 405),
        ("PUT", "/v1/session/create", 501),
        ("PUT", "/v1/kv/a?acquire=1", 501),
        ("PUT", "/v1/kv/a?dc=there", 403),
        ("PUT", "/v1/kv//a", 400),
        ("GET", "/v1/kv?keys", 200),
        ("GET", "/agent/openapi.json", 200),
    ] {
        assert_eq!(catalog.caller(1).send(method, path, b"").await.code, code, "{method} {path}");
    }
    for (path, alternative) in [
        ("session/create", "Lease"),
        ("txn", "?cas"),
        ("acl/tokens", "one token"),
        ("catalog/register", "agent/service/register"),
        ("query", "health/service"),
        ("kvv/a", "openapi.json"),
    ] {
        let answer = catalog.caller(1).send("PUT", &format!("/v1/{path}"), b"").await;
        assert_eq!((answer.code, answer.text().contains(alternative)), (501, true), "{}", answer.text());
    }
    assert_eq!(catalog.caller(2).get("/v1/agent/members").await.json()[0]["Addr"], "127.0.0.1");
    let mut browser = catalog.caller(1);
    browser.headers = "Origin: https://example.com\r\n";
    assert_eq!(browser.send("POST", "/agent/kv/a", b"1").await.code, 403);
    assert_eq!(catalog.caller(1).get("http://rebound.example/v1/kv/a").await.code, 403);
}
