//! Measures what clusters without Git access cost the principal while nothing changes.
//!
//! The principal is a process. Agents and repo-server are simulated: each Application is asked for as often as Argo CD polls.

pub mod monorepo;

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use serde::Serialize;
use serde_json::json;
use tiphys_agent::fleet::sessions::{Grpc, Link as _, ManifestClient, TokenClient as _};
use tiphys_core::security::tls::Policy;
use tiphys_kube::kinds;
use tiphys_model::argocd::{SETTINGS, label};
use tiphys_model::{Kind, Mode};
use tiphys_proto::manifests::{Cluster, Query};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::application::{Applications, create};
use super::fleet::{self, Authority, Identities, Login};
use super::latency::{Latencies, Summary, round};
use super::principals::process::Principal;
use super::procfs::{self, Cost};
use crate::installation::realm::ARGOCD;
use crate::installation::{ControlPlane, Servers, until};
use crate::repo_server::{RepoServer, Repository};

const PREFIX: &str = "load-";
/// Objects of an Application, of about 2 kB each.
const OBJECTS: usize = 30;
/// Of a cluster with some operators.
const API_VERSIONS: usize = 300;
/// Repository Secrets at the control plane. Half of them are Helm repositories.
const REPOSITORIES: usize = 40;

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub agents: usize,
    pub applications: usize,
    /// Time between two polls of an Application.
    pub interval: Duration,
    /// Polls of each Application that are measured, after the first.
    pub polls: u32,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    pub applications: usize,
    pub queries_per_s: f64,
    /// The principal with connected agents that ask for nothing.
    pub without_queries: Cost,
    pub at_rest: Cost,
    pub latency: Summary,
    pub bytes_per_answer: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} agents, {} Applications, {} queries per second",
            self.agents, self.applications, self.queries_per_s
        )?;
        for (name, cost) in [("without queries", &self.without_queries), ("at rest", &self.at_rest)] {
            writeln!(
                f,
                "principal {name:<16} {:.1} % of a core, {:.0} MB",
                cost.cpu_percent, cost.resident_mb
            )?;
        }
        let Summary { p50_ms, max_ms, .. } = self.latency;
        write!(
            f,
            "answer                     {} bytes, p50 {p50_ms:.1} ms, max {max_ms:.0} ms",
            self.bytes_per_answer
        )
    }
}

pub async fn run(tiphys: &Path, plan: Plan) -> anyhow::Result<Report> {
    let control = ControlPlane::start(Servers::Embedded).await?;
    fill(&control, plan).await?;
    let repository = Repository { others: (0..OBJECTS).map(object).collect(), ..Repository::default() };
    let git = RepoServer::start(repository, control.server_tls(Policy::default())?).await?;
    let measured = async |principal: &Principal| measure(&control, principal, plan).await;
    let report = with_agents(tiphys, &control, git.address, plan.agents, measured).await?;
    control.end(Vec::new()).await?;
    Ok(report)
}

/// Starts a principal that renders with the repo-server at this address, and calls `measure` once all agents are connected.
async fn with_agents<T>(
    tiphys: &Path,
    control: &ControlPlane,
    repo_server: SocketAddr,
    agents: usize,
    measure: impl AsyncFnOnce(&Principal) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let options =
        [&format!("--repo-server-agents={PREFIX}*"), &format!("--repo-server-address={repo_server}")];
    let mut principal = Principal::start("principal", tiphys, control, &options.map(String::as_str)).await?;
    let authority = Authority::Ca(control.ca.certificate_pem().into());
    let identities = Identities::new(PREFIX, agents, Login::Mtls(Arc::clone(&control.ca)), authority)?;
    let streams = fleet::Plan::on_loopback(vec![principal.address.port()], agents);
    let (leave, left) = oneshot::channel::<()>();
    let measured = async {
        until("all agents", async || principal.agents().await.is_ok_and(|connected| connected == agents))
            .await?;
        let report = measure(&principal).await;
        drop(leave);
        report
    };
    let (_, report) = tokio::try_join!(fleet::run(streams, identities, async { _ = left.await }), measured)?;
    principal.process.kill().await?;
    Ok(report)
}

async fn fill(control: &ControlPlane, plan: Plan) -> anyhow::Result<()> {
    ensure!(
        (1..=5_000).contains(&plan.agents) && plan.applications > 0 && plan.polls > 0,
        "between 1 and 5000 agents, with work"
    );
    let client = control.client();
    create(&Api::<ConfigMap>::namespaced(client.clone(), ARGOCD), json!({"metadata": {"name": SETTINGS}}))
        .await?;
    let spec = json!({
        "sourceRepos": ["https://git.example.com/*", "https://charts.example.com/**"], "sourceNamespaces": [format!("{PREFIX}*")],
        "destinations": [{"name": format!("{PREFIX}*"), "namespace": "*"}],
    });
    let project = json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"}, "spec": spec});
    create(&kinds::api(&client, Kind::AppProject, Some(ARGOCD)), project).await?;
    for number in 0..REPOSITORIES {
        let (name, (kind, host)) =
            (format!("repository-{number}"), [("git", "git"), ("helm", "charts")][number % 2]);
        let data = json!({"name": name, "type": kind, "url": format!("https://{host}.example.com/{name}"), "password": name});
        let secret = json!({"metadata": {"name": name, "labels": {label::SECRET_TYPE: "repository"}}, "stringData": data});
        create(&Api::<Secret>::namespaced(client.clone(), ARGOCD), secret).await?;
    }
    Applications::create(client, PREFIX, plan.agents, plan.applications).await.map(drop)
}

fn object(number: usize) -> Bytes {
    let variable =
        |index| json!({"name": format!("SETTING_{index}"), "value": format!("{:016x}", fastrand::u64(..))});
    let container = json!({"name": "main", "image": "registry.example.com/shop:1.4.2", "env": Vec::from_iter((0..38).map(variable))});
    let spec = json!({"template": {"spec": {"containers": [container]}}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": format!("part-{number}")}, "spec": spec}).to_string().into()
}

async fn measure(control: &ControlPlane, principal: &Principal, plan: Plan) -> anyhow::Result<Report> {
    let pid = principal.process.id().context("the principal has ended")?;
    let cost = async |time: Duration| {
        let (before, began) = (procfs::sample(pid)?, Instant::now());
        sleep(time).await;
        anyhow::Ok(Cost::between(&before, &procfs::sample(pid)?, began.elapsed()))
    };
    sleep(plan.interval / 8).await;
    let without_queries = cost(plan.interval / 4).await?;

    let link = |agent| {
        Ok(control.link(control.dial_options(&format!("{PREFIX}{agent}"), principal.address.port())?))
    };
    let links: Vec<Grpc> = (0..plan.agents).map(link).collect::<anyhow::Result<_>>()?;
    let began = Instant::now();
    let polls = try_join_all(links.iter().enumerate().map(|(agent, link)| poll(link, agent, plan, began)));
    let at_rest = async {
        sleep_until(began + plan.interval).await;
        cost(plan.interval * plan.polls).await
    };
    let (answers, at_rest) = tokio::try_join!(polls, at_rest)?;
    let (answers, mut latency) = (answers.concat(), Latencies::new()?);
    for (time, _) in &answers {
        latency.record(*time);
    }
    Ok(Report {
        agents: plan.agents,
        applications: plan.agents * plan.applications,
        queries_per_s: round(answers.len() as f64 / (plan.interval * plan.polls).as_secs_f64()),
        without_queries,
        at_rest,
        latency: latency.summary().context("nothing was asked")?,
        bytes_per_answer: answers.iter().map(|(_, bytes)| *bytes).max().unwrap_or_default(),
    })
}

/// Asks for the Applications of an agent, evenly over the interval. Returns the time and the size of each answer after the first poll.
async fn poll(
    link: &Grpc,
    agent: usize,
    plan: Plan,
    began: Instant,
) -> anyhow::Result<Vec<(Duration, usize)>> {
    let api_versions =
        (0..API_VERSIONS).map(|number| format!("group-{}.example.com/v1/Kind{number}", number / 6)).collect();
    let mut query = Query {
        cluster: Some(Cluster { kube_version: "1.34".to_owned(), api_versions }),
        ..Query::default()
    };
    let (mut client, mut answers) = (None::<ManifestClient>, Vec::new());
    for turn in 0..plan.applications * (plan.polls as usize + 1) {
        let share = (turn as f64 + agent as f64 / plan.agents as f64) / plan.applications as f64;
        sleep_until(began + plan.interval.mul_f64(share)).await;
        let asked = Instant::now();
        let fresh = match client.take().filter(ManifestClient::is_fresh) {
            Some(fresh) => fresh,
            None => link.manifest_client(Mode::Managed).await?,
        };
        query.application = format!("app-{}", turn % plan.applications);
        let answer = client.insert(fresh).render(query.clone()).await?;
        ensure!(answer.failure.is_none(), "{:?}", answer.failure);
        query.known = answer.sources.iter().map(|source| source.digest.clone()).collect();
        answers.extend(
            (turn >= plan.applications).then(|| (asked.elapsed(), prost::Message::encoded_len(&answer))),
        );
    }
    Ok(answers)
}
