use super::*;
use crate::Definitions;
use jiff::Timestamp;
use std::sync::Arc;
use std::time::Duration;

const CRDS: &[&str] = &[
    include_str!("../../../../manifests/crds/applications.yaml"),
    include_str!("../../../../manifests/crds/applicationsets.yaml"),
    include_str!("../../../../manifests/crds/appprojects.yaml"),
];

fn argo_cd() -> Definitions {
    Definitions::parse(&CRDS.join("\n---\n")).unwrap()
}

fn repeatable(crds: &Definitions) -> ApiServer {
    let crds = crds.clone();
    ApiServer::new(Options { crds, start: Some(Timestamp::UNIX_EPOCH), ..Options::default() })
}

fn data(server: &ApiServer, path: &str) -> impl Future<Output = http_body_util::Collected<bytes::Bytes>> {
    let service = server.service();
    let request = Request::get(path).body(kube::client::Body::empty()).unwrap();
    async move { service.oneshot(request).await.unwrap().into_body().collect().await.unwrap() }
}

/// All responses of a short history, for a comparison byte by byte.
async fn history(seed: u64, definitions: &Definitions) -> Vec<String> {
    fastrand::seed(seed);
    let server = repeatable(definitions);
    let mut seen = Vec::new();
    for n in 0..20 {
        let prefix =
            json!({"metadata": {"generateName": format!("m{}-", n % 7)}, "data": {"n": n.to_string()}});
        seen.push(post(&server, MAPS, prefix).await.body.to_string());
        tokio::time::advance(Duration::from_millis(700)).await;
    }
    for path in [
        "/api/v1/configmaps?watch=true&timeoutSeconds=5",
        "/api/v1/configmaps?limit=3",
        "/api/v1/configmaps",
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        "/apis/argoproj.io/v1alpha1",
        "/openapi/v3/apis/argoproj.io/v1alpha1",
        "/openapi/v2",
        "/apis",
    ] {
        seen.push(String::from_utf8(data(&server, path).await.to_bytes().to_vec()).unwrap());
    }
    seen
}

#[tokio::test(start_paused = true)]
async fn same_seed_gives_same_history() {
    let definitions = argo_cd();
    let first = history(1, &definitions).await;
    assert_eq!(first, history(1, &definitions).await);
    assert_ne!(first, history(2, &definitions).await);
    let made: Value = serde_json::from_str(&first[0]).unwrap();
    let uid: uuid::Uuid = made["metadata"]["uid"].as_str().unwrap().parse().unwrap();
    assert_eq!(uid.get_version_num(), 4);
    assert_eq!(made["metadata"]["creationTimestamp"], "1970-01-01T00:00:00Z");
}

#[tokio::test(start_paused = true)]
async fn watch_without_timeout_ends_within_hour() {
    let server = server();
    let begun = tokio::time::Instant::now();
    data(&server, "/api/v1/configmaps?watch=true").await;
    let lasted = begun.elapsed();
    assert!((1800..3601).contains(&lasted.as_secs()), "{lasted:?}");
}

#[tokio::test]
async fn parsed_definitions_are_shared_between_servers() {
    let definitions = argo_cd();
    assert_eq!(
        definitions.names().collect::<Vec<_>>(),
        ["applications.argoproj.io", "applicationsets.argoproj.io", "appprojects.argoproj.io"]
    );
    let (one, other) = (repeatable(&definitions), repeatable(&definitions));
    let resource = |server: &ApiServer| server.inner.find("argoproj.io", "v1alpha1", "applications").unwrap();
    assert!(Arc::ptr_eq(&resource(&one), &resource(&other)));

    // The result is the same as with definitions installed in each server.
    let installed = server();
    for crd in CRDS {
        installed.install_crds(crd).unwrap();
    }
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/applications.argoproj.io";
    let plain = |mut object: Value| {
        for field in ["uid", "creationTimestamp"] {
            assert!(object["metadata"][field].is_string());
            object["metadata"][field] = Value::Null;
        }
        for condition in object["status"]["conditions"].as_array_mut().unwrap() {
            assert!(condition["lastTransitionTime"].is_string());
            condition["lastTransitionTime"] = Value::Null;
        }
        object["metadata"]["resourceVersion"] = Value::Null;
        object
    };
    let (ours, theirs) = (get(&one, path).await.body, get(&installed, path).await.body);
    assert_ne!(ours["metadata"]["uid"], get(&other, path).await.body["metadata"]["uid"]);
    assert_eq!(plain(ours), plain(theirs));

    // Deleting the definition on one server does not affect the other.
    assert_eq!(delete(&one, path, Value::Null).await.status, 200);
    assert_eq!(get(&one, "/apis/argoproj.io/v1alpha1/applications").await.status, 404);
    assert_eq!(get(&other, "/apis/argoproj.io/v1alpha1/applications").await.status, 200);
    assert!(Definitions::parse("kind: Secret").is_err());
}

#[tokio::test]
async fn dropped_server_frees_its_memory() {
    let definitions = argo_cd();
    let server = repeatable(&definitions);
    let left = Arc::downgrade(&server.inner);
    let resources = server.inner.find("argoproj.io", "v1alpha1", "applications").unwrap();
    let client = server.client();
    post(&server, MAPS, config_map("a", json!({"k": "v"}))).await;
    let request = Request::get("/api/v1/configmaps?watch=true").body(kube::client::Body::empty()).unwrap();
    let watch = server.service().oneshot(request).await.unwrap();
    drop((client, watch, server));
    // The client's service runs in a task that ends some time after the last handle is dropped.
    for _ in 0..100 {
        if left.strong_count() == 0 {
            break;
        }
        tokio::task::yield_now().await;
    }
    assert_eq!(left.strong_count(), 0);
    drop(definitions);
    assert_eq!(Arc::strong_count(&resources), 1);
}
