//! Clusters without Git access, with stand-ins for Argo CD. The journeys have its real controller and repo-server.

mod checks;
mod fleet_wide;
mod label_of_cluster;
mod monorepo;
mod rollout_diff;
mod stale;
mod stored;

use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, DynamicObject, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_core::security::tls::Policy;
use tiphys_model::Kind;
use tiphys_model::argocd::{SETTINGS, annotation, label};
use tiphys_model::pattern::NamePattern;
use tiphys_net::transport::DialOptions;
use tiphys_principal::{Access, RepoServerConfig};
use tiphys_proto::repository::ManifestRequest;
use tiphys_test::repo_server::{self, Behaviour, RepoServer, Repository};
use tiphys_test::rollouts::{BRANCH, commit};
use tonic::{Code, Status, TimeoutExpired};

use crate::api;
use crate::harness::fleet::{Cluster, Fleet, application, merge};
use crate::harness::site::free_address;

const SHOP: &str = "shop";
/// An agent with Git access.
const OFFICE: &str = "office";
const APP: &str = "till";
const PASSWORD: &str = "the-password-of-git";
const TIME_LIMIT: Duration = Duration::from_secs(60);

struct Stage {
    fleet: Fleet,
    git: RepoServer,
}

/// Gives a fleet that does not run yet a repo-server for these agents, and a private repository.
async fn without_git(fleet: &mut Fleet, agents: &[&str]) -> RepoServer {
    let git =
        RepoServer::start(Repository::default(), fleet.server_tls(Policy::default()).unwrap()).await.unwrap();
    fleet.repo_server = Some(RepoServerConfig {
        agents: agents.iter().map(|name| NamePattern::new(name).unwrap()).collect(),
        is_required: true,
        dial: repo_server::dial_options(git.address).unwrap(),
    });
    fleet.repo_server_ports = agents.iter().map(|name| ((*name).to_owned(), free_address())).collect();
    add_settings(&fleet.control_client(), fleet.namespace()).await;
    let spec = json!({"sourceRepos": ["*"], "sourceNamespaces": ["*"], "destinations": [{"name": "*", "namespace": "*"}]});
    let project = json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"}, "spec": spec});
    fleet
        .at_control(Kind::AppProject, "")
        .create(&PostParams::default(), &serde_json::from_value(project).unwrap())
        .await
        .unwrap();
    add_repository(fleet, "git").await;
    git
}

async fn add_settings(client: &Client, namespace: &str) {
    let settings: ConfigMap = serde_json::from_value(json!({"metadata": {"name": SETTINGS}})).unwrap();
    Api::namespaced(client.clone(), namespace).create(&PostParams::default(), &settings).await.unwrap();
}

async fn add_repository(fleet: &Fleet, name: &str) {
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {label::SECRET_TYPE: "repo-creds"}},
        "stringData": {"url": "https://git.example.com", "project": "default", "password": PASSWORD},
    });
    let secrets = fleet.at_control(Kind::Repository, "");
    secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
}

fn polled(name: &str) -> ManifestRequest {
    repo_server::request(name, &application(name, BRANCH).data["spec"]).unwrap()
}

fn refreshed(name: &str) -> ManifestRequest {
    ManifestRequest { no_revision_cache: true, ..polled(name) }
}

/// The request of a sync, or of self-healing.
fn at(revision: &str) -> ManifestRequest {
    ManifestRequest { revision: revision.to_owned(), ..polled(APP) }
}

async fn until_served(port: SocketAddr, request: ManifestRequest, number: u32) {
    Fleet::until(&format!("commit {number}"), async || {
        repo_server::generate(port, request.clone(), TIME_LIMIT).await.ok().filter(|it| *it == commit(number))
    })
    .await;
}

async fn stored(client: &Client, namespace: &str) -> Vec<Secret> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    secrets.list(&ListParams::default().labels(label::MANIFESTS)).await.unwrap().items
}

impl Stage {
    async fn prepare() -> Self {
        let clusters = [SHOP, OFFICE].map(|name| (name.to_owned(), Cluster::embedded())).into();
        let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
        fleet.viewers = Some(Access::everybody());
        let git = without_git(&mut fleet, &[SHOP]).await;
        Self { fleet, git }
    }

    /// Returns when [`APP`] is served at commit 0.
    async fn start() -> Self {
        let mut stage = Self::prepare().await;
        stage.fleet.start_all().await;
        stage.deploy(APP).await;
        stage
    }

    async fn deploy(&self, name: &str) {
        self.fleet.create(SHOP, name).await;
        until_served(self.port(), polled(name), 0).await;
    }

    fn port(&self) -> SocketAddr {
        self.fleet.repo_server_ports[SHOP]
    }

    fn copies(&self) -> Api<DynamicObject> {
        self.fleet.at_cluster(Kind::Application, SHOP)
    }

    async fn generate(&self, request: ManifestRequest) -> Result<String, Status> {
        repo_server::generate(self.port(), request, TIME_LIMIT).await
    }

    async fn error(&self, request: ManifestRequest) -> String {
        self.generate(request).await.unwrap_err().message().to_owned()
    }

    async fn stored(&self) -> Vec<Secret> {
        stored(&self.fleet.cluster(SHOP).client(), self.fleet.namespace()).await
    }

    /// Like `kill -9`. `meanwhile` runs while no agent does.
    async fn restart_agent(&mut self, meanwhile: impl AsyncFnOnce(&Self)) {
        self.fleet.kill_agent(SHOP);
        Fleet::until("the port", async || tokio::net::TcpListener::bind(self.port()).await.ok()).await;
        meanwhile(self).await;
        self.fleet.start_agent(SHOP);
    }

    async fn restart_principal(&mut self) {
        self.fleet.kill_principal();
        self.fleet.start_principal().await;
        Fleet::until("both agents", async || (self.fleet.principal().agents().len() == 2).then_some(()))
            .await;
        self.fleet.until_quiet().await;
    }

    async fn until_refreshed(&self, name: &str) {
        Fleet::until_is(&self.copies(), name, "the refresh", |it| {
            it.annotations().contains_key(annotation::REFRESH)
        })
        .await;
    }

    async fn explain(&self, kind: &str, name: &str) -> Value {
        api::ask(&self.fleet, "GET", &format!("/api/explain?agent={SHOP}&kind={kind}&name={name}"), "")
            .await
            .json()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn named_cluster_loses_its_credentials_and_gets_none() {
    let mut stage = Stage::prepare().await;
    let (config, ports) =
        (stage.fleet.repo_server.take(), std::mem::take(&mut stage.fleet.repo_server_ports));
    stage.fleet.start_all().await;
    let [shop, office] = [SHOP, OFFICE].map(|agent| stage.fleet.at_cluster(Kind::Repository, agent));
    Fleet::until_is(&shop, "git", "the credentials", |_| true).await;

    // Only the agent has its option, as after a typing error at the principal.
    stage.fleet.repo_server_ports = ports;
    stage.restart_agent(async |_| {}).await;
    stage.fleet.create(SHOP, APP).await;
    Fleet::until("the remedy", async || {
        stage.error(polled(APP)).await.contains("agent upgrade shop --rendering control-plane").then_some(())
    })
    .await;
    add_repository(&stage.fleet, "later").await;
    Fleet::until_is(&office, "later", "the new credentials", |_| true).await;
    stage.restart_principal().await;
    assert_eq!(
        shop.list(&ListParams::default()).await.unwrap().iter().map(|it| it.name_any()).collect::<Vec<_>>(),
        ["git"]
    );

    stage.fleet.repo_server = config;
    stage.restart_principal().await;
    Fleet::until_gone(&shop, "git").await;
    until_served(stage.port(), polled(APP), 0).await;
    let request = stage.git.repository.requests.lock()[APP].clone();
    assert!(String::from_utf8_lossy(&request.repository).contains(PASSWORD));
    assert!(office.get_opt("git").await.unwrap().is_some());
    assert_eq!(stage.explain("Repository", "git").await["rules"][0]["holds"], false);
    assert!(stage.explain("Application", APP).await["notes"].to_string().contains("repo-server renders it"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_gets_no_other_path_branch_or_application() {
    let stage = Stage::start().await;
    stage.fleet.create(OFFICE, "payroll").await;
    for name in ["payroll", "own"] {
        stage.copies().create(&PostParams::default(), &application(name, BRANCH)).await.unwrap();
        Fleet::until("the cause", async || {
            stage.error(polled(name)).await.contains("created on the cluster").then_some(())
        })
        .await;
    }
    let mut other_path = application(APP, BRANCH).data["spec"].take();
    other_path["source"]["path"] = json!("payroll");
    let sync = json!({"sync": {"revision": "secret", "source": other_path["source"]}});
    let running = json!({"operationState": {"phase": "Running", "operation": sync, "startedAt": "2026-01-01T00:00:00Z"}});
    merge(&stage.copies(), APP, json!({"operation": sync, "status": running})).await;
    let originals = stage.fleet.at_control(Kind::Application, SHOP);
    Fleet::until_is(&originals, APP, "the shown operation", |it| it.data["operation"].is_object()).await;
    for request in [repo_server::request(APP, &other_path).unwrap(), at("secret")] {
        assert_eq!(stage.generate(request).await.unwrap_err().code(), Code::PermissionDenied);
        let asked = stage.git.repository.requests.lock().clone();
        assert_eq!(
            (asked.len(), &*asked[APP].revision, &asked[APP].source),
            (1, BRANCH, &polled(APP).source)
        );
    }

    // A user may name any revision.
    merge(&stage.copies(), APP, json!({"operation": null, "status": null})).await;
    Fleet::until_is(&originals, APP, "the end of the operation", |it| it.data["operation"].is_null()).await;
    merge(&originals, APP, json!({"operation": {"sync": {"revision": commit(7)}}})).await;
    until_served(stage.port(), at(&commit(7)), 7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn project_scoped_repository_needs_no_source_repos() {
    let stage = Stage::start().await;
    let (projects, secrets) =
        (stage.fleet.at_control(Kind::AppProject, ""), stage.fleet.at_control(Kind::Repository, ""));
    let until_listed = async |agent, urls: Value| {
        let copies = stage.fleet.at_cluster(Kind::AppProject, agent);
        Fleet::until_is(&copies, "default", "the sourceRepos", |it| it.data["spec"]["sourceRepos"] == urls)
            .await;
    };
    merge(&projects, "default", json!({"spec": {"sourceRepos": ["other"]}})).await;
    until_listed(SHOP, json!(["other"])).await;
    assert!(stage.error(refreshed(APP)).await.contains("sourceRepos"));

    let url = application(APP, BRANCH).data["spec"]["source"]["repoURL"].take();
    for (name, url) in [("own", &url), ("with-token", &json!("https://token@example.org/a@b"))] {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {label::SECRET_TYPE: "repository"}},
            "stringData": {"url": url, "project": "default"},
        });
        secrets.create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await.unwrap();
    }
    until_listed(SHOP, json!(["other", "https://*example.org/a@b", url])).await;
    until_served(stage.port(), refreshed(APP), 0).await;
    until_listed(OFFICE, json!(["other"])).await;
    crate::harness::fleet::delete(&secrets, "own").await;
    until_listed(SHOP, json!(["other", "https://*example.org/a@b"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_pods_of_a_rolling_update_serve_new_commits() {
    let mut stage = Stage::start().await;
    let old_port = stage.port();
    stage.fleet.repo_server_ports.insert(SHOP.to_owned(), free_address());
    let _new_pod = stage.fleet.run_agent(SHOP, stage.fleet.dial(SHOP));
    Fleet::until("the handover", async || stage.fleet.is_replaced(SHOP).then_some(())).await;
    stage.git.push(1);
    until_served(old_port, refreshed(APP), 1).await;
    until_served(stage.port(), refreshed(APP), 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_of_git_are_shown_without_credentials() {
    let stage = Stage::start().await;
    stage.git.set(
        APP,
        Behaviour::Fails(Code::Unknown, format!("cannot fetch https://git:{PASSWORD}@git.example.com")),
    );
    assert_eq!(stage.error(polled(APP)).await, "cannot fetch https://git:******@git.example.com");
    assert_eq!(stage.generate(at(&commit(0))).await.unwrap(), commit(0), "it goes on healing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repo_server_that_is_down_fails_only_a_refresh() {
    let stage = Stage::start().await;
    stage.git.set(APP, Behaviour::Fails(Code::Unavailable, "it restarts".to_owned()));
    stage.git.push(1);
    assert_eq!(
        stage.error(refreshed(APP)).await,
        "the control plane's repo-server is unavailable: it restarts"
    );
    assert_eq!(stage.generate(polled(APP)).await.unwrap(), commit(0));
    assert!(stage.explain("Application", APP).await["notes"].to_string().contains("it restarts"));
    stage.git.set(APP, Behaviour::Renders);
    stage.until_refreshed(APP).await;
    let is_refresh = stage.git.repository.requests.lock()[APP].no_revision_cache;
    assert!(is_refresh, "the poll has taken the place of the refresh");
    assert_eq!(stage.generate(at(&commit(1))).await.unwrap(), commit(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_applications_delay_no_other_and_arrive_later() {
    let stage = Stage::start().await;
    let slow: Vec<String> = (0..8).map(|number| format!("slow-{number}")).collect();
    for name in &slow {
        stage.git.set(name, Behaviour::Hangs);
        stage.fleet.create(SHOP, name).await;
        Fleet::until_is(&stage.copies(), name, "the copy", |_| true).await;
    }
    stage.fleet.until_quiet().await;
    // The agent answers 50 ms before this deadline. On a busy machine, a call can reach the deadline first.
    let until_postponed = async |name: &String| {
        Fleet::until("the answer that the agent goes on fetching", async || {
            let outcome = repo_server::generate(stage.port(), polled(name), Duration::from_millis(500)).await;
            let status = outcome.unwrap_err();
            if status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string() {
                return None;
            }
            assert!(status.message().contains("goes on fetching"), "{status}");
            Some(())
        })
        .await;
    };
    futures::future::join_all(slow.iter().map(until_postponed)).await;
    Fleet::until("all renderings", async || (stage.git.repository.requests.lock().len() == 9).then_some(()))
        .await;
    stage.deploy("quick").await;
    for name in &slow {
        stage.git.set(name, Behaviour::Renders);
    }
    for name in &slow {
        stage.until_refreshed(name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_manifests_pass_over_websocket() {
    let mut stage = Stage::prepare().await;
    stage.fleet.connections.websocket = true;
    stage.fleet.reach = Some(std::sync::Arc::new(|dial| DialOptions { websocket: true, ..dial }));
    stage.git.set(APP, Behaviour::Pads(5 << 20));
    stage.fleet.start_all().await;
    stage.deploy(APP).await;
}
