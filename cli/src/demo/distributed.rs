//! `demo --distributed`: runs each principal and agent as a child process, and observes them through their metrics.
//!
//! With `--once`, memory is summed over all processes, so it counts the shared binary once for each. If the demo itself is
//! killed, its children exit at once, and its temporary directory remains.

mod arguments;
mod child;
mod http;
mod lifeline;
mod logs;
mod lookups;
mod messages;
mod monitor;
mod moves;
mod notices;
mod options;
mod role;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt as _;
use tokio::sync::watch;

pub(super) use self::arguments::AGENTS;
pub(super) use self::child::GRACE_PERIOD;
use self::child::{Child, Supervisor};
pub(crate) use self::lifeline::end_with_launcher;
use self::logs::LogDirectory;
use self::notices::Notices;
pub(super) use self::options::DistributedOptions;
use self::role::Role;
use super::agent::{AgentSetup, AgentState};
use super::cluster::{Cluster, NAMESPACE};
use super::layer::Layer;
use super::measurements::Events;
use super::ports::{Port, Ports};
use crate::daemon::embedded::kubeconfig_file::{Entry, document, user_with_token};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::{file, output};

/// Starts the principals and agents of `demo --distributed` as child processes. The tasks that restart and stop them do not
/// belong to it, but to the `Layer` that each start is given.
pub(super) struct Launcher {
    options: DistributedOptions,
    /// The demo's temporary directory, which gets the children's kubeconfigs.
    folder: PathBuf,
    /// The binary that the children run. It is looked up once, because after a rebuild Linux reports the path of a deleted file.
    binary: PathBuf,
    logs: Arc<LogDirectory>,
    /// The child processes, in the order of their start.
    children: Vec<Child>,
    /// The children's ports. They stay reserved, so that no other process gets the port of a child that waits for its restart.
    reserved: Vec<Port>,
    /// The port at which the demo serves the sinks of all agents.
    sink: Port,
    /// The address at which each agent accepts messages.
    message_ports: BTreeMap<String, SocketAddr>,
    /// The states of the agents, as the monitor has last read them from the metrics.
    agents: watch::Sender<Vec<AgentState>>,
    notices: Arc<Notices>,
}

impl Launcher {
    pub(super) fn new(options: &DistributedOptions, folder: &Path) -> Result<Self, Failure> {
        let logs = LogDirectory::open(options.logs.as_deref().unwrap_or_else(|| Path::new("logs")))?;
        Ok(Self {
            options: options.clone(),
            folder: folder.to_owned(),
            binary: std::env::current_exe().or_fail("cannot find this program's file")?,
            logs: Arc::new(logs),
            children: Vec::new(),
            reserved: Vec::new(),
            sink: Port::reserve().or_fail("cannot find a free port")?,
            message_ports: BTreeMap::new(),
            agents: watch::Sender::default(),
            notices: Arc::default(),
        })
    }

    pub(super) async fn start_principal(
        &mut self,
        control: &Cluster,
        options: BTreeMap<String, String>,
        ports: Ports,
        layer: &mut Layer,
    ) -> Result<(), Failure> {
        let number = 1 + self.children.iter().filter(|child| child.role.is_principal()).count();
        self.reserved.extend([ports.agents, ports.proxy, ports.web, ports.peers]);
        let arguments = arguments::principal(options, &self.options);
        self.start(Role::Principal(number), control, arguments, layer).await
    }

    pub(super) async fn start_agent(
        &mut self,
        cluster: &Cluster,
        setup: &AgentSetup,
        layer: &mut Layer,
    ) -> Result<(), Failure> {
        let message_port = self.reserve_port()?;
        self.message_ports.insert(cluster.name.clone(), message_port);
        let mut arguments = arguments::agent(&cluster.name, setup, &self.options);
        arguments.push(format!("--message-port={}", message_port.port()));
        arguments.push(format!("--message-sink=http://{}/{}", self.sink.address, cluster.name));
        self.start(Role::Agent(cluster.name.clone()), cluster, arguments, layer).await
    }

    /// Starts a child process for `cluster`, and returns when it is ready. A task in `layer` restarts it from then on.
    async fn start(
        &mut self,
        role: Role,
        cluster: &Cluster,
        arguments: Vec<String>,
        layer: &mut Layer,
    ) -> Result<(), Failure> {
        output::say(&format!("[START] {}...", role.heading()));
        let metrics = self.reserve_port()?;
        let health = self.reserve_port()?;
        let mut arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
        arguments.extend([
            format!("--metrics-port={}", metrics.port()).into(),
            format!("--healthz-port={}", health.port()).into(),
            "--metrics-on-loopback=true".into(),
            format!("--namespace={NAMESPACE}").into(),
            "--kubeconfig".into(),
            self.write_kubeconfig(&role, cluster)?.into(),
        ]);

        let (pid, watched) = watch::channel(None);
        let supervisor = Supervisor {
            role: role.clone(),
            binary: self.binary.clone(),
            arguments,
            logs: Arc::clone(&self.logs),
            notices: Arc::clone(&self.notices),
            restart_delay: self.options.restart_delay,
            pid,
        };
        let process = supervisor.start(health).await?;
        layer.spawn(|stop| supervisor.run(process, stop));
        self.children.push(Child { role, metrics, pid: watched });
        Ok(())
    }

    fn reserve_port(&mut self) -> Result<SocketAddr, Failure> {
        let port = Port::reserve().or_fail("cannot find a free port")?;
        let address = port.address;
        self.reserved.push(port);
        Ok(address)
    }

    /// Writes a kubeconfig for one child process, and returns its path. The children do not share the demo's kubeconfig,
    /// because users change that one.
    fn write_kubeconfig(&self, role: &Role, cluster: &Cluster) -> Result<PathBuf, Failure> {
        let server = format!("https://{}", cluster.address);
        let entry = Entry { name: cluster.name.clone(), server, user: "demo" };
        let user = user_with_token(entry.user, &cluster.token);
        let document = document(cluster.ca.as_bytes(), NAMESPACE, &[user], &[entry]);
        let path = self.folder.join(format!("{}.kubeconfig", role.file_stem()));
        file::replace(&path, &document.to_string())
            .or_fail(format!("cannot write {}", path.display()))
            .remedy("free space on its disk, or choose another one with $TMPDIR")?;
        Ok(path)
    }

    /// Publishes the users' `kubeconfig` and Prometheus' targets in the log directory, starts the monitor, the lookups and the
    /// messages, and prints the children's PIDs. Call it when all processes run. `catalogs` has the addresses for each of [`AGENTS`],
    /// or is empty.
    pub(super) fn finish_start(
        &self,
        kubeconfig: &Path,
        catalogs: &[tiphys_catalog::Addresses],
        layer: &mut Layer,
    ) -> Result<(), Failure> {
        self.logs.link_kubeconfig(kubeconfig)?;
        self.logs.write_targets(&monitor::prometheus_targets(&self.children))?;

        let monitor = monitor::run(self.children.clone(), self.agents.clone(), Arc::clone(&self.notices));
        let http_addresses = catalogs.iter().map(|catalog| catalog.http[0]);
        let lookups = lookups::run(AGENTS.into_iter().zip(http_addresses).collect());
        let sending = messages::send(self.message_ports.clone());
        layer.spawn(|stop| {
            stop.run_until_cancelled_owned(futures::future::join3(monitor, lookups, sending)).map(|_| Ok(()))
        });
        layer.spawn(|stop| messages::receive(self.sink.address, Arc::clone(&self.notices), stop));

        output::say("[SUCCESS] All processes started!");
        for child in &self.children {
            if let Some(pid) = child.pid() {
                output::say(&format!("{}: PID {pid}", child.role));
            }
        }
        for (agent, address) in &self.message_ports {
            output::say(&format!("Messages from {agent}: http://{address}/agents/NAME"));
        }
        // Joining an empty name adds the slash.
        output::say(&format!("Logs available in: {}", self.logs.path().join("").display()));
        Ok(())
    }

    /// Returns the absolute path of the users' kubeconfig, for use in another terminal.
    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.logs.kubeconfig()
    }

    /// Waits until the monitor has seen all agents connected.
    pub(super) async fn connected(&self) {
        let are_connected =
            |agents: &Vec<AgentState>| !agents.is_empty() && agents.iter().all(|agent| agent.is_connected);
        // This cannot fail, because `self` owns the sender.
        let _ = self.agents.subscribe().wait_for(are_connected).await;
    }

    pub(super) fn agents(&self) -> Vec<AgentState> {
        self.agents.borrow().clone()
    }

    pub(super) async fn events(&self) -> Events {
        monitor::events(&self.children).await
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.children.iter().filter_map(Child::pid).collect()
    }

    pub(super) async fn notice(&self) -> String {
        self.notices.next().await
    }
}
