//! Measures the answers and the memory of a catalog, which is a process of the built program.

mod caller;
mod consul;
pub mod offload;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, from_value, json};
use tiphys_model::catalog::NAMESPACE;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::caller::Caller;
use super::latency::{Latencies, round};
use super::principals::process::page;
use super::procfs;
use crate::installation::{ServedCluster, Servers, create_namespace, until};
use crate::process::{Process, free_port};

/// Of each service.
const INSTANCES: usize = 10;
/// Reads of each client, and writes.
const ROUNDS: usize = 300;
/// Time for a query to begin its wait.
const BETWEEN_WRITES: Duration = Duration::from_millis(10);
/// Further catalogs whose cost for the API server is measured.
const REPLICAS: usize = 20;

#[derive(Clone, Debug)]
pub struct Plan {
    pub tiphys: PathBuf,
    pub consul: Option<PathBuf>,
    pub entries: usize,
    pub blocked: usize,
}

/// Medians in milliseconds.
#[derive(Clone, Debug, Serialize)]
pub struct Times {
    pub health_of_1_client: f64,
    pub health_of_32_clients: f64,
    /// From the start of a PUT of a key to the answer of a query that waits for it.
    pub change_to_blocked_query: f64,
    pub register: f64,
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub catalog: Times,
    /// `health/service` is answered from the agent's cache.
    pub consul: Option<Times>,
    /// Median of the same write as a direct request to the API server, in milliseconds.
    pub direct_write: f64,
    /// CPU time that each further catalog costs a real API server for each write.
    pub api_server_ms_per_replica: Option<f64>,
    pub entries: usize,
    pub blocked: usize,
    pub idle_mb: f64,
    /// Highest resident memory, also after a restart.
    pub peak_mb: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = |it: &Times| {
            [it.health_of_1_client, it.health_of_32_clients, it.change_to_blocked_query, it.register]
        };
        let names =
            ["health/service, 1 client", "health/service, 32 clients", "change → blocked query", "register"];
        for (position, (name, own)) in names.into_iter().zip(rows(&self.catalog)).enumerate() {
            let other = self.consul.as_ref().map(|consul| rows(consul)[position]);
            let ratio = other
                .map(|other| format!(", {:.2} × Consul's {other:.2} ms", own / other))
                .unwrap_or_default();
            writeln!(f, "{name}, p50: {own:.2} ms{ratio}")?;
        }
        writeln!(f, "direct write at the API server, p50: {:.2} ms", self.direct_write)?;
        if let Some(cost) = self.api_server_ms_per_replica {
            writeln!(f, "CPU time of the API server for each write and further replica: {cost:.2} ms")?;
        }
        let Self { idle_mb, peak_mb, entries, blocked, .. } = self;
        write!(
            f,
            "resident memory: {idle_mb:.1} MB at the start, at most {peak_mb:.1} MB with {entries} entries and {blocked} blocked queries"
        )
    }
}

pub async fn run(plan: &Plan, servers: Servers) -> anyhow::Result<Report> {
    ensure!(plan.entries <= 27_000 && plan.blocked <= 9000, "at most 27000 entries and 9000 blocked queries");
    let (folder, stop) = (tempfile::tempdir()?, CancellationToken::new());
    let _stop_at_end = stop.clone().drop_guard();
    let cluster = servers.next(folder.path(), "cluster", &stop).await?;
    create_namespace(&cluster.client(), NAMESPACE).await?;
    let start = async |name: &str| start_catalog(&plan.tiphys, name, "edge", &cluster, folder.path()).await;
    let sample = |process: &Process| procfs::sample(process.id().context("the catalog has ended")?);

    let (mut process, port) = start("catalog").await?;
    let idle_kb = sample(&process)?.resident_kb;
    let catalog = times(port).await?;
    let direct_write = direct_write(cluster.client()).await?;
    let consul = match &plan.consul {
        Some(program) => {
            let (_processes, port) = consul::start(program, folder.path()).await?;
            Some(times(port).await?)
        }
        None => None,
    };
    let mut api_server_ms_per_replica = None;
    if matches!(servers, Servers::Real(..)) {
        let (alone, mut replicas) = (cost_of_a_write(&cluster.client(), port).await?, Vec::new());
        for number in 0..REPLICAS {
            replicas.push(start(&format!("replica-{number}")).await?);
        }
        let cost = cost_of_a_write(&cluster.client(), port).await? - alone;
        api_server_ms_per_replica = Some(round(cost / REPLICAS as f64));
    }

    eprintln!("writing {} entries", plan.entries);
    let services = plan.entries.div_ceil(3 * INSTANCES);
    let filling = stream::iter(0..services).map(|number| fill(cluster.client(), port, number));
    filling.buffer_unordered(4).try_collect::<()>().await?;
    let _blocked = block(port, plan.blocked, services).await?;
    let mut peak_kb = sample(&process)?.peak_kb;
    process.terminate().await?;
    let (process, port) = start("restarted").await?;
    until("the leader", async || page(port, "/metrics").await.is_ok_and(|it| it.contains("leader 1\n")))
        .await?;
    let _blocked = block(port, plan.blocked, services).await?;
    peak_kb = peak_kb.max(sample(&process)?.peak_kb);
    let [idle_mb, peak_mb] = [idle_kb, peak_kb].map(|kb| round(kb as f64 / 1024.0));
    let (entries, blocked) = (services * 3 * INSTANCES, plan.blocked);
    Ok(Report {
        catalog,
        consul,
        direct_write,
        api_server_ms_per_replica,
        entries,
        blocked,
        idle_mb,
        peak_mb,
    })
}

/// Starts a catalog whose log has this `name` in `folder`, and returns it with its HTTP port when it is ready.
async fn start_catalog(
    tiphys: &Path,
    name: &str,
    datacenter: &str,
    cluster: &ServedCluster,
    folder: &Path,
) -> anyhow::Result<(Process, u16)> {
    let port = free_port()?;
    let fixed = ["catalog", "serve", "--dns-address=off"].map(str::to_owned);
    let own = [format!("--datacenter={datacenter}"), format!("--http-address=127.0.0.1:{port}")];
    let arguments = fixed.into_iter().chain(own).chain(cluster.named().into_iter().take(2));
    let mut process = Process::new(name, tiphys, arguments.collect(), folder)?;
    process.start()?;
    until("a catalog that is ready", async || page(port, "/healthz").await.is_ok()).await?;
    Ok((process, port))
}

fn service(name: &str, id: usize) -> Value {
    json!({
        "Name": name, "ID": format!("{name}-{id}"), "Port": 8080, "Tags": ["v1", "primary"], "Meta": {"zone": "a"},
        "Check": {"TTL": "1h", "Status": "passing"},
    })
}

fn median(all: impl IntoIterator<Item = Duration>) -> anyhow::Result<f64> {
    let mut latencies = Latencies::new()?;
    for latency in all {
        latencies.record(latency);
    }
    Ok(latencies.summary().context("nothing was measured")?.p50_ms)
}

async fn times(port: u16) -> anyhow::Result<Times> {
    const HEALTH: &str = "/v1/health/service/web?passing&cached";
    let (mut writer, mut reader) = (Caller::connect(port, 0).await?, Caller::connect(port, 0).await?);
    let (mut registrations, mut changes) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS / 3 {
        let began = Instant::now();
        writer.put("/v1/agent/service/register", service("other", round)).await?;
        registrations.push(began.elapsed());
        writer.put(&format!("/v1/agent/service/deregister/other-{round}"), "").await?;
    }
    for id in 0..INSTANCES {
        writer.put("/v1/agent/service/register", service("web", id)).await?;
    }
    let count =
        |(_, body): (_, bytes::Bytes)| serde_json::from_slice::<Vec<Value>>(&body).map_or(0, |all| all.len());
    until("all instances", async || reader.get(HEALTH).await.map(count).is_ok_and(|it| it == INSTANCES))
        .await?;
    let read = async |_| {
        let (mut caller, mut times) = (Caller::connect(port, 0).await?, Vec::new());
        for _ in 0..ROUNDS {
            let began = Instant::now();
            caller.get(HEALTH).await?;
            times.push(began.elapsed());
        }
        anyhow::Ok(times)
    };
    let (health_of_1_client, many) = (median(read(0).await?)?, try_join_all((0..32).map(read)).await?);
    writer.put("/v1/kv/changing", "first").await?;
    for round in 0..ROUNDS {
        let path = format!("/v1/kv/changing?raw&index={}", reader.get("/v1/kv/changing?raw").await?.0);
        let waiting = async { Ok((reader.get(&path).await?.1, Instant::now())) };
        let writing = async {
            sleep(BETWEEN_WRITES).await;
            let began = Instant::now();
            writer.put("/v1/kv/changing", round).await.map(|()| began)
        };
        let ((value, answered), began) = tokio::try_join!(waiting, writing)?;
        ensure!(value == round.to_string(), "a query did not wait for the change");
        changes.push(answered - began);
    }
    Ok(Times {
        health_of_1_client,
        health_of_32_clients: median(many.concat())?,
        change_to_blocked_query: median(changes)?,
        register: median(registrations)?,
    })
}

async fn direct_write(client: Client) -> anyhow::Result<f64> {
    let (maps, mut times) = (Api::<ConfigMap>::namespaced(client, NAMESPACE), Vec::new());
    maps.create(&PostParams::default(), &from_value(json!({"metadata": {"name": "direct"}}))?).await?;
    for round in 0..ROUNDS {
        sleep(BETWEEN_WRITES).await;
        let (began, patch) = (Instant::now(), Patch::Merge(json!({"data": {"value": round.to_string()}})));
        maps.patch("direct", &PatchParams::default(), &patch).await?;
        times.push(began.elapsed());
    }
    median(times)
}

/// Returns the CPU time that a real API server has used since its start.
async fn api_server_cpu_seconds(client: &Client) -> anyhow::Result<f64> {
    let metrics = client.request_text(http::Request::get("/metrics").body(Vec::new())?).await?;
    let line = metrics.lines().find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
    Ok(line.context("the API server does not report its CPU time")?.parse()?)
}

/// CPU time of the API server, in milliseconds.
async fn cost_of_a_write(client: &Client, port: u16) -> anyhow::Result<f64> {
    let used = async || api_server_cpu_seconds(client).await;
    let (mut caller, before, writes) = (Caller::connect(port, 0).await?, used().await?, 5 * ROUNDS);
    for round in 0..writes {
        caller.put("/v1/kv/changing", round).await?;
    }
    Ok((used().await? - before) * 1000.0 / writes as f64)
}

/// Writes a Service, a registered service whose instances each have their own caller, and keys.
async fn fill(client: Client, port: u16, number: usize) -> anyhow::Result<()> {
    let (name, params) = (format!("synced-{number}"), PostParams::default());
    let metadata = json!({
        "name": name, "annotations": {"consul.hashicorp.com/service-sync": "true"}, "labels": {"kubernetes.io/service-name": name},
    });
    let ports = json!([{"name": "http", "port": 80}]);
    let endpoints = (1..=INSTANCES)
        .map(|last| json!({"addresses": [format!("10.{}.{}.{last}", number / 256, number % 256)]}));
    let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints.collect::<Value>()});
    Api::<EndpointSlice>::namespaced(client.clone(), NAMESPACE).create(&params, &from_value(slice)?).await?;
    let synced = json!({"metadata": metadata, "spec": {"clusterIP": "None", "ports": ports}});
    Api::<Service>::namespaced(client, NAMESPACE).create(&params, &from_value(synced)?).await?;
    for id in 0..INSTANCES {
        let mut caller = Caller::connect(port, 1 + number * INSTANCES + id).await?;
        caller.put("/v1/agent/service/register", service(&format!("registered-{number}"), id)).await?;
        caller.put(&format!("/v1/kv/config/{number}/{id}"), "v".repeat(100)).await?;
    }
    Ok(())
}

/// The queries wait until the result is dropped.
async fn block(port: u16, count: usize, services: usize) -> anyhow::Result<JoinSet<anyhow::Result<()>>> {
    let mut queries = JoinSet::new();
    for number in 0..count {
        let mut caller = Caller::connect(port, 0).await?;
        let path = format!("/v1/health/service/synced-{}?passing", number % services.max(1));
        let path = format!("{path}&index={}", caller.get(&path).await?.0);
        queries.spawn(async move { caller.get(&path).await.map(drop) });
    }
    let line = format!("tiphys_catalog_blocked_queries {count}\n");
    until("all queries to wait", async || page(port, "/metrics").await.is_ok_and(|it| it.contains(&line)))
        .await?;
    Ok(queries)
}
