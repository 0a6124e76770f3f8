//! The label of a cluster Secret chooses the side that renders, and an Application says what its cluster lacks.

use super::*;
use crate::harness::fleet::delete;

const CLUSTER_SECRET: &str = "cluster-shop";

impl Stage {
    /// Prepares a principal with default options, whose agents do not serve manifests.
    async fn with_default_options() -> Self {
        let mut stage = Self::prepare().await;
        let config = stage.fleet.repo_server.as_mut().unwrap();
        config.agents.clear();
        config.is_required = false;
        stage.fleet.repo_server_ports.clear();
        stage
    }

    fn control_secrets(&self) -> Api<DynamicObject> {
        self.fleet.at_control(Kind::Repository, "")
    }

    async fn add_secret(&self, name: &str, labels: Value, data: Value) {
        let metadata = json!({"name": name, "labels": labels});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data});
        self.control_secrets()
            .create(&PostParams::default(), &serde_json::from_value(secret).unwrap())
            .await
            .unwrap();
    }

    async fn add_cluster_secret(&self, rendering: &str) {
        let labels =
            json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: SHOP, label::RENDERING: rendering});
        self.add_secret(CLUSTER_SECRET, labels, json!({"name": SHOP})).await;
    }

    async fn set_label(&self, rendering: Option<&str>) {
        merge(
            &self.control_secrets(),
            CLUSTER_SECRET,
            json!({"metadata": {"labels": {label::RENDERING: rendering}}}),
        )
        .await;
    }

    async fn assert_no_credentials(&self) {
        self.fleet.until_quiet().await;
        let copies = self.fleet.at_cluster(Kind::Repository, SHOP);
        let selector = format!("{} in (repository,repo-creds)", label::SECRET_TYPE);
        assert_eq!(copies.list(&ListParams::default().labels(&selector)).await.unwrap().items, []);
    }

    /// Plays the cluster's Argo CD, which cannot render [`APP`].
    async fn fail_with(&self, message: &str) {
        let conditions = json!([{"type": "ComparisonError", "message": message}]);
        merge(&self.copies(), APP, json!({"status": {"conditions": conditions}})).await;
    }

    /// Waits until [`APP`] has a condition of this type with the `expected` text, or for `None` until it has no such condition.
    async fn until_condition(&self, kind: &str, expected: Option<&str>) {
        let originals = self.fleet.at_control(Kind::Application, SHOP);
        Fleet::until_is(&originals, APP, &format!("{kind} with {expected:?}"), |it| {
            let mut conditions = it.data["status"]["conditions"].as_array().into_iter().flatten();
            let message = conditions.find(|it| it["type"] == kind).and_then(|it| it["message"].as_str());
            match (message, expected) {
                (Some(message), Some(expected)) => message.contains(expected),
                (message, expected) => message == expected,
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn label_withdraws_and_returns_credentials_at_once() {
    let mut stage = Stage::with_default_options().await;
    stage.add_cluster_secret("cluster").await;
    let scoped = json!({"url": "https://example.org/own", "project": "default"});
    stage.add_secret("own", json!({label::SECRET_TYPE: "repository"}), scoped).await;
    stage.fleet.start_all().await;
    let copies = stage.fleet.at_cluster(Kind::Repository, SHOP);
    let projects = stage.fleet.at_cluster(Kind::AppProject, SHOP);
    let until_listed = async |urls: Value| {
        Fleet::until_is(&projects, "default", "the sourceRepos", |it| it.data["spec"]["sourceRepos"] == urls)
            .await;
    };
    Fleet::until_is(&copies, "git", "the credentials", |_| true).await;

    stage.set_label(Some("control-plane")).await;
    Fleet::until_gone(&copies, "git").await;
    until_listed(json!(["*", "https://example.org/own"])).await;
    stage.set_label(None).await;
    Fleet::until_is(&copies, "git", "the returned credentials", |_| true).await;
    until_listed(json!(["*"])).await;

    stage.set_label(Some("control-plane")).await;
    stage.fleet.repo_server_ports.insert(SHOP.to_owned(), free_address());
    stage.restart_agent(async |_| {}).await;
    stage.deploy(APP).await;
    Fleet::until_gone(&copies, "git").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_label_sends_no_credentials_and_keeps_manifests() {
    let mut stage = Stage::with_default_options().await;
    stage.fleet.repo_server_ports.insert(SHOP.to_owned(), free_address());
    stage.fleet.start_all().await;
    stage.assert_no_credentials().await;
    stage.add_cluster_secret("control-plane").await;
    stage.deploy(APP).await;

    stage.set_label(None).await;
    Fleet::until("the remedy", async || {
        let error = stage.generate(refreshed(APP)).await.err()?;
        error.message().contains("tiphys agent upgrade shop --rendering control-plane").then_some(())
    })
    .await;
    assert_eq!(stage.generate(at(&commit(0))).await.unwrap(), commit(0), "it goes on healing");
    stage.restart_principal().await;
    stage.assert_no_credentials().await;

    stage.git.push(1);
    stage.set_label(Some("control-plane")).await;
    until_served(stage.port(), refreshed(APP), 1).await;
    delete(&stage.control_secrets(), CLUSTER_SECRET).await;
    add_repository(&stage.fleet, "later").await;
    let office = stage.fleet.at_cluster(Kind::Repository, OFFICE);
    Fleet::until_is(&office, "later", "the new credentials", |_| true).await;
    stage.add_cluster_secret("control-plane").await;
    stage.git.push(2);
    until_served(stage.port(), refreshed(APP), 2).await;
    stage.assert_no_credentials().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_application_names_unsent_secret_and_plugin() {
    const CREDENTIALS: &str = "MissingCredentialsWarning";
    let mut stage = Stage::with_default_options().await;
    delete(&stage.control_secrets(), "git").await;
    stage.fleet.start_all().await;
    stage.fleet.create(SHOP, APP).await;
    Fleet::until_is(&stage.copies(), APP, "the copy", |_| true).await;
    stage.fail_with("failed to list refs: authentication required").await;
    stage.until_condition("ComparisonError", Some("authentication")).await;

    let url = application(APP, BRANCH).data["spec"]["source"]["repoURL"].take();
    stage.add_secret("all", json!({label::SECRET_TYPE: "repo-creds"}), json!({"url": url})).await;
    stage.until_condition(CREDENTIALS, Some("patch secret all")).await;
    stage.fail_with("could not find cmp-server plugin with name \"sops\"").await;
    stage.until_condition("MissingPluginWarning", Some("--rendering control-plane")).await;
    stage.until_condition(CREDENTIALS, None).await;

    stage.fail_with("failed to list refs: authentication required").await;
    stage.until_condition(CREDENTIALS, Some("it has no project")).await;
    merge(&stage.control_secrets(), "all", json!({"stringData": {"project": "default"}})).await;
    stage.until_condition(CREDENTIALS, None).await;
    stage.until_condition("MissingPluginWarning", None).await;
}
