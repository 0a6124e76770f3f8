//! Manifests that a cluster without Git access must not get, Applications that it cannot have, and Secrets that must not be
//! used for it.

use kube::api::DeleteParams;
use tiphys_model::Mode;
use tiphys_proto::manifests::{Query, Verification};
use tiphys_test::repo_server::monorepo::compare;

use super::*;

const POLICIES: &[u8] = b"policies";

/// Returns the request of a controller from Argo CD 3.5 on, in an AppProject that requires signatures.
fn verifying(request: ManifestRequest) -> ManifestRequest {
    ManifestRequest { verify_signature: true, source_integrity: Some(POLICIES.into()), ..request }
}

fn signature_keys() -> Value {
    json!({"signatureKeys": [{"keyID": "4AEE18F83AFDEB23"}], "sourceIntegrity": null})
}

fn source_integrity() -> Value {
    let policy = json!({"repos": [{"url": "*"}], "gpg": {"mode": "head", "keys": ["4AEE18F83AFDEB23"]}});
    json!({"signatureKeys": null, "sourceIntegrity": {"git": {"policies": [policy]}}})
}

impl Stage {
    /// Changes the AppProject at the control plane, and waits until the agent has written the copy.
    async fn require(&self, fields: Value) {
        merge(&self.fleet.at_control(Kind::AppProject, ""), "default", json!({ "spec": fields })).await;
        Fleet::until_is(&self.fleet.at_cluster(Kind::AppProject, SHOP), "default", "the copy", |it| {
            ["signatureKeys", "sourceIntegrity"].iter().all(|name| it.data["spec"][name] == fields[name])
        })
        .await;
    }

    async fn until_error(&self, request: ManifestRequest, words: &str) {
        Fleet::until(words, async || {
            let error = self.generate(request.clone()).await.err()?;
            error.message().contains(words).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signature_keys_stop_unsigned_commit_of_old_repo_server() {
    let stage = Stage::start().await;
    stage.require(signature_keys()).await;
    stage.git.set(APP, Behaviour::FindsSignature);
    until_served(stage.port(), verifying(polled(APP)), 0).await;

    stage.git.set(APP, Behaviour::Renders);
    stage.git.push(1);
    assert!(stage.error(verifying(polled(APP))).await.contains("is not signed"));
    assert_eq!(stage.generate(verifying(at(&commit(0)))).await.unwrap(), commit(0));

    // An older agent passes on every answer, so the principal must refuse, too.
    let link = stage.fleet.link(stage.fleet.dial(SHOP));
    let client = tiphys_agent::fleet::sessions::Link::manifest_client(&link, Mode::Managed).await.unwrap();
    let verification = Verification { signature: true, source_integrity: Some(POLICIES.into()) };
    let query = Query { application: APP.to_owned(), verification: Some(verification), ..Query::default() };
    let answer = client.render(query).await.unwrap();
    assert!(answer.sources.is_empty());
    assert!(answer.failure.unwrap().message.contains("is not signed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_integrity_needs_new_controller_and_repo_server() {
    let stage = Stage::start().await;
    stage.require(signature_keys()).await;
    stage.git.set(APP, Behaviour::FindsSignature);
    until_served(stage.port(), verifying(polled(APP)), 0).await;

    // The stored manifests of this commit lack the result that the AppProject requires from here on.
    stage.require(source_integrity()).await;
    stage.until_error(verifying(at(&commit(0))), "repo-server has not checked").await;
    stage.until_error(polled(APP), "controller ignores").await;

    stage.git.set(APP, Behaviour::ChecksIntegrity);
    until_served(stage.port(), verifying(at(&commit(0))), 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hard_refresh_with_paths_passes_a_failed_rendering() {
    let stage = Stage::start().await;
    stage.require(signature_keys()).await;
    stage.git.set(APP, Behaviour::Fails(Code::Unknown, "a cached error".to_owned()));
    let hard = ManifestRequest { no_cache: true, ..refreshed(APP) };
    let error = compare(stage.port(), hard, &commit(0), TIME_LIMIT).await.unwrap_err();
    assert!(error.to_string().contains("a cached error"), "{error}");
    assert!(stage.git.repository.requests.lock()[APP].no_cache);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_hooks_with_paths_get_the_verified_manifests() {
    let mut stage = Stage::start().await;
    stage.require(signature_keys()).await;
    stage.git.set(APP, Behaviour::FindsSignature);
    until_served(stage.port(), verifying(polled(APP)), 0).await;

    stage.fleet.kill_principal();
    let begin_deletion = async |stage: &Stage| {
        merge(&stage.copies(), APP, json!({"metadata": {"finalizers": ["example.com/hooks"]}})).await;
        stage.copies().delete(APP, &DeleteParams::default()).await.unwrap();
    };
    stage.restart_agent(begin_deletion).await;
    let compared = compare(stage.port(), polled(APP), &commit(0), TIME_LIMIT).await.unwrap();
    assert_eq!(compared.revision, commit(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child_application_is_reported_on_its_parent() {
    const GAUGE: &str = "tiphys_principal_unrendered_apps_of_apps";
    let stage = Stage::start().await;
    let mut child = application("web", BRANCH);
    let id = format!("{APP}:argoproj.io/Application:argocd/web");
    child.annotations_mut().insert(annotation::TRACKING_ID.to_owned(), id);
    merge(&stage.copies(), APP, json!({"status": {"health": {"status": "Healthy"}}})).await;
    stage.copies().create(&PostParams::default(), &child).await.unwrap();

    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    Fleet::until_is(&originals, APP, "the cause and the child", |parent| {
        let message = parent.data["status"]["conditions"][0]["message"].as_str().unwrap_or_default();
        message.contains("no Git access") && message.ends_with("web (not rendered)")
    })
    .await;
    Fleet::until("the gauge", async || (stage.fleet.gauge(GAUGE) == 1).then_some(())).await;

    crate::harness::fleet::delete(&stage.copies(), "web").await;
    Fleet::until("the end of the alert", async || (stage.fleet.gauge(GAUGE) == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_outside_the_label_selector_is_not_used() {
    let mut stage = Stage::prepare().await;
    stage.fleet.label_selector = Some("team=blue".to_owned());
    let selected = json!({"metadata": {"labels": {"team": "blue"}}});
    merge(&stage.fleet.at_control(Kind::AppProject, ""), "default", selected.clone()).await;
    stage.fleet.start_all().await;
    stage.deploy(APP).await;
    let has_password =
        || String::from_utf8_lossy(&stage.git.repository.requests.lock()[APP].repository).contains(PASSWORD);
    assert!(!has_password());

    merge(&stage.fleet.at_control(Kind::Repository, ""), "git", selected).await;
    Fleet::until("the credentials", async || {
        stage.generate(refreshed(APP)).await.ok()?;
        has_password().then_some(())
    })
    .await;
}
