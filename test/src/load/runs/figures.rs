//! Compares a run with `kubectl exec` through the resource proxy. It needs real API servers with simulated pods.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use serde_json::json;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::Stage;
use crate::chaos::proxy::{Climate, Proxy};
use crate::installation::Servers;
use crate::load::latency::{Latencies, round};
use crate::load::procfs;
use crate::process::{Process, free_port};

const AGENT: &str = "edge";
const ROUNDS: u32 = 50;
/// An agent calls its principal every three seconds if there are several.
const IDLE: Duration = Duration::from_secs(30);

/// Times are medians.
#[derive(Debug, Serialize)]
pub struct Report {
    pub run_ms: f64,
    pub tiphys_run_ms: f64,
    pub kubectl_exec_ms: f64,
    pub megabytes: u64,
    pub run_mb_per_second: f64,
    pub kubectl_mb_per_second: f64,
    /// On the agent's connections, in both directions.
    pub bytes_per_run: u64,
    pub idle_bytes_per_second: u64,
    /// The CPU time of agent and runner together, without that of the commands.
    pub cpu_ms_per_run: f64,
    /// The same in percent of a core, while one run follows the other.
    pub busy_cpu_percent: f64,
    pub idle_cpu_percent: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { run_ms, tiphys_run_ms: cli, kubectl_exec_ms: exec, megabytes, .. } = self;
        writeln!(
            f,
            "true, POST to outcome: {run_ms:.1} ms, {:.2} × kubectl exec ({exec:.1} ms)",
            run_ms / exec
        )?;
        writeln!(f, "true, tiphys run: {cli:.1} ms, {:.2} ×", cli / exec)?;
        let (own, other) = (self.run_mb_per_second, self.kubectl_mb_per_second);
        writeln!(
            f,
            "{megabytes} MB of output: {own:.0} MB/s, {:.2} × kubectl exec ({other:.0} MB/s)",
            own / other
        )?;
        writeln!(
            f,
            "CPU of agent and runner: {:.1} ms for a run, {:.1} % of a core during the runs, {:.2} % when idle",
            self.cpu_ms_per_run, self.busy_cpu_percent, self.idle_cpu_percent
        )?;
        write!(
            f,
            "on the link: {} bytes for a run, {} each idle second",
            self.bytes_per_run, self.idle_bytes_per_second
        )
    }
}

/// Runs a program, and checks the length of its output.
async fn time(mut command: Command, bytes: u64) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut output =
        tokio::io::BufReader::with_capacity(1 << 16, child.stdout.take().context("there is no output")?);
    let read = tokio::io::copy_buf(&mut output, &mut tokio::io::sink()).await?;
    let status = child.wait().await?;
    ensure!(status.success() && read == bytes, "{command:?}: {status} after {read} of {bytes} bytes");
    Ok(began.elapsed())
}

/// Returns the CPU time that these processes have used since their start, in seconds.
fn cpu_seconds(processes: &[Process]) -> anyhow::Result<f64> {
    let mut sum = Duration::ZERO;
    for process in processes {
        sum += procfs::sample(process.id().context("a process has ended")?)?.cpu;
    }
    Ok(sum.as_secs_f64())
}

fn kubeconfig(stage: &Stage, proxy: u16) -> anyhow::Result<PathBuf> {
    let file = stage.control.proxy_kubeconfig(AGENT, proxy)?;
    let path = stage.control.folder().join("proxy");
    std::fs::write(&path, serde_json::to_vec(&file)?)?;
    Ok(path)
}

pub async fn run(tiphys: &Path, megabytes: u64) -> anyhow::Result<Report> {
    let (bytes, proxy) = (megabytes * 1_000_000, free_port()?);
    let length = bytes.to_string();
    let zeros = ["head", "-c", &length, "/dev/zero"];
    let files =
        json!({"true": {"argv": ["true"], "readOnly": true}, "zeros": {"argv": zeros, "output": "4Gi"}});
    let option = format!("--resource-proxy-listen-port={proxy}");
    let stage = Stage::start(tiphys, Servers::chosen(true)?, &files, &[&option]).await?;
    let (operator, principal) = (&stage.operators[0], stage.principals[0].address);
    let _edge = stage.edge(AGENT, principal.port(), "true").await?;
    let config = kubeconfig(&stage, proxy)?;
    let kubectl = |line: &[&str]| {
        let mut kubectl = Command::new("kubectl");
        kubectl.arg("--kubeconfig").arg(&config).args(line).env("KUBECACHEDIR", stage.control.folder());
        kubectl
    };
    for line in
        [&["run", "pod", "--image", crate::TOOLS_IMAGE][..], &["wait", "--for=condition=Ready", "pod/pod"]]
    {
        let done = kubectl(line).output().await.context("kubectl")?;
        ensure!(
            done.status.success(),
            "start hack/kube.sh with --nodes: {}",
            String::from_utf8_lossy(&done.stderr)
        );
    }

    let request = |agent| json!({"command": "true", "agents": [agent]});
    let mut times = [Latencies::new()?, Latencies::new()?, Latencies::new()?];
    for _ in 0..ROUNDS {
        let began = Instant::now();
        ensure!(operator.run(&request(AGENT)).await?.agents.values().all(|it| it.is_ok()), "true has failed");
        times[0].record(began.elapsed());
        times[1].record(time(operator.command(tiphys, &["true", "--agent", AGENT]), 0).await?);
        times[2].record(time(kubectl(&["exec", "pod", "--", "true"]), 0).await?);
    }
    let [run_ms, tiphys_run_ms, kubectl_exec_ms] =
        times.map(|times| times.summary().map_or(0.0, |it| it.p50_ms));

    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..3 {
        let both = [
            operator.command(tiphys, &["zeros", "--agent", AGENT]),
            kubectl(&[&["exec", "pod", "--"], &zeros[..]].concat()),
        ];
        for (rates, command) in rates.iter_mut().zip(both) {
            rates.push(round(megabytes as f64 / time(command, bytes).await?.as_secs_f64()));
        }
    }
    let [run_mb_per_second, kubectl_mb_per_second] = rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[1]
    });

    let link = Proxy::open(Some(principal), Climate::Mild, fastrand::Rng::new()).await?;
    let (_cluster, processes) = stage.edge("counted", link.address().port(), "true").await?;
    let before = link.bytes();
    let cpu_before = cpu_seconds(&processes)?;
    let began = Instant::now();
    for _ in 0..ROUNDS {
        time(operator.command(tiphys, &["true", "--agent", "counted"]), 0).await?;
    }
    let busy = began.elapsed();
    let after = link.bytes();
    let cpu_after = cpu_seconds(&processes)?;
    sleep(IDLE).await;
    Ok(Report {
        run_ms,
        tiphys_run_ms,
        kubectl_exec_ms,
        megabytes,
        run_mb_per_second,
        kubectl_mb_per_second,
        bytes_per_run: (after - before) / u64::from(ROUNDS),
        idle_bytes_per_second: (link.bytes() - after) / IDLE.as_secs(),
        cpu_ms_per_run: round(1000.0 * (cpu_after - cpu_before) / f64::from(ROUNDS)),
        busy_cpu_percent: round(100.0 * (cpu_after - cpu_before) / busy.as_secs_f64()),
        idle_cpu_percent: round(100.0 * (cpu_seconds(&processes)? - cpu_after) / IDLE.as_secs_f64()),
    })
}
