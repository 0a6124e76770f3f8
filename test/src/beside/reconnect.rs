//! What an agent's reconnect costs, from its first packet on. The backoff before that packet does not count.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::application::Application;
use super::layout::Layout;
use super::report::Sample;
use super::tunnel::Tunnel;
use crate::chaos::proxy::Order;
use crate::installation::realm::ARGOCD;
use crate::installation::{TIMEOUT, until};
use crate::objects::workloads;

/// The time that an agent gets to finish its resync, and to delete the Application.
const SETTLE: Duration = Duration::from_secs(2);

/// Breaks the link, and creates an Application meanwhile. Returns the times from the agent's dial until the Application is on the
/// cluster, and until the resource proxy has brought an answer from there.
pub(super) async fn measure(layout: &Layout, tunnel: &Tunnel, logs: &Path) -> anyhow::Result<Vec<Sample>> {
    let name = format!("new-{}", fastrand::u32(..));
    layout.link.refuse(TIMEOUT);
    layout.link.order(Order::Cut);
    let application = Application::create(layout, logs, &name, json!({})).await?;
    layout.link.refuse(Duration::ZERO);

    let copies = workloads(&layout.cluster, "Application", ARGOCD);
    let arrival = moment_of("the Application's copy", async || copies.get(&name).await.is_ok());
    let answer = moment_of("an answer through the tunnel", async || tunnel.is_open().await);
    let (arrived, answered) = tokio::try_join!(arrival, answer)?;
    let dialled = layout.link.first_connection().context("the agent has not dialled")?;

    application.delete(layout).await?;
    sleep(SETTLE).await;
    Ok(vec![
        Sample::wait("reconnect until an Application", arrived - dialled),
        Sample::wait("reconnect until a proxied answer", answered - dialled),
    ])
}

async fn moment_of(what: &str, is_so: impl AsyncFnMut() -> bool) -> anyhow::Result<Instant> {
    until(what, is_so).await?;
    Ok(Instant::now())
}
