//! Gated rollouts.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use tiphys_rules::rollouts::{CRDS, ROLLOUTS};

use super::*;

#[tokio::test]
async fn rollout_elsewhere_or_across_projects_is_found() {
    let world = sound().await;
    let client = &world.control.client;
    let crd: CustomResourceDefinition = serde_saphyr::from_str(CRDS[0]).unwrap();
    Api::all(client.clone()).create(&PostParams::default(), &crd).await.unwrap();
    let resource = tiphys_kube::kinds::resource(ROLLOUTS);
    for namespace in ["argocd", "edge-1"] {
        let spec = json!({"applications": {"matchLabels": {"app": "shop"}}, "waves": [{"name": "all"}]});
        let rollout = DynamicObject::new("shop", &resource).data(json!({"spec": spec}));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
        api.create(&PostParams::default(), &rollout).await.unwrap();
    }
    let found = world.findings(false).await;
    assert_eq!(found.len(), 1, "{found:#?}");
    assert_eq!(found[0].check.id(), "rollout-namespace");
    assert!(found[0].what.contains("edge-1/shop"), "{found:#?}");

    for (project, is_reported) in [("shop", false), ("pay", true)] {
        let application = json!({
            "apiVersion": "argoproj.io/v1alpha1",
            "kind": "Application",
            "metadata": {"name": project, "namespace": "edge-1", "labels": {"app": "shop"}},
            "spec": {"project": project, "destination": {"name": "edge-1"}},
        });
        world.act(Create(Control, "application", application)).await;
        let found = world.findings(false).await;
        assert_eq!(found.iter().any(|it| it.check.id() == "rollout-projects"), is_reported, "{found:#?}");
    }
}
