//! The agents of the fleet, which run in this process.
//!
//! They are configured by the agent's command line, so that they have its defaults. They call their API servers without sockets,
//! because a thousand of them would need too many open files otherwise.

use std::fs;

use prometheus::Registry;
use serde_json::json;
use tiphys_agent::Handle;
use tiphys_agent::fleet::sessions::Sites;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::hub::Hub;
use super::objects::Size;
use crate::installation::realm::ARGOCD;
use crate::installation::{Agent, Cluster, Servers, figure};

/// The agents stop when this is dropped.
pub(super) struct Agents {
    handles: Vec<Handle>,
    metrics: Vec<Registry>,
    _stop: DropGuard,
}

impl Agents {
    /// Starts a managed agent with the additional `options` on each cluster, and does not wait until they are connected. Each
    /// has a task in `tasks`, which ends with it.
    pub(super) async fn start(
        hub: &Hub,
        size: Size,
        clusters: &[Cluster],
        options: &[String],
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<Self> {
        let stop = CancellationToken::new();
        let mut agents = Self { handles: Vec::new(), metrics: Vec::new(), _stop: stop.clone().drop_guard() };
        let common = common_options(hub, &stop).await?;
        for (number, cluster) in clusters.iter().enumerate() {
            let own = certificate_options(hub, &size.agent_name(number))?;
            let line: Vec<&str> = common.iter().chain(&own).chain(options).map(String::as_str).collect();
            let (mut config, mut link) = Agent::configure(&line, &stop).await?;
            config.client = cluster.client();
            if let Some(proxy) = &mut config.proxy {
                proxy.api_server = cluster.api_server()?;
            }
            link.sites = Sites::stored(config.client.clone(), ARGOCD);

            let agent = Agent::start(config, link, stop.clone());
            agents.handles.push(agent.handle);
            agents.metrics.push(agent.figures);
            tasks.spawn(agent.task.join());
        }
        Ok(agents)
    }

    pub(super) fn connected(&self) -> usize {
        self.handles.iter().filter(|agent| agent.is_connected()).count()
    }

    /// Returns the number of messages in all outboxes.
    pub(super) fn unacknowledged(&self) -> usize {
        self.handles.iter().map(Handle::outbox).sum()
    }

    /// Returns the number of sessions that the agents have opened so far.
    pub(super) fn sessions(&self) -> u64 {
        let of_agent = |metrics: &Registry| figure(metrics, "argocd_agent_connections_total", &[]) as u64;
        self.metrics.iter().map(of_agent).sum()
    }
}

/// Returns the options of all agents, and writes the files that they name.
///
/// The kubeconfig leads to one empty API server. That gets no requests, because the agents read their certificates from files and
/// write no Events, and their other clients are replaced.
async fn common_options(hub: &Hub, stop: &CancellationToken) -> anyhow::Result<Vec<String>> {
    let directory = hub.control.folder();
    let ca = directory.join("ca.crt");
    fs::write(&ca, hub.control.ca.certificate_pem())?;
    let empty = Servers::Embedded.next(directory, "empty", stop).await?;
    // Without a CA in the kubeconfig, each client would load all of the system's.
    let content = json!({
        "current-context": "empty",
        "clusters": [{"name": "empty", "cluster": {"server": empty.url(), "certificate-authority": ca}}],
        "users": [{"name": "empty", "user": {}}],
        "contexts": [{"name": "empty", "context": {"cluster": "empty", "user": "empty"}}],
    });
    let kubeconfig = directory.join("agents.kubeconfig");
    fs::write(&kubeconfig, content.to_string())?;
    Ok(vec![
        format!("--kubeconfig={}", kubeconfig.display()),
        format!("--namespace={ARGOCD}"),
        "--server-address=127.0.0.1".to_owned(),
        format!("--server-port={}", hub.link.address().port()),
        "--agent-mode=managed".to_owned(),
        "--creds=mtls:any".to_owned(),
        format!("--root-ca-path={}", ca.display()),
        "--redis-addr=none".to_owned(),
        "--kubernetes-events=false".to_owned(),
    ])
}

/// Writes a new certificate of an agent to files, and returns the options that name them.
fn certificate_options(hub: &Hub, agent: &str) -> anyhow::Result<[String; 2]> {
    let credentials = hub.control.client_certificate(agent)?;
    let certificate = hub.control.folder().join(format!("{agent}.crt"));
    let key = hub.control.folder().join(format!("{agent}.key"));
    fs::write(&certificate, &credentials.chain)?;
    fs::write(&key, credentials.key.expose())?;
    Ok([
        format!("--tls-client-cert={}", certificate.display()),
        format!("--tls-client-key={}", key.display()),
    ])
}
