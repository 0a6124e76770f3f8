//! Counts the repo-server's work for one commit to a monorepo, in which each Application has a directory of its own.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use kube::api::{Patch, PatchParams};
use serde::Serialize;
use serde_json::json;
use tiphys_agent::fleet::sessions::{Link as _, ManifestClient};
use tiphys_core::security::tls::Policy;
use tiphys_model::Mode;
use tiphys_model::argocd::annotation;
use tiphys_proto::manifests::{Previous, Query};
use tokio::time::Instant;

use super::super::application;
use super::super::latency::round;
use super::super::principals::process::Principal;
use super::{PREFIX, Plan, fill, with_agents};
use crate::installation::{ControlPlane, Servers};
use crate::repo_server::monorepo::Monorepo;
use crate::repo_server::serve;

/// The time that the Git server takes to name the commit of a branch.
const GIT_LATENCY: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    pub applications: usize,
    /// The Applications of the changed directory: one on each cluster.
    pub touched: usize,
    pub renderings: usize,
    /// The requests for which the repo-server asks the Git server for the branch.
    pub lookups: usize,
    /// The time until all Applications have the commit.
    pub seconds: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agents, applications, touched, renderings, lookups, seconds } = self;
        writeln!(f, "{agents} agents, {applications} Applications, of which the commit touches {touched}")?;
        write!(f, "{renderings} renderings, {lookups} lookups of the branch, {seconds} s")
    }
}

/// An Application as its agent sees it.
struct Follower {
    client: ManifestClient,
    query: Query,
}

impl Follower {
    async fn refresh(&mut self) -> anyhow::Result<()> {
        let answer = self.client.render(self.query.clone()).await?;
        ensure!(answer.failure.is_none(), "{:?}", answer.failure);
        self.query.previous.clear();
        for source in answer.sources {
            self.query.previous.push(Previous { revision: source.revision, last_change: source.last_change });
        }
        Ok(())
    }
}

/// Refreshes all Applications at once after a commit to one directory, as a webhook does. Fails if others are rendered, too.
pub async fn run(tiphys: &Path, plan: Plan) -> anyhow::Result<Report> {
    let control = ControlPlane::start(Servers::Embedded).await?;
    fill(&control, plan).await?;
    for agent in 0..plan.agents {
        let api = application::api(&control.client(), &format!("{PREFIX}{agent}"));
        for name in names(plan) {
            let metadata = json!({"annotations": {annotation::GENERATE_PATHS: "."}});
            let patch = json!({"metadata": metadata, "spec": {"source": {"path": name}}});
            api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
    }

    let git = Arc::new(Monorepo::with_latency(GIT_LATENCY));
    let (address, _serving) = serve(Arc::clone(&git), control.server_tls(Policy::default())?).await?;
    let measured = async |principal: &Principal| measure(&control, principal, &git, plan).await;
    let report = with_agents(tiphys, &control, address, plan.agents, measured).await?;
    control.end(Vec::new()).await?;
    ensure!(report.renderings == report.touched, "{report}");
    Ok(report)
}

/// Returns the names of an agent's Applications, which are also those of their directories.
fn names(plan: Plan) -> Vec<String> {
    (0..plan.applications).map(|index| format!("app-{index}")).collect()
}

async fn measure(
    control: &ControlPlane,
    principal: &Principal,
    git: &Monorepo,
    plan: Plan,
) -> anyhow::Result<Report> {
    let mut followers = Vec::new();
    for agent in 0..plan.agents {
        let link = control.link(control.dial_options(&format!("{PREFIX}{agent}"), principal.address.port())?);
        let client = link.manifest_client(Mode::Managed).await?;
        for application in names(plan) {
            let query = Query { application, no_revision_cache: true, ..Query::default() };
            followers.push(Follower { client: client.clone(), query });
        }
    }
    try_join_all(followers.iter_mut().map(Follower::refresh)).await?;

    let renderings_before = git.renderings();
    let lookups_before = git.lookups();
    git.push("app-0");
    let began = Instant::now();
    try_join_all(followers.iter_mut().map(Follower::refresh)).await?;
    Ok(Report {
        agents: plan.agents,
        applications: followers.len(),
        touched: plan.agents,
        renderings: git.renderings() - renderings_before,
        lookups: git.lookups() - lookups_before,
        seconds: round(began.elapsed().as_secs_f64()),
    })
}
