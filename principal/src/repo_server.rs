//! Renders manifests for clusters without Git access, with the control plane's repo-server.
//!
//! No request of a cluster is forwarded, because requests can name repositories, proxies, binaries and files. An agent sends the name
//! of an Application, and [`rule`] makes the requests from the original. Nothing is remembered: the agents store the answers.

mod client;
mod credentials;
mod rule;
pub(crate) mod service;
mod settings;

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use parking_lot::{Mutex, RwLock};
use tiphys_core::model::argocd::{SETTINGS, label, project_of};
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_core::process::options::NamePattern;
use tiphys_kube::reflector::{Reflector, Select};
use tiphys_net::transport::DialOptions;
use tiphys_proto::manifests::Query;
use tiphys_proto::manifests::failure::Kind as Cause;
use tiphys_rollouts::spec::{Revisions, Spec};
use tiphys_sync::session::features::Feature;
use tokio_util::sync::CancellationToken;

use self::client::Client;
use self::credentials::{Credentials, Repository};
use self::rule::{Plan, Rule};
use self::settings::Settings;
use crate::agents::{Agents, SessionHandle};
use crate::component::{Component, Components};
use crate::metrics::Metrics;
use crate::routing::applications::AgentApplications;
use crate::routing::holds::{Hold, Holds};

/// Applications of scouts whose branches are resolved at a time.
const SCOUTS: usize = 4;

#[derive(Clone, Debug)]
pub struct RepoServerConfig {
    /// The agents without Git access.
    pub agents: Vec<NamePattern>,
    pub dial: DialOptions,
}

/// Why an agent gets no manifests. The cluster sees the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "the principal renders no manifests for agent {0}: add it to the principal's --repo-server-agents"
    )]
    Disabled(AgentName),
    /// The same for a missing Application and for that of another agent.
    #[error(
        "the control plane has no such Application for agent {0}; one that was created on the cluster, as by an app of apps, cannot be \
         rendered there: create it at the control plane, or use an ApplicationSet"
    )]
    Unknown(AgentName),
    /// By a rollout.
    #[error("{0}")]
    Held(&'static str),
    /// By the AppProject.
    #[error("{0}")]
    Refused(String),
    #[error("no user has requested a sync at the control plane")]
    NoOperation,
    #[error("{0}")]
    Unsupported(String),
    #[error("{0}")]
    Failed(String),
    /// An error of Git or of a template.
    #[error("{1}")]
    OfRepoServer(tonic::Code, String),
    #[error("{0}")]
    Unavailable(String),
}

impl Error {
    /// Its kind on the wire, and its label in metrics.
    fn classify(&self) -> (Cause, &'static str) {
        match self {
            Self::Disabled(_) => (Cause::Refused, "disabled"),
            Self::Unknown(_) => (Cause::Refused, "unknown"),
            Self::Held(_) => (Cause::Refused, "held"),
            Self::Refused(_) | Self::NoOperation => (Cause::Refused, "refused"),
            Self::Unsupported(_) => (Cause::Unsupported, "unsupported"),
            Self::Failed(_) | Self::OfRepoServer(..) => (Cause::Failed, "failed"),
            Self::Unavailable(_) => (Cause::Unavailable, "unavailable"),
        }
    }
}

/// Finds an AppProject, with the restrictions of its global projects.
pub(crate) type Projects = Box<dyn Fn(&str) -> Option<Arc<Object>> + Send + Sync>;

/// The control plane's resources, as the synchronisation knows them.
pub(crate) struct Originals {
    pub(crate) applications: Arc<AgentApplications>,
    pub(crate) projects: Projects,
    pub(crate) holds: Arc<Holds>,
}

pub(crate) struct RepoServer {
    kube: kube::Client,
    /// `None` if no agent is named.
    client: Option<Client>,
    originals: Originals,
    /// `None` until they are read. The label selector of the synchronisation does not apply to them, as in Argo CD.
    credentials: RwLock<Option<Arc<Credentials>>>,
    /// The last known ones, because Argo CD does not work without its ConfigMap.
    settings: RwLock<Option<Arc<Settings>>>,
    /// The error of the last rendering, if the repo-server was unavailable.
    outage: Mutex<Option<String>>,
    agents: Arc<Agents>,
    metrics: Arc<Metrics>,
}

#[tonic::async_trait]
impl Component for RepoServer {
    async fn watch(&self, _: &Components) {
        if self.client.is_some() {
            tokio::join!(self.follow_credentials(), self.follow_settings());
        }
    }

    /// Resolves the branches of scouts by itself, so that no cluster can have another branch pinned.
    async fn run(&self, cancel: CancellationToken) {
        let holds = &self.originals.holds;
        let work = |key: ResourceKey, agent: AgentName| async move {
            let resolved = self.resolve(&agent, &key).await.map_err(|error| error.to_string());
            holds.set_resolved(&key, resolved);
            true
        };
        holds.unconfirmed.run(SCOUTS, std::time::Duration::ZERO, cancel, work).await;
    }

    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        if let Some(problem) = self.mismatch(&session.agent.name) {
            tracing::warn!(agent = %session.agent.name, "{problem}");
            self.agents.recent_errors.record(Some(&session.agent.name), problem);
        }
    }
}

impl RepoServer {
    pub(crate) fn new(
        kube: kube::Client,
        config: Option<&RepoServerConfig>,
        originals: Originals,
        agents: Arc<Agents>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let client = config.map(|config| Client::new(config.dial.clone()));
        Self {
            kube,
            client,
            originals,
            credentials: RwLock::default(),
            settings: RwLock::default(),
            outage: Mutex::default(),
            agents,
            metrics,
        }
    }

    fn namespace(&self) -> &str {
        &self.originals.applications.mapping.namespace
    }

    async fn follow_credentials(&self) {
        let secrets: Api<Secret> = Api::namespaced(self.kube.clone(), self.namespace());
        let labels = format!("{} in (repository,repo-creds)", label::SECRET_TYPE);
        let read = |secret: Secret| Some(Arc::new(Repository::read(&secret)));
        let mut secrets = Reflector::new(secrets, Select::Labels(&labels), read)
            .warning("the credentials for rendering manifests are unknown or outdated");
        loop {
            if secrets.changed().await.is_ok() {
                *self.credentials.write() = Some(Arc::new(secrets.objects().values().cloned().collect()));
            }
        }
    }

    async fn follow_settings(&self) {
        let maps: Api<ConfigMap> = Api::namespaced(self.kube.clone(), self.namespace());
        let mut states = Reflector::one(maps, SETTINGS)
            .warning("the settings for rendering manifests are unknown or outdated");
        loop {
            if let Ok(Some(map)) = states.next_state().await {
                *self.settings.write() = Some(Arc::new(Settings::read(&map.data.unwrap_or_default())));
            }
        }
    }

    /// The remedy if only one of principal and agent has its option.
    fn mismatch(&self, name: &AgentName) -> Option<&'static str> {
        let agent = self.agents.get(name).filter(|agent| agent.mode == Mode::Managed)?;
        match (self.originals.applications.mapping.renders_for(name), agent.has(Feature::Manifests)) {
            (true, false) => Some(
                "--repo-server-agents names this agent, so it gets no repository Secrets, but it does not serve manifests: start it \
                 with --repo-server-port, or remove it from the principal's option",
            ),
            (false, true) => Some(
                "this agent has --repo-server-port, so it gets no repository Secrets, but the principal renders no manifests for it: \
                 add it to the principal's --repo-server-agents",
            ),
            (true, true) | (false, false) => None,
        }
    }

    /// The agent's Application of this name, as its cluster's Argo CD calls it.
    fn original(&self, agent: &AgentName, name: &str) -> Result<Arc<Object>, Error> {
        let AgentApplications { mapping, store, is_mirror } = &*self.originals.applications;
        if !mapping.renders_for(agent) {
            return Err(Error::Disabled(agent.clone()));
        }
        let original = rule::key(mapping, agent, name).and_then(|key| store.get(&key));
        let original =
            original.filter(|it| !is_mirror(it) && mapping.owner_of_original(it).as_ref() == Some(agent));
        original.ok_or_else(|| Error::Unknown(agent.clone()))
    }

    /// Calls `decide` with the rule for an Application of the agent.
    fn with_rule<T>(
        &self,
        agent: &AgentName,
        original: &Object,
        decide: impl FnOnce(&Rule<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let unread = |what: &str| {
            Error::Unavailable(format!("the principal has not read {what} in namespace {}", self.namespace()))
        };
        let credentials = self.credentials.read().clone().ok_or_else(|| unread("the repository Secrets"))?;
        let settings = self.settings.read().clone().ok_or_else(|| unread("a ConfigMap argocd-cm"))?;
        let project = (self.originals.projects)(project_of(original));
        decide(&Rule {
            mapping: &self.originals.applications.mapping,
            agent,
            original,
            project: project.as_deref(),
            credentials: &credentials,
            settings: &settings,
        })
    }

    fn plan(&self, agent: &AgentName, original: &Object, query: &Query) -> Result<Plan, Error> {
        let hold = self.originals.holds.without_hearsay(agent, original).ok_or(Error::Held(
            "a rollout holds this Application at a spec that only a cluster has reported; stored manifests serve it until the \
             rollout's next change",
        ))?;
        self.with_rule(agent, original, |rule| rule.plan(&hold, query))
    }

    fn client(&self, agent: &AgentName) -> Result<&Client, Error> {
        self.client.as_ref().ok_or_else(|| Error::Disabled(agent.clone()))
    }

    /// The revisions that the branches of an original have at the moment.
    async fn resolve(&self, agent: &AgentName, key: &ResourceKey) -> Result<Revisions, Error> {
        let original =
            self.original(agent, &rule::name_on_cluster(&self.originals.applications.mapping, key))?;
        let plan = self.with_rule(agent, &original, |rule| rule.plan(&Hold::Free, &Query::default()))?;
        let revisions = self.client(agent)?.resolve(&plan).await?;
        let branches = Spec::of(&original.data["spec"]).branches().zip(revisions).collect::<Vec<_>>();
        Ok(branches.into_iter().filter_map(|(branch, revision)| Some((branch?, revision))).collect())
    }

    /// Notes for `tiphys explain`.
    pub(crate) fn explain(&self, agent: &AgentName, key: &ResourceKey) -> Vec<String> {
        if let Some(mismatch) = self.mismatch(agent) {
            return vec![mismatch.to_owned()];
        }
        let mapping = &self.originals.applications.mapping;
        let original = self.original(agent, &rule::name_on_cluster(mapping, key)).ok();
        let note = original.filter(|_| key.kind == Kind::Application).map(|original| {
            let refusal = self.plan(agent, &original, &Query::default()).err().map(|error| error.to_string());
            match refusal.or_else(|| self.outage.lock().clone()) {
                None => {
                    "its cluster has no Git access, and the control plane's repo-server renders it".to_owned()
                }
                Some(why) => format!("its cluster has no Git access, and it is not rendered: {why}"),
            }
        });
        note.into_iter().collect()
    }
}
