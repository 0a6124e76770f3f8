//! `tiphys deletions`, with the ConfigMap that a principal writes.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Resource as _};
use serde_json::{Value, json};
use tiphys_admin::agent_registry::{self, Entry, Refusal, RefusalReason};
use tiphys_core::process::clock;
use tiphys_kube::kinds;
use tiphys_model::{Kind, Object};

use crate::operator::{Operator, operator};

const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
const MAP: &str = "tiphys-held-deletions";

fn held(agent: &str, name: &str, reason: &str) -> Value {
    json!({
        "agent": agent, "kind": "Application", "namespace": agent, "name": name, "uid": format!("uid-{agent}-{name}"),
        "reason": reason, "since": "2026-12-18T03:00:00Z", "at_control_plane": false,
    })
}

/// A control plane with three held deletions.
async fn with_list() -> Operator {
    let operator = operator().await;
    let listing = json!({"total": 3, "held": [
        held("edge-1", "cart", "too-many"), held("edge-1", "shop", "not-served"), held("edge-2", "shop", "too-many"),
    ]});
    let data = json!({"listing": listing.to_string(), "confirmed": "uid-edge-1-cart\nuid-of-old\n"});
    let map = serde_json::from_value(json!({"metadata": {"name": MAP}, "data": data})).unwrap();
    maps(&operator).create(&PostParams::default(), &map).await.unwrap();
    operator
}

fn maps(operator: &Operator) -> Api<ConfigMap> {
    Api::namespaced(operator.control.client.clone(), "argocd")
}

async fn confirmed(operator: &Operator) -> String {
    maps(operator).get(MAP).await.unwrap().data.unwrap().remove("confirmed").unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_deletions_are_listed_with_reason_and_remedy() {
    let operator = operator().await;
    let empty = serde_json::from_value(json!({"metadata": {"name": MAP}, "data": {}})).unwrap();
    for line in ["deletions", "deletions confirm"] {
        let run = operator.run(line).await;
        assert_eq!(run.code, Some(1), "{line}: {}", run.stderr);
        assert!(
            run.stderr.contains("no principal keeps ConfigMap argocd/tiphys-held-deletions"),
            "{}",
            run.stderr
        );
    }
    maps(&operator).create(&PostParams::default(), &empty).await.unwrap();
    for line in ["deletions", "deletions list", "deletions confirm"] {
        let run = operator.does(line).await;
        assert_eq!((run.stdout.as_str(), run.stderr.as_str()), ("", "no deletions are held\n"), "{line}");
    }
    let operator = with_list().await;
    for line in ["deletions confirm --reason last-keys", "deletions cancel --reason last-keys"] {
        let run = operator.does(line).await;
        assert_eq!(run.stderr, "no held deletion matches; `tiphys deletions` lists the others\n", "{line}");
    }
    let table = operator.does("deletions").await.stdout;
    assert!(table.starts_with("AGENT   KIND         NAME         REASON      SINCE\n"), "{table}");
    assert!(
        table.contains("edge-1  Application  edge-1/cart  too-many    2026-12-18T03:00:00Z\n"),
        "{table}"
    );
    assert_eq!(table.matches("\ntoo-many (2): ").count(), 1, "{table}");
    assert!(table.contains("--allowed-namespaces") && table.contains("its workload stays"), "{table}");
    let json = operator.does("deletions list --agent edge-1 --reason not-served -o json").await.stdout;
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["deletions"], json!([held("edge-1", "shop", "not-served")]));
    assert_eq!((&json["total"], &json["reasons"][0]["count"]), (&json!(3), &json!(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_selected_deletions_are_confirmed() {
    let operator = with_list().await;
    let before = operator.kept().await;
    for (line, answer) in [
        ("deletions confirm", "give --yes"),
        ("deletions confirm edge-1/other --yes", "edge-1/other"),
        ("deletions confirm shop --yes", "NAMESPACE/NAME"),
        ("deletions confirm --reason never --yes", "too-many"),
        ("deletions confirm --agent-context edge-1 --yes", "does not select agents"),
        ("deletions cancel --agent-context edge-1 --yes", "does not select agents"),
        ("deletions list --agent", "--agent"),
    ] {
        let run = operator.run(line).await;
        assert!(matches!(run.code, Some(1 | 2)), "{line}: {:?} {}", run.code, run.stderr);
        assert!(run.stderr.contains(answer), "{line}: {}", run.stderr);
    }
    operator.does("deletions confirm --dry-run").await;
    assert_eq!(operator.kept().await, before, "a refused command changed something");

    let run = operator.does("deletions confirm edge-1/shop --yes").await;
    assert!(run.stdout.contains("edge-1/shop") && !run.stdout.contains("edge-2/shop"), "{}", run.stdout);
    // An earlier confirmation is kept as long as its deletion is held.
    assert_eq!(confirmed(&operator).await, "uid-edge-1-cart\nuid-edge-1-shop agent=edge-1\n");
    let history = tiphys_admin::confirmation_history::read(&maps(&operator).get(MAP).await.unwrap());
    assert_eq!(history.len(), 1);
    assert_eq!(history[0].names, ["Application edge-1/shop"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_listing_fails() {
    let operator = with_list().await;
    let patch = Patch::Merge(json!({"data": {"listing": "{\"total\": 1, \"held\": [{}]}"}}));
    maps(&operator).patch(MAP, &PatchParams::default(), &patch).await.unwrap();
    let run = operator.run("deletions").await;
    assert_eq!(run.code, Some(1));
    assert!(run.stderr.contains(MAP) && run.stderr.contains("version"), "{}", run.stderr);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_cluster_is_let_in_and_nothing_is_confirmed() {
    let operator = with_list().await;
    let (maps, agent) = (maps(&operator), "edge-1".parse().unwrap());
    let refusal =
        Refusal { reason: RefusalReason::OtherCluster, other: Some("new".to_owned()), at: clock::now() };
    let refuse =
        |entry: &mut Entry| (entry.cluster, entry.refused) = (Some("old".to_owned()), Some(refusal.clone()));
    agent_registry::update(&maps, &agent, refuse).await.unwrap();
    let admits =
        async |cluster| agent_registry::read(&maps, &agent).await.unwrap().admits(cluster, clock::now());
    let before = confirmed(&operator).await;
    operator.does("agent approve edge-1 --dry-run").await;
    assert!(!admits("new").await);
    assert!(operator.run("agent approve edge-2 --yes").await.stderr.contains("waits for no approval"));
    operator.does("agent approve edge-1 --yes").await;
    assert_eq!(
        (admits("new").await, admits("third").await, confirmed(&operator).await),
        (true, false, before)
    );

    operator.does("pki init").await;
    let warned = operator.does("agent token create edge-1 --server hub:443").await;
    assert!(warned.stderr.contains("--replace") && !admits("third").await, "{}", warned.stderr);
    let token = operator.does("agent token create edge-1 --server hub:443 --replace -o json").await.stdout;
    assert!(admits("third").await);
    let token: Value = serde_json::from_str(&token).unwrap();
    operator.does(&format!("agent token delete {}", token["id"].as_str().unwrap())).await;
    assert!(!admits("third").await);

    let without_held = "edge-3".parse().unwrap();
    agent_registry::update(&maps, &without_held, refuse).await.unwrap();
    operator.does("deletions confirm --agent edge-3 --yes").await;
    assert!(agent_registry::read(&maps, &without_held).await.unwrap().admits("new", clock::now()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_application_is_created_again_without_owner() {
    let operator = operator().await;
    let api = kinds::api(&operator.control.client, Kind::Application, Some("argocd"));
    let spec = json!({"project": "default", "destination": {"name": "edge-1"}});
    let application = json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "spec": spec,
        "metadata": {"name": "shop", "labels": {"team": "a"}, "finalizers": [CASCADE, "post-delete-finalizer.argocd.argoproj.io"]},
    });
    let mut application: Object = serde_json::from_value(application).unwrap();
    let owner = serde_json::from_value(json!({"metadata": {"name": "set"}})).unwrap();
    let owner = maps(&operator).create(&PostParams::default(), &owner).await.unwrap();
    application.metadata.owner_references = owner.owner_ref(&()).map(|owner| vec![owner]);
    let deleted = api.create(&PostParams::default(), &application).await.unwrap().metadata;
    api.delete("shop", &Default::default()).await.unwrap();
    let mut entry = held("edge-1", "shop", "too-many");
    (entry["namespace"], entry["uid"]) = ("argocd".into(), json!(deleted.uid));
    let listing = json!({"total": 2, "held": [entry, held("edge-1", "gone", "too-many")]});
    let map = json!({"metadata": {"name": MAP}, "data": {"listing": listing.to_string()}});
    maps(&operator).create(&PostParams::default(), &serde_json::from_value(map).unwrap()).await.unwrap();

    let run = operator.does("deletions cancel --yes").await;
    assert!(
        run.stderr.contains("1 of the selected") && run.stderr.contains("restored 1 Application"),
        "{}",
        run.stderr
    );
    let restored = api.get("shop").await.unwrap();
    let metadata = &restored.metadata;
    assert_eq!((&metadata.deletion_timestamp, &metadata.owner_references), (&None, &None));
    assert_eq!((&metadata.labels, &metadata.finalizers), (&deleted.labels, &Some(vec![CASCADE.to_owned()])));
    assert_eq!(restored.data["spec"], spec);
}
