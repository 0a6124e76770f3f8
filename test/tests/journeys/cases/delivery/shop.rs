//! A workload on several clusters under a gated rollout, and the steps that its release manager takes.
//!
//! The rollout has the journey's name. Each version has the ConfigMap `one` with its name, such as `v2`. On clusters without nodes,
//! a Secret for each version stands for its pods: Argo CD takes the health from its label.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::api::{Patch, PatchParams, PostParams};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tiphys_rules::rollouts::report::{Cluster, Report, Stage, Vote};
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::rollouts::{rollout, rollouts, wave};
use tokio::time::sleep;

use crate::cases::{config_map, has_ended, text};
use crate::journey::{Journey, wait, wait_within};
use crate::place::{self, EDGE, Operator, Place, SECOND, THIRD};
use crate::view;

/// A canary and production.
pub(crate) const TWO: &[&str] = &[EDGE, SECOND];
pub(crate) const THREE: &[&str] = &[EDGE, SECOND, THIRD];
/// Time limit of each wait for the rollout.
const TIMEOUT: Duration = Duration::from_mins(5);
/// A wave that is opened wrongly has deployed its change within this time.
const TIME_TO_DEPLOY: Duration = Duration::from_secs(5);

pub(crate) struct Shop<'a> {
    pub(crate) on: &'a Journey<'a>,
    pub(crate) place: &'a Place,
    pub(crate) tiphys: &'a Operator,
    /// The first cluster is the scout.
    clusters: &'static [&'static str],
}

/// Returns the manifests of a version for clusters without nodes.
pub(crate) fn version(name: &str) -> [Value; 2] {
    let pods = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": format!("pods-{name}")}});
    [config_map("one", name), pods]
}

/// Returns the waves `canary` with [`EDGE`] and these further fields, and `rest`.
pub(crate) fn canary_first(fields: &Value) -> Value {
    let mut canary = wave("canary", &[EDGE]);
    for (field, value) in fields.as_object().into_iter().flatten() {
        canary[field] = value.clone();
    }
    json!([canary, {"name": "rest"}])
}

/// Returns the waves `canary` with [`EDGE`], `half` with [`SECOND`] and the approver `qa`, and `rest`.
pub(crate) fn approved_in_the_middle() -> Value {
    let mut half = wave("half", &[SECOND]);
    half["approvers"] = json!(["qa"]);
    json!([wave("canary", &[EDGE]), half, {"name": "rest"}])
}

/// Returns true if the newest change has this number and state.
pub(crate) fn is_in(report: &Report, number: u64, state: Stage) -> bool {
    report.state == state && report.change.as_ref().is_some_and(|change| change.number == number)
}

/// Returns true if the change with this number waits in this wave.
pub(crate) fn is_at(report: &Report, number: u64, wave: &str) -> bool {
    let open = report.change.as_ref().and_then(|change| change.wave.as_deref());
    is_in(report, number, Stage::Progressing) && open == Some(wave)
}

impl<'a> Shop<'a> {
    /// Creates nothing yet.
    pub(crate) fn new(on: &'a Journey<'a>, clusters: &'static [&'static str]) -> anyhow::Result<Self> {
        let place = on.only_place()?;
        Ok(Self { on, place, tiphys: place.operator()?, clusters })
    }

    /// Returns when all clusters are healthy with these manifests, and a rollout with this spec holds them.
    pub(crate) async fn open(
        on: &'a Journey<'a>,
        clusters: &'static [&'static str],
        manifests: &[Value],
        spec: Value,
    ) -> anyhow::Result<Self> {
        let shop = Self::new(on, clusters)?;
        on.git.commit(manifests).await?;
        for cluster in clusters {
            on.create(shop.application(cluster)).await?;
        }
        shop.hold(spec).await?;
        Ok(shop)
    }

    /// Returns the name of a cluster's Application.
    pub(crate) fn name(&self, cluster: &str) -> String {
        format!("{}-{cluster}", self.on.name)
    }

    /// Returns a cluster's Application, which has automated sync, but does not heal itself.
    pub(crate) fn application(&self, cluster: &str) -> Value {
        let spec = json!({"syncPolicy": {"automated": {"prune": true}}});
        let mut application = self.on.application(&self.name(cluster), spec);
        application["metadata"]["labels"] = json!({"app": self.on.name});
        application["spec"]["destination"]["name"] = json!(cluster);
        application
    }

    /// Creates the rollout once all Applications are healthy, and waits until it holds them.
    pub(crate) async fn hold(&self, spec: Value) -> anyhow::Result<()> {
        let is_healthy = |it: &Value| {
            has_ended(it)
                && text(it, "/status/sync/status") == "Synced"
                && text(it, "/status/health/status") == "Healthy"
        };
        for cluster in self.clusters {
            self.on.until(&self.name(cluster), "the first healthy sync", is_healthy).await?;
        }
        rollouts(&self.place.control, ARGOCD)
            .create(&PostParams::default(), &rollout(self.on.name, spec))
            .await?;
        for cluster in &self.clusters[1..] {
            self.on.until(&self.name(cluster), "the pin", |it| !follows_branch(it)).await?;
        }
        let is_idle = |it: &Report| {
            it.state == Stage::Idle && it.applications == self.clusters.len() && it.waiting_for.is_none()
        };
        self.until("the hold", is_idle).await?;
        self.until_scouting_if_needed().await
    }

    /// Applications with exact revisions have no scout.
    async fn until_scouting_if_needed(&self) -> anyhow::Result<()> {
        let scout = view::application(self.place, &self.name(self.clusters[0])).await?;
        if text(&scout, "/spec/source/targetRevision") == "main" {
            self.until_scouting().await?;
        }
        Ok(())
    }

    /// Waits until the scout follows the branch, so that a refresh finds the next commit.
    pub(crate) async fn until_scouting(&self) -> anyhow::Result<()> {
        self.on.until(&self.name(self.clusters[0]), "the scout's return to the branch", follows_branch).await
    }

    /// Commits a version and announces it. Returns the commit.
    pub(crate) async fn release(&self, manifests: &[Value]) -> anyhow::Result<String> {
        let commit = self.on.git.commit(manifests).await?;
        self.announce().await?;
        Ok(commit)
    }

    /// Commits a file that no Application deploys. Returns the commit.
    pub(crate) async fn edit_readme(&self, content: &str) -> anyhow::Result<String> {
        self.on.git.commit_files("docs", [("README.md", &json!(content))]).await
    }

    /// Refreshes all Applications, as Git's webhook does.
    pub(crate) async fn announce(&self) -> anyhow::Result<()> {
        for cluster in self.clusters {
            self.on.refresh(&self.name(cluster)).await?;
        }
        Ok(())
    }

    /// Runs `tiphys rollout` with this verb, the rollout's name and the further words of the line. Returns its output.
    pub(crate) async fn steer(&self, line: &str) -> anyhow::Result<String> {
        self.tiphys.run(&self.command(line)).await
    }

    /// Returns the line that [`Self::steer`] runs.
    pub(crate) fn command(&self, line: &str) -> String {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.insert(1, self.on.name);
        format!("rollout {}", words.join(" "))
    }

    /// Waits until the rollout's report is so, and returns that report.
    pub(crate) async fn until(&self, what: &str, is_so: impl Fn(&Report) -> bool) -> anyhow::Result<Report> {
        let path = format!("/api/rollouts/{}", self.on.name);
        // The principal may not have read a new rollout yet.
        let look =
            async || Ok(self.tiphys.get(&path).await.unwrap_or_else(|error| json!(format!("{error:#}"))));
        let is_so = |seen: &Value| Report::deserialize(seen).is_ok_and(|report| is_so(&report));
        Ok(Report::deserialize(wait_within(TIMEOUT, what, look, is_so).await?)?)
    }

    /// Waits until the change with this number has this state, and returns that report.
    pub(crate) async fn until_state(&self, number: u64, state: Stage) -> anyhow::Result<Report> {
        self.until(&format!("change {number} {state:?}"), |it| is_in(it, number, state)).await
    }

    pub(crate) async fn until_yes(&self, cluster: &str) -> anyhow::Result<()> {
        self.until_cluster(cluster, "the yes", |it| it.vote == Some(Vote::Yes)).await
    }

    /// Waits until the report explains a cluster's vote with this word.
    pub(crate) async fn until_reason(&self, cluster: &str, word: &str) -> anyhow::Result<()> {
        self.until_cluster(cluster, word, |it| it.reason.contains(word)).await
    }

    async fn until_cluster(
        &self,
        cluster: &str,
        what: &str,
        is_so: impl Fn(&Cluster) -> bool,
    ) -> anyhow::Result<()> {
        let is_so = |report: &Report| {
            let mut all = report.waves.iter().flat_map(|wave| &wave.clusters);
            all.any(|it| it.agent.as_str() == cluster && is_so(it))
        };
        self.until(&format!("{what} of {cluster}"), is_so).await.map(drop)
    }

    /// Waits until a cluster has deployed the version with this name.
    pub(crate) async fn until_runs(&self, cluster: &str, version: &str) -> anyhow::Result<()> {
        let client = self.place.cluster_named(cluster)?;
        let look = async || view::workloads(client, "ConfigMap", self.on.name).await;
        wait(&format!("{version} on {cluster}"), look, |it| text(it, "/one/a") == version).await.map(drop)
    }

    pub(crate) async fn until_all_run(&self, version: &str) -> anyhow::Result<()> {
        for cluster in self.clusters {
            self.until_runs(cluster, version).await?;
        }
        Ok(())
    }

    /// Returns true if a cluster has ever synced this revision, by the history of its Application.
    pub(crate) async fn has_synced(&self, cluster: &str, revision: &str) -> anyhow::Result<bool> {
        let application = self.place.api("Application").get(&self.name(cluster)).await?;
        let history = application.data["status"]["history"].as_array().context("it has no history")?;
        Ok(history.iter().any(|sync| sync["revision"] == revision))
    }

    /// Fails if a cluster has ever synced this revision, after a while in which it could have.
    pub(crate) async fn spares(&self, cluster: &str, revision: &str) -> anyhow::Result<()> {
        sleep(TIME_TO_DEPLOY).await;
        ensure!(!self.has_synced(cluster, revision).await?, "{cluster} has deployed {revision}");
        Ok(())
    }

    /// Sets the health that the pods of a [`version`] have on one cluster, now or when it deploys them.
    pub(crate) async fn set_health(&self, cluster: &str, name: &str, health: &str) -> anyhow::Result<()> {
        let client = self.place.cluster_named(cluster)?;
        let [_, mut pods] = version(name);
        pods["metadata"]["namespace"] = json!(self.on.name);
        pods["metadata"]["labels"] = json!({"health": health});
        let api = place::workloads(client, "Secret", self.on.name);
        let secret = text(&pods, "/metadata/name");
        if api.get_opt(secret).await?.is_none() {
            return place::create(client, pods).await;
        }
        api.patch(secret, &PatchParams::default(), &Patch::Merge(&pods)).await?;
        Ok(())
    }

    /// Changes a workload on one cluster by a merge patch.
    pub(crate) async fn change(
        &self,
        cluster: &str,
        kind: &str,
        name: &str,
        patch: Value,
    ) -> anyhow::Result<()> {
        let api = place::workloads(self.place.cluster_named(cluster)?, kind, self.on.name);
        api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }
}

fn follows_branch(application: &Value) -> bool {
    text(application, "/status/sync/comparedTo/source/targetRevision") == "main"
}
