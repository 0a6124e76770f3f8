//! A gated rollout with a stand-in for Git, whose commits are good and bad in turns.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use kube::Api;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_core::model::argocd::{annotation, label};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tiphys_kube::kinds;
use tiphys_rollouts::ROLLOUTS;
use tokio::sync::watch;

use super::fleet::{Cluster, Fleet, NAMESPACE};
use crate::failure::{Failure, OrFail as _};

const NAME: &str = "shop";
const REPOSITORY: &str = "https://git.example.com/shop.git";
const BRANCH: &str = "main";
/// Begins the commits with which the workload is `Degraded`.
const BAD: &str = "bad";
const MAX_CLUSTERS: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Polls for which the end of a change is shown before the next commit.
const SHOWN_FOR: u32 = 10;
const FAILED: &str = "cannot create the rollout";

/// The number of the newest commit. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Git(Arc<AtomicU32>);

impl Git {
    /// The commit that Argo CD would find for a source.
    pub(super) fn resolve(&self, source: &Value) -> Option<String> {
        (source["repoURL"] == REPOSITORY && source["targetRevision"] == BRANCH).then(|| self.head())
    }

    fn head(&self) -> String {
        let number = self.0.load(Ordering::Relaxed);
        let start = if number > 0 && number.is_multiple_of(2) { BAD } else { "600d" };
        let digits = format!("{:08x}", number.wrapping_add(1).wrapping_mul(0x9e37_79b9));
        format!("{start}{}", digits.repeat(5))[..40].to_owned()
    }
}

pub(super) fn is_bad(revision: &str) -> bool {
    revision.starts_with(BAD)
}

fn rollouts(site: &Cluster) -> Api<Object> {
    Api::namespaced_with(site.client.clone(), NAMESPACE, &kinds::resource(ROLLOUTS))
}

/// Creates an Application for each cluster, and the rollout once they run.
pub(super) async fn create(fleet: &Fleet) -> Result<(), Failure> {
    let clusters = fleet.clusters.iter().take(MAX_CLUSTERS);
    let api = |cluster: &Cluster| kinds::api(&fleet.control.client, Kind::Application, Some(&cluster.name));
    for cluster in clusters.clone() {
        let mut application = Object::new(NAME, &kinds::api_resource(Kind::Application));
        application.metadata.labels = Some([("app".to_owned(), NAME.to_owned())].into());
        application.data = json!({"spec": {
            "project": "default",
            "source": {"repoURL": REPOSITORY, "path": "deploy", "targetRevision": BRANCH},
            "destination": {"name": cluster.name, "namespace": NAME},
            "syncPolicy": {"automated": {}},
        }});
        api(cluster).create(&PostParams::default(), &application).await.or_fail(FAILED)?;
    }
    for cluster in clusters {
        while api(cluster).get(NAME).await.or_fail(FAILED)?.status.is_none() {
            tokio::time::sleep(POLL_INTERVAL / 25).await;
        }
    }
    let canary = fleet.clusters.first().map(|cluster| &cluster.name);
    let mut rollout = Object::new(NAME, &kinds::resource(ROLLOUTS));
    rollout.data = json!({"spec": {
        "applications": {"matchLabels": {"app": NAME}},
        "waves": [
            {"name": "canary", "agents": {"matchLabels": {label::AGENT_NAME: canary}}},
            {"name": "half", "percent": 50},
            {"name": "rest"},
        ],
        "soak": "3s",
        "onReject": "rollback",
    }});
    rollouts(&fleet.control).create(&PostParams::default(), &rollout).await.map(drop).or_fail(FAILED)
}

/// Describes the rollout in `line`. If it `commits`, the next commit follows the end of each change. Never returns.
pub(super) async fn play(fleet: &Fleet, commits: bool, line: &watch::Sender<String>) {
    let (mut pushed_after, mut idle) = (None, 0);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Users may delete it, or change the site.
        let Some(site) = fleet.active_site() else { continue };
        let status =
            rollouts(site).get(NAME).await.ok().and_then(|it| it.parse_status(&[])).unwrap_or_default();
        let (state, change) = (status["state"].as_str().unwrap_or_default(), status["change"].as_u64());
        let is_pushed = pushed_after == Some(change);
        let text = describe(&status, is_pushed.then(|| fleet.git.head()));
        line.send_if_modified(|shown| std::mem::replace(shown, text.clone()) != text);
        idle = if !is_pushed && ["idle", "accepted", "rejected", "rolled-back"].contains(&state) {
            idle + 1
        } else {
            0
        };
        if commits && (idle > SHOWN_FOR || (idle > 0 && change.is_none())) {
            fleet.git.0.fetch_add(1, Ordering::Relaxed);
            pushed_after = Some(change);
            // As a webhook would.
            let refresh = Patch::Merge(json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}}));
            for cluster in fleet.clusters.iter().take(MAX_CLUSTERS) {
                let api = kinds::api(&cluster.client, Kind::Application, Some(NAMESPACE));
                let Ok(copy) = api.get(NAME).await else { continue };
                if copy.at(&["spec", "source"]).and_then(|source| fleet.git.resolve(source)).is_some()
                    && let Err(error) = api.patch(NAME, &PatchParams::default(), &refresh).await
                {
                    tracing::warn!(agent = cluster.name, %error, "cannot announce a commit");
                }
            }
        }
    }
}

/// `pushed`: a commit that is no change yet.
fn describe(status: &Value, pushed: Option<String>) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let accepted = text(&status["conditions"][1]["message"]);
    let change = accepted.splitn(3, ": ").take(2).collect::<Vec<_>>().join(": ");
    let wave = text(&status["wave"]);
    match (pushed, text(&status["state"]).as_str()) {
        (_, "") => String::new(),
        (Some(commit), _) => {
            format!("rollout {NAME}: new commit {}, only the canary follows the branch", &commit[..7])
        }
        (None, "progressing") if !wave.is_empty() => format!("rollout {NAME}, {change} is in wave {wave}"),
        (None, "rolled-back") if !wave.is_empty() => {
            format!("rollout {NAME}, {change} failed in wave {wave}, rolled back")
        }
        (None, state) if change.is_empty() => format!("rollout {NAME} is {state}"),
        (None, state) => format!("rollout {NAME}, {change} is {state}"),
    }
}
