//! The agent's proxy policy, and impersonation for the cluster's own authorisation.

use tiphys_agent::{AllowList, ProxyPolicy};
use tiphys_model::Mode;
use tokio::sync::watch;

use super::*;
use crate::harness::fleet::{Served, merge};

fn by_default() -> ProxyPolicy {
    ProxyPolicy::Managed(Mode::Managed, AllowList::default())
}

/// A fleet whose agent has this policy, and a sender that changes the policy.
async fn serving(
    policy: ProxyPolicy,
    change: impl FnOnce(&mut Served),
) -> (Fleet, watch::Sender<ProxyPolicy>) {
    let mut fleet = Fleet::embedded(&["edge"]).await;
    fleet.kill_agent("edge");
    create_application(&fleet).await;
    let (sender, policy) = watch::channel(policy);
    fleet.served.policy = policy;
    change(&mut fleet.served);
    fleet.start_agent("edge");
    (fleet, sender)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_policy_passes_only_application_resources() {
    let (fleet, _policy) = serving(by_default(), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let direct = fleet.cluster("edge").client();
    let maps = format!("/api/v1/namespaces/{}/configmaps", fleet.namespace);
    let create = async |mut map: Value, metadata: Value| {
        map["metadata"].as_object_mut().unwrap().extend(metadata.as_object().unwrap().clone());
        let (status, created) =
            read(direct.send(request(Method::POST, &maps, map.to_string())).await.unwrap()).await;
        assert_eq!(status, 201, "{created}");
        created["metadata"]["uid"].as_str().unwrap().to_owned()
    };
    let tracked = json!({"annotations": {"argocd.argoproj.io/tracking-id": "app:/ConfigMap:a/tracked"}});
    let uid = create(config_map("tracked", &[]), tracked).await;
    let owned_by = |name: &str, uid: &str| json!({"ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": uid}]});
    let child = create(config_map("child", &[]), owned_by("tracked", &uid)).await;
    create(config_map("grandchild", &[]), owned_by("child", &child)).await;
    // An owner reference can be forged, so it counts only if the UID matches.
    create(config_map("pretender", &[]), owned_by("tracked", "00000000-0000-0000-0000-000000000000")).await;
    create(config_map("nobodys", &[]), json!({"labels": {"app.kubernetes.io/instance": "app"}})).await;
    // Helm sets this label, too.
    create(config_map("of-helm", &[]), json!({"labels": {"app.kubernetes.io/instance": "cert-manager"}}))
        .await;
    let left = json!({"annotations": {"argocd.argoproj.io/tracking-id": "former:/ConfigMap:a/left"}});
    create(config_map("left", &[]), left).await;

    for (method, path, expected) in [
        (Method::GET, "/version", 200),
        (Method::GET, "/api", 200),
        (Method::GET, &format!("/api/v1/namespaces/{}/events", fleet.namespace), 200),
        (Method::GET, &format!("{maps}/tracked"), 200),
        (Method::GET, &format!("{maps}/child"), 200),
        (Method::GET, &format!("{maps}/grandchild"), 200),
        (Method::GET, &format!("{maps}/pretender"), 403),
        (Method::GET, &format!("{maps}/nobodys"), 403),
        (Method::GET, &format!("{maps}/left"), 403),
        (Method::DELETE, &format!("{maps}/nobodys"), 403),
        (Method::GET, &format!("{maps}/missing"), 404),
        (Method::GET, &maps, 403),
        (Method::DELETE, &maps, 403),
        (Method::GET, &format!("{maps}?watch=true"), 403),
        (Method::DELETE, &format!("{maps}/child"), 200),
    ] {
        let (status, answer) = read(client.send(request(method.clone(), path, "")).await.unwrap()).await;
        assert_eq!(status, expected, "{method} {path}: {answer}");
    }
    let (_, refused) = get(&client, &maps).await;
    assert!(refused["message"].as_str().unwrap().contains("--proxy-policy"), "{refused}");

    // Argo CD's resource tracking method changes.
    let settings = config_map(
        "argocd-cm",
        &[("application.resourceTrackingMethod", "label"), ("application.instanceLabelKey", "")],
    );
    direct.send(request(Method::POST, &maps, settings.to_string())).await.unwrap();
    Fleet::until("the other method", async || {
        (get(&client, &format!("{maps}/nobodys")).await.0 == 200).then_some(())
    })
    .await;
    assert_eq!(get(&client, &format!("{maps}/tracked")).await.0, 403);
    assert_eq!(get(&client, &format!("{maps}/of-helm")).await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volume_claims_and_endpoints_follow_their_owners() {
    let (fleet, _policy) = serving(by_default(), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let direct = fleet.cluster("edge").client();
    let path = |api: &str, resource: &str| format!("/{api}/namespaces/{}/{resource}", fleet.namespace);
    let tracked = json!({"argocd.argoproj.io/tracking-id": "app:a/b:a/b"});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let labels = json!({"app": "db"});
    let pod =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "db", "image": "db"}]}});
    let set = json!({
        "serviceName": "db", "selector": {"matchLabels": labels}, "template": pod,
        "volumeClaimTemplates": [{"metadata": {"name": "my-data"}, "spec": claim}],
    });
    for (api, resource, kind, name, annotations) in [
        ("apis/apps/v1", "statefulsets", "StatefulSet", "db", &tracked),
        ("apis/apps/v1", "statefulsets", "StatefulSet", "nobodys", &json!({})),
        ("api/v1", "services", "Service", "web", &tracked),
        ("api/v1", "endpoints", "Endpoints", "web", &json!({})),
        ("api/v1", "endpoints", "Endpoints", "other", &json!({})),
        ("api/v1", "persistentvolumeclaims", "PersistentVolumeClaim", "my-data-db-0", &json!({})),
        ("api/v1", "persistentvolumeclaims", "PersistentVolumeClaim", "my-data-nobodys-0", &json!({})),
        ("api/v1", "persistentvolumeclaims", "PersistentVolumeClaim", "backup-db-0", &json!({})),
        ("api/v1", "persistentvolumeclaims", "PersistentVolumeClaim", "my-data-db-old", &json!({})),
    ] {
        let version = api.split_once('/').unwrap().1;
        let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": name, "annotations": annotations}});
        match kind {
            "StatefulSet" => object["spec"] = set.clone(),
            "PersistentVolumeClaim" => object["spec"] = claim.clone(),
            "Service" => object["spec"] = json!({"ports": [{"port": 80}]}),
            _ => {}
        }
        let sent = direct.send(request(Method::POST, &path(api, resource), object.to_string())).await;
        let (status, created) = read(sent.unwrap()).await;
        assert_eq!(status, 201, "{created}");
    }
    for (resource, expected) in [
        ("endpoints/web", 200),
        ("endpoints/other", 403),
        ("persistentvolumeclaims/my-data-db-0", 200),
        ("persistentvolumeclaims/my-data-nobodys-0", 403),
        ("persistentvolumeclaims/backup-db-0", 403),
        ("persistentvolumeclaims/my-data-db-old", 403),
    ] {
        let (status, answer) = get(&client, &path("api/v1", resource)).await;
        assert_eq!(status, expected, "{resource}: {answer}");
    }
}

/// Argo CD marks no definitions, but lists them, and takes an OperatorGroup for the owner of what OLM installs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn definitions_and_operators_belong_to_applications() {
    let (fleet, _policy) = serving(by_default(), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let direct = fleet.cluster("edge").client();
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let create = async |path: &str, object: Value| {
        Fleet::until("the object", async || {
            let made = direct.send(request(Method::POST, path, object.to_string())).await.unwrap();
            (made.status() == 201).then_some(())
        })
        .await;
    };
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    for (plural, kind, version) in [
        ("operatorgroups", "OperatorGroup", "v1"),
        ("clusterserviceversions", "ClusterServiceVersion", "v1alpha1"),
    ] {
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.operators.coreos.com")},
            "spec": {"group": "operators.coreos.com", "scope": "Namespaced",
                "names": {"plural": plural, "singular": kind.to_lowercase(), "kind": kind},
                "versions": [{"name": version, "served": true, "storage": true, "schema": schema}]},
        });
        create(definitions, definition).await;
    }
    let path = |version: &str, plural: &str| {
        format!("/apis/operators.coreos.com/{version}/namespaces/{}/{plural}", fleet.namespace)
    };
    let object = |version: &str, kind: &str, name: &str, annotation: &str, value: &str| {
        json!({"apiVersion": format!("operators.coreos.com/{version}"), "kind": kind,
            "metadata": {"name": name, "annotations": {annotation: value}}})
    };
    let id = "app:operators.coreos.com/OperatorGroup:a/ours";
    let group = object("v1", "OperatorGroup", "ours", "argocd.argoproj.io/tracking-id", id);
    create(&path("v1", "operatorgroups"), group).await;
    let versions = path("v1alpha1", "clusterserviceversions");
    for (name, group) in [("installed", "ours"), ("other", "theirs")] {
        create(&versions, object("v1alpha1", "ClusterServiceVersion", name, "olm.operatorGroup", group))
            .await;
    }
    assert_eq!(get(&client, &format!("{versions}/installed")).await.0, 200);
    assert_eq!(get(&client, &format!("{versions}/other")).await.0, 403);

    let listed = |name: &str, status: &str| json!({"group": "apiextensions.k8s.io", "version": "v1", "kind": "CustomResourceDefinition", "name": name, "status": status});
    let (ours, forbidden) =
        ("operatorgroups.operators.coreos.com", "clusterserviceversions.operators.coreos.com");
    let resources = json!([listed(ours, "Synced"), listed(forbidden, "Unknown")]);
    let applications = fleet.at_cluster(Kind::Application, "edge");
    merge(&applications, "app", json!({"status": {"resources": resources}})).await;
    Fleet::until("the definition", async || {
        (get(&client, &format!("{definitions}/{ours}")).await.0 == 200).then_some(())
    })
    .await;
    assert_eq!(get(&client, &format!("{definitions}/{forbidden}")).await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_object_needs_owner_from_application() {
    let (fleet, _policy) = serving(by_default(), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let direct = fleet.cluster("edge").client();
    let (core, jobs) = (
        format!("/api/v1/namespaces/{}", fleet.namespace),
        format!("/apis/batch/v1/namespaces/{}", fleet.namespace),
    );
    let tracked = json!({"argocd.argoproj.io/tracking-id": "app:batch/CronJob:a/nightly"});
    let send = async |client: &Client, path: &str, object: Value| {
        read(client.send(request(Method::POST, path, object.to_string())).await.unwrap()).await
    };
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "backup", "image": "backup"}]});
    let cron_job = |name: &str, annotations: &Value| {
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name, "annotations": annotations},
            "spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": pod}}}}})
    };
    let (mut uids, mut template) = (Vec::new(), Value::Null);
    for (name, annotations) in [("nightly", &tracked), ("nobodys", &json!({}))] {
        let (status, created) = send(&direct, &format!("{jobs}/cronjobs"), cron_job(name, annotations)).await;
        assert_eq!(status, 201, "{created}");
        uids.push(created["metadata"]["uid"].clone());
        template = created["spec"]["jobTemplate"]["spec"].clone();
    }
    let job = |name: &str, kind: &str, owner: &str, uid: &Value| {
        let owner =
            json!({"apiVersion": "batch/v1", "kind": kind, "name": owner, "uid": uid, "controller": true});
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "annotations": tracked, "ownerReferences": [owner]}, "spec": template})
    };
    let mut changed = job("changed", "CronJob", "nightly", &uids[0]);
    changed["spec"]["template"]["spec"]["serviceAccountName"] = json!("argocd-application-controller");
    // An object may say of itself that it belongs to an application.
    let marked = |kind: &str, version: &str| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "forged", "annotations": tracked}});
    for (path, object, expected) in [
        (format!("{jobs}/jobs"), job("by-hand", "CronJob", "nightly", &uids[0]), 201),
        (format!("{jobs}/jobs"), changed, 403),
        (format!("{jobs}/jobs"), job("of-nobody", "CronJob", "nobodys", &uids[1]), 403),
        (format!("{jobs}/jobs"), job("other-uid", "CronJob", "nightly", &uids[1]), 403),
        (format!("{jobs}/jobs"), job("other-kind", "Job", "by-hand", &uids[0]), 403),
        (format!("{jobs}/jobs"), marked("Job", "batch/v1"), 403),
        (format!("{jobs}/jobs"), json!("not an object"), 403),
        (format!("{jobs}/cronjobs"), cron_job("new", &tracked), 403),
        (format!("{core}/secrets"), marked("Secret", "v1"), 403),
    ] {
        let (status, answer) = send(&client, &path, object.clone()).await;
        assert_eq!(status, expected, "{object}: {answer}");
    }
    let (_, refused) = send(&client, &format!("{core}/secrets"), marked("Secret", "v1")).await;
    assert!(refused["message"].as_str().unwrap().contains("--proxy-policy-file"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_side_apply_passes_only_as_dry_run() {
    let (fleet, _policy) = serving(by_default(), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let maps = format!("/api/v1/namespaces/{}/configmaps", fleet.namespace);
    let mut map = config_map("tracked", &[]);
    map["metadata"]["annotations"] = json!({"argocd.argoproj.io/tracking-id": "app:/ConfigMap:a/tracked"});
    fleet.cluster("edge").client().send(request(Method::POST, &maps, map.to_string())).await.unwrap();
    let patch = async |kind: &'static str, query: &str| {
        let mut patch = request(Method::PATCH, &format!("{maps}/tracked?{query}"), map.to_string());
        patch.headers_mut().insert("content-type", kind.parse().unwrap());
        client.send(patch).await.unwrap().status()
    };
    assert_eq!(patch("application/merge-patch+json", "").await, 200);
    assert_eq!(patch("application/apply-patch+yaml", "fieldManager=a&force=true&dryRun=All").await, 200);
    assert_eq!(patch("application/apply-patch+yaml", "fieldManager=a&force=true").await, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_allow_list_applies_at_once() {
    let list = |text: &str| ProxyPolicy::AllowList(AllowList::parse(text).unwrap());
    let reading = "rules: [{verbs: [get, list, watch], resources: [configmaps]}, {verbs: [get], nonResourceURLs: [/version]}]";
    let (fleet, policy) = serving(list(reading), |_| {}).await;
    let client = client_of(&fleet, "edge").await;
    let maps = format!("/api/v1/namespaces/{}/configmaps", fleet.namespace);
    let create = || request(Method::POST, &maps, config_map("one", &[]).to_string());
    assert_eq!(get(&client, &maps).await.0, 200);
    assert_eq!(get(&client, "/api/v1/secrets").await.0, 403);
    assert_eq!(client.send(create()).await.unwrap().status(), 403);
    policy.send_replace(list("rules: [{verbs: [create], resources: [configmaps]}]"));
    assert_eq!(client.send(create()).await.unwrap().status(), 201);
    assert_eq!(get(&client, &maps).await.0, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_only_outranks_every_policy() {
    let (fleet, _policy) = serving(ProxyPolicy::All, |served| served.read_only = true).await;
    let client = client_of(&fleet, "edge").await;
    let maps = format!("/api/v1/namespaces/{}/configmaps", fleet.namespace);
    assert_eq!(get(&client, &maps).await.0, 200);
    let create = request(Method::POST, &maps, config_map("one", &[]).to_string());
    let (status, refused) = read(client.send(create).await.unwrap()).await;
    assert_eq!(status, 403);
    assert!(refused["message"].as_str().unwrap().contains("read-only"), "{refused}");
    // An upgraded connection could be used for writes.
    let mut upgrade = request(Method::GET, &format!("{maps}?watch=true"), "");
    upgrade.headers_mut().insert("connection", "Upgrade".parse().unwrap());
    upgrade.headers_mut().insert("upgrade", "websocket".parse().unwrap());
    assert_eq!(client.send(upgrade).await.unwrap().status(), 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_rules_keep_the_agents_permissions_closed() {
    let rules =
        AllowList::parse("rules: [{verbs: [create], apiGroups: [''], resources: [configmaps]}]").unwrap();
    let (fleet, _policy) = serving(ProxyPolicy::All, |served| served.write_rules = Some(rules)).await;
    let client = client_of(&fleet, "edge").await;
    let maps = format!("/api/v1/namespaces/{}/configmaps", fleet.namespace);
    let create = request(Method::POST, &maps, config_map("one", &[]).to_string());
    assert_eq!(client.send(create).await.unwrap().status(), 201);
    let one = format!("{maps}/one");
    assert_eq!(get(&client, &one).await.0, 200);

    let delete_as = async |user: Option<&str>| {
        let mut delete = request(Method::DELETE, &one, "");
        if let Some(user) = user {
            delete.headers_mut().insert("impersonate-user", user.parse().unwrap());
        }
        read(client.send(delete).await.unwrap()).await.1.to_string()
    };
    for user in [None, Some("")] {
        let answer = delete_as(user).await;
        assert!(answer.contains("no rule allows delete configmaps/one"), "{user:?}: {answer}");
    }
    // The cluster's RBAC decides about another user.
    let answer = delete_as(Some("alice")).await;
    assert!(!answer.contains("no rule allows"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_is_impersonated_if_enabled() {
    let backend = Backend::start().await;
    let (fleet, _policy) = serving(ProxyPolicy::All, |served| {
        served.api_server = Some(backend.api_server());
        served.impersonate = true;
    })
    .await;
    let alice = User { name: "alice", path: "/agents/edge", ..User::default() }.client(&fleet).await;
    until_served(&alice).await;
    let (_, seen) = get(&alice, "/api/v1/namespaces/a/pods/p/proxy/head").await;
    assert_eq!(seen["impersonate-user"], json!(["alice"]));
    assert_eq!(seen["authorization"], json!(["Basic YWdlbnQ6c2VjcmV0"]));
}
