//! A fleet with resources of all kinds. It compares their state before and after a mistake.

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use kube::api::{Api, ListParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_admin::held_deletion::{self, Listing, Reason};
use tiphys_kube::kinds;
use tiphys_model::{Kind, Mode};
use tiphys_test::installation::resources;

use super::argocd::{ApplicationController, CASCADE, CASCADE_BACKGROUND};
use crate::harness::fleet::{Cluster, Fleet, application, create_namespace, merge, revision};

/// The agent whose cluster is compared. Its name is also a namespace, which agents with mapping by destination use.
pub(super) const AGENT: &str = "team-edge";
/// An agent with its own resources.
pub(super) const OTHER: &str = "team-other";
/// The Applications of each test, with their finalizers.
pub(super) const APPLICATIONS: [(&str, Option<&str>); 3] =
    [("cascade", Some(CASCADE)), ("background", Some(CASCADE_BACKGROUND)), ("plain", None)];
/// Number of resources of a managed agent: the Applications, a project, a repository and the GPG keys.
pub(super) const RESOURCES: usize = APPLICATIONS.len() + 3;

/// Resources by kind, namespace and name, with UID, labels, finalizers and content.
type State = BTreeMap<(Kind, String, String), Value>;

/// A synchronised fleet, with a simulated application controller on the cluster of [`AGENT`].
pub(super) struct Stage {
    pub(super) fleet: Fleet,
    pub(super) controller: ApplicationController,
    mode: Mode,
    at_control: State,
    at_cluster: State,
}

pub(super) fn application_with(name: &str, finalizers: &[&str]) -> DynamicObject {
    let mut application = application(name, "main");
    application.data["spec"]["project"] = "shop".into();
    application.data["spec"]["destination"]["name"] = AGENT.into();
    application.metadata.finalizers = Some(finalizers.iter().map(ToString::to_string).collect());
    application
}

/// The AppProject of all Applications.
pub(super) fn project() -> DynamicObject {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "shop"},
        "spec": {
            "destinations": [{"name": AGENT, "server": "*", "namespace": "*"}],
            "sourceNamespaces": [AGENT], "sourceRepos": ["*"],
        },
    }))
    .unwrap()
}

/// Creates missing resources of all kinds on the side that owns them.
pub(super) async fn create_resources(cluster: &Cluster, applications: &str, namespace: &str) {
    let repository = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "repo", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"project": "shop", "url": "https://git.example.com/shop.git", "password": "x"},
    }));
    let keys = serde_json::from_value(json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": kinds::GPG_KEYS}, "data": {"key": "text"},
    }));
    let mut objects = vec![
        (Kind::AppProject, namespace, project()),
        (Kind::Repository, namespace, repository.unwrap()),
        (Kind::GpgKey, namespace, keys.unwrap()),
    ];
    for (name, finalizer) in APPLICATIONS {
        objects.push((Kind::Application, applications, application_with(name, finalizer.as_slice())));
    }
    for (kind, namespace, resource) in objects {
        create_namespace(&cluster.client(), namespace).await;
        let api = resources(&cluster.client(), kind, Some(namespace));
        if api.get_opt(&resource.name_any()).await.unwrap().is_none() {
            api.create(&PostParams::default(), &resource).await.unwrap();
        }
    }
}

/// All resources that are synchronised, without their status.
async fn state(cluster: &Cluster) -> State {
    let mut state = State::new();
    for kind in Kind::ALL {
        let (label_selector, field_selector) = kinds::selectors(kind, None);
        let selection = ListParams { label_selector, field_selector, ..ListParams::default() };
        let api: Api<DynamicObject> = resources(&cluster.client(), kind, None);
        for mut object in api.list(&selection).await.unwrap() {
            if let Some(content) = object.data.as_object_mut() {
                content.remove("status");
            }
            let value = json!({
                "uid": object.uid(),
                "deleting": object.metadata.deletion_timestamp.is_some(),
                "labels": object.labels(),
                "finalizers": object.finalizers(),
                "content": object.data,
            });
            state.insert((kind, object.namespace().unwrap(), object.name_any()), value);
        }
    }
    state
}

impl Stage {
    pub(super) async fn managed() -> Self {
        Self::start(Self::prepare(Cluster::embedded(), &[]).await).await
    }

    pub(super) async fn by_destination() -> Self {
        let mut fleet = Self::prepare(Cluster::embedded(), &[]).await;
        fleet.by_destination = true;
        Self::start(fleet).await
    }

    pub(super) async fn autonomous() -> Self {
        Self::start(Self::prepare(Cluster::embedded(), &[AGENT]).await).await
    }

    pub(super) async fn prepare(control: Cluster, autonomous: &[&str]) -> Fleet {
        let clusters = BTreeMap::from([(AGENT.to_owned(), Cluster::embedded())]);
        Fleet::prepare(control, clusters, autonomous, 16 << 20).await
    }

    /// Starts a fleet, creates the resources, and waits until all are copied.
    pub(super) async fn start(mut fleet: Fleet) -> Self {
        // With mapping by destination, copies keep the namespace of their originals.
        create_namespace(&fleet.cluster(AGENT).client(), AGENT).await;
        fleet.start_all().await;
        Self::fill(fleet).await
    }

    pub(super) async fn fill(fleet: Fleet) -> Self {
        let controller = ApplicationController::start(fleet.cluster(AGENT).client());
        let mode = if fleet.autonomous.contains(AGENT) { Mode::Autonomous } else { Mode::Managed };
        match mode {
            Mode::Managed => create_resources(&fleet.control, AGENT, &fleet.namespace).await,
            Mode::Autonomous => {
                create_resources(fleet.cluster(AGENT), &fleet.namespace, &fleet.namespace).await;
            }
        }
        let mut stage = Self { fleet, controller, mode, at_control: State::new(), at_cluster: State::new() };
        stage.until_complete().await;
        stage.remember().await;
        stage
    }

    /// Saves the current state for later comparisons.
    pub(super) async fn remember(&mut self) {
        self.fleet.until_quiet().await;
        self.at_control = state(&self.fleet.control).await;
        self.at_cluster = state(self.fleet.cluster(AGENT)).await;
    }

    /// API for Applications on the side that owns them.
    pub(super) fn originals(&self) -> Api<DynamicObject> {
        match self.mode {
            Mode::Managed => self.fleet.at_control(Kind::Application, AGENT),
            Mode::Autonomous => self.fleet.at_cluster(Kind::Application, AGENT),
        }
    }

    /// API for their copies on the other side.
    pub(super) fn copies(&self) -> Api<DynamicObject> {
        match self.mode {
            Mode::Managed if self.fleet.by_destination => {
                resources(&self.fleet.cluster(AGENT).client(), Kind::Application, Some(AGENT))
            }
            Mode::Managed => self.fleet.at_cluster(Kind::Application, AGENT),
            Mode::Autonomous => self.fleet.at_control(Kind::Application, AGENT),
        }
    }

    async fn until_complete(&self) {
        for (name, _) in APPLICATIONS {
            Fleet::until_is(&self.copies(), name, "the copy", |_| true).await;
        }
        if self.mode == Mode::Managed {
            for (kind, name) in
                [(Kind::AppProject, "shop"), (Kind::Repository, "repo"), (Kind::GpgKey, kinds::GPG_KEYS)]
            {
                Fleet::until_is(&self.fleet.at_cluster(kind, AGENT), name, "the copy", |_| true).await;
            }
        }
    }

    /// Checks that changes of an original still reach its copy.
    pub(super) async fn until_followed(&self) {
        for next in ["followed", "main"] {
            let patch = json!({"spec": {"source": {"targetRevision": next}}});
            merge(&self.originals(), "cascade", patch).await;
            Fleet::until_is(&self.copies(), "cascade", "a change", |app| revision(app) == next).await;
        }
        self.fleet.until_quiet().await;
    }

    /// The list of held deletions.
    pub(super) async fn held(&self) -> Listing {
        let maps: Api<k8s_openapi::api::core::v1::ConfigMap> =
            Api::namespaced(self.fleet.control.client(), &self.fleet.namespace);
        let map = maps.get_opt(held_deletion::CONFIG_MAP).await.unwrap();
        let listing = map.and_then(|map| map.data?.remove(held_deletion::LISTING));
        listing.map(|listing| Listing::parse(&listing).unwrap()).unwrap_or_default()
    }

    /// Waits until the held deletions have these reasons.
    pub(super) async fn until_listed(&self, reasons: &[Reason]) {
        Fleet::until("the reasons of the copies that are held", async || {
            let listed: Vec<Reason> = self.held().await.held.iter().map(|held| held.reason).collect();
            (listed == reasons).then_some(())
        })
        .await;
    }

    /// Waits until `count` deletions are held, and fails if the cluster has changed. Held Applications must have
    /// `reason`.
    pub(super) async fn until_held(&self, count: usize, reason: Reason) {
        let listing = Fleet::until("the list of copies that are held", async || {
            let listing = self.held().await;
            let harmed = state(self.fleet.cluster(AGENT)).await != self.at_cluster;
            (listing.total == count || harmed).then_some(listing)
        })
        .await;
        self.assert_cluster_unchanged().await;
        let applications = listing.held.iter().filter(|held| held.kind == Kind::Application);
        for held in applications {
            assert_eq!((held.agent.as_str(), held.reason), (AGENT, reason), "{}", held.name);
        }
    }

    /// Restarts the principal with other settings. The agent reconnects afterwards.
    pub(super) async fn restart_principal(&mut self, change: impl FnOnce(&mut Fleet)) {
        self.fleet.kill_agent(AGENT);
        self.fleet.kill_principal();
        change(&mut self.fleet);
        self.fleet.start_principal().await;
        self.fleet.start_agent(AGENT);
    }

    /// Restarts the agent with other settings. Returns the reason if the principal refuses it.
    pub(super) async fn restart_agent(&mut self, change: impl FnOnce(&mut Fleet)) -> Option<String> {
        self.fleet.kill_agent(AGENT);
        change(&mut self.fleet);
        self.fleet.start_agent(AGENT);
        let refusal = self.fleet.refusal(AGENT).await;
        if refusal.is_none() {
            self.fleet.until_quiet().await;
        }
        refusal
    }

    /// Fails if a workload was deleted, or if a resource on either side has changed.
    pub(super) async fn assert_unchanged(&self) {
        self.assert_cluster_unchanged().await;
        self.assert_control_plane_unchanged().await;
    }

    /// Fails if a workload was deleted, or if a resource on the cluster has changed.
    pub(super) async fn assert_cluster_unchanged(&self) {
        assert_eq!(self.controller.deleted_workloads(), [""; 0], "deleted workloads");
        assert_eq!(state(self.fleet.cluster(AGENT)).await, self.at_cluster, "resources on the cluster");
    }

    pub(super) async fn assert_control_plane_unchanged(&self) {
        assert_eq!(state(&self.fleet.control).await, self.at_control, "resources at the control plane");
    }

    /// Fails unless the wrongly configured agent was refused with the text `remedy`, and nothing has changed after its
    /// correction.
    pub(super) async fn assert_recovered(&self, refusal: Option<String>, remedy: &str) {
        self.until_followed().await;
        self.assert_unchanged().await;
        assert_eq!(self.held().await.total, 0, "copies are still held");
        let refusal = refusal.expect("the principal accepted a session that cannot be right");
        assert!(refusal.contains(remedy), "{refusal}");
    }
}
