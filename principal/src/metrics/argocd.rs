//! The metrics of Argo CD's application controller that dashboards and alerts use, computed when they are collected. The control
//! plane has no controller that would export them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use tiphys_core::process::metrics::{Error, Register};
use tiphys_model::argocd::{
    Application, ApplicationSpec, Condition, HealthStatus, Operation, OperationPhase, Source, SourceHydrator,
    SyncStatus, normalize_git_url,
};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::without_credentials;
use tiphys_model::{AgentName, Object};

use super::family::{Family, label_value};
use super::sync_counts::SyncCounts;
use crate::fleet::registry::AgentRegistry;
use crate::routing::applications::AgentApplications;
use crate::routing::cluster_view::ClusterView;

/// The number of an Application's conditions that are counted. It is limited, because an agent chooses the conditions.
const MAX_CONDITIONS: usize = 32;
/// A condition whose type has more bytes than this is not counted, because the type becomes a label's value.
const MAX_CONDITION_TYPE: usize = 64;

/// The keys of the Kubernetes labels that `argocd_app_labels` and `argocd_cluster_labels` have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExportedLabels {
    pub applications: Vec<String>,
    pub clusters: Vec<String>,
}

/// The state from which the metrics are computed.
pub(crate) struct ArgoCdSource {
    pub(crate) applications: Arc<AgentApplications>,
    pub(crate) agents: Arc<AgentRegistry>,
    pub(crate) syncs: Arc<SyncCounts>,
    pub(crate) cluster_view: Option<Arc<ClusterView>>,
}

/// Registers the metrics about Applications and clusters that Argo CD's application controller would export. At each
/// scrape, they are filled from `source`. Without a source they stay empty, which serves to describe them on the
/// reference page.
pub(crate) fn register_argocd(
    registry: &impl Register,
    labels: &ExportedLabels,
    source: Option<ArgoCdSource>,
) -> Result<(), Error> {
    let of_application = |more: &[&'static str]| [&["namespace", "name", "project"][..], more].concat();
    let info = [
        "autosync_enabled",
        "repo",
        "dest_server",
        "dest_namespace",
        "sync_status",
        "health_status",
        "operation",
    ];
    let connection_help = "1 while the agent is connected, can use its API server, and its application controller is not \
                           stalled, else 0";
    let empty = Scrape {
        info: Family::gauge(
            "argocd_app_info",
            "Always 1, for each Application on an agent's cluster",
            &of_application(&info),
        )?,
        conditions: Family::gauge(
            "argocd_app_condition",
            "Number of an Application's conditions of this type",
            &of_application(&["condition"]),
        )?,
        application_labels: LabelGauge::new(
            "argocd_app_labels",
            "Always 1, with label_KEY for --metrics-application-labels",
            &of_application(&[]),
            &labels.applications,
        )?,
        syncs: Family::counter(
            "argocd_app_sync_total",
            "Number of syncs that have ended",
            &of_application(&["dest_server", "phase", "dry_run"]),
        )?,
        sync_seconds: Family::counter(
            "argocd_app_sync_duration_seconds_total",
            "Seconds that those syncs have taken",
            &of_application(&["dest_server"]),
        )?,
        cluster: Family::gauge(
            "argocd_cluster_info",
            "Always 1, for each agent's cluster",
            &["server", "k8s_version", "name"],
        )?,
        connection: Family::gauge(
            "argocd_cluster_connection_status",
            connection_help,
            &["server", "k8s_version"],
        )?,
        cluster_labels: LabelGauge::new(
            "argocd_cluster_labels",
            "Always 1, with label_KEY for --metrics-cluster-labels",
            &["server", "name"],
            &labels.clusters,
        )?,
        kinds: Family::gauge(
            "argocd_cluster_api_resources",
            "Number of kinds that a managed cluster's Argo CD watches",
            &["server"],
        )?,
        objects: Family::gauge(
            "argocd_cluster_api_resource_objects",
            "Number of objects that a managed cluster's Argo CD caches",
            &["server"],
        )?,
    };
    let descriptions = empty.clone().into_families().map(|family| family.description).collect();
    registry.add_collector(Box::new(ArgoCdMetrics { empty, descriptions, source }))
}

/// A gauge that carries Kubernetes labels of an object, so that queries can join them to other metrics.
#[derive(Clone)]
struct LabelGauge {
    gauge: Family,
    /// The keys of the Kubernetes labels, by their names in Prometheus.
    keys: BTreeMap<String, String>,
}

impl LabelGauge {
    fn new(metric: &str, help: &str, identity: &[&str], keys: &[String]) -> prometheus::Result<Self> {
        let name =
            |key: &str| format!("label_{}", key.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_"));
        let keys = keys.iter().map(|key| key.trim()).filter(|key| !key.is_empty());
        let keys: BTreeMap<String, String> = keys.map(|key| (name(key), key.to_owned())).collect();
        let names: Vec<&str> = identity.iter().copied().chain(keys.keys().map(String::as_str)).collect();
        Ok(Self { gauge: Family::gauge(metric, help, &names)?, keys })
    }

    fn set(&mut self, identity: &[&str], labels: Option<&BTreeMap<String, String>>) {
        if self.keys.is_empty() {
            return;
        }
        let mut values = identity.to_vec();
        for key in self.keys.values() {
            values.push(labels.and_then(|labels| labels.get(key)).map_or("", String::as_str));
        }
        self.gauge.add(&values, 1.0);
    }
}

/// The series of one scrape.
#[derive(Clone)]
struct Scrape {
    info: Family,
    conditions: Family,
    application_labels: LabelGauge,
    syncs: Family,
    sync_seconds: Family,
    cluster: Family,
    connection: Family,
    cluster_labels: LabelGauge,
    kinds: Family,
    objects: Family,
}

struct ArgoCdMetrics {
    empty: Scrape,
    descriptions: Vec<Desc>,
    source: Option<ArgoCdSource>,
}

impl Collector for ArgoCdMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut scrape = self.empty.clone();
        if let Some(source) = &self.source {
            let reported = scrape.set_clusters(source);
            scrape.set_applications(source, &reported);
        }
        scrape.into_families().map(Family::finish).collect()
    }
}

impl Scrape {
    fn into_families(self) -> impl Iterator<Item = Family> {
        let of_applications =
            [self.info, self.conditions, self.application_labels.gauge, self.syncs, self.sync_seconds];
        let of_clusters =
            [self.cluster, self.connection, self.cluster_labels.gauge, self.kinds, self.objects];
        of_applications.into_iter().chain(of_clusters)
    }

    /// Sets the gauges of the clusters that this principal reports, and returns the server URL of each by its agent. The
    /// URL is empty for an agent without a cluster Secret.
    ///
    /// Dashboards add up the series of all principals, so only one reports each cluster: the one with the agent's session,
    /// or the one with the lowest address if the agent is disconnected.
    fn set_clusters(&mut self, source: &ArgoCdSource) -> BTreeMap<AgentName, String> {
        let registry = &source.agents;
        let reports_disconnected = registry.agents().has_lowest_address();
        let mut servers = BTreeMap::new();
        let mut urls = BTreeSet::new();
        for (name, agent) in registry.listed() {
            let connected = agent.as_ref().filter(|agent| agent.connected_since().is_some());
            let is_elsewhere = agent.as_ref().is_some_and(|agent| agent.remote_session().is_some());
            if connected.is_none() && (is_elsewhere || !reports_disconnected) {
                continue;
            }
            let names = registry.clusters().names(&name);
            let server = names.server.as_deref().map(server_label);
            // A copied cluster Secret may still have the URL of another, and no series may be repeated.
            if let Some(server) = &server
                && urls.insert(server.clone())
            {
                let version = registry.entry(&name).versions.kubernetes;
                let works = connected
                    .is_some_and(|agent| agent.cluster_problem().is_none() && agent.stall().is_none());
                self.cluster.add(&[server, &version, names.name()], 1.0);
                self.connection.add(&[server, &version], f64::from(u8::from(works)));
                self.cluster_labels.set(&[server, names.name()], Some(&registry.clusters().labels(&name)));
                if let Some(counts) = source.cluster_view.as_ref().and_then(|view| view.counts(&name)) {
                    self.kinds.add(&[server], counts.apis_count as f64);
                    self.objects.add(&[server], counts.resources_count as f64);
                }
            }
            servers.insert(name, server.unwrap_or_default());
        }
        servers
    }

    /// Sets the gauges of the Applications on the `reported` clusters, and the counters of all syncs that this principal has seen.
    fn set_applications(&mut self, source: &ArgoCdSource, reported: &BTreeMap<AgentName, String>) {
        for (agent, object) in source.applications.all() {
            let totals = source.syncs.of(&object);
            if totals.is_none() && !reported.contains_key(&agent) {
                continue;
            }
            let application = Application::of(&object);
            let [namespace, name, project] =
                [object.namespace(), object.name(), application.spec().project()];
            let server = match reported.get(&agent) {
                Some(server) => server,
                None => &server_label(&source.agents.clusters().names(&agent).server.unwrap_or_default()),
            };
            let mut counts = BTreeMap::new();
            if let Some(totals) = totals {
                self.sync_seconds.add(&[namespace, name, project, server], totals.seconds as f64);
                counts = totals.counts;
            }
            if reported.contains_key(&agent) {
                set_application(&mut self.info, &mut self.conditions, &object, server);
                self.application_labels.set(&[namespace, name, project], object.metadata.labels.as_ref());
                // `increase` does not see the first value of a series. Without this 0, it would miss the first failure after each
                // move of the agent to another replica.
                let last =
                    application.overview().last_operation.phase.clone().filter(OperationPhase::has_failed);
                for phase in last.into_iter().chain([OperationPhase::Failed]) {
                    counts.entry((phase.as_str().to_owned(), false)).or_default();
                }
            }
            for ((phase, is_dry_run), count) in counts {
                self.syncs
                    .add(&[namespace, name, project, server, &phase, &is_dry_run.to_string()], count as f64);
            }
        }
    }
}

/// Sets the series of `argocd_app_info` and `argocd_app_condition` for one Application, whose cluster has the URL
/// `server`.
fn set_application(info: &mut Family, conditions: &mut Family, object: &Object, server: &str) {
    let application = Application::of(object);
    let spec = application.spec();
    let namespace = object.namespace();
    let name = object.name();
    let project = spec.project();

    let autosync = if spec.sync_policy().automated().is_some() { "true" } else { "false" };
    let repository = repository_label(spec);
    let sync = application.overview().sync.clone().unwrap_or(SyncStatus::Unknown);
    let health = application.overview().health.clone().unwrap_or(HealthStatus::Unknown);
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
    info.add(&labels, 1.0);

    let mut counts: BTreeMap<&str, f64> = BTreeMap::new();
    let kinds = application.overview().conditions().filter_map(type_if_present);
    for kind in kinds.filter(|kind| kind.len() <= MAX_CONDITION_TYPE).take(MAX_CONDITIONS) {
        *counts.entry(kind).or_default() += 1.0;
    }
    for (kind, count) in counts {
        conditions.add(&[namespace, name, project, kind], count);
    }
}

/// Returns the normalised URL of an Application's first repository, without any credentials in it.
fn repository_label(spec: ApplicationSpec<'_>) -> String {
    let sources = spec.sources();
    let candidates =
        [sources.multiple().next(), spec.source_hydrator().map(SourceHydrator::dry_source), sources.single()];
    let url = candidates.into_iter().flatten().find_map(repo_url_if_present).unwrap_or_default();
    // A query can have a token. It is removed last, because a password can have a question mark.
    let url = without_credentials(url);
    normalize_git_url(url.split('?').next().unwrap_or_default())
}

fn server_label(url: &str) -> String {
    label_value(&without_credentials(url)).to_owned()
}

/// Returns a source's URL. Unlike [`Source::repo_url`], this tells an absent URL from an empty one.
fn repo_url_if_present(source: Source<'_>) -> Option<&str> {
    source.json()["repoURL"].as_str()
}

/// Returns a condition's type. Unlike [`Condition::kind`], this tells an absent type from an empty one.
fn type_if_present(condition: Condition<'_>) -> Option<&str> {
    condition.json()["type"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the series of `argocd_app_info` for an Application with this spec.
    fn info_of(spec: &Value) -> String {
        let labels = ["a", "b", "c", "d", "repo", "e", "f", "g", "h", "i"];
        let mut info = Family::gauge("info", "help", &labels).unwrap();
        let mut conditions = Family::gauge("conditions", "help", &labels[..4]).unwrap();
        let object = serde_json::from_value(json!({"metadata": {"name": "shop"}, "spec": spec})).unwrap();
        set_application(&mut info, &mut conditions, &object, "");
        prometheus::TextEncoder.encode_to_string(&[info.finish()]).unwrap()
    }

    #[test]
    fn repository_label_has_no_credentials() {
        for (url, expected) in [
            ("oci://bot:hidden@example.com/shop", "oci://***@example.com/shop"),
            ("https://bot:hid/d?en@example.com/Shop.git?token=hidden", "https://***@example.com/shop"),
            ("bot:hidden@example.com:team/shop.git", "***@example.com/team/shop"),
            ("git@example.com:team/shop.git", "git@example.com/team/shop"),
            ("ssh://git@example.com/team/shop.git", "git@example.com/team/shop"),
        ] {
            let text = info_of(&json!({"source": {"repoURL": url}}));
            assert!(text.contains(&format!("repo=\"{expected}\"")), "{text}");
        }
    }

    #[test]
    fn long_fields_of_a_spec_make_short_labels() {
        let long = "ä".repeat(500_000);
        let spec = json!({"project": long, "source": {"repoURL": long}, "destination": {"namespace": long}});
        assert!(info_of(&spec).len() < 2000);
    }

    #[test]
    fn exported_labels_have_argo_cds_names() {
        let keys = ["example.com/team-name", " env", "env", ""].map(str::to_owned);
        let mut labels = LabelGauge::new("labels", "help", &["name"], &keys).unwrap();
        labels.set(&["shop"], Some(&[("example.com/team-name".to_owned(), "a".to_owned())].into()));
        let text = prometheus::TextEncoder.encode_to_string(&[labels.gauge.finish()]).unwrap();
        assert!(
            text.contains(r#"labels{label_env="",label_example_com_team_name="a",name="shop"} 1"#),
            "{text}"
        );
    }
}
