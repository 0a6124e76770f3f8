//! A canary and a production cluster for tests of gated rollouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_model::Kind;
use tiphys_model::argocd::label;
use tiphys_principal::Access;
use tiphys_test::rollouts::{self, NAME, commit, rollout, wave};
use tokio::task::JoinSet;

use super::fleet::{Cluster, Fleet, create_namespace, merge, revision};

pub(crate) const CANARY: &str = "canary";
pub(crate) const PRODUCTION: &str = "production";
pub(crate) const AGENTS: [&str; 2] = [CANARY, PRODUCTION];
/// The commit whose workload is Degraded.
pub(crate) const BAD: u32 = 13;

/// Two clusters with a stand-in for Argo CD, and a control plane with their Applications. Nothing else runs yet.
pub(crate) struct Stage {
    pub(crate) fleet: Fleet,
    head: Arc<AtomicU32>,
    _controllers: JoinSet<()>,
}

impl Stage {
    pub(crate) async fn new(site: Cluster) -> Self {
        let clusters = AGENTS.map(|name| (name.to_owned(), Cluster::embedded())).into();
        let mut fleet = Fleet::prepare(site, clusters, &[], 16 << 20).await;
        fleet.viewers = Some(Access::everybody());
        let (client, head, mut controllers) = (fleet.control_client(), Arc::default(), JoinSet::new());
        for agent in AGENTS {
            create_namespace(&client, agent).await;
            let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: agent});
            let secret = json!({"metadata": {"name": format!("cluster-{agent}"), "labels": labels}, "stringData": {"name": agent}});
            let secret: Secret = serde_json::from_value(secret).unwrap();
            Api::namespaced(client.clone(), fleet.namespace())
                .create(&PostParams::default(), &secret)
                .await
                .unwrap();
            let api = tiphys_kube::kinds::api(&client, Kind::Application, Some(agent));
            api.create(&PostParams::default(), &rollouts::application(agent).unwrap()).await.unwrap();
            controllers.spawn(control(fleet.at_cluster(Kind::Application, agent), Arc::clone(&head)));
        }
        Self { fleet, head, _controllers: controllers }
    }

    /// Creates the rollout once both clusters have reported, and waits until it holds them.
    pub(crate) async fn hold(&self) {
        for agent in AGENTS {
            let api = self.fleet.at_control(Kind::Application, agent);
            Fleet::until_is(&api, NAME, "the first status", |it| {
                it.data["status"]["sync"]["status"] == "Synced"
            })
            .await;
        }
        let rollout = rollout(NAME, json!({"waves": [wave("canary", &[CANARY]), {"name": "rest"}]}));
        let api = rollouts::rollouts(&self.fleet.control_client(), self.fleet.namespace());
        api.create(&PostParams::default(), &rollout).await.unwrap();
        self.until_pinned(0).await;
    }

    pub(crate) fn push(&self, number: u32) {
        self.head.store(number, Ordering::Relaxed);
    }

    pub(crate) async fn until_pinned(&self, number: u32) {
        let api = self.fleet.at_cluster(Kind::Application, PRODUCTION);
        Fleet::until_is(&api, NAME, &format!("commit {number} in production"), |it| {
            revision(it) == commit(number)
        })
        .await;
    }

    pub(crate) async fn until_state(&self, control: &Client, state: &str) {
        let api = rollouts::rollouts(control, self.fleet.namespace());
        Fleet::until(state, async || {
            api.get(NAME).await.ok()?.parse_status(&["state"]).filter(|it| it == state)
        })
        .await;
    }
}

async fn control(api: Api<DynamicObject>, head: Arc<AtomicU32>) {
    let mut runs = None;
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Some(copy) = api.get_opt(NAME).await.unwrap() else { continue };
        let (spec, head) = (&copy.data["spec"], head.load(Ordering::Relaxed));
        runs = rollouts::due(spec, head).or(runs);
        let status =
            rollouts::status(spec, head, runs, if runs == Some(BAD) { "Degraded" } else { "Healthy" });
        if copy.data["status"]["sync"] != status["sync"] {
            merge(&api, NAME, json!({ "status": status })).await;
        }
    }
}
