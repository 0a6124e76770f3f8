//! The API servers, the principal and the agents of a run, and the proxies between them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::json;
use tiphys_apiserver::ApiServer;
use tiphys_model::Mode;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Plan;
use super::mistakes::OTHER_CERTIFICATE;
use super::proxy::{Climate, Proxy};
use crate::installation::realm::{ARGOCD, Realm};
use crate::installation::secrets::put_pair;
use crate::installation::{ANY_PORT, Builder, create_namespace, with_definitions};
use crate::process::Process;

/// Time limit for real API servers to start, including their build in the first run.
const START: Duration = Duration::from_secs(900);
/// Pause before a process that ended by itself is restarted, as in Kubernetes.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for the principal to listen.
const LISTENS: Duration = Duration::from_secs(60);

/// Everything that runs. Processes are killed on drop.
pub struct Stage {
    pub realms: Vec<Arc<Realm>>,
    pub principals: Vec<Process>,
    /// In the order of their realms.
    pub agents: Vec<Process>,
    /// Proxies from each agent to the principal.
    pub streams: Arc<Vec<Proxy>>,
    /// Proxies from each process to its API server, the principal's first.
    pub apis: Vec<Proxy>,
    servers: Servers,
    forwarder: JoinHandle<()>,
}

enum Servers {
    Embedded(CancellationToken),
    Real(Box<Child>),
}

struct Endpoint {
    client: Client,
    address: SocketAddr,
    /// Has the server's own address; processes get the address of their proxy instead.
    kubeconfig: Kubeconfig,
}

impl Stage {
    pub async fn start(plan: &Plan) -> anyhow::Result<Self> {
        let began = Instant::now();
        let (servers, endpoints) = if plan.embedded {
            embedded(plan.agents + 1).await?
        } else {
            println!("starting {} kube-apiservers; building them first takes minutes, once", plan.agents + 1);
            real(plan.agents + 1).await?
        };
        let mut rng = fastrand::Rng::with_seed(plan.seed ^ 1);
        let Some((control, clusters)) = endpoints.split_first() else { bail!("there are no api servers") };
        let mut realms = Vec::new();
        for (number, cluster) in clusters.iter().enumerate() {
            let (mode, what) =
                if number % 2 == 0 { (Mode::Managed, "managed") } else { (Mode::Autonomous, "autonomous") };
            realms.push(Arc::new(Realm {
                agent: format!("{what}-{number}"),
                mode,
                control: control.client.clone(),
                cluster: cluster.client.clone(),
            }));
        }
        furnish(&realms, &control.client).await?;

        let mut apis = Vec::new();
        for endpoint in &endpoints {
            apis.push(Proxy::open(Some(endpoint.address), Climate::Mild, rng.fork()).await?);
        }
        let mut streams = Vec::new();
        for _ in &realms {
            streams.push(Proxy::open(None, Climate::Wild, rng.fork()).await?);
        }
        let streams = Arc::new(streams);

        let kubeconfig = write_kubeconfig(&plan.folder, "principal", control, &apis, 0)?;
        let namespaces: Vec<&str> = realms.iter().map(|realm| realm.agent.as_str()).collect();
        let mut arguments = vec![
            "principal".to_owned(),
            format!("--kubeconfig={kubeconfig}"),
            format!("--allowed-namespaces={}", namespaces.join(",")),
            "--namespace-create-enable".to_owned(),
            "--auth=mtls:subject:CN=([^,]+)".to_owned(),
            "--listen-host=127.0.0.1".to_owned(),
            "--listen-port=0".to_owned(),
            "--disable-redis-proxy".to_owned(),
            "--resource-proxy-listen-port=0".to_owned(),
            // The verdict counts a sync that fails during an outage as lost.
            "--queue-syncs-for=24h".to_owned(),
        ];
        if plan.principals > 1 {
            arguments.extend(["--peer-host=127.0.0.1", "--peer-port=0"].map(str::to_owned));
        }
        let arguments = with_usual(arguments);
        let principals = (0..plan.principals).map(|number| {
            Process::new(&format!("principal-{number}"), &plan.program, arguments.clone(), &plan.folder)
        });
        let principals = principals.collect::<anyhow::Result<Vec<Process>>>()?;
        let mut agents = Vec::new();
        for (number, (realm, stream)) in realms.iter().zip(streams.iter()).enumerate() {
            let Some(cluster) = clusters.get(number) else { bail!("an agent has no cluster") };
            let kubeconfig = write_kubeconfig(&plan.folder, &realm.agent, cluster, &apis, number + 1)?;
            let arguments = vec![
                "agent".to_owned(),
                format!("--kubeconfig={kubeconfig}"),
                "--server-address=127.0.0.1".to_owned(),
                format!("--server-port={}", stream.address().port()),
                format!("--agent-mode={}", realm.mode),
                "--creds=mtls:any".to_owned(),
                "--controller-timeout=0".to_owned(),
                // On the agent's side, only this ping detects a hanging connection.
                "--keep-alive-ping-interval=5s".to_owned(),
            ];
            agents.push(Process::new(&realm.agent, &plan.program, with_usual(arguments), &plan.folder)?);
        }
        let listens = principals.iter().map(Process::listens).collect();
        let forwarder = tokio::spawn(forward(listens, Arc::clone(&streams)));
        let mut stage = Self { realms, principals, agents, streams, apis, servers, forwarder };
        for principal in &mut stage.principals {
            principal.start()?;
            let mut listens = principal.listens();
            let listens = tokio::time::timeout(LISTENS, listens.wait_for(Option::is_some)).await;
            if listens.is_err() {
                bail!("{} does not listen: see {}", principal.name, principal.log().display());
            }
        }
        for agent in &mut stage.agents {
            agent.start()?;
        }
        println!(
            "{} api servers, {} principals and {} agents after {:.1} s; logs are in {}",
            endpoints.len(),
            stage.principals.len(),
            stage.agents.len(),
            began.elapsed().as_secs_f64(),
            plan.folder.display()
        );
        Ok(stage)
    }

    /// Stops all faults, corrects wrong options and starts all processes. Hanging connections keep hanging.
    pub async fn calm(&mut self) -> anyhow::Result<()> {
        for proxy in self.streams.iter().chain(&self.apis) {
            proxy.set_stormy(false);
        }
        for process in self.principals.iter_mut().chain(&mut self.agents) {
            process.thaw()?;
            if process.is_mistaken() {
                process.kill().await?;
                process.correct();
            }
            if !process.look() {
                process.start()?;
            }
        }
        Ok(())
    }

    /// Restarts processes that ended by themselves.
    pub async fn revive(&mut self) -> anyhow::Result<()> {
        if let Servers::Real(child) = &mut self.servers
            && let Some(status) = child.try_wait()?
        {
            bail!("the api servers ended: {status}");
        }
        for process in self.principals.iter_mut().chain(&mut self.agents) {
            if !process.look() && process.gone_since().is_some_and(|since| since.elapsed() >= PAUSE) {
                process.start()?;
            }
        }
        Ok(())
    }

    pub fn ended_by_themselves(&self) -> Vec<String> {
        self.principals.iter().chain(&self.agents).flat_map(|it| it.ended.clone()).collect()
    }

    pub fn panics(&self) -> Vec<String> {
        self.principals
            .iter()
            .chain(&self.agents)
            .flat_map(|it| it.panics().into_iter().map(|line| format!("{}: {line}", it.name)))
            .collect()
    }

    pub fn faults(&self) -> u64 {
        self.streams.iter().chain(&self.apis).map(Proxy::faults).sum()
    }

    pub async fn stop(mut self) {
        for process in self.principals.iter_mut().chain(&mut self.agents) {
            if let Err(error) = process.kill().await {
                eprintln!("{error:#}");
            }
        }
        self.forwarder.abort();
        match &mut self.servers {
            Servers::Embedded(cancel) => cancel.cancel(),
            Servers::Real(child) => end(child).await,
        }
    }
}

/// Closes the input of the script that runs real API servers, so that it cleans up.
async fn end(child: &mut Child) {
    drop(child.stdin.take());
    if tokio::time::timeout(Duration::from_secs(30), child.wait()).await.is_err() {
        // The script is killed on drop, and its child processes end with it.
        eprintln!("the api servers did not end when asked to");
    }
}

fn with_usual(mut arguments: Vec<String>) -> Vec<String> {
    let usual = ["--resync-interval=10s", "--metrics-port=0", "--healthz-port=0", "--log-format=json"];
    arguments.extend(usual.map(str::to_owned));
    arguments
}

/// Redirects all streams when a principal listens on a new address.
async fn forward(
    mut listens: Vec<tokio::sync::watch::Receiver<Option<SocketAddr>>>,
    streams: Arc<Vec<Proxy>>,
) {
    loop {
        let targets: Vec<SocketAddr> =
            listens.iter_mut().filter_map(|address| *address.borrow_and_update()).collect();
        for stream in streams.iter() {
            stream.lead_to(targets.clone());
        }
        let changes = listens.iter_mut().map(|address| Box::pin(address.changed()));
        if futures::future::select_all(changes).await.0.is_err() {
            return;
        }
    }
}

/// Root of the checkout from which this program was built.
fn checkout() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

async fn embedded(count: usize) -> anyhow::Result<(Servers, Vec<Endpoint>)> {
    let cancel = CancellationToken::new();
    let mut endpoints = Vec::new();
    for _ in 0..count {
        let server = ApiServer::new(with_definitions());
        let bound = server.bind(ANY_PORT, None).await?;
        let address = bound.local_addr();
        tokio::spawn(bound.run(cancel.clone()));
        let client = server.client();
        create_namespace(&client, ARGOCD).await?;
        let kubeconfig = serde_json::from_value(json!({
            "clusters": [{"name": "c", "cluster": {"server": format!("http://{address}")}}],
            "users": [{"name": "u", "user": {}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": ARGOCD}}],
            "current-context": "c",
        }))?;
        endpoints.push(Endpoint { client, address, kubeconfig });
    }
    Ok((Servers::Embedded(cancel), endpoints))
}

async fn real(count: usize) -> anyhow::Result<(Servers, Vec<Endpoint>)> {
    let checkout = checkout();
    let script = checkout.join("hack/kube.sh");
    let mut child = Command::new(&script)
        .args(["up", "--clusters", &count.to_string()])
        .arg("--crds")
        .arg(checkout.join("manifests/crds"))
        .args(["--", "sh", "-c", "echo \"$KUBECONFIG\"; exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start {}", script.display()))?;
    let Some(output) = child.stdout.take() else { bail!("the api servers say nothing") };
    let mut lines = BufReader::new(output).lines();
    let line = tokio::time::timeout(START, lines.next_line())
        .await
        .context("the api servers took too long to start")??;
    let path = line.context("the api servers ended before they were ready")?;
    let file = Kubeconfig::read_from(path).context("cannot read the kubeconfig")?;
    let mut endpoints = Vec::new();
    for number in 0..count {
        let context = format!("cluster-{number}");
        let options = KubeConfigOptions { context: Some(context.clone()), ..KubeConfigOptions::default() };
        let mut config = Config::from_custom_kubeconfig(file.clone(), &options).await?;
        // A watch is silent while nothing changes.
        config.read_timeout = None;
        let authority = config.cluster_url.authority().map(ToString::to_string).unwrap_or_default();
        let address: SocketAddr =
            authority.parse().with_context(|| format!("{context} is at {authority}, which is no address"))?;
        if !address.ip().is_loopback() {
            bail!("{context} is at {address}, which is not this machine");
        }
        let mut kubeconfig = file.clone();
        kubeconfig.current_context = Some(context);
        endpoints.push(Endpoint { client: Client::try_from(config)?, address, kubeconfig });
    }
    Ok((Servers::Real(Box::new(child)), endpoints))
}

/// Writes a kubeconfig by which a process reaches its API server through its proxy.
fn write_kubeconfig(
    folder: &Path,
    name: &str,
    endpoint: &Endpoint,
    apis: &[Proxy],
    number: usize,
) -> anyhow::Result<String> {
    let Some(proxy) = apis.get(number) else { bail!("{name} has no way to an api server") };
    let mut kubeconfig = endpoint.kubeconfig.clone();
    for cluster in &mut kubeconfig.clusters {
        if let Some(cluster) = &mut cluster.cluster
            && let Some(server) = &cluster.server
        {
            let scheme = if server.starts_with("https:") { "https" } else { "http" };
            if server.ends_with(&format!(":{}", endpoint.address.port())) {
                cluster.server = Some(format!("{scheme}://{}", proxy.address()));
            }
        }
    }
    for context in &mut kubeconfig.contexts {
        if let Some(context) = &mut context.context {
            context.namespace = Some(ARGOCD.to_owned());
        }
    }
    let path = folder.join(format!("{name}.kubeconfig"));
    // JSON is valid YAML.
    std::fs::write(&path, serde_json::to_vec(&kubeconfig)?)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path.display().to_string())
}

/// Creates the namespaces, certificates and keys that the principal and the agents need.
async fn furnish(realms: &[Arc<Realm>], control: &Client) -> anyhow::Result<()> {
    let builder = tokio::task::spawn_blocking(|| Builder::new(ARGOCD)).await??;
    builder.store_for_principal(control).await?;
    for realm in realms {
        // The principal creates the namespaces of autonomous agents.
        if realm.mode == Mode::Managed {
            create_namespace(control, &realm.agent).await?;
        }
        builder.store_for_agent(&realm.cluster, &builder.client_certificate(&realm.agent)?).await?;
        // With a single agent, use the name of an agent that does not exist.
        let other = realms
            .iter()
            .find(|other| other.agent != realm.agent)
            .map_or("managed-x", |it| it.agent.as_str());
        put_pair(&realm.cluster, OTHER_CERTIFICATE, &builder.client_certificate(other)?).await?;
    }
    Ok(())
}
