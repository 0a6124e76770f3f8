//! Measures the feed with look-ups of catalogs, the one kind of event that a small fleet can make thousands of in a second.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, Patch, PatchParams};
use serde::Serialize;
use serde_json::{Map, json};
use tiphys_core::process::clock;
use tiphys_model::catalog::NAMESPACE;
use tiphys_model::uses::{MAX_USED, USES, USES_ENTRY};
use tokio::time::{Instant, interval, sleep};

use crate::brokers::Kafka;
use crate::installation::{ControlPlane, Edge, Servers, create_namespace, until};
use crate::load::latency::round;
use crate::load::principals::process::Principal;
use crate::load::procfs;

const TOPIC: &str = "agentmesh.messages";
/// Records per second while a broker is down. Those of an outage fit into the principal's buffer.
const OUTAGE_RATE: usize = 200;
const OUTAGE: Duration = Duration::from_secs(8);

pub struct Plan {
    pub tiphys: PathBuf,
    /// Records per second.
    pub rate: usize,
    pub duration: Duration,
}

#[derive(Serialize)]
pub struct Report {
    pub steady: Phase,
    pub leader_killed: Phase,
    pub all_killed: Phase,
    /// Kafka is down for good.
    pub overflow: Phase,
    /// Acknowledged records that kcat does not find.
    pub missing: usize,
}

#[derive(Serialize)]
pub struct Phase {
    pub published: f64,
    pub per_second: f64,
    pub dropped: f64,
    /// At its end.
    pub principal_mb: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { steady, leader_killed, all_killed, overflow, missing } = self;
        let phases = [
            ("steady", steady),
            ("leader killed", leader_killed),
            ("all killed", all_killed),
            ("overflow", overflow),
        ];
        for (name, Phase { published, per_second, dropped, principal_mb }) in phases {
            writeln!(
                f,
                "{name:<14} {published:>7} published, {per_second:>6.0}/s, {dropped:>6} dropped; principal {principal_mb} MB"
            )?;
        }
        write!(f, "{missing} published records are missing in Kafka")
    }
}

impl Report {
    pub fn has_lost(&self) -> bool {
        self.missing > 0 || self.leader_killed.dropped + self.all_killed.dropped > 0.0
    }
}

struct Load {
    principal: Principal,
    edges: Vec<Edge>,
    /// Raises the counts, so that each look-up is a record.
    round: u64,
}

pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    ensure!((MAX_USED..=100 * MAX_USED).contains(&plan.rate), "between 1,000 and 100,000 records per second");
    let (mut kafka, mut control) = (Kafka::start(2).await?, ControlPlane::start(Servers::Embedded).await?);
    kafka.create_topic(TOPIC, 3).await?;
    create_namespace(&control.client(), NAMESPACE).await?;
    let options = ["--catalog=true", &format!("--kafka-brokers={}", kafka.address())];
    let principal = Principal::start("principal", &plan.tiphys, &control, &options).await?;
    control.address = principal.address;
    // The principal takes one report of an agent per second.
    let edges = control.edges(2 * plan.rate / MAX_USED, &["--catalog=true"]).await?;
    for edge in &edges {
        create_namespace(&edge.cluster.client(), NAMESPACE).await?;
    }
    let mut load = Load { principal, edges, round: 0 };
    // For Java's compiler.
    let warm_up = load.phase(MAX_USED, OUTAGE, async { Ok(()) }).await?;
    let steady = load.phase(plan.rate, plan.duration, async { Ok(()) }).await?;
    let leader_killed = load.phase(OUTAGE_RATE, 2 * OUTAGE, restart(&mut kafka, 1)).await?;
    let all_killed = load.phase(OUTAGE_RATE, 2 * OUTAGE, restart(&mut kafka, 0)).await?;

    let records = kafka.read(TOPIC).await?;
    let found = records.iter().map(|record| record.header("ce_id")).collect::<BTreeSet<_>>().len();
    let published: f64 = [&warm_up, &steady, &leader_killed, &all_killed].iter().map(|it| it.published).sum();
    drop(kafka);
    let before = load.counts().await;
    load.offer(plan.rate, plan.duration).await?;
    let overflow = load.since(before, plan.duration).await?;
    control.end(load.edges).await?;
    Ok(Report {
        steady,
        leader_killed,
        all_killed,
        overflow,
        missing: (published as usize).saturating_sub(found),
    })
}

/// Kills the nodes from this one on, and starts them again.
async fn restart(kafka: &mut Kafka, first: usize) -> anyhow::Result<()> {
    sleep(OUTAGE / 4).await;
    for node in &mut kafka.nodes[first..] {
        node.process.kill().await?;
    }
    sleep(OUTAGE).await;
    kafka.nodes[first..].iter_mut().try_for_each(|node| node.process.start())
}

impl Load {
    /// Ends when Kafka has all records.
    async fn phase(
        &mut self,
        rate: usize,
        duration: Duration,
        fault: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Phase> {
        let (before, began) = (self.counts().await, Instant::now());
        let (offered, ()) = tokio::try_join!(self.offer(rate, duration), fault)?;
        let is_done =
            async || self.counts().await.iter().sum::<f64>() - before.iter().sum::<f64>() >= offered as f64;
        until("an outcome for each record", is_done).await?;
        self.since(before, began.elapsed()).await
    }

    /// Returns the number of records.
    async fn offer(&mut self, rate: usize, duration: Duration) -> anyhow::Result<usize> {
        let size = rate.min(MAX_USED);
        let mut ticks = interval(Duration::from_secs_f64(size as f64 / rate as f64));
        let reports = (duration.as_secs_f64() / ticks.period().as_secs_f64()) as usize;
        for edge in self.edges.iter().cycle().take(reports) {
            ticks.tick().await;
            self.round += 1;
            let used = json!({"count": self.round, "last": clock::now()});
            let uses: Map<_, _> = (0..size).map(|other| (format!("other-{other}"), used.clone())).collect();
            let data = json!({USES_ENTRY: json!(uses).to_string()});
            let map =
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": USES}, "data": data});
            let maps: Api<ConfigMap> = Api::namespaced(edge.cluster.client(), NAMESPACE);
            maps.patch(USES, &PatchParams::apply("bench"), &Patch::Apply(map)).await?;
        }
        Ok(reports * size)
    }

    /// Published and dropped records. A counter is absent before its first one.
    async fn counts(&self) -> [f64; 2] {
        let count = async |outcome| {
            let name =
                format!("tiphys_principal_kafka_records_total{{outcome=\"{outcome}\",topic=\"messages\"}}");
            self.principal.metric(&name).await.unwrap_or_default()
        };
        [count("published").await, count("dropped").await]
    }

    async fn since(&self, before: [f64; 2], took: Duration) -> anyhow::Result<Phase> {
        let [published, dropped] = self.counts().await;
        let (published, dropped) = (published - before[0], dropped - before[1]);
        let memory = procfs::sample(self.principal.process.id().context("the principal has ended")?)?;
        let (per_second, principal_mb) =
            (round(published / took.as_secs_f64()), round(memory.resident_kb as f64 / 1024.0));
        Ok(Phase { published, per_second, dropped, principal_mb })
    }
}
