//! Options for the control plane's API server and the namespaces to serve.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{self, Problem, Problems};
use tiphys_kube::client::{self, Access};
use tiphys_model::pattern::NamePattern;
use tiphys_sync::reconciler::NamespaceCreation;

use super::{embedded, non_zero};
use crate::metrics::ExportedLabels;
use crate::sync::settings::SyncSettings;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct KubernetesOptions {
    /// Namespace of the principal's Secrets and of Argo CD; by default that of the pod or of the kubeconfig context
    #[arg(long, short, env = "ARGOCD_PRINCIPAL_NAMESPACE", value_name = "NAME")]
    namespace: Option<String>,
    /// Namespaces to serve, separated by commas: names, globs or /regular expressions/
    #[arg(long, env = "ARGOCD_PRINCIPAL_ALLOWED_NAMESPACES", value_name = "LIST", value_delimiter = ',')]
    allowed_namespaces: Vec<String>,
    /// Choose the agent by spec.destination instead of by the application's namespace
    #[arg(long, env = "ARGOCD_PRINCIPAL_DESTINATION_BASED_MAPPING", action = ArgAction::Set, default_value = "false")]
    destination_based_mapping: bool,
    /// Send the applications of an agent's namespace to this agent even if their destination is another cluster
    #[arg(long, env = "TIPHYS_PRINCIPAL_IGNORE_DESTINATIONS", action = ArgAction::Set, default_value = "false")]
    ignore_destinations: bool,
    /// Create the namespaces for the agents' applications
    #[arg(long, env = "ARGOCD_PRINCIPAL_NAMESPACE_CREATE_ENABLE", action = ArgAction::Set, default_value = "false")]
    namespace_create_enable: bool,
    /// Create only namespaces whose names match this regular expression
    #[arg(long, env = "ARGOCD_PRINCIPAL_NAMESPACE_CREATE_PATTERN", value_name = "REGEX")]
    namespace_create_pattern: Option<String>,
    /// Labels of created namespaces: key=value, separated by commas
    #[arg(
        long,
        env = "ARGOCD_PRINCIPAL_NAMESPACE_CREATE_LABELS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    namespace_create_labels: Vec<String>,
    /// While Argo CD's comparisons find nothing, write a status from an older agent once in this interval; 0 writes each, of all agents
    #[arg(long, env = "TIPHYS_PRINCIPAL_UNCHANGED_STATUS_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "6h", value_parser = options::duration)]
    unchanged_status_interval: Duration,
    /// Resync with each agent at this interval, to repair drift; 0 resyncs only on connect
    #[arg(long, env = "TIPHYS_PRINCIPAL_RESYNC_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "60s", value_parser = options::duration)]
    resync_interval: Duration,
    /// Show the applications of a cluster as Unknown once it has been disconnected for this long, and fail their syncs; 0 does neither
    #[arg(long, env = "TIPHYS_PRINCIPAL_DISCONNECT_GRACE_PERIOD", value_name = "DURATION")]
    #[arg(default_value = "60s", value_parser = options::duration)]
    disconnect_grace_period: Duration,
    /// Let a sync wait this long for a disconnected cluster, instead of failing it at the end of the grace period
    #[arg(long, env = "TIPHYS_PRINCIPAL_QUEUE_SYNCS_FOR", value_name = "DURATION")]
    #[arg(default_value = "0s", value_parser = options::duration)]
    queue_syncs_for: Duration,

    /// Send the application controller's settings in argocd-cm to all managed agents, or to none; by default to those with
    /// --sync-settings
    #[arg(long, env = "TIPHYS_PRINCIPAL_SYNC_CONTROLLER_SETTINGS", action = ArgAction::Set)]
    sync_controller_settings: Option<bool>,

    /// Send repositories and credentials without a project to the managed agents whose applications use their URL
    #[arg(long, env = "TIPHYS_PRINCIPAL_SYNC_UNSCOPED_REPOSITORIES", action = ArgAction::Set, default_value = "false")]
    sync_unscoped_repositories: bool,

    /// Export argocd_app_info and other metrics of Argo CD's application controller for the agents' clusters
    #[arg(long, env = "TIPHYS_PRINCIPAL_ARGOCD_METRICS", action = ArgAction::Set, default_value = "true")]
    argocd_metrics: bool,
    /// Labels of Applications to export in argocd_app_labels, as with this flag of Argo CD's application controller
    #[arg(
        long,
        env = "TIPHYS_PRINCIPAL_METRICS_APPLICATION_LABELS",
        value_name = "KEYS",
        value_delimiter = ','
    )]
    metrics_application_labels: Vec<String>,
    /// Labels of cluster Secrets to export in argocd_cluster_labels, as with this flag of Argo CD's application controller
    #[arg(long, env = "TIPHYS_PRINCIPAL_METRICS_CLUSTER_LABELS", value_name = "KEYS", value_delimiter = ',')]
    metrics_cluster_labels: Vec<String>,

    /// Hold deletions of more workloads and credentials than this within a minute, in one AppProject or in all; 0 holds none
    #[arg(long, env = "TIPHYS_PRINCIPAL_DELETION_LIMIT", value_name = "NUMBER", default_value = "25")]
    deletion_limit: usize,
    /// Watch only resources that match this label selector; fleet-wide keys and settings are exempt
    #[arg(long, env = "ARGOCD_PRINCIPAL_LABEL_SELECTOR", value_name = "SELECTOR")]
    label_selector: Option<String>,
    /// Kubeconfig file of the control plane; by default $KUBECONFIG, ~/.kube/config, or the pod's service account
    #[arg(long, value_name = "FILE")]
    pub(super) kubeconfig: Option<PathBuf>,
    /// Context in the kubeconfig, instead of its current one
    #[arg(long, visible_alias = "principal-context", value_name = "NAME")]
    pub(super) kubecontext: Option<String>,
    /// Write Kubernetes Events about agents and their resources
    #[arg(long, env = "TIPHYS_PRINCIPAL_KUBERNETES_EVENTS", action = ArgAction::Set, default_value = "true")]
    pub(super) kubernetes_events: bool,
}

impl KubernetesOptions {
    /// Checks the pattern and the labels for created namespaces, and returns them, or `None` if namespaces are not
    /// created.
    fn namespace_creation(&self) -> Result<Option<NamespaceCreation>, Problems> {
        let mut problems = Problems::default();
        let pattern = self.namespace_create_pattern.as_ref().and_then(|pattern| {
            let pattern = NamePattern::new(&format!("/{pattern}/"));
            problems.ok_or_record(pattern.map_err(|invalid| ("--namespace-create-pattern", invalid).into()))
        });
        let labels = options::check_labels("--namespace-create-labels", &self.namespace_create_labels);
        let labels = problems.ok_or_record_all(labels).unwrap_or_default();
        let creation = NamespaceCreation { pattern, labels };
        problems.finish(|| Some(self.namespace_create_enable.then_some(creation)))
    }

    /// Checks these options, and returns the access to the control plane's API server, the principal's namespace, and
    /// the settings for synchronisation. The namespace defaults to that of the pod or of the kubeconfig's context.
    pub(super) fn check(&self, is_embedded: bool) -> Result<(Access, String, SyncSettings), Problems> {
        let mut problems = Problems::default();
        let creation = problems.ok_or_record_all(self.namespace_creation());
        let access = Access { kubeconfig: self.kubeconfig.clone(), context: self.kubecontext.clone() };
        let default_namespace = if is_embedded {
            Some(embedded::NAMESPACE.to_owned())
        } else {
            problems.ok_or_record(client::check_access(&access)).flatten()
        };
        let namespace = match (self.namespace.clone(), default_namespace) {
            (Some(namespace), _) => {
                options::check_namespace_name("--namespace", &namespace).map(|()| namespace)
            }
            (None, Some(namespace)) => Ok(namespace),
            (None, None) => Err(Problem::new(
                "--namespace is missing, and neither the pod nor the kubeconfig context names one",
                "give the namespace of Argo CD, such as --namespace argocd",
            )),
        };
        let namespace = problems.ok_or_record(namespace);
        let allowed = match self.allowed_namespaces.as_slice() {
            [] if is_embedded => &[embedded::ALLOWED_NAMESPACES.to_owned()],
            given => given,
        };
        let allowed =
            problems.ok_or_record_all(options::check_selection(allowed, self.label_selector.as_deref()));
        problems.finish(|| {
            let settings = SyncSettings {
                allowed_namespaces: allowed?,
                destination_based_mapping: self.destination_based_mapping,
                ignore_destinations: self.ignore_destinations,
                namespace_creation: creation?,
                label_selector: self.label_selector.clone(),
                unchanged_status_interval: non_zero(self.unchanged_status_interval),
                resync_interval: non_zero(self.resync_interval),
                disconnect_grace_period: non_zero(self.disconnect_grace_period),
                queue_syncs_for: self.queue_syncs_for,
                controller_settings: self.sync_controller_settings,
                unscoped_repositories: self.sync_unscoped_repositories,
                argocd_metrics: self.argocd_metrics.then(|| ExportedLabels {
                    applications: self.metrics_application_labels.clone(),
                    clusters: self.metrics_cluster_labels.clone(),
                }),
                deletion_limit: Some(self.deletion_limit).filter(|limit| *limit > 0),
            };
            Some((access, namespace?, settings))
        })
    }
}
