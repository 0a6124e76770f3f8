//! The metrics of Argo CD's application controller that dashboards and alerts use, computed when they are collected. The control
//! plane has no controller that would export them.

use std::collections::BTreeMap;
use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use serde_json::Value;
use tiphys_core::model::argocd::{automated_sync, normalize_git_url, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Object};
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_core::process::options::without_credentials;

use crate::registry::AgentRegistry;
use crate::routing::applications::AgentApplications;

/// Without a source, the metrics are only described.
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
            "1 while the agent is connected and can use its API server, else 0",
            &["server", "k8s_version"],
        )?,
    ];
    ScrapedGauges::register(registry, gauges, move |gauges| {
        let ([info, conditions, cluster, connection], Some((applications, listed))) = (gauges, &source)
        else {
            return;
        };
        let (clusters, has_disconnected) =
            (&applications.mapping.clusters, listed.agents.has_lowest_address());
        let mut servers: BTreeMap<AgentName, String> = BTreeMap::new();
        // Each cluster is in the metrics of one principal, because dashboards add up the series.
        for (name, agent) in listed.listed() {
            let connected = agent.as_ref().filter(|agent| agent.connected_since().is_some());
            let is_elsewhere = agent.as_ref().is_some_and(|agent| agent.remote_session().is_some());
            if connected.is_none() && (is_elsewhere || !has_disconnected) {
                continue;
            }
            let names = clusters.names(&name);
            if let Some(server) = &names.server {
                let version = agent
                    .as_ref()
                    .and_then(|it| it.facts.lock().kubernetes_version.clone())
                    .unwrap_or_default();
                let works = connected.is_some_and(|agent| agent.cluster_problem().is_none());
                cluster.with_label_values(&[server, &version, names.name()]).set(1.0);
                connection.with_label_values(&[server, &version]).set(f64::from(u8::from(works)));
            }
            servers.insert(name, names.server.unwrap_or_default());
        }
        for (agent, application) in applications.all() {
            if let Some(server) = servers.get(&agent) {
                set_application(info, conditions, &application, server);
            }
        }
    })
}

fn set_application(info: &GaugeVec, conditions: &GaugeVec, application: &Object, server: &str) {
    let (namespace, name, project) = (application.namespace(), application.name(), project_of(application));
    let spec = &application.data["spec"];
    let sources = [&spec["sources"][0], &spec["sourceHydrator"]["drySource"], &spec["source"]];
    let repository = sources.into_iter().find_map(|source| source["repoURL"].as_str()).unwrap_or_default();
    let repository = normalize_git_url(&if repository.starts_with("http") {
        without_credentials(repository)
    } else {
        repository.to_owned()
    });
    let autosync = if automated_sync(application).is_some() { "true" } else { "false" };
    let state =
        |part| application.at(&["status", part, "status"]).and_then(Value::as_str).unwrap_or("Unknown");
    let operation = match (application.is_deleting(), application.at(&["operation", "sync"])) {
        (true, _) => "delete",
        (false, Some(_)) => "sync",
        (false, None) => "",
    };
    let destination = spec["destination"]["namespace"].as_str().unwrap_or_default();
    let labels = [
        namespace,
        name,
        project,
        autosync,
        &repository,
        server,
        destination,
        state("sync"),
        state("health"),
        operation,
    ];
    info.with_label_values(&labels).set(1.0);
    let listed = application.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
    // An agent chooses their number and their types.
    for condition in listed.filter_map(|it| it["type"].as_str()).filter(|it| it.len() <= 64).take(32) {
        conditions.with_label_values(&[namespace, name, project, condition]).inc();
    }
}
