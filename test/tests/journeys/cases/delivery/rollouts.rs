//! Gated rollouts: [`EDGE`] is the canary, and [`SECOND`] is production.

use anyhow::{Context as _, ensure};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::rollouts::{rollout, rollouts, wave};
use tokio::time::sleep;

use crate::cases::charts::Charts;
use crate::cases::sync::links::set_power;
use crate::cases::{CALM, automated, config_map, has_ended, hook, is_synced_to, text};
use crate::journey::{Journey, wait};
use crate::place::{self, EDGE, SECOND};
use crate::view;

/// The journey's Applications on both clusters, and the rollout that selects them.
pub(super) struct Pair<'a> {
    on: &'a Journey<'a>,
    pub(crate) canary: String,
    pub(crate) production: String,
}

impl<'a> Pair<'a> {
    /// Returns when both have synced, and the rollout exists.
    async fn create(on: &'a Journey<'a>, spec: Value) -> anyhow::Result<Self> {
        let [canary, production] = ["canary", "production"].map(|ring| format!("{}-{ring}", on.name));
        for (name, cluster) in [(&canary, EDGE), (&production, SECOND)] {
            let mut application = on.application(name, spec.clone());
            application["metadata"]["labels"] = json!({"app": on.name});
            application["spec"]["destination"]["name"] = json!(cluster);
            application["spec"]["syncPolicy"] = automated()["syncPolicy"].take();
            application["spec"]["syncPolicy"]["retry"] = json!({"limit": 0});
            on.create(application).await?;
        }
        for name in [&canary, &production] {
            on.until(name, "the first sync", |it| {
                has_ended(it) && text(it, "/status/sync/status") == "Synced"
            })
            .await?;
        }
        let spec = json!({"waves": [wave("canary", &[EDGE]), {"name": "rest"}], "onReject": "rollback"});
        on.each(async |place| {
            let api = rollouts(&place.control, ARGOCD);
            Ok(api.create(&PostParams::default(), &rollout(on.name, spec.clone())).await.map(drop)?)
        })
        .await?;
        Ok(Self { on, canary, production })
    }

    pub(super) async fn held(on: &'a Journey<'a>, spec: Value) -> anyhow::Result<Self> {
        let pair = Self::create(on, spec).await?;
        pair.until_pinned().await?;
        Ok(pair)
    }

    async fn until_pinned(&self) -> anyhow::Result<()> {
        let is_pinned = |it: &Value| !it["status"]["sync"]["comparedTo"].to_string().contains("\"main\"");
        self.on.until(&self.production, "the pin", is_pinned).await
    }

    async fn until_status(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        self.on
            .each(async |place| {
                let api = rollouts(&place.control, ARGOCD);
                let look = async || Ok(api.get(self.on.name).await?.parse_status(&[]).unwrap_or_default());
                wait(what, look, &is_so).await.map(drop)
            })
            .await
    }

    /// Waits until the change with this number is in a state, and its condition has this text.
    pub(crate) async fn until(&self, change: u64, state: &str, says: &str) -> anyhow::Result<()> {
        let is_so = |it: &Value| {
            it["change"] == change && it["state"] == state && text(it, "/conditions/1/message").contains(says)
        };
        self.until_status(&format!("change {change} {state}: {says}"), is_so).await
    }

    /// Has both look, as Git's webhook does. A hard refresh also reads the index of a Helm repository.
    pub(super) async fn announce(&self) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"annotations": {"argocd.argoproj.io/refresh": "hard"}}});
        self.on.change("Application", &self.canary, patch.clone()).await?;
        self.on.change("Application", &self.production, patch).await
    }

    /// Fails unless production has this `data` in its ConfigMap `one`.
    async fn production_has(&self, data: Value) -> anyhow::Result<()> {
        self.on
            .each(async |place| {
                let cluster = place.second.as_ref().context("no second cluster")?;
                let deployed = view::workloads(cluster, "ConfigMap", self.on.name).await?;
                ensure!(deployed == json!({ "one": data }), "production has {deployed} instead of {data}");
                Ok(())
            })
            .await
    }
}

/// A good commit, a broken one, a failed test, and a person who syncs production meanwhile.
pub(crate) async fn gated(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "1")]).await?;
    let pair = Pair::held(on, json!({})).await?;
    let good = on.git.commit(&[config_map("one", "2")]).await?;
    pair.announce().await?;
    pair.until(1, "accepted", &good[..7]).await?;
    pair.production_has(json!({"a": "2"})).await?;

    let sick = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "sick", "labels": {"health": "Degraded"}}});
    on.git.commit(&[config_map("one", "3"), sick]).await?;
    pair.announce().await?;
    pair.until(2, "rolled-back", "edge-0: Degraded").await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "2"}})).await?;
    on.until_deployed("Secret", json!({})).await?;
    let sync = format!("app sync {EDGE}/{}", pair.production);
    ensure!(on.argocd(&sync).await.is_err(), "a sync of the rejected commit has succeeded");
    on.argocd(&format!("{sync} --info tiphys.io/rollout=pinned")).await?;
    pair.production_has(json!({"a": "2"})).await?;

    on.git.commit(&[config_map("one", "4"), hook("test", "PostSync")]).await?;
    let is_looking = |it: &Value| text(it, "/status/sync/comparedTo/source/targetRevision") == "main";
    on.until(&pair.canary, "the scout's return to the branch", is_looking).await?;
    pair.announce().await?;
    on.until_deployed("Pod", json!({"test": null})).await?;
    on.end_pod("test", "Failed").await?;
    pair.until(3, "rolled-back", "edge-0: one or more synchronization tasks completed unsuccessfully")
        .await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "2"}})).await?;
    pair.production_has(json!({"a": "2"})).await?;

    let mended = on.git.commit(&[config_map("one", "5")]).await?;
    on.until(&pair.canary, "the scout's return to the branch", is_looking).await?;
    pair.announce().await?;
    pair.until(4, "accepted", &mended[..7]).await?;
    pair.production_has(json!({"a": "5"})).await
}

/// The canary has no power, and its last status is Healthy.
pub(crate) async fn powerless(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "1")]).await?;
    let pair = Pair::held(on, json!({})).await?;
    set_power(on, false).await?;
    let while_off = async {
        let second = on.git.commit(&[config_map("one", "2")]).await?;
        pair.announce().await?;
        sleep(CALM).await;
        pair.production_has(json!({"a": "1"})).await.map(|()| second)
    };
    let second = while_off.await;
    set_power(on, true).await?;
    on.until(&pair.production, "the second commit", is_synced_to(&second?)).await
}

/// A chart from a range of versions, with values from Git by `$ref`.
pub(crate) async fn ranged(on: &Journey<'_>) -> anyhow::Result<()> {
    let charts = Charts::serve(None).await?;
    charts.publish("1.0.0").await?;
    on.git.commit(&[json!({"a": "1"})]).await?;
    let sources = json!([
        {"repoURL": charts.url, "chart": "shop", "targetRevision": "1.x", "helm": {"valueFiles": ["$values/x/0.yaml"]}},
        {"repoURL": on.git.url(), "targetRevision": "main", "ref": "values"},
    ]);
    let pair = Pair::held(on, json!({"source": null, "sources": sources})).await?;
    charts.publish("1.1.0").await?;
    on.git.commit(&[json!({"a": "2"})]).await?;
    pair.announce().await?;
    pair.until(1, "accepted", "1.0.0 → 1.1.0").await?;
    pair.production_has(json!({"a": "2", "chart": "1.1.0"})).await
}

/// Children follow their own branches, so an app of apps is held only if the rollout accepts that.
pub(crate) async fn parents(on: &Journey<'_>) -> anyhow::Result<()> {
    let mut child = on.application("parents-child", automated());
    child["metadata"] = json!({"name": "parents-child", "namespace": ARGOCD});
    child["spec"]["source"]["path"] = json!("child");
    child["spec"]["destination"] = json!({"server": "https://kubernetes.default.svc", "namespace": on.name});
    on.git.commit_to("child", &[config_map("one", "1")]).await?;
    on.git.commit(&[child]).await?;
    let pair = Pair::create(on, json!({})).await?;
    let is_refused = |it: &Value| it["state"] == "pending" && it["conditions"][0]["reason"] == "AppOfApps";
    pair.until_status("the refusal", is_refused).await?;
    on.each(async |place| {
        let patch = Patch::Merge(json!({"spec": {"children": "follow"}}));
        rollouts(&place.control, ARGOCD).patch(on.name, &PatchParams::default(), &patch).await?;
        let maps =
            place::workloads(place.second.as_ref().context("no second cluster")?, "ConfigMap", on.name);
        wait("the child's workload", async || Ok(json!(maps.get_opt("one").await?)), Value::is_object)
            .await
            .map(drop)
    })
    .await?;
    pair.until_pinned().await
}
