//! State of a run: API servers, both sides, their connections, and a ledger of user actions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use kube::api::PostParams;
use parking_lot::Mutex;
use serde_json::Value;
use tiphys_apiserver::{ApiServer, Definitions, Options};
use tiphys_core::process::tasks::Tasks;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::api::Trouble;
use super::deletion::HOOKS;
use super::history::History;
use super::journal::Journal;
use super::losses::Losses;
use super::mistakes::MistakeKind;
use super::operations::{Excuse, Operations};
use super::outage::{Effect, OutageKind};
use super::plan::Plan;
use super::site::Site;
use super::wire::{Running, Wire};
use super::workloads::{Workload, Workloads};

/// Namespace of Argo CD at the control plane and on all clusters.
pub(crate) const NAMESPACE: &str = "argocd";
/// Namespace on the clusters without Argo CD, where an agent may be started by mistake.
pub(crate) const OTHER_NAMESPACE: &str = "argocd-two";
/// Name of the cluster in the destinations that users write. No agent or cluster Secret has it.
pub(crate) const UNKNOWN_CLUSTER: &str = "somewhere";
/// Maximum message size in bytes, far above the sizes in a simulation.
pub(crate) const LARGEST: usize = 4 << 20;
/// Start time of every run, in seconds since 1970.
const START: i64 = 1_800_000_000;

pub(super) fn began() -> jiff::Timestamp {
    jiff::Timestamp::from_second(START).unwrap_or_default()
}

/// Location of an API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Control,
    Cluster(usize),
}

/// The last declaration of a resource by its users.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Declared {
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) finalizers: Vec<String>,
    pub(crate) content: Value,
}

impl Declared {
    pub(crate) fn of(kind: Kind, object: &Object) -> Self {
        let finalizers = object.metadata.finalizers.iter().flatten();
        Self {
            uid: object.uid().to_owned(),
            labels: object.metadata.labels.clone().unwrap_or_default(),
            finalizers: finalizers
                .filter(|finalizer| !HOOKS.contains(&finalizer.as_str()))
                .cloned()
                .collect(),
            content: object.field(kind.content_field()).cloned().unwrap_or(Value::Null),
        }
    }
}

/// Records of the whole run, for checking the promises.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) declared: BTreeMap<(Place, ResourceKey), Declared>,
    /// Resources that users have ever declared at each place.
    names: BTreeSet<(Place, ResourceKey)>,
    pub(crate) workloads: Workloads,
    pub(crate) losses: Losses,
    pub(crate) history: History,
    /// Number of starts, by cluster and operation.
    pub(crate) started: BTreeMap<(usize, String), u32>,
    /// Operations that the agent has failed instead of starting them, by cluster.
    pub(crate) denied: BTreeSet<(usize, String)>,
    /// Operations that the control plane stopped showing before Argo CD had started them, by cluster.
    pub(crate) ended_early: BTreeSet<(usize, String)>,
    /// When Argo CD last began a sync that no user had requested, by cluster and UID of the Application there.
    pub(crate) own_syncs: BTreeMap<(usize, String), Instant>,
    /// The last status written by Argo CD, by cluster and UID.
    pub(crate) status: BTreeMap<(usize, String), Value>,
    /// UIDs of all copies, by place and UID of the source.
    pub(crate) copies: BTreeMap<(Place, String), BTreeSet<String>>,
    /// UIDs of resources at control planes and clusters that are connected by mistake.
    pub(crate) foreign: BTreeSet<String>,
    /// UIDs of originals that were created by mistake, with the names of the clusters' own resources.
    pub(crate) namesakes: BTreeSet<String>,
    /// UIDs of deleted originals.
    pub(crate) ended: BTreeSet<String>,
    pub(crate) deleted_by_users: BTreeSet<String>,
    /// Applications, by agent and name, on which the owner toggled ignore-sync. This can delete their mirror once more,
    /// with the operations requested on it.
    pub(crate) hidden: BTreeSet<(usize, String)>,
    /// Copies that were deleted after their original, and not by a user. They must not come back.
    pub(crate) finished: BTreeSet<(Place, ResourceKey, String)>,
    /// Planned mistakes that were not made, because the run never reached the state that they need.
    pub(crate) skipped_mistakes: Vec<MistakeKind>,
    pub(crate) effects: BTreeSet<Effect>,
    pub(crate) violations: Vec<String>,
    /// True if one of the violations is about a workload that should not have been removed.
    pub(crate) has_lost_workload: bool,
    /// Number of changes seen at the API servers.
    pub(crate) changes: u64,
    counter: u64,
}

impl Ledger {
    /// Returns a number that was not used before.
    pub(crate) fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(crate) fn violation(&mut self, text: String) {
        if !self.violations.contains(&text) {
            self.violations.push(text);
        }
    }

    /// An agent in another namespace that meets another control plane is, for all that anybody can tell, a second installation on
    /// the cluster. Its copies do no harm to the first one.
    pub(crate) fn is_of_other_installation(&self, object: &Object) -> bool {
        object.namespace() == OTHER_NAMESPACE
            && object.source_uid().is_some_and(|uid| self.foreign.contains(&uid.0))
    }

    /// Removes and returns what users declared, after all resources of a kind were lost.
    pub(crate) fn lose(&mut self, place: Place, kind: Kind) -> Vec<(ResourceKey, Declared)> {
        let lost = self.declared.extract_if(.., |(at, key), _| *at == place && key.kind == kind);
        lost.map(|((_, key), declared)| (key, declared)).collect()
    }

    /// Adapts the records to the contents of a restored API server. Returns lost declarations of users.
    pub(crate) fn restore(
        &mut self,
        place: Place,
        name: &str,
        objects: &BTreeMap<ResourceKey, Object>,
        workloads: BTreeMap<String, Workload>,
    ) -> Vec<(ResourceKey, Declared)> {
        let mut lost = Vec::new();
        self.declared.retain(|(at, key), declared| {
            if *at == place && objects.get(key).is_none_or(|object| object.uid() != declared.uid) {
                lost.push((key.clone(), declared.clone()));
            }
            *at != place
        });
        for (key, object) in objects {
            // It may have been deleted after the backup, and exists again.
            self.ended.remove(object.uid());
            self.finished.retain(|(_, _, source)| source != object.uid());
            if self.names.contains(&(place, key.clone()))
                && object.source_uid().is_none()
                && !object.is_deleting()
            {
                self.declared.insert((place, key.clone()), Declared::of(key.kind, object));
            }
        }
        self.finished.retain(|(at, _, _)| *at != place);
        if place == Place::Control {
            self.history.control_plane_replaced(&objects.values().map(Object::uid).collect());
        }
        if let Place::Cluster(index) = place {
            self.workloads.restore(name, workloads);
            self.status.retain(|(at, _), _| *at != index);
            let status = objects.values().filter_map(|object| {
                Some(((index, object.uid().to_owned()), object.field("status")?.clone()))
            });
            self.status.extend(status);
        }
        lost
    }
}

/// A running principal or agent.
pub(crate) struct Incarnation {
    /// Cancelled by a crash: from then on, the process neither acts nor receives anything.
    pub(crate) dead: CancellationToken,
    pub(crate) cancel: CancellationToken,
    pub(crate) tasks: Tasks,
    pub(crate) handle: Option<tiphys_agent::Handle>,
}

/// One of the principals. Agents may connect to any of them.
#[derive(Default)]
pub(crate) struct Principal {
    pub(crate) running: Running,
    pub(crate) process: Mutex<Option<Incarnation>>,
}

impl Principal {
    /// Returns the number of the principal's tasks, or `None` while it is down.
    pub(crate) fn running_tasks(&self) -> Option<usize> {
        self.process.lock().as_ref().map(|process| process.tasks.running())
    }
}

/// Process options that mistakes can change.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) no_namespaces: bool,
    /// The agent whose namespace is mistyped.
    pub(crate) wrong_namespace: Option<usize>,
    pub(crate) label_selector: Option<String>,
    pub(crate) destination_based_mapping: bool,
    pub(crate) agents: Vec<AgentSettings>,
}

#[derive(Clone, Debug)]
pub(crate) struct AgentSettings {
    pub(crate) mode: Mode,
    /// The name in the agent's certificate.
    pub(crate) certificate: AgentName,
    pub(crate) destination_based_mapping: bool,
    pub(crate) namespace: String,
}

impl Settings {
    fn correct(plan: &Plan) -> Self {
        let agents = plan.agents.iter().map(|agent| AgentSettings {
            mode: agent.mode,
            certificate: agent.name.clone(),
            destination_based_mapping: false,
            namespace: NAMESPACE.to_owned(),
        });
        Self {
            no_namespaces: false,
            wrong_namespace: None,
            label_selector: None,
            destination_based_mapping: false,
            agents: agents.collect(),
        }
    }
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    crds: Definitions,
    began: Instant,
    pub(crate) settings: Mutex<Settings>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) control: Site,
    /// The API server that principals use by mistake when they start, instead of `control`.
    pub(crate) other_control: Mutex<Option<Arc<Site>>>,
    pub(crate) clusters: Vec<Site>,
    pub(crate) wires: Vec<Arc<Wire>>,
    pub(crate) principals: Vec<Principal>,
    pub(crate) agents: Vec<Mutex<Option<Incarnation>>>,
    pub(crate) ledger: Mutex<Ledger>,
    pub(crate) operations: Mutex<Operations>,
    /// True during the acting phase, while users and faults are active.
    pub(crate) acting: Mutex<bool>,
    /// True during the long outage of the plan.
    pub(crate) is_in_outage: Mutex<bool>,
}

impl World {
    /// Creates the API servers with the resources that exist before Tiphys starts.
    pub(crate) async fn new(plan: Plan, crds: Definitions) -> anyhow::Result<Self> {
        let journal = Arc::new(Journal::new());
        let options = || Options { crds: crds.clone(), start: Some(began()), ..Options::default() };
        let site = |name: &str| {
            let rng = plan.rng(&format!("api of {name}"));
            let trouble = Trouble::new(name, rng, plan.api, Arc::clone(&journal));
            Site::new(ApiServer::new(options()), trouble)
        };
        let control = site("control");
        let clusters: Vec<Site> = plan.agents.iter().map(|agent| site(&format!("@{}", agent.name))).collect();
        for (index, cluster) in clusters.iter().enumerate() {
            furnish(&cluster.client, &plan, Place::Cluster(index)).await?;
        }
        furnish(&control.client, &plan, Place::Control).await?;
        let wires = plan
            .agents
            .iter()
            .map(|agent| {
                let rng = plan.rng(&format!("wire of {}", agent.name));
                Arc::new(Wire::new(agent.name.clone(), agent.features.clone(), rng, Arc::clone(&journal)))
            })
            .collect();
        Ok(Self {
            agents: plan.agents.iter().map(|_| Mutex::default()).collect(),
            principals: (0..plan.principals).map(|_| Principal::default()).collect(),
            settings: Mutex::new(Settings::correct(&plan)),
            crds,
            began: Instant::now(),
            operations: Mutex::new(Operations::new(Arc::clone(&journal))),
            plan,
            journal,
            control,
            other_control: Mutex::default(),
            clusters,
            wires,
            ledger: Mutex::default(),
            acting: Mutex::new(true),
            is_in_outage: Mutex::new(false),
        })
    }

    /// The current time of the API servers.
    pub(crate) fn now(&self) -> jiff::Timestamp {
        let elapsed = i64::try_from(self.began.elapsed().as_secs()).unwrap_or_default();
        jiff::Timestamp::from_second(START + elapsed).unwrap_or_default()
    }

    /// Options for an API server created during the run.
    pub(crate) fn options(&self) -> Options {
        Options { crds: self.crds.clone(), start: Some(self.now()), ..Options::default() }
    }

    /// Records a user's declaration, unless the API server of this `generation` was replaced.
    pub(crate) fn declare(&self, place: Place, key: &ResourceKey, written: &Object, generation: u32) {
        let is_present = self.site(place).is_some_and(|site| site.slot.generation() == generation);
        if !is_present || written.is_deleting() {
            return;
        }
        let mut ledger = self.ledger.lock();
        // An edit of a copy made by mistake may be kept or lost, depending on when the mistake is corrected.
        if written.source_uid().is_some() {
            ledger.declared.remove(&(place, key.clone()));
            return;
        }
        ledger.names.insert((place, key.clone()));
        ledger.declared.insert((place, key.clone()), Declared::of(key.kind, written));
    }

    /// Excuses the operations that an API server has had unfinished at some time between `since` and now. A cluster has
    /// those of its agent, and the control plane those of all agents.
    pub(crate) fn excuse_operations_at(&self, place: Place, since: Instant, excuse: Excuse) {
        for agent in 0..self.plan.agents.len() {
            if place == Place::Control || place == Place::Cluster(agent) {
                self.operations.lock().excuse_agent(agent, since, excuse);
            }
        }
    }

    pub(crate) fn site(&self, place: Place) -> Option<&Site> {
        match place {
            Place::Control => Some(&self.control),
            Place::Cluster(index) => self.clusters.get(index),
        }
    }

    pub(crate) fn places(&self) -> impl Iterator<Item = (Place, &Site)> {
        let clusters = self.clusters.iter().enumerate().map(|(index, site)| (Place::Cluster(index), site));
        std::iter::once((Place::Control, &self.control)).chain(clusters)
    }

    pub(crate) fn name_of(&self, place: Place) -> String {
        match place {
            Place::Control => "control".to_owned(),
            Place::Cluster(index) => {
                self.plan.agents.get(index).map_or_else(String::new, |agent| format!("@{}", agent.name))
            }
        }
    }

    /// True if the agent runs and has a session with a principal.
    pub(crate) fn is_connected(&self, agent: usize) -> bool {
        let process = self.agents[agent].lock();
        let handle = process.as_ref().and_then(|process| process.handle.as_ref());
        handle.is_some_and(tiphys_agent::Handle::is_connected)
    }

    /// Returns the kind of the long outage that the agent's cluster has at this moment, if it has one.
    pub(crate) fn outage_of(&self, agent: usize) -> Option<OutageKind> {
        let outage = self.plan.outage?;
        (outage.agent == agent && *self.is_in_outage.lock()).then_some(outage.kind)
    }

    pub(crate) fn is_acting(&self) -> bool {
        *self.acting.lock()
    }
}

/// Creates the resources that exist before Tiphys starts: namespaces and, at the control plane, cluster Secrets.
pub(crate) async fn furnish(client: &kube::Client, plan: &Plan, place: Place) -> anyhow::Result<()> {
    create_namespace(client, NAMESPACE).await?;
    if let Place::Cluster(index) = place {
        // An agent with a wrong `--destination-based-mapping` puts its copies here.
        if let Some(agent) = plan.agents.get(index).filter(|_| !plan.mistakes.is_empty()) {
            create_namespace(client, OTHER_NAMESPACE).await?;
            create_namespace(client, agent.name.as_str()).await?;
        }
        return Ok(());
    }
    create_namespace(client, "bystanders").await?;
    for agent in &plan.agents {
        if agent.mode == Mode::Managed {
            create_namespace(client, agent.name.as_str()).await?;
        }
        if let Some(secret) = agent.cluster_secret() {
            Api::namespaced(client.clone(), NAMESPACE).create(&PostParams::default(), &secret).await?;
        }
    }
    Ok(())
}

async fn create_namespace(client: &kube::Client, name: &str) -> anyhow::Result<()> {
    let mut namespace = Namespace::default();
    namespace.metadata.name = Some(name.to_owned());
    Api::all(client.clone()).create(&PostParams::default(), &namespace).await?;
    Ok(())
}
