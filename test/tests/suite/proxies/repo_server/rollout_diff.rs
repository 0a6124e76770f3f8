//! Rollouts that compare manifests with the control plane's repo-server, for clusters that render for themselves.

use std::sync::Arc;

use futures::stream;
use tiphys_proto::repository::repo_server_service_server::RepoServerService;
use tiphys_proto::repository::{
    ManifestResponse, PathsRequest, PathsResponse, RevisionRequest, RevisionResponse,
};
use tiphys_test::rollouts::{self, NAME, install_crds};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response};

use super::*;
use crate::harness::fleet::revision;
use crate::harness::rollout_stage::{self, PRODUCTION};

/// The first commit that changes the manifests. The one before it changes only a README.
const RELEASE: u32 = 2;

/// A repo-server that renders a Deployment and a Secret.
struct Shop;

#[tonic::async_trait]
impl RepoServerService for Shop {
    type GenerateManifestStream = stream::Iter<std::array::IntoIter<Result<ManifestResponse, Status>, 1>>;

    async fn generate_manifest(
        &self,
        request: Request<ManifestRequest>,
    ) -> Result<Response<Self::GenerateManifestStream>, Status> {
        let revision = request.into_inner().revision;
        let version = if revision == commit(RELEASE) { 2 } else { 1 };
        let metadata = json!({"name": "web"});
        let manifests = [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {"replicas": version}}),
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"key": format!("hunter{version}")}}),
        ];
        let manifests = manifests.iter().map(|manifest| manifest.to_string().into()).collect();
        let response = ManifestResponse { manifests, revision, ..ManifestResponse::default() };
        Ok(Response::new(stream::iter([Ok(response)])))
    }

    async fn resolve_revision(
        &self,
        _: Request<RevisionRequest>,
    ) -> Result<Response<RevisionResponse>, Status> {
        Err(Status::unimplemented("this repository has no charts"))
    }

    async fn update_revision_for_paths(
        &self,
        _: Request<PathsRequest>,
    ) -> Result<Response<PathsResponse>, Status> {
        Err(Status::unimplemented("this repository has no directories"))
    }
}

/// Returns a fleet whose rollout knows the commit of its branch, and the guard of its repo-server.
async fn held(viewers: Access) -> (rollout_stage::Stage, DropGuard) {
    let control = Cluster::embedded();
    install_crds(&control.client()).await.unwrap();
    let mut stage = rollout_stage::Stage::new(control).await;
    stage.fleet.viewers = Some(viewers);
    without_git(&mut stage.fleet, &[]).await;
    let tls = stage.fleet.server_tls(Policy::default()).unwrap();
    let (address, serving) = repo_server::serve(Arc::new(Shop), tls).await.unwrap();
    stage.fleet.repo_server.as_mut().unwrap().dial = repo_server::dial_options(address).unwrap();
    stage.fleet.start_all().await;
    stage.hold().await;

    let records = rollouts::records(&stage.fleet.control_client(), stage.fleet.namespace());
    Fleet::until("the accepted commit", async || {
        let record = records.get_opt(&format!("rollout.{NAME}")).await.ok()??;
        serde_json::to_string(&record).unwrap().contains(&commit(0)).then_some(())
    })
    .await;
    (stage, serving)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commit_with_the_same_manifests_is_no_change() {
    let (stage, _serving) = held(Access::everybody()).await;
    stage.push(1);
    let report = Fleet::until("the comparison", async || {
        let report = api::ask(&stage.fleet, "GET", &format!("/api/rollouts/{NAME}"), "").await.json();
        (report["unchanged"][0]["revision"] == commit(1)).then_some(report)
    })
    .await;
    assert_eq!(report["state"], "idle");
    let copy = stage.fleet.at_cluster(Kind::Application, PRODUCTION).get(NAME).await.unwrap();
    assert_eq!(revision(&copy), commit(0));

    // A viewer without a token sees the rollout, but no manifests.
    let refusal = api::ask(&stage.fleet, "POST", &format!("/api/rollouts/{NAME}/diff"), "").await.json();
    assert!(refusal["message"].to_string().contains("--web-auth kubernetes"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn diff_shows_fields_and_masks_secrets() {
    let tokens = [("good".to_owned(), "ada".to_owned())].into();
    let options = tiphys_apiserver::Options { tokens, ..tiphys_apiserver::Options::default() };
    let logins = tiphys_apiserver::ApiServer::new(options);
    let bound = logins.bind(([127, 0, 0, 1], 0).into(), None).await.unwrap();
    let url = format!("http://{}", bound.local_addr()).parse().unwrap();
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    tokio::spawn(bound.run(stop));
    let (stage, _serving) = held(Access::kubernetes(kube::Config::new(url))).await;
    stage.push(RELEASE);
    stage.until_pinned(RELEASE).await;

    let path = format!("/api/rollouts/{NAME}/diff?change=1");
    let diff = Fleet::until("the renderings", async || {
        let diff = api::ask(&stage.fleet, "POST", &path, "Authorization: Bearer good\r\n").await.json();
        (diff["pending"] == 0).then_some(diff)
    })
    .await;
    let group = &diff["groups"][0];
    assert_eq!(group["applications"], json!(["canary/shop", "production/shop"]), "{diff}");
    assert_eq!(group["resources"][0]["name"], "Deployment.apps web");
    assert_eq!(group["resources"][0]["fields"][0]["lines"], json!(["- 1", "+ 2"]));
    assert_eq!(group["resources"][1]["fields"][0]["path"], "stringData.key");
    assert!(!diff.to_string().contains("hunter"), "{diff}");
}
