//! With mapping by destination, an agent runs in a namespace that has Applications at the control plane.

use kube::ResourceExt as _;
use kube::api::PostParams;
use serde_json::json;
use tiphys_model::Kind;
use tiphys_test::installation::resources;

use super::argocd::CASCADE;
use super::stage::{AGENT, Stage, application_with};
use crate::harness::fleet::{Cluster, Fleet, create_namespace, delete, merge, revision, source_uid};

const TEAM: &str = "team-x";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_that_would_share_a_copy_is_refused() {
    let mut fleet = Stage::prepare(Cluster::embedded(), &[]).await;
    let (control, cluster) = (fleet.control.client(), fleet.cluster(AGENT).client());
    create_namespace(&control, TEAM).await;
    create_namespace(&cluster, TEAM).await;
    fleet.by_destination = true;
    fleet.start_principal().await;
    let principals = std::mem::replace(&mut fleet.namespace, TEAM.to_owned());
    fleet.start_agent(AGENT);
    let at = |client, namespace| resources(client, Kind::Application, Some(namespace));
    let (first, second, copies) = (at(&control, &principals), at(&control, TEAM), at(&cluster, TEAM));
    let shop = application_with("shop", &[CASCADE]);
    let original = first.create(&PostParams::default(), &shop).await.unwrap();
    let copy = Fleet::until_is(&copies, "shop", "the copy", |_| true).await;

    second.create(&PostParams::default(), &shop).await.unwrap();
    Fleet::until_is(&second, "shop", "the refusal", |app| {
        app.data["status"]["conditions"].to_string().contains("runs in namespace team-x")
    })
    .await;
    delete(&second, "shop").await;
    Fleet::until_gone(&second, "shop").await;

    merge(&first, "shop", json!({"spec": {"source": {"targetRevision": "next"}}})).await;
    let now = Fleet::until_is(&copies, "shop", "the change", |app| revision(app) == "next").await;
    assert_eq!((now.uid(), &now.metadata.deletion_timestamp), (copy.uid(), &None));
    assert_eq!(source_uid(&now), original.uid().unwrap());
}
