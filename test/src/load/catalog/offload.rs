//! Compares the load on the control plane while each cluster's catalog answers queries, and while one catalog there answers them.
//!
//! The principal and the catalogs are processes. The agents, the API servers of their clusters and the clients are in this one.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use serde_json::json;
use tiphys_model::catalog::NAMESPACE;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::caller::Caller;
use super::{api_server_cpu_seconds, service, start_catalog};
use crate::chaos::proxy::{Climate, Proxy};
use crate::installation::{ControlPlane, Edge, Servers, create_namespace, until};
use crate::load::latency::round;
use crate::load::principals::process::Principal;
use crate::load::procfs::{self, Cost, Sample};
use crate::process::Process;

/// The clients of each cluster, each with one connection.
const CLIENTS: usize = 4;
/// The time in which the work of the setup ends, before the first measurement.
const SETTLING: Duration = Duration::from_secs(10);

pub struct Plan {
    pub tiphys: PathBuf,
    pub clusters: usize,
    /// The services of each cluster, each with one instance.
    pub services: usize,
    /// The queries per second of all clusters together.
    pub rate: u32,
    /// The time between two changes of an instance, in the whole fleet.
    pub change_interval: Duration,
    /// The duration of each measurement.
    pub duration: Duration,
}

/// The load during one measurement. CPU time is in percent of a core.
#[derive(Debug, Serialize)]
pub struct Load {
    pub queries_per_s: f64,
    /// The events that the principal has received, and the queries that the control plane's catalog has answered.
    pub requests_per_s: f64,
    /// The traffic between one cluster and the control plane: its agent's link, and the bodies of the control plane's answers.
    pub kb_per_s_and_cluster: f64,
    pub principal_cpu: f64,
    /// It is `None` for an embedded API server, which is no process of its own.
    pub api_server_cpu: Option<f64>,
    pub central_catalog_cpu: f64,
    /// The mean of the clusters' catalogs.
    pub catalog_cpu: f64,
}

impl Load {
    fn control_plane_cpu(&self) -> f64 {
        self.principal_cpu + self.api_server_cpu.unwrap_or_default() + self.central_catalog_cpu
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  queries answered:               {:.0} a second", self.queries_per_s)?;
        writeln!(f, "  requests at the control plane:  {:.1} a second", self.requests_per_s)?;
        writeln!(f, "  traffic of each cluster:        {:.1} kB a second", self.kb_per_s_and_cluster)?;
        writeln!(f, "  CPU of the control plane:       {:.1} % of a core", self.control_plane_cpu())?;
        writeln!(f, "    principal:                    {:.1} %", self.principal_cpu)?;
        if let Some(cpu) = self.api_server_cpu {
            writeln!(f, "    kube-apiserver:               {cpu:.1} %")?;
        }
        writeln!(f, "    catalog:                      {:.1} %", self.central_catalog_cpu)?;
        writeln!(f, "  CPU of each cluster's catalog:  {:.1} %", self.catalog_cpu)
    }
}

#[derive(Debug, Serialize)]
pub struct Report {
    pub without_queries: Load,
    pub at_clusters: Load,
    pub at_control_plane: Load,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "without queries:\n{}", self.without_queries)?;
        write!(f, "queries to each cluster's catalog:\n{}", self.at_clusters)?;
        write!(f, "the same queries to a catalog at the control plane:\n{}", self.at_control_plane)?;
        let saved = |figure: fn(&Load) -> f64| {
            100.0 * (1.0 - figure(&self.at_clusters) / figure(&self.at_control_plane))
        };
        write!(
            f,
            "the clusters' catalogs save {:.1} % of the requests, {:.1} % of the traffic and {:.1} % of the CPU time",
            saved(|load| load.requests_per_s),
            saved(|load| load.kb_per_s_and_cluster),
            saved(Load::control_plane_cpu)
        )
    }
}

struct Catalog {
    process: Process,
    port: u16,
}

/// The place to which the clients send their queries.
#[derive(Clone, Copy)]
enum Target<'a> {
    Nowhere,
    OwnCluster,
    ControlPlane(&'a Catalog),
}

struct Fleet<'a> {
    plan: &'a Plan,
    control: ControlPlane,
    is_real: bool,
    principal: Principal,
    /// All agents connect through this proxy, which counts their bytes.
    link: Proxy,
    edges: Vec<Edge>,
    /// One for each cluster.
    catalogs: Vec<Catalog>,
}

/// The counters at the beginning or the end of a measurement.
struct Counters {
    events: f64,
    link_bytes: u64,
    principal: Sample,
    api_server_cpu_s: Option<f64>,
    central_catalog: Option<Sample>,
    catalogs: Vec<Sample>,
}

#[derive(Default)]
struct Answers {
    count: usize,
    body_bytes: usize,
}

/// `servers` provides the API server of the control plane. Those of the clusters are always embedded.
pub async fn run(plan: &Plan, servers: Servers) -> anyhow::Result<Report> {
    ensure!((1..=50).contains(&plan.clusters), "between 1 and 50 clusters");
    ensure!((1..=500).contains(&plan.services), "between 1 and 500 services on each cluster");
    ensure!((1..=100_000).contains(&plan.rate), "between 1 and 100000 queries per second");
    ensure!(!plan.change_interval.is_zero() && !plan.duration.is_zero(), "the times must be above zero");
    let stop = CancellationToken::new();
    let _stop_at_end = stop.clone().drop_guard();
    let fleet = Fleet::start(plan, servers, &stop).await?;
    eprintln!("registering {} services", plan.clusters * plan.services);
    fleet.register_services().await?;
    sleep(SETTLING).await;

    eprintln!("measuring three times for {:?}", plan.duration);
    let without_queries = fleet.measure(Target::Nowhere).await?;
    let at_clusters = fleet.measure(Target::OwnCluster).await?;
    // This catalog reads the originals of all clusters' exports, so it knows the same services.
    let control = &fleet.control;
    let (process, port) =
        start_catalog(&plan.tiphys, "central-catalog", "central", &control.cluster, control.folder()).await?;
    let central = Catalog { process, port };
    fleet.until_complete(&central).await?;
    let at_control_plane = fleet.measure(Target::ControlPlane(&central)).await?;

    fleet.control.end(fleet.edges).await?;
    Ok(Report { without_queries, at_clusters, at_control_plane })
}

impl<'a> Fleet<'a> {
    async fn start(plan: &'a Plan, servers: Servers, stop: &CancellationToken) -> anyhow::Result<Self> {
        let is_real = matches!(servers, Servers::Real(..));
        let mut control = ControlPlane::start(servers).await?;
        create_namespace(&control.client(), NAMESPACE).await?;
        let principal = Principal::start("principal", &plan.tiphys, &control, &["--catalog"]).await?;
        let link = Proxy::open(Some(principal.address), Climate::Mild, fastrand::Rng::new()).await?;
        control.address = link.address();

        let mut edges = Vec::new();
        let mut catalogs = Vec::new();
        for number in 0..plan.clusters {
            let name = cluster_name(number);
            create_namespace(&control.client(), &name).await?;
            let cluster = Servers::Embedded.next(control.folder(), &name, stop).await?;
            create_namespace(&cluster.client(), NAMESPACE).await?;
            control.store_for_agent(&cluster.client(), &control.client_certificate(&name)?).await?;
            let log_name = format!("catalog-{number}");
            let (process, port) =
                start_catalog(&plan.tiphys, &log_name, &name, &cluster, control.folder()).await?;
            catalogs.push(Catalog { process, port });
            edges.push(control.agent(cluster, &["--catalog"]).await?);
        }
        Ok(Self { plan, control, is_real, principal, link, edges, catalogs })
    }

    /// Registers each service from an address of its own, and waits until every cluster knows those of all others.
    async fn register_services(&self) -> anyhow::Result<()> {
        for catalog in &self.catalogs {
            for number in 0..self.plan.services {
                let mut caller = Caller::connect(catalog.port, 1 + number).await?;
                caller.put("/v1/agent/service/register", service(&service_name(number), 0)).await?;
            }
        }
        for catalog in &self.catalogs {
            self.until_complete(catalog).await?;
        }
        Ok(())
    }

    /// Waits until `catalog` has the service that each cluster has registered last.
    async fn until_complete(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let mut caller = Caller::connect(catalog.port, 0).await?;
        for cluster in 0..self.plan.clusters {
            let path = query(cluster, self.plan.services - 1);
            until(&path, async || caller.get(&path).await.is_ok_and(|(_, body)| has_instance(&body))).await?;
        }
        Ok(())
    }

    async fn measure(&self, target: Target<'_>) -> anyhow::Result<Load> {
        let central = match target {
            Target::ControlPlane(catalog) => Some(catalog),
            Target::Nowhere | Target::OwnCluster => None,
        };
        let before = self.counters(central).await?;
        let began = Instant::now();
        let end = began + self.plan.duration;
        let (answers, ()) = tokio::try_join!(self.send_queries(target, end), self.change_instances(end))?;
        let elapsed = began.elapsed();
        let after = self.counters(central).await?;

        let per_second = |count: f64| round(count / elapsed.as_secs_f64());
        let cpu = |before: &Sample, after: &Sample| Cost::between(before, after, elapsed).cpu_percent;
        let mut requests = after.events - before.events;
        let mut bytes = (after.link_bytes - before.link_bytes) as f64;
        if central.is_some() {
            requests += answers.count as f64;
            bytes += answers.body_bytes as f64;
        }
        let clusters = self.plan.clusters as f64;
        let api_server = before.api_server_cpu_s.zip(after.api_server_cpu_s);
        let central_catalog = before.central_catalog.zip(after.central_catalog);
        let catalogs = before.catalogs.iter().zip(&after.catalogs);
        Ok(Load {
            queries_per_s: per_second(answers.count as f64),
            requests_per_s: per_second(requests),
            kb_per_s_and_cluster: per_second(bytes / 1000.0 / clusters),
            principal_cpu: cpu(&before.principal, &after.principal),
            api_server_cpu: api_server.map(|(before, after)| per_second(100.0 * (after - before))),
            central_catalog_cpu: central_catalog.map_or(0.0, |(before, after)| cpu(&before, &after)),
            catalog_cpu: round(catalogs.map(|(before, after)| cpu(before, after)).sum::<f64>() / clusters),
        })
    }

    async fn counters(&self, central: Option<&Catalog>) -> anyhow::Result<Counters> {
        let sample = |process: &Process| procfs::sample(process.id().context("a process has ended")?);
        let api_server_cpu_s =
            if self.is_real { Some(api_server_cpu_seconds(&self.control.client()).await?) } else { None };
        Ok(Counters {
            events: self.principal.metric("principal_events_received").await?,
            link_bytes: self.link.bytes(),
            principal: sample(&self.principal.process)?,
            api_server_cpu_s,
            central_catalog: central.map(|catalog| sample(&catalog.process)).transpose()?,
            catalogs: self
                .catalogs
                .iter()
                .map(|catalog| sample(&catalog.process))
                .collect::<anyhow::Result<_>>()?,
        })
    }

    /// Runs the clients of all clusters until `end`.
    async fn send_queries(&self, target: Target<'_>, end: Instant) -> anyhow::Result<Answers> {
        let ports: Vec<u16> = match target {
            Target::Nowhere => Vec::new(),
            Target::OwnCluster => self.catalogs.iter().map(|catalog| catalog.port).collect(),
            Target::ControlPlane(catalog) => vec![catalog.port; self.plan.clusters],
        };
        let of_cluster = |cluster| (0..self.plan.services).map(move |number| query(cluster, number));
        let queries: Arc<[String]> = (0..self.plan.clusters).flat_map(of_cluster).collect();
        let period = Duration::from_secs((self.plan.clusters * CLIENTS) as u64) / self.plan.rate;
        let mut clients = JoinSet::new();
        for port in ports.repeat(CLIENTS) {
            clients.spawn(run_client(port, Arc::clone(&queries), period, end));
        }
        let mut all = Answers::default();
        while let Some(answers) = clients.join_next().await {
            let answers = answers??;
            all.count += answers.count;
            all.body_bytes += answers.body_bytes;
        }
        Ok(all)
    }

    /// Gives an instance a new port at each interval, on one cluster after the other, and returns at `end`.
    async fn change_instances(&self, end: Instant) -> anyhow::Result<()> {
        for catalog in self.catalogs.iter().cycle() {
            let began = Instant::now();
            if began >= end {
                break;
            }
            let mut instance = service("changing", 0);
            instance["Port"] = json!(fastrand::u16(1..));
            let mut caller = Caller::connect(catalog.port, 0).await?;
            caller.put("/v1/agent/service/register", instance).await?;
            sleep_until(end.min(began + self.plan.change_interval)).await;
        }
        Ok(())
    }
}

/// Sends a random one of `queries` in each period until `end`. A client that is late catches up as fast as the answers come.
async fn run_client(
    port: u16,
    queries: Arc<[String]>,
    period: Duration,
    end: Instant,
) -> anyhow::Result<Answers> {
    let mut caller = Caller::connect(port, 0).await?;
    let mut ticks = interval(period);
    let mut answers = Answers::default();
    while Instant::now() < end {
        ticks.tick().await;
        let path = &queries[fastrand::usize(..queries.len())];
        let (_, body) = caller.get(path).await?;
        ensure!(has_instance(&body), "{path} has no healthy instance");
        answers.count += 1;
        answers.body_bytes += body.len();
    }
    Ok(answers)
}

fn cluster_name(number: usize) -> String {
    format!("edge-{number}")
}

fn service_name(number: usize) -> String {
    format!("service-{number}")
}

/// Returns the path that asks for the healthy instances of one service of one cluster.
fn query(cluster: usize, number: usize) -> String {
    format!("/v1/health/service/{}?passing&dc={}", service_name(number), cluster_name(cluster))
}

/// Returns true if a JSON list has an object. The text is not parsed, because the clients share the machine with the servers.
fn has_instance(list: &[u8]) -> bool {
    list.contains(&b'{')
}
