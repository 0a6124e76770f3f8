//! Principals and agents that run in this process, in the runtime that starts them.

use std::net::SocketAddr;

use anyhow::Context as _;
use clap::{Args, Command, FromArgMatches};
use prometheus::Registry;
use tiphys_agent::fleet::sessions::{Grpc, Link};
use tiphys_core::process::options::prepare;
use tiphys_sync::session::spans::Traces;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub struct Principal {
    pub handle: tiphys_principal::Handle,
    /// Metrics of the principal.
    pub figures: Registry,
    /// Address for agents.
    pub address: SocketAddr,
    /// Address of the resource proxy, if it is served.
    pub proxy: Option<SocketAddr>,
    /// Address of the Redis proxy, if it is served.
    pub redis: Option<SocketAddr>,
    /// Address of the web page, if it is served.
    pub web: Option<SocketAddr>,
    pub task: Task,
}

impl Principal {
    /// Reads options as `tiphys principal` does. Certificates and keys are reloaded until `stop`.
    pub async fn configure(
        line: &[&str],
        stop: &CancellationToken,
    ) -> anyhow::Result<tiphys_principal::Config> {
        use tiphys_principal::app::setup;
        let (settings, figures) =
            (parse::<tiphys_principal::options::Options>(line)?.validate()?, Registry::new());
        let access = setup::connect(&settings, &figures).await?;
        Ok(setup::prepare(&settings, access, figures, stop).await?)
    }

    /// Like [`Principal::configure`], but the principal uses `client`, which needs no network for an embedded API server.
    pub async fn configure_with(
        line: &[&str],
        client: kube::Client,
        stop: &CancellationToken,
    ) -> anyhow::Result<tiphys_principal::Config> {
        use tiphys_principal::app::setup;
        let settings = parse::<tiphys_principal::options::Options>(line)?.validate()?;
        let figures = Registry::new();
        let access = setup::ApiServerAccess { client, ..setup::connect(&settings, &figures).await? };
        Ok(setup::prepare(&settings, access, figures, stop).await?)
    }

    /// Opens the ports and serves them until `stop`. Does not wait until the principal is ready.
    pub async fn start(config: tiphys_principal::Config, stop: CancellationToken) -> anyhow::Result<Self> {
        let (figures, traces) = (config.control_plane.registry.clone(), config.traces.clone());
        let bound = tiphys_principal::bind(config).await?;
        Ok(Self {
            handle: bound.handle(),
            figures,
            address: bound.address(),
            proxy: bound.address_of("resource-proxy"),
            redis: bound.address_of("redis-proxy"),
            web: bound.address_of("web-page"),
            task: Task::spawn(stop.clone(), traces, async { bound.run(stop).await.context("the principal") }),
        })
    }
}

pub struct Agent {
    pub handle: tiphys_agent::Handle,
    /// Metrics of the agent.
    pub figures: Registry,
    pub task: Task,
}

impl Agent {
    /// Reads options as `tiphys agent` does. Certificates are reloaded until `stop`.
    pub async fn configure(
        line: &[&str],
        stop: &CancellationToken,
    ) -> anyhow::Result<(tiphys_agent::Config, Grpc)> {
        let settings = parse::<tiphys_agent::options::Options>(line)?.validate()?;
        Ok(tiphys_agent::app::setup::prepare(&settings, Registry::new(), stop).await?)
    }

    /// Runs an agent until `stop`. Does not wait until it is connected.
    pub fn start(config: tiphys_agent::Config, link: impl Link, stop: CancellationToken) -> Self {
        let (figures, traces) = (config.registry.clone(), config.traces.clone());
        let agent = tiphys_agent::Agent::new(config, link);
        let handle = agent.handle();
        let task =
            Task::spawn(stop.clone(), traces, async { agent.run(stop).await.map(drop).context("the agent") });
        Self { handle, figures, task }
    }
}

/// The task of a side. It goes on when this is dropped.
pub struct Task {
    stop: CancellationToken,
    traces: Traces,
    running: JoinHandle<anyhow::Result<()>>,
}

impl Task {
    fn spawn<W>(stop: CancellationToken, traces: Traces, work: W) -> Self
    where
        W: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        Self { stop, traces, running: tokio::spawn(work) }
    }

    pub fn has_ended(&self) -> bool {
        self.running.is_finished()
    }

    /// Waits until the side ends, and returns its error.
    pub async fn join(self) -> anyhow::Result<()> {
        self.running.await??;
        // Closing blocks until the last spans are sent.
        Ok(tokio::task::spawn_blocking(move || self.traces.close()).await?)
    }

    /// Like SIGTERM.
    pub async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.join().await
    }
}

/// Parses options as a command line gives them. The last of repeated options wins.
fn parse<T: Args + FromArgMatches>(line: &[&str]) -> anyhow::Result<T> {
    let command = prepare(T::augment_args(Command::new("options").no_binary_name(true)));
    Ok(T::from_arg_matches(&command.try_get_matches_from(line)?)?)
}
