//! A person who commits, and uses Argo CD's API and command. Each answer is checked, so that a stale one gains no time.

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::TryStreamExt as _;
use kube::api::{Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, Config, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tokio::time::{Instant, sleep, timeout};

use super::layout::{CLUSTER, Layout};
use super::report::Sample;
use crate::argocd;
use crate::chaos::proxy::Order;
use crate::git::Git;
use crate::installation::realm::ARGOCD;
use crate::installation::until_with_interval;
use crate::objects::{create, workloads};
use crate::process::output_of;

const RESOURCES: usize = 30;
/// The time that Argo CD gets for the comparisons that follow a sync.
const SETTLE: Duration = Duration::from_secs(3);
/// The time limit of each step. After an outage, Argo CD may wait for its next poll.
const TIMEOUT: Duration = Duration::from_mins(6);

pub(super) struct User<'a> {
    layout: &'a Layout,
    api: Client,
    manual: Application,
    automated: Application,
}

/// An Application with a repository of its own.
struct Application {
    name: &'static str,
    git: Git,
}

/// A commit that changes all resources of an Application.
struct Release {
    commit: String,
    /// The value in each ConfigMap.
    version: String,
}

impl Application {
    async fn create(layout: &Layout, logs: &Path, name: &'static str, policy: Value) -> anyhow::Result<Self> {
        let application = Self { name, git: Git::create(logs, name).await? };
        application.release().await?;
        let object = json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": name, "namespace": ARGOCD},
            "spec": {
                "project": "default", "syncPolicy": policy, "destination": {"name": CLUSTER, "namespace": "default"},
                "source": {"repoURL": application.git.url(), "path": "x", "targetRevision": "main"},
            },
        });
        create(&layout.control.client(), object).await?;
        Ok(application)
    }

    fn resources(&self) -> impl Iterator<Item = String> {
        (0..RESOURCES).map(|number| format!("{}-{number}", self.name))
    }

    async fn release(&self) -> anyhow::Result<Release> {
        let version = format!("v{}", fastrand::u64(..));
        let manifest = |name| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"v": version}});
        let manifests: Vec<Value> = self.resources().map(manifest).collect();
        Ok(Release { commit: self.git.commit(&manifests).await?, version })
    }
}

impl<'a> User<'a> {
    /// Creates the Applications, and deploys them.
    pub(super) async fn start(layout: &'a Layout, logs: &Path) -> anyhow::Result<Self> {
        let user = Self {
            layout,
            api: Client::try_from(Config::new(format!("http://{}", layout.argocd).parse()?))?,
            manual: Application::create(layout, logs, "manual", json!({})).await?,
            automated: Application::create(layout, logs, "automated", json!({"automated": {}})).await?,
        };
        let is_compared = async || user.get("?refresh=normal", "OutOfSync").await.is_ok();
        until_with_interval("the first comparison", Duration::from_secs(1), is_compared).await?;
        user.click_through().await?;
        Ok(user)
    }

    /// Deploys one commit by hand and one by a webhook, and returns the times of the steps.
    pub(super) async fn click_through(&self) -> anyhow::Result<Vec<Sample>> {
        let Release { commit, version } = self.manual.release().await?;
        let mut samples = vec![
            timed("Refresh, ms", self.get("?refresh=normal", &commit)).await?,
            timed("diff, ms", self.get("/managed-resources", &version)).await?,
        ];
        let bytes_before = self.layout.link.bytes_with_headers();
        samples.push(timed("sync, ms", self.sync()).await?);
        sleep(SETTLE).await;
        let bytes = self.layout.link.bytes_with_headers() - bytes_before;
        samples.push(Sample { name: "link for the sync, kB", value: bytes as f64 / 1000.0 });

        let live = workloads(&self.layout.cluster, "ConfigMap", "default").get("manual-0").await?;
        let node = format!(r#""resourceVersion":{}"#, json!(live.metadata.resource_version));
        samples.push(timed("tree, ms", self.get("/resource-tree", &node)).await?);
        let path = "/resource?namespace=default&resourceName=manual-0&version=v1&kind=ConfigMap";
        samples.push(timed("live manifest, ms", self.get(path, &version)).await?);

        let release = self.automated.release().await?;
        let deployment = async { tokio::try_join!(self.webhook(), self.until_deployed(&release)).map(drop) };
        samples.push(timed("webhook until deployed, ms", deployment).await?);
        sleep(SETTLE).await;
        Ok(samples)
    }

    /// Breaks the link, commits meanwhile, and returns the time from the link's return until that commit is deployed.
    pub(super) async fn recover(&self, outage: Duration) -> anyhow::Result<Sample> {
        let returned = sleep(outage);
        self.layout.link.refuse(outage);
        self.layout.link.order(Order::Cut);
        let release = self.automated.release().await?;
        self.webhook().await?;
        returned.await;
        let sample = timed("link back until deployed, ms", self.until_deployed(&release)).await?;
        sleep(SETTLE).await;
        Ok(sample)
    }

    /// Makes a request of Argo CD's UI about the manual Application. Fails unless the answer has the `expected` text.
    async fn get(&self, path: &str, expected: &str) -> anyhow::Result<()> {
        let request = http::Request::get(format!("/api/v1/applications/manual{path}")).body(Vec::new())?;
        let answer = timeout(TIMEOUT, self.api.request_text(request)).await??;
        ensure!(answer.contains(expected), "{path} lacks {expected}: {answer:.500}");
        Ok(())
    }

    async fn sync(&self) -> anyhow::Result<()> {
        let address = self.layout.argocd.to_string();
        output_of(&mut argocd::command(&address, self.layout.control.folder(), "app sync manual"))
            .await
            .map(drop)
    }

    /// Makes the write of Argo CD's webhook, which matches no repository in a directory.
    async fn webhook(&self) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}}));
        let applications = workloads(&self.layout.control.client(), "Application", ARGOCD);
        applications.patch(self.automated.name, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    async fn until_deployed(&self, release: &Release) -> anyhow::Result<()> {
        let maps = workloads(&self.layout.cluster, "ConfigMap", "default");
        let mut changes = pin!(watcher(maps, watcher::Config::default()).applied_objects());
        let mut missing: BTreeSet<String> = self.automated.resources().collect();
        while !missing.is_empty() {
            let map = changes.try_next().await?.context("the watch has ended")?;
            if map.data["data"]["v"] == release.version {
                missing.remove(&map.name_any());
            }
        }
        Ok(())
    }
}

async fn timed(name: &'static str, step: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Sample> {
    let began = Instant::now();
    timeout(TIMEOUT, step).await.context(name)?.context(name)?;
    Ok(Sample { name, value: began.elapsed().as_secs_f64() * 1000.0 })
}
