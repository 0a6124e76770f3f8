//! The metrics of Argo CD's application controller that dashboards and alerts use, computed when they are collected. The control
//! plane has no controller that would export them.

use std::collections::BTreeMap;
use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_core::process::options::without_credentials;
use tiphys_model::argocd::{
    Application, ApplicationSpec, Condition, HealthStatus, Operation, Source, SourceHydrator, SyncStatus,
    normalize_git_url,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Object};

use crate::fleet::registry::AgentRegistry;
use crate::routing::applications::AgentApplications;

/// The number of an Application's conditions that are counted. It is limited, because an agent chooses the conditions.
const MAX_CONDITIONS: usize = 32;
/// A condition whose type has more bytes than this is not counted, because the type becomes a label's value.
const MAX_CONDITION_TYPE: usize = 64;

/// Registers the gauges about Applications and clusters that Argo CD's application controller would export. At each
/// scrape, they are filled from `source`. Without a source they stay empty, which serves to describe them on the
/// reference page.
pub(crate) fn register_argocd(
    registry: &impl Register,
    source: Option<(Arc<AgentApplications>, Arc<AgentRegistry>)>,
) -> Result<(), Error> {
    let gauge = |name: &str, help: &str, labels: &[&str]| GaugeVec::new(Opts::new(name, help), labels);
    let info = [
        "autosync_enabled",
        "repo",
        "dest_server",
        "dest_namespace",
        "sync_status",
        "health_status",
        "operation",
    ];
    let gauges = [
        gauge(
            "argocd_app_info",
            "Always 1, for each Application on an agent's cluster",
            &[&["namespace", "name", "project"][..], &info].concat(),
        )?,
        gauge(
            "argocd_app_condition",
            "Number of an Application's conditions of this type",
            &["namespace", "name", "project", "condition"],
        )?,
        gauge(
            "argocd_cluster_info",
            "Always 1, for each agent's cluster",
            &["server", "k8s_version", "name"],
        )?,
        gauge(
            "argocd_cluster_connection_status",
            "1 while the agent is connected, can use its API server, and its application controller is not stalled, else 0",
            &["server", "k8s_version"],
        )?,
    ];
    ScrapedGauges::register(registry, gauges, move |gauges| {
        let [info, conditions, cluster, connection] = gauges else { return };
        let Some((applications, agent_registry)) = &source else { return };
        let servers = set_clusters(cluster, connection, applications, agent_registry);
        for (agent, application) in applications.all() {
            if let Some(server) = servers.get(&agent) {
                set_application(info, conditions, &application, server);
            }
        }
    })
}

/// Sets the gauges of the clusters that this principal reports, and returns the server URL of each by its agent. The
/// URL is empty for an agent without a cluster Secret.
///
/// Dashboards add up the series of all principals, so only one reports each cluster: the one with the agent's session,
/// or the one with the lowest address if the agent is disconnected.
fn set_clusters(
    cluster: &GaugeVec,
    connection: &GaugeVec,
    applications: &AgentApplications,
    registry: &AgentRegistry,
) -> BTreeMap<AgentName, String> {
    let reports_disconnected = registry.agents().has_lowest_address();
    let mut servers = BTreeMap::new();
    for (name, agent) in registry.listed() {
        let connected = agent.as_ref().filter(|agent| agent.connected_since().is_some());
        let is_elsewhere = agent.as_ref().is_some_and(|agent| agent.remote_session().is_some());
        if connected.is_none() && (is_elsewhere || !reports_disconnected) {
            continue;
        }
        let names = applications.mapping.clusters.names(&name);
        if let Some(server) = &names.server {
            let version = registry.entry(&name).versions.kubernetes;
            let works =
                connected.is_some_and(|agent| agent.cluster_problem().is_none() && agent.stall().is_none());
            cluster.with_label_values(&[server, &version, names.name()]).set(1.0);
            connection.with_label_values(&[server, &version]).set(f64::from(u8::from(works)));
        }
        servers.insert(name, names.server.unwrap_or_default());
    }
    servers
}

/// Sets the series of `argocd_app_info` and `argocd_app_condition` for one Application, whose cluster has the URL
/// `server`.
fn set_application(info: &GaugeVec, conditions: &GaugeVec, object: &Object, server: &str) {
    let application = Application::of(object);
    let spec = application.spec();
    let namespace = object.namespace();
    let name = object.name();
    let project = spec.project();

    let autosync = if spec.sync_policy().automated().is_some() { "true" } else { "false" };
    let repository = repository_label(spec);
    let sync = application.sync_status().unwrap_or(SyncStatus::Unknown);
    let health = application.health_status().unwrap_or(HealthStatus::Unknown);
    let operation = if object.is_deleting() {
        "delete"
    } else if application.operation().is_some_and(Operation::is_sync) {
        "sync"
    } else {
        ""
    };
    let labels = [
        namespace,
        name,
        project,
        autosync,
        &repository,
        server,
        spec.destination().namespace(),
        sync.as_str(),
        health.as_str(),
        operation,
    ];
    info.with_label_values(&labels).set(1.0);

    let kinds = application.conditions().filter_map(type_if_present);
    for kind in kinds.filter(|kind| kind.len() <= MAX_CONDITION_TYPE).take(MAX_CONDITIONS) {
        conditions.with_label_values(&[namespace, name, project, kind]).inc();
    }
}

/// Returns the normalised URL of an Application's first repository, without any credentials in it.
fn repository_label(spec: ApplicationSpec<'_>) -> String {
    let sources = spec.sources();
    let candidates =
        [sources.multiple().next(), spec.source_hydrator().map(SourceHydrator::dry_source), sources.single()];
    let url = candidates.into_iter().flatten().find_map(repo_url_if_present).unwrap_or_default();
    if url.starts_with("http") {
        normalize_git_url(&without_credentials(url))
    } else {
        normalize_git_url(url)
    }
}

/// Returns a source's URL. Unlike [`Source::repo_url`], this tells an absent URL from an empty one.
fn repo_url_if_present(source: Source<'_>) -> Option<&str> {
    source.json()["repoURL"].as_str()
}

/// Returns a condition's type. Unlike [`Condition::kind`], this tells an absent type from an empty one.
fn type_if_present(condition: Condition<'_>) -> Option<&str> {
    condition.json()["type"].as_str()
}
