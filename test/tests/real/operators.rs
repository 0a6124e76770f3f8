//! The operator API asks a real API server for its users' rights.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::config::AuthInfo;
use kube::{Api, Client, Config};
use serde_json::{Value, json};
use tiphys_admin::pause_log;
use tiphys_test::load::runs;

use super::managed::{cluster, config};
use crate::suite::harness::fleet::{Cluster, Fleet};

/// Creates a service account that may use these verbs on the fleet's commands. Returns its token.
async fn user(client: &Client, namespace: &str, name: &str, verbs: &[&str]) -> String {
    let rules = json!([{"nonResourceURLs": ["/tiphys/fleet", "/tiphys/fleet/*"], "verbs": verbs}]);
    runs::user(client, namespace, name, rules).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_users_with_path_rights_command_fleet() {
    let agent = format!("operated-{}", std::process::id());
    let other = format!("{agent}-other");
    let clusters =
        BTreeMap::from([(agent.clone(), cluster("cluster-1").await), (other.clone(), Cluster::embedded())]);
    let mut fleet = Fleet::prepare(cluster("cluster-0").await, clusters, &[], 16 << 20).await;
    let mut server = config("cluster-0").await;
    server.auth_info = AuthInfo::default();
    fleet.viewers = Some(tiphys_principal::Access::kubernetes(server));
    fleet.start_all().await;
    let (control, namespace) = (fleet.control_client(), fleet.namespace().to_owned());
    let operator = user(&control, &namespace, "operator", &["get", "post"]).await;
    let viewer = user(&control, &namespace, "viewer", &["get"]).await;

    let url: http::Uri = format!("http://localhost:{}", fleet.web.unwrap().port()).parse().unwrap();
    let ask = async |token: &str, method: &str, path: &str| {
        let mut config = Config::new(url.clone());
        config.auth_info.token = Some(token.to_owned().into());
        let request = http::Request::builder().method(method).uri(path).body(Vec::new()).unwrap();
        match Client::try_from(config).unwrap().request::<Value>(request).await {
            Ok(answer) => (200, answer),
            Err(kube::Error::Api(status)) => (status.code, json!(status.message)),
            Err(error) => panic!("{error}"),
        }
    };
    // The API server's authoriser learns of the roles a moment later.
    Fleet::until("the operator's right", async || {
        (ask(&operator, "GET", "/api/cluster/stats").await.0 == 200).then_some(())
    })
    .await;
    Fleet::until("the viewer's right", async || {
        (ask(&viewer, "GET", "/api/cluster/stats").await.0 == 200).then_some(())
    })
    .await;
    let nobody = user(&control, &namespace, "nobody", &["delete"]).await;
    assert_eq!(
        ask(&nobody, "GET", "/api/cluster/agents").await.0,
        403,
        "every user may get /api of the API server"
    );
    assert_eq!(ask("forged", "POST", "/api/cluster/pause").await.0, 401);
    let (status, message) = ask(&viewer, "POST", "/api/cluster/pause").await;
    assert!(status == 403 && message.to_string().contains("may not post /tiphys/fleet/pause"), "{message}");

    let rules = json!([{"nonResourceURLs": ["/tiphys/rollouts/named/shop/*"], "verbs": ["get", "post"]}]);
    let team = runs::user(&control, &namespace, "shop-team", rules).await.unwrap();
    // The rollout does not exist, so a request that is allowed gets 404.
    Fleet::until("the permission for one rollout", async || {
        (ask(&team, "GET", "/api/rollouts/shop").await.0 == 404).then_some(())
    })
    .await;
    assert_eq!(ask(&team, "POST", "/api/rollouts/shop/rollback").await.0, 404);
    assert_eq!(ask(&team, "POST", "/api/rollouts/shop2/rollback").await.0, 403);
    assert_eq!(ask(&team, "GET", "/api/rollouts").await.0, 403);

    let rules = json!([{"nonResourceURLs": [format!("/tiphys/fleet/agents/{agent}")], "verbs": ["get"]}]);
    let tenant = runs::user(&control, &namespace, "tenant", rules).await.unwrap();
    fleet.create(&other, "theirs").await;
    fleet.create(&agent, "ours").await;
    let listed = Fleet::until("the tenant's Application", async || {
        Some(ask(&tenant, "GET", "/api/applications").await.1.to_string())
            .filter(|list| list.contains("ours"))
    })
    .await;
    assert!(!listed.contains("theirs"), "{listed}");
    for path in ["/api/applications", "/api/timeline", "/api/agents"] {
        assert_eq!(ask(&tenant, "GET", path).await.0, 200, "{path}");
        assert_eq!(ask(&nobody, "GET", path).await.0, 403, "{path}");
        let foreign = format!("{path}?selector=argocd-agent.argoproj-labs.io/agent-name%3D{other}");
        assert_eq!(ask(&tenant, "GET", &foreign).await.0, 403, "{path}");
    }

    let maps: Api<ConfigMap> = Api::namespaced(control, &namespace);
    assert!(pause_log::list(&maps).await.unwrap().is_empty());

    let (status, answer) = ask(&operator, "POST", "/api/cluster/pause?reason=test&updated_by=alice").await;
    assert_eq!((status, &answer["version"]), (200, &json!(1)));
    let log = pause_log::list(&maps).await.unwrap();
    let user = format!("system:serviceaccount:{namespace}:operator");
    assert_eq!((log[0].updated_by.as_str(), &log[0].authenticated_as), ("alice", &user));
}
