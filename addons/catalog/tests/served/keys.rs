//! Keys, and the slips that would wipe them.

use serde_json::{Value, json};

use crate::stage::{Cluster, NAMESPACE, until};

fn fleet_map() -> Value {
    let metadata = json!({"name": "web", "namespace": NAMESPACE, "labels": {"tiphys.io/kv": "true"}});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"limit": "50"}})
}

#[tokio::test]
async fn value_is_read_as_it_was_written_also_after_a_restart() {
    let cluster = Cluster::new().await;
    let catalog = cluster.start().await;
    let (caller, path) = (catalog.caller(1), "/v1/kv/%C3%A4%20b/c");
    let absent = caller.get(path).await;
    assert_eq!((absent.code, absent.body.len(), absent.index() > 0), (404, 0, true));
    for value in [&b"text\r\n"[..], b"\xff\0", b"", &[0; 512 << 10], b"last"] {
        assert_eq!(caller.send("PUT", &format!("{path}?flags=7"), value).await.text(), "true");
        assert_eq!(caller.get(&format!("{path}?raw")).await.body, value);
    }
    assert_eq!(caller.send("PUT", path, &[b'x'; (512 << 10) + 1]).await.code, 413);
    let index = caller.get(path).await.index();
    for answer in ["true", "false"] {
        assert_eq!(caller.put(&format!("{path}?cas={index}&flags=8"), "last").await, answer);
    }
    catalog.stop().await;
    let read = &cluster.start().await.caller(1).get(path).await.json()[0];
    assert_eq!(
        (&read["Key"], &read["Flags"], &read["Value"]),
        (&json!("ä b/c"), &json!(8), &json!("bGFzdA=="))
    );
}

#[tokio::test]
async fn query_for_an_absent_prefix_ends_with_any_change() {
    let catalog = Cluster::new().await.start().await;
    let caller = catalog.caller(1);
    caller.put("/v1/kv/config/orders/limit", 1).await;
    let absent = "/v1/kv/config/application/?recurse";
    let first = caller.get(absent).await.index();
    let path = format!("{absent}&index={first}");
    let changing = async {
        catalog.until_metric("tiphys_catalog_blocked_queries 1").await;
        caller.put("/v1/kv/config/orders/limit", 2).await
    };
    let (woken, _) = tokio::join!(caller.get(&path), changing);
    assert_eq!((woken.code, woken.index() > first), (404, true));
    // Spring asks with the first index for ever. Other clients take the new one, and wait.
    assert_eq!(caller.get(&path).await.index(), woken.index());
    let path = format!("{absent}&index={}", woken.index());
    tokio::select! {
        answer = caller.get(&path) => panic!("{}", answer.code),
        () = catalog.until_metric("tiphys_catalog_blocked_queries 1") => {}
    }
}

#[tokio::test]
async fn large_answer_arrives_whole() {
    let caller = Cluster::new().await.start().await.caller(1);
    for key in 0..3 {
        caller.put(&format!("/v1/kv/large/{key}"), "x".repeat(500_000)).await;
    }
    let answer = caller.get("/v1/kv/large/?recurse").await;
    assert_eq!(answer.header("Content-Length"), answer.body.len().to_string());
    assert_eq!(
        (answer.header("Content-Type"), answer.json().as_array().unwrap().len()),
        ("application/json", 3)
    );
}

#[tokio::test]
async fn only_one_writer_wins_a_compare_and_swap() {
    // As on GKE.
    let cluster = Cluster::counting_from(1_758_568_538_175_839_001).await;
    let [one, other] = [cluster.start().await.caller(1), cluster.start().await.caller(1)];
    let race = async |index: u64, [first, second]: [&str; 2]| {
        let path = format!("/v1/kv/lock?cas={index}");
        let answers = tokio::join!(one.put(&path, first), other.put(&path, second));
        assert_ne!(answers.0, answers.1);
        let answer = one.get("/v1/kv/lock?consistent").await;
        assert_eq!(answer.json()[0]["ModifyIndex"], answer.index());
        answer.index()
    };
    let first = race(0, ["a", "b"]).await;
    let second = race(first, ["c", "d"]).await;
    assert_eq!(one.put("/v1/kv/lock?cas=1", "e").await, "false");
    assert_eq!(one.send("PUT", "/v1/kv/lock?cas=", b"e").await.code, 400);
    for (index, answer) in [(0, "false"), (first, "false"), (second, "true"), (second, "true")] {
        assert_eq!(one.send("DELETE", &format!("/v1/kv/lock?cas={index}"), b"").await.text(), answer);
    }
    assert_eq!(one.get("/v1/kv/lock").await.code, 404);
}

#[tokio::test]
async fn deletion_of_a_prefix_needs_a_folder_without_fleet_keys() {
    let cluster = Cluster::new().await;
    cluster.apply(&fleet_map()).await;
    let catalog = cluster.start().await;
    let caller = catalog.caller(1);
    for key in ["test/a", "test/b/c", "test2", "config/own"] {
        caller.put(&format!("/v1/kv/{key}"), 1).await;
    }
    for (path, code) in [
        ("?recurse", 400),
        ("/?recurse", 400),
        ("test?recurse", 400),
        ("test/?recurse=false", 200),
        ("test", 200),
        ("config/?recurse", 403),
        ("config/web/limit", 403),
    ] {
        assert_eq!(caller.send("DELETE", &format!("/v1/kv/{path}"), b"").await.code, code, "{path}");
    }
    assert!(caller.send("PUT", "/v1/kv/config/web/limit", b"1").await.text().contains("tiphys-catalog/web"));
    assert_eq!(caller.get("/v1/kv/test?keys&separator=/").await.json(), json!(["test/", "test2"]));
    let before = caller.get("/v1/kv/?keys").await;
    assert_eq!(before.json(), json!(["config/own", "config/web/limit", "test/a", "test/b/c", "test2"]));
    let path = format!("/v1/kv/?keys&index={}", before.index());
    let deleting = async {
        catalog.until_metric("tiphys_catalog_blocked_queries 1").await;
        caller.send("DELETE", "/v1/kv/test/?recurse", b"").await
    };
    assert!(tokio::join!(caller.get(&path), deleting).0.index() > before.index());
    assert_eq!(caller.get("/v1/kv/?keys").await.json(), json!(["config/own", "config/web/limit", "test2"]));
}

#[tokio::test]
async fn fleet_keys_say_for_how_long_the_cluster_is_cut_off() {
    let cluster = Cluster::new().await;
    cluster.apply(&fleet_map()).await;
    let caller = cluster.start().await.caller(1);
    caller.put("/v1/kv/own", 1).await;
    let (metadata, spec) = (
        json!({"name": "link", "namespace": NAMESPACE}),
        json!({"renewTime": "2020-01-01T00:00:00.000000Z"}),
    );
    cluster.apply(&json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec})).await;
    until("the header", async || {
        caller.get("/v1/kv/config/?recurse").await.header("X-Consul-Knownleader") == "false"
    })
    .await;
    let answer = caller.get("/v1/kv/config/web/limit?raw").await;
    assert_eq!(answer.text(), "50");
    assert!(answer.header("X-Consul-Lastcontact").parse::<u64>().unwrap() > 86_400_000);
    assert_eq!(caller.get("/v1/kv/own").await.header("X-Consul-Knownleader"), "true");
}

#[tokio::test]
async fn exports_follow_the_keys_and_return_after_their_deletion() {
    let cluster = Cluster::new().await;
    let caller = cluster.start().await.caller(1);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "exports", "namespace": NAMESPACE}});
    let exports = async || {
        Some(cluster.api(&map).get_opt("exports").await.unwrap()?.data["data"]["exports.json"].take())
    };
    caller.put("/v1/kv/export/a", 1).await;
    until("the exports", async || exports().await.is_some_and(|it| it.to_string().contains("export/a")))
        .await;
    cluster.delete(&map).await;
    until("the exports again", async || exports().await.is_some()).await;
    caller.send("DELETE", "/v1/kv/export/a", b"").await;
    until("no exports", async || exports().await == Some(json!(""))).await;
    cluster.delete(&map).await;
    until("no exports again", async || exports().await == Some(json!(""))).await;
}
