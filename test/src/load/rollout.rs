//! Measures a gated rollout over many agents: the time between its waves, its writes, its memory, and the time to go back.
//!
//! The principal is a process. The agents are simulated, and have one Application with Helm values each.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde::Serialize;
use serde_json::json;
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::pause::percentile;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::application::{self, RUN_LABEL};
use super::fleet::{self, Authority, Deployments, Identities, Login};
use super::latency::{Latencies, Summary, round};
use super::principals::process::Principal;
use super::procfs;
use crate::installation::realm::ARGOCD;
use crate::installation::{ControlPlane, Servers, create_namespace};
use crate::rollouts::{NAME, install_crds, records, rollout, rollouts};

const PREFIX: &str = "load-";
/// Each wave ends at a multiple of this percentage.
const STEP: u32 = 10;
/// Interval of the samples of writes and memory.
const LOOK: Duration = Duration::from_secs(1);
const WRITES: &str = "tiphys_rollout_record_writes_total";

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    /// From the last vote of a wave until the first agent of the next one has the change.
    pub between_waves: Summary,
    /// From the commit until it is accepted.
    pub change_s: f64,
    /// From the command to go back until the last agent has the earlier commit.
    pub go_back_s: f64,
    /// All writes at the API server meanwhile. Each cluster that is told answers with a status.
    pub go_back_writes: u64,
    /// For as many writes of records by a client that makes 32 at a time.
    pub direct_writes_s: f64,
    pub writes: f64,
    /// In the busiest second.
    pub writes_per_s: f64,
    /// The highest sample of the principal's own memory with the Applications, before the rollout.
    pub before_mb: f64,
    /// The highest sample since then, less `before_mb`.
    pub kb_per_application: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            agents,
            between_waves,
            change_s,
            go_back_s,
            go_back_writes,
            direct_writes_s,
            writes,
            writes_per_s,
            before_mb,
            kb_per_application,
        } = self;
        writeln!(f, "one commit to {agents} agents in {} waves: {change_s:.0} s", 100 / STEP)?;
        writeln!(
            f,
            "last vote → next wave told  p50 {:.0} ms, max {:.0} ms",
            between_waves.p50_ms, between_waves.max_ms
        )?;
        writeln!(
            f,
            "go back → all agents told   {go_back_s:.1} s, with {go_back_writes} writes of records and statuses"
        )?;
        writeln!(f, "direct writes of records    {direct_writes_s:.1} s")?;
        writeln!(f, "writes of records           {writes:.0}, at most {writes_per_s:.0} per second")?;
        write!(
            f,
            "memory                      {before_mb:.0} MB, and {kb_per_application:.1} kB more per held Application"
        )
    }
}

/// Waits for the steps of the rollout, and keeps the highest samples meanwhile.
struct Observer<'a> {
    principal: &'a Principal,
    deadline: Instant,
    last: (Instant, f64),
    writes_per_s: f64,
    own_kb: u64,
}

impl Observer<'_> {
    async fn until(
        &mut self,
        what: &str,
        is_so: impl AsyncFn() -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        while !is_so().await? {
            ensure!(Instant::now() < self.deadline, "it never came: {what}");
            sleep(LOOK).await;
            // The counter is read between these times, so the rate is never overstated.
            let (asked, writes) = (Instant::now(), self.principal.metric(WRITES).await?);
            let (since, before) = std::mem::replace(&mut self.last, (asked, writes));
            self.writes_per_s = self.writes_per_s.max((writes - before) / since.elapsed().as_secs_f64());
            let pid = self.principal.process.id().context("the principal has ended")?;
            self.own_kb = self.own_kb.max(procfs::sample(pid)?.own_kb);
        }
        Ok(())
    }
}

pub async fn run(servers: Servers, tiphys: &Path, agents: usize) -> anyhow::Result<Report> {
    ensure!((100..=10_000).contains(&agents), "between 100 and 10000 agents");
    let control = ControlPlane::start(servers).await?;
    let (client, names) = (control.client(), Vec::from_iter((0..agents).map(|it| format!("{PREFIX}{it}"))));
    install_crds(&client).await?;
    for name in &names {
        create_namespace(&client, name).await?;
        let mut object = application::application(NAME, NAME, "default", name);
        object.metadata.labels.get_or_insert_default().insert("app".to_owned(), NAME.to_owned());
        application::api(&client, name).create(&PostParams::default(), &object).await?;
    }
    let mut principal = Principal::start("principal", tiphys, &control, &["--metrics-login=remote"]).await?;
    let authority = Authority::Ca(control.ca.certificate_pem().into());
    let identities = Identities::new(PREFIX, agents, Login::Mtls(Arc::clone(&control.ca)), authority)?;
    let deployments = Arc::new(Deployments::new(agents));
    let plan = fleet::Plan {
        deployments: Some(Arc::clone(&deployments)),
        ..fleet::Plan::on_loopback(vec![principal.address.port()], agents)
    };
    let (leave, left) = oneshot::channel::<()>();
    let measured = async {
        let report = measure(&client, &principal, &names, &deployments).await;
        drop(leave);
        report
    };
    let (_, report) = tokio::try_join!(fleet::run(plan, identities, async { _ = left.await }), measured)?;
    principal.process.kill().await?;
    control.end(Vec::new()).await?;
    Ok(report)
}

async fn measure(
    client: &kube::Client,
    principal: &Principal,
    names: &[String],
    deployments: &Deployments,
) -> anyhow::Result<Report> {
    let (agents, now) = (names.len(), Instant::now());
    let deadline = now + Duration::from_secs(120 + agents as u64 / 2);
    let mut observer = Observer { principal, deadline, last: (now, 0.0), writes_per_s: 0.0, own_kb: 0 };
    let all = kube::Api::<kube::api::DynamicObject>::all_with(client.clone(), &application::resource());
    let have_reported =
        async || Ok(all.list(&ListParams::default()).await?.iter().all(|it| it.data["status"].is_object()));
    observer.until("the first statuses", have_reported).await?;
    // The allocator returns what the first connections have taken. The page of the metrics takes memory, too.
    sleep(10 * LOOK).await;
    let rested = Instant::now() + 10 * LOOK;
    observer.own_kb = 0;
    observer.until("the rest", async || Ok(Instant::now() >= rested)).await?;
    let before_kb = observer.own_kb;

    let waves = (1..=100 / STEP).map(|wave| json!({"name": format!("w{wave}"), "percent": wave * STEP}));
    let api = rollouts(client, ARGOCD);
    api.create(
        &PostParams::default(),
        &rollout(NAME, json!({"waves": Vec::from_iter(waves), "quorum": 100})),
    )
    .await?;
    let told = |commit| (0..agents).filter_map(|agent| deployments.told(agent, commit)).count();
    observer.until("the pins", async || Ok(told(0) >= agents - 1)).await?;

    let wave_of = |agent: usize| percentile(&names[agent]) / STEP;
    let (pushed, writes_before) = (Instant::now(), principal.metric(WRITES).await?);
    deployments.head.store(1, Ordering::Relaxed);
    // Simulated agents report when they get their Application, and one of these is the scout.
    let patch = Patch::Merge(json!({"metadata": {"labels": {RUN_LABEL: "pushed"}}}));
    for agent in (0..agents).filter(|agent| wave_of(*agent) == 0) {
        application::api(client, &names[agent]).patch(NAME, &PatchParams::default(), &patch).await?;
    }
    let is_accepted = async || Ok(api.get(NAME).await?.parse_status(&["state"]) == Some(json!("accepted")));
    observer.until("the acceptance", is_accepted).await?;
    let (change_s, writes) =
        (round(pushed.elapsed().as_secs_f64()), principal.metric(WRITES).await? - writes_before);
    ensure!(told(1) == agents, "only {} agents have the accepted commit", told(1));

    let times =
        |wave| (0..agents).filter(move |it| wave_of(*it) == wave).filter_map(|it| deployments.told(it, 1));
    let mut between = Latencies::new()?;
    for (voted, told) in (1..100 / STEP).filter_map(|wave| times(wave - 1).max().zip(times(wave).min())) {
        between.record(told.checked_duration_since(voted).context("a wave did not wait for the one before")?);
    }
    let writes_per_s = round(observer.writes_per_s);
    let kb_per_application = round((observer.own_kb - before_kb) as f64 / agents as f64);
    // The last writes of the accepted change must not compete with the next measurements.
    sleep(10 * LOOK).await;
    let direct_writes = write_directly(client).await?;
    let revision_before = revision(client).await?;
    let go_back = go_back(&mut observer, deployments, agents).await?;
    let go_back_writes = revision(client).await? - revision_before;
    Ok(Report {
        agents,
        between_waves: between.summary().context("only one wave has agents")?,
        change_s,
        go_back_s: round(go_back.as_secs_f64()),
        go_back_writes,
        direct_writes_s: round(direct_writes.as_secs_f64()),
        writes,
        writes_per_s,
        before_mb: round(before_kb as f64 / 1024.0),
        kb_per_application,
    })
}

/// Returns a number that each write at the API server raises by one.
async fn revision(client: &kube::Client) -> anyhow::Result<u64> {
    let list = rollouts(client, ARGOCD).list(&ListParams::default()).await?;
    Ok(list.metadata.resource_version.context("a list has no version")?.parse()?)
}

/// Returns the time in which the API server takes one write of each record.
async fn write_directly(client: &kube::Client) -> anyhow::Result<Duration> {
    let api = &records(client, ARGOCD);
    let stored = api.list(&ListParams::default()).await?.items;
    let write = |number: usize| {
        let mut record = stored[number].clone();
        record.annotate(RUN_LABEL, "written");
        async move { Ok(api.replace(record.name(), &PostParams::default(), &record).await.map(drop)?) }
    };
    let began = Instant::now();
    application::each(stored.len(), write).await?;
    Ok(began.elapsed())
}

/// Undoes the accepted change, and returns the time from before the command until the last agent has been told.
async fn go_back(
    observer: &mut Observer<'_>,
    deployments: &Deployments,
    agents: usize,
) -> anyhow::Result<Duration> {
    let asked = Instant::now();
    observer.principal.post(&format!("/api/rollouts/{NAME}/go-back?to=0")).await?;
    let times = || (0..agents).filter_map(|agent| deployments.told(agent, 0));
    observer.until("the earlier commit", async || Ok(times().count() == agents)).await?;
    Ok(times().max().context("there is no agent")?.duration_since(asked))
}
