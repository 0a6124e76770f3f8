//! A control plane, a principal, clusters and agents, connected by mTLS on loopback.
//!
//! Each side runs in its own runtime, so that it can be killed as by `kill -9`: all tasks stop at their next await,
//! without cleanup. Its API server keeps running.

mod objects;
mod sides;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tiphys_admin::held_deletion::KNOWN_ORIGINALS;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::ServerTls;
use tiphys_core::security::token::Issuer;
use tiphys_kube::event_recorder;
use tiphys_model::pattern::NamePattern;
use tiphys_model::{Kind, Mode};
use tiphys_net::transport::DialOptions;
use tiphys_rules::sync::ownership::AdoptionPolicy;
use tiphys_rules::sync::preserved::PreservedKeys;
use tiphys_test::installation::{self, ANY_PORT, Builder, figure, resources};
pub(crate) use tiphys_test::installation::{Cluster, DAY};
use tokio::time::{Instant, sleep};

pub(crate) use self::objects::{application, delete, merge, open_project, revision, source_uid};
pub(crate) use self::sides::{Process, RunningAgent, Served};

/// Interval of comparisons, which find lost changes. Short, because tests wait for them.
const RESYNC: Duration = Duration::from_secs(2);
/// Delay between the first checks of a condition. Later, the delay is a tenth of the time that has passed, because long
/// waits would otherwise take much CPU time.
const MIN_CHECK_DELAY: Duration = Duration::from_millis(10);
/// Longest delay between two checks of a condition.
const MAX_CHECK_DELAY: Duration = Duration::from_millis(100);

/// All fleets share one key, because generating an RSA key is slow. Each has its own CA.
static JWT_SIGNING_KEY: LazyLock<Secret> = LazyLock::new(|| Issuer::generate_key(2048).unwrap());

/// Creates a client whose tasks run in the current runtime.
pub(crate) type Connect = Arc<dyn Fn() -> Client + Send + Sync>;

/// Changes how an agent connects to the principal, for example over WebSocket or a proxy.
pub(crate) type Reach = Arc<dyn Fn(DialOptions) -> DialOptions + Send + Sync>;

/// Public settings apply to sides that are started after the change.
pub(crate) struct Fleet {
    /// Has the namespace, the CA, the issuer of tokens and the interval of comparisons.
    pub(crate) builder: Builder,
    pub(crate) control: Cluster,
    address: SocketAddr,
    pub(crate) proxy: SocketAddr,
    pub(crate) connections: tiphys_principal::Connections,
    /// Principals connect to each other.
    pub(crate) has_peers: bool,
    /// `None` connects directly over HTTP/2.
    pub(crate) reach: Option<Reach>,
    /// `--enable-compression` of the agents.
    pub(crate) compression: Option<bool>,
    /// `--liveness-interval` of the agents.
    pub(crate) liveness: tiphys_agent::fleet::sessions::Liveness,
    /// Access to the API of the agents' clusters.
    pub(crate) served: Served,
    /// How agents take part in pauses, if it is not the default.
    pub(crate) taking_part: BTreeMap<String, tiphys_agent::delivery::pause::PauseSettings>,
    /// How agents treat existing resources.
    pub(crate) adoption: AdoptionPolicy,
    /// The operation that agents start on an Application that they recreate.
    pub(crate) on_recreate: Option<Value>,
    /// The annotations and labels that agents leave on their copies.
    pub(crate) preserved: PreservedKeys,
    /// Minimum interval between two changes of an Application that an agent sends.
    pub(crate) buffer_interval: Option<Duration>,
    pub(crate) cluster_view: Option<tiphys_principal::ClusterViewConfig>,
    pub(crate) cluster_cache: Option<tiphys_agent::ClusterCacheConfig>,
    /// Time after which agents report a silent application controller. It is `None` by default, because no Argo CD runs.
    pub(crate) controller_timeout: Option<Duration>,
    /// Maps Applications to agents by their destination.
    pub(crate) by_destination: bool,
    pub(crate) ignores_destinations: bool,
    pub(crate) allowed_namespaces: Vec<NamePattern>,
    pub(crate) label_selector: Option<String>,
    pub(crate) deletion_limit: Option<usize>,
    /// Clusters also get the controller's settings, and repositories without a project.
    pub(crate) syncs_everything: bool,
    /// Agents have `--sync-settings`.
    pub(crate) asks_for_settings: bool,
    pub(crate) disconnect_grace_period: Option<Duration>,
    /// `--catalog` of principal and agents.
    pub(crate) catalog: bool,
    /// `--catalog-import-limit` of the agents.
    pub(crate) import_limit: u64,
    pub(crate) kafka: Option<tiphys_principal::addons::kafka::KafkaConfig>,
    pub(crate) repo_server: Option<tiphys_principal::RepoServerConfig>,
    /// `--repo-server-port` of the agents that have it.
    pub(crate) repo_server_ports: BTreeMap<String, SocketAddr>,
    /// `--pod-name` of the agents that have it.
    pub(crate) pod_names: BTreeMap<String, String>,
    /// Agents whose client certificate has another name.
    pub(crate) certificates: BTreeMap<String, String>,
    /// Creates missing namespaces of Applications.
    pub(crate) create_namespaces: bool,
    /// The principal's client for its API server, if it is not the administrator's.
    pub(crate) as_principal: Option<Connect>,
    /// The same for agents, by name.
    pub(crate) as_agents: BTreeMap<String, Connect>,
    /// The Redis behind the Redis proxy, and the proxy's TLS settings.
    pub(crate) redis_proxy: Option<(tiphys_sync::redis::Config, Option<ServerTls>)>,
    redis_proxy_address: SocketAddr,
    pub(crate) collector: Option<SocketAddr>,
    /// Rate limits for Kubernetes Events. `None` writes no Events.
    pub(crate) events: Option<event_recorder::Limits>,
    /// Authentication of the principal's web page. `None` turns the page off.
    pub(crate) viewers: Option<tiphys_principal::Access>,
    pub(crate) web: Option<SocketAddr>,
    pub(crate) redis: BTreeMap<String, tiphys_sync::redis::Config>,
    pub(crate) runners: BTreeMap<String, tiphys_agent::addons::commands::RunnerAddress>,
    max_message_size: usize,
    /// Metrics of the running principal.
    pub(crate) figures: prometheus::Registry,
    principal: Option<(Process, tiphys_principal::Handle)>,
    clusters: BTreeMap<String, Cluster>,
    pub(crate) autonomous: BTreeSet<String>,
    agents: BTreeMap<String, RunningAgent>,
    /// Sessions that the principal had accepted when the last agent was started.
    sessions: u64,
}

const SESSIONS: &str = "argocd_principal_agent_connections_total";

impl Deref for Fleet {
    type Target = Builder;

    fn deref(&self) -> &Builder {
        &self.builder
    }
}

impl DerefMut for Fleet {
    fn deref_mut(&mut self) -> &mut Builder {
        &mut self.builder
    }
}

pub(crate) async fn create_namespace(client: &Client, name: &str) {
    installation::create_namespace(client, name).await.unwrap();
}

impl Fleet {
    /// Managed agents, each with its own cluster. All API servers are embedded.
    pub(crate) async fn embedded(agents: &[&str]) -> Self {
        let clusters = agents.iter().map(|name| ((*name).to_owned(), Cluster::embedded())).collect();
        Self::start(Cluster::embedded(), clusters, &[]).await
    }

    /// The same with a maximum message size.
    pub(crate) async fn with_messages_of(agents: &[&str], bytes: usize) -> Self {
        let clusters = agents.iter().map(|name| ((*name).to_owned(), Cluster::embedded())).collect();
        Self::start_with(Cluster::embedded(), clusters, &[], bytes).await
    }

    /// The same with autonomous agents.
    pub(crate) async fn autonomous(agents: &[&str]) -> Self {
        let clusters = agents.iter().map(|name| ((*name).to_owned(), Cluster::embedded())).collect();
        Self::start(Cluster::embedded(), clusters, agents).await
    }

    /// The same on the given clusters. Agents in `autonomous` run in autonomous mode.
    pub(crate) async fn start(
        control: Cluster,
        clusters: BTreeMap<String, Cluster>,
        autonomous: &[&str],
    ) -> Self {
        Self::start_with(control, clusters, autonomous, 16 << 20).await
    }

    async fn start_with(
        control: Cluster,
        clusters: BTreeMap<String, Cluster>,
        autonomous: &[&str],
        max_message_size: usize,
    ) -> Self {
        let mut fleet = Self::prepare(control, clusters, autonomous, max_message_size).await;
        fleet.start_all().await;
        fleet
    }

    /// The same without starting principal and agents.
    pub(crate) async fn prepare(
        control: Cluster,
        clusters: BTreeMap<String, Cluster>,
        autonomous: &[&str],
        max_message_size: usize,
    ) -> Self {
        static FLEETS: AtomicU32 = AtomicU32::new(0);
        tiphys_test::program::log_for_tests();
        let namespace = format!("argocd-{}-{}", std::process::id(), FLEETS.fetch_add(1, Ordering::Relaxed));
        let ca = Ca::generate("first", clock::now(), 10 * DAY).unwrap();
        let builder = Builder::with_keys(&namespace, ca, JWT_SIGNING_KEY.clone()).unwrap();
        let fleet = Self {
            builder: Builder { resync_interval: Some(RESYNC), ..builder },
            control,
            address: ANY_PORT,
            proxy: ANY_PORT,
            connections: tiphys_principal::Connections::default(),
            has_peers: false,
            reach: None,
            compression: None,
            liveness: tiphys_agent::fleet::sessions::Liveness::default(),
            served: Served::default(),
            taking_part: BTreeMap::new(),
            adoption: AdoptionPolicy::Always,
            on_recreate: None,
            preserved: PreservedKeys::default(),
            buffer_interval: None,
            cluster_view: None,
            cluster_cache: None,
            controller_timeout: None,
            by_destination: false,
            ignores_destinations: false,
            allowed_namespaces: vec![NamePattern::new("*").unwrap()],
            label_selector: None,
            deletion_limit: None,
            syncs_everything: false,
            asks_for_settings: false,
            disconnect_grace_period: Some(Duration::from_secs(60)),
            catalog: false,
            import_limit: 32 << 20,
            kafka: None,
            repo_server: None,
            repo_server_ports: BTreeMap::new(),
            pod_names: BTreeMap::new(),
            certificates: BTreeMap::new(),
            create_namespaces: false,
            as_principal: None,
            as_agents: BTreeMap::new(),
            redis_proxy: None,
            redis_proxy_address: ANY_PORT,
            collector: None,
            events: None,
            viewers: None,
            web: None,
            redis: BTreeMap::new(),
            runners: BTreeMap::new(),
            max_message_size,
            figures: prometheus::Registry::new(),
            principal: None,
            clusters,
            autonomous: autonomous.iter().map(|name| (*name).to_owned()).collect(),
            agents: BTreeMap::new(),
            sessions: 0,
        };
        create_namespace(&fleet.control.client(), &fleet.namespace).await;
        for cluster in fleet.clusters.values() {
            create_namespace(&cluster.client(), &fleet.namespace).await;
        }
        fleet
    }

    pub(crate) async fn start_all(&mut self) {
        let names: Vec<String> = self.clusters.keys().cloned().collect();
        if !self.create_namespaces {
            for name in &names {
                create_namespace(&self.control.client(), name).await;
            }
        }
        self.start_principal().await;
        for name in names {
            self.start_agent(&name);
        }
    }

    /// Connection settings for an agent with this name.
    pub(crate) fn dial(&self, name: &str) -> DialOptions {
        let straight = self.dial_options(name, self.address.port()).unwrap();
        match &self.reach {
            None => straight,
            Some(reach) => reach(straight),
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn access_token(&self, agent: &str) -> String {
        let agent = tiphys_model::AgentName::new(agent).unwrap();
        let subject = tiphys_core::security::token::Subject { agent, mode: Mode::Managed };
        self.issuer.issue(&subject, clock::now()).unwrap().access
    }

    pub(crate) fn redis_proxy_address(&self) -> SocketAddr {
        self.redis_proxy_address
    }

    pub(crate) fn cluster(&self, agent: &str) -> &Cluster {
        &self.clusters[agent]
    }

    pub(crate) fn principal(&self) -> &tiphys_principal::Handle {
        &self.principal.as_ref().unwrap().1
    }

    /// Sums a counter of the running principal over all labels.
    pub(crate) fn figure(&self, name: &str) -> u64 {
        figure(&self.figures, name, &[]) as u64
    }

    /// Sums a counter of a running agent over all labels.
    pub(crate) fn agent_figure(&self, agent: &str, name: &str) -> u64 {
        figure(&self.agents[agent].figures, name, &[]) as u64
    }

    pub(crate) fn gauge(&self, name: &str) -> i64 {
        figure(&self.figures, name, &[]) as i64
    }

    pub(crate) fn control_client(&self) -> Client {
        self.control.client()
    }

    /// Namespace of Argo CD, principal and agents.
    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// API for the control plane: Applications of an agent, or projects and repositories.
    pub(crate) fn at_control(&self, kind: Kind, agent: &str) -> Api<DynamicObject> {
        let namespace = if kind == Kind::Application { agent } else { &self.namespace };
        resources(&self.control.client(), kind, Some(namespace))
    }

    /// API for an agent's cluster.
    pub(crate) fn at_cluster(&self, kind: Kind, agent: &str) -> Api<DynamicObject> {
        resources(&self.clusters[agent].client(), kind, Some(&self.namespace))
    }

    /// Waits until the principal has recorded an original. If the original is deleted while no principal runs, only
    /// recorded originals lead to the deletion of their copies.
    pub(crate) async fn until_recorded(&self, original: &DynamicObject) {
        let hash = Sha256::digest(original.metadata.uid.as_deref().unwrap());
        let maps: Api<ConfigMap> = Api::namespaced(self.control.client(), &self.namespace);
        Self::until("the record of an original", async || {
            let map = maps.get_opt(KNOWN_ORIGINALS).await.ok()??;
            let is_there = |list: &ByteString| list.0.chunks(8).any(|entry| entry == &hash[..8]);
            map.binary_data?.values().any(is_there).then_some(())
        })
        .await;
    }

    /// Reports an operation's phase like Argo CD's application controller: the request in `operation` stays until the
    /// operation has ended.
    pub(crate) async fn operate(api: &Api<DynamicObject>, name: &str, phase: &str) {
        let application = api.get(name).await.unwrap();
        let operation = application.data["operation"].clone();
        assert!(!operation.is_null(), "{name} has no operation");
        let state = json!({"phase": phase, "operation": operation, "startedAt": "2026-01-01T00:00:00Z"});
        let mut patch = json!({"status": {"operationState": state}});
        if !matches!(phase, "Running" | "Terminating") {
            patch["operation"] = Value::Null;
        }
        merge(api, name, patch).await;
    }

    pub(crate) async fn create(&self, agent: &str, name: &str) -> DynamicObject {
        self.at_control(Kind::Application, agent)
            .create(&PostParams::default(), &application(name, "main"))
            .await
            .unwrap()
    }

    /// Calls `look` until it returns a value. Fails with `what` after a timeout.
    pub(crate) async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
        let began = Instant::now();
        loop {
            if let Some(found) = look().await {
                return found;
            }
            let waited = began.elapsed();
            assert!(waited < installation::TIMEOUT, "it never came: {what}");
            sleep((waited / 10).clamp(MIN_CHECK_DELAY, MAX_CHECK_DELAY)).await;
        }
    }

    pub(crate) async fn until_is(
        api: &Api<DynamicObject>,
        name: &str,
        what: &str,
        is_so: impl Fn(&DynamicObject) -> bool,
    ) -> DynamicObject {
        Self::until(what, async || api.get_opt(name).await.ok().flatten().filter(&is_so)).await
    }

    pub(crate) async fn until_gone(api: &Api<DynamicObject>, name: &str) {
        Self::until(&format!("{name} gone"), async || api.get_opt(name).await.ok()?.is_none().then_some(()))
            .await;
    }

    /// Why an agent is not ready.
    pub(crate) fn reasons(&self, name: &str) -> Vec<String> {
        self.agents[name].handle.readiness().reasons().into_iter().map(|reason| reason.detail).collect()
    }

    /// Returns true if the agent waits for the end of another replica.
    pub(crate) fn is_replaced(&self, name: &str) -> bool {
        let reasons = self.agents[name].handle.health().reasons();
        reasons.iter().any(|reason| reason.detail.contains("another replica"))
    }

    /// Waits until the principal has accepted or refused the last started agent. Returns the reason of a refusal.
    pub(crate) async fn refusal(&self, name: &str) -> Option<String> {
        Self::until("the principal's answer to a session", async || {
            let refused = self
                .reasons(name)
                .into_iter()
                .find(|reason| reason.contains("the principal refused this agent"));
            // An agent counts as connected before the principal has answered.
            (refused.is_some() || self.figure(SESSIONS) > self.sessions).then_some(refused)
        })
        .await
    }

    /// Waits until an agent's counter has grown by two. One whole round of the counted work then lies after this call,
    /// even if another one was already under way.
    pub(crate) async fn until_counted_twice(&self, agent: &str, name: &str) {
        let before = self.agent_figure(agent, name);
        Self::until(name, async || (self.agent_figure(agent, name) >= before + 2).then_some(())).await;
    }

    /// Waits until an agent that the principal refuses has made another whole attempt to connect.
    ///
    /// An agent has one thread, and an embedded API server answers on that thread. So a write that was due before this call has
    /// had its turn by then, however slow the machine is.
    pub(crate) async fn until_refused_again(&self, agent: &str) {
        self.until_counted_twice(agent, "tiphys_agent_connection_failures_total").await;
    }

    /// Waits until all agents are connected and all outboxes are empty.
    pub(crate) async fn until_quiet(&self) {
        Self::until("quiet", async || {
            let sent = self.principal().agents().iter().all(|agent| agent.outbox == 0);
            let said =
                self.agents.values().all(|agent| agent.handle.is_connected() && agent.handle.outbox() == 0);
            (sent && said).then_some(())
        })
        .await;
    }
}
