//! Measures the cost of traces. Applications pass through a principal and an agent without traces, with a sampler that
//! selects none, and with all traces sent to a collector.
//!
//! Two settings run at the same time, each in its own process on its own processor, and then swap processors. Other
//! load on the machine and differences between processors therefore affect both settings. With real API servers, each
//! process has two of its own, on the same processor.

mod flow;
mod report;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

pub use self::flow::{Flow, flow};
pub use self::report::Report;

/// Time limit for Applications to flow, and for the end of a flow.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
pub struct Plan {
    pub seconds: u64,
    /// Number of comparisons of each setting.
    pub rounds: usize,
    /// Use real API servers.
    pub real: bool,
}

/// Trace setting. Each one is compared with a process without a collector, which does not register tracing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Setting {
    /// No collector here either: the difference between two equal settings is the noise of the machine.
    Nothing,
    /// A collector, and a sampler that selects no traces. With `always_off`, tracing would not be registered.
    NoneSampled,
    /// A collector, and a trace of every change.
    All,
}

impl Setting {
    /// All settings, in the order of a round.
    pub const ALL: [Self; 3] = [Self::Nothing, Self::NoneSampled, Self::All];
}

/// Results of two flows at the same time.
#[derive(Clone, Copy, Debug)]
struct Pair {
    setting: Setting,
    with: Flow,
    without: Flow,
}

pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    ensure!((1..=100).contains(&plan.rounds), "between 1 and 100 rounds");
    ensure!((1..=60).contains(&plan.seconds), "between 1 and 60 seconds");
    let spans = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&spans);
    let collector = crate::collector::serve(move |_, _| _ = counted.fetch_add(1, Ordering::Relaxed)).await?;
    let mut pairs = Vec::new();
    for round in 0..plan.rounds {
        for setting in Setting::ALL {
            for place in [0, 1] {
                let measured = pair(plan, setting, place, collector).await;
                let pair = measured.with_context(|| format!("round {round}, {setting:?}"))?;
                tracing::info!(round, ?pair, "measured");
                pairs.push(pair);
            }
        }
    }
    Report::new(plan, &pairs, spans.load(Ordering::Relaxed))
}

/// Runs a setting on one of the first two processors, and no tracing on the other.
async fn pair(plan: &Plan, setting: Setting, place: usize, collector: SocketAddr) -> anyhow::Result<Pair> {
    let mut with = Process::start(plan, setting, place, collector)?;
    let mut without = Process::start(plan, Setting::Nothing, 1 - place, collector)?;
    timeout(TIMEOUT, async { tokio::try_join!(with.ready(), without.ready()) })
        .await
        .context("they never became ready")??;
    with.go().await?;
    without.go().await?;
    let ended = async { tokio::try_join!(with.end(), without.end()) };
    let (with, without) =
        timeout(Duration::from_secs(plan.seconds) + TIMEOUT, ended).await.context("no end")??;
    Ok(Pair { setting, with, without })
}

/// A flow in its own process. It prints a line when it is ready, starts when it reads a line, and then prints its
/// result.
struct Process {
    child: Child,
    said: tokio::io::Lines<BufReader<tokio::process::ChildStdout>>,
}

impl Process {
    fn start(plan: &Plan, setting: Setting, processor: usize, collector: SocketAddr) -> anyhow::Result<Self> {
        let mut command = Command::new("taskset");
        command.arg("--cpu-list").arg(processor.to_string());
        if plan.real {
            let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
            command.arg(repository.join("hack/kube.sh")).args(["up", "--clusters", "2", "--crds"]);
            command.arg(repository.join("manifests/crds")).arg("--");
        }
        command.arg(std::env::current_exe()?).args(["traces", "--flow"]).arg(plan.seconds.to_string());
        if plan.real {
            command.arg("--real");
        }
        command.env_remove("OTEL_TRACES_SAMPLER").env_remove("OTEL_SDK_DISABLED");
        if setting != Setting::Nothing {
            command.arg("--collector").arg(collector.to_string());
        }
        if setting == Setting::NoneSampled {
            command.env("OTEL_TRACES_SAMPLER", "traceidratio").env("OTEL_TRACES_SAMPLER_ARG", "0");
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start taskset, which util-linux has")?;
        let said = BufReader::new(child.stdout.take().context("no output")?).lines();
        Ok(Self { child, said })
    }

    async fn ready(&mut self) -> anyhow::Result<()> {
        self.said.next_line().await?.context("it ended before it was ready")?;
        Ok(())
    }

    async fn go(&mut self) -> anyhow::Result<()> {
        let input = self.child.stdin.as_mut().context("no input")?;
        input.write_all(b"go\n").await?;
        Ok(())
    }

    async fn end(&mut self) -> anyhow::Result<Flow> {
        let line = self.said.next_line().await?.context("it did not say what it was like")?;
        let status = self.child.wait().await?;
        ensure!(status.success(), "it ended with {status}");
        Ok(serde_json::from_str(&line)?)
    }
}
