//! Syncs that a user requests, and that wait or run while the principal or the agents are replaced.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tiphys_model::argocd::label::QUEUE_SYNCS_FOR;

use super::fleet::{Fleet, application};
use crate::cases::{annotated, config_map, has_ended, hook, phase, text};
use crate::git::Git;
use crate::journey::{Journey, wait};
use crate::place::{self, EDGE, SECOND};
use crate::view;

/// The Application on [`EDGE`] whose syncs wait for the end of a pause or an outage.
const WAITING: &str = "waiting";
/// The Application on [`SECOND`] whose syncs run until their hook is ended.
const RUNNING: &str = "running";
/// The name of that hook's pod.
const HOOK: &str = "migration";

/// Creates both Applications, and syncs them for the first time.
pub(super) async fn deploy(on: &Journey<'_>, git: &Git) -> anyhow::Result<()> {
    for (name, cluster) in [(WAITING, EDGE), (RUNNING, SECOND)] {
        let mut application = application(on, git, name).await?;
        application["spec"]["destination"]["name"] = json!(cluster);
        on.create(application).await?;
        on.click(name).await?;
    }
    Ok(())
}

/// Commits these manifests for an Application, and requests their sync. Returns the commit.
async fn request(
    fleet: &Fleet<'_>,
    name: &str,
    manifests: &[Value],
    flags: &[&str],
) -> anyhow::Result<String> {
    let commit = fleet.git.commit_to(name, manifests).await?;
    let command = format!("app sync {EDGE}/{name} --async --revision {commit}");
    fleet.on.argocd(&[&[command.as_str()], flags].concat().join(" ")).await?;
    Ok(commit)
}

/// Waits until the control plane shows the end of the sync of this commit, and fails unless that has succeeded.
async fn until_succeeded(fleet: &Fleet<'_>, name: &str, commit: &str) -> anyhow::Result<()> {
    let is_over =
        |it: &Value| has_ended(it) && text(it, "/status/operationState/operation/sync/revision") == commit;
    let look = async || view::application(fleet.place, name).await;
    let ended = wait(&format!("the end of the sync of {name}"), look, is_over).await?;
    ensure!(
        phase(&ended) == "Succeeded",
        "the sync of {name} has failed: {}",
        ended["status"]["operationState"]
    );
    fleet.ledger.expect_sync(name);
    Ok(())
}

/// A sync that cannot reach its cluster yet.
pub(super) struct WaitingSync {
    commit: String,
}

impl WaitingSync {
    /// Requests a sync that deploys this value.
    pub(super) async fn request(fleet: &Fleet<'_>, value: &str) -> anyhow::Result<Self> {
        Ok(Self { commit: request(fleet, WAITING, &[config_map(WAITING, value)], &[]).await? })
    }

    /// Like [`Self::request`], for a cluster that is offline. Returns when the principal has queued the sync.
    pub(super) async fn queue(fleet: &Fleet<'_>, value: &str) -> anyhow::Result<Self> {
        let queue = format!("--info={QUEUE_SYNCS_FOR}=1h");
        let commit = request(fleet, WAITING, &[config_map(WAITING, value)], &[&queue]).await?;
        let is_queued = |it: &Value| text(it, "/status/operationState/message").starts_with("Queued until");
        fleet.on.until(WAITING, "the queued sync", is_queued).await?;
        Ok(Self { commit })
    }

    /// Fails unless the control plane still has the request, and the cluster has not got it.
    pub(super) async fn check(&self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        let copy = view::on_cluster(fleet.place, WAITING).await?[0].take();
        let requests = ["/operation/sync/revision", "/status/operationState/operation/sync/revision"];
        let names_commit = |it: &Value| requests.iter().any(|request| text(it, request) == self.commit);
        ensure!(!names_commit(&copy), "the sync of {WAITING} has reached {EDGE}: {copy}");
        let original = view::application(fleet.place, WAITING).await?;
        ensure!(
            names_commit(&original) && !has_ended(&original),
            "the sync of {WAITING} is gone: {original}"
        );
        Ok(())
    }

    pub(super) async fn until_succeeded(self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        until_succeeded(fleet, WAITING, &self.commit).await
    }
}

/// A sync that waits for its hook on the cluster.
pub(super) struct RunningSync {
    commit: String,
    /// If the sync started anew, it would recreate the hook's pod.
    hook_uid: Value,
}

impl RunningSync {
    /// Returns when the control plane shows that the sync waits for its hook.
    pub(super) async fn start(fleet: &Fleet<'_>) -> anyhow::Result<Self> {
        let hook = annotated(hook(HOOK, "PreSync"), &[("hook-delete-policy", "HookSucceeded")]);
        let commit = request(fleet, RUNNING, &[config_map(RUNNING, "0"), hook], &[]).await?;
        let waits = |it: &Value| {
            text(it, "/status/operationState/syncResult/revision") == commit
                && text(it, "/status/operationState/message").contains("waiting for completion")
        };
        fleet.on.until(RUNNING, "the wait for the hook", waits).await?;
        let hook_uid = hook_uid(fleet).await?;
        ensure!(hook_uid.is_string(), "{SECOND} has no pod {HOOK}");
        Ok(Self { commit, hook_uid })
    }

    /// Lets the hook succeed, and waits until the sync has ended on the cluster. That needs neither principal nor agent.
    pub(super) async fn finish_on_cluster(&self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        let uid = hook_uid(fleet).await?;
        ensure!(
            uid == self.hook_uid,
            "the hook of {RUNNING} had the UID {}, and now has {uid}",
            self.hook_uid
        );
        fleet.on.end_pod_on(SECOND, HOOK, "Succeeded").await?;
        let copies = place::workloads(fleet.place.cluster_named(SECOND)?, "Application", EDGE);
        let look = async || Ok(copies.get(RUNNING).await?.data);
        wait(&format!("the end of the sync on {SECOND}"), look, has_ended).await.map(drop)
    }

    /// Waits until the control plane shows that the sync has succeeded.
    pub(super) async fn until_succeeded(self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        until_succeeded(fleet, RUNNING, &self.commit).await
    }
}

/// Returns the UID of the hook's pod, or null if there is none.
async fn hook_uid(fleet: &Fleet<'_>) -> anyhow::Result<Value> {
    let pods = place::workloads(fleet.place.cluster_named(SECOND)?, "Pod", fleet.on.name);
    let pod = pods.get_opt(HOOK).await.context("cannot read the hook")?;
    Ok(json!(pod.and_then(|pod| pod.metadata.uid)))
}
