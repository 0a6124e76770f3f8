//! The options that select Applications, and that decide about conflicts with existing ones.

use std::time::Duration;

use clap::{ArgAction, Args, ValueEnum};
use tiphys_core::process::options::{self, Problem, Problems, non_zero};
use tiphys_model::Mode;
use tiphys_model::pattern::NamePattern;
use tiphys_rules::sync::ownership::{AdoptionPolicy, MismatchPolicy, Policy};
use tiphys_rules::sync::preserved::{PreservedKeys, is_reserved};
use tiphys_rules::sync::quiet;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Applications")]
pub(crate) struct ApplicationOptions {
    /// Namespaces to manage applications in besides the agent's own: names, globs or /regular expressions/
    #[arg(long, env = "ARGOCD_AGENT_ALLOWED_NAMESPACES", value_name = "LIST", value_delimiter = ',')]
    allowed_namespaces: Vec<String>,
    /// Keep each application in the namespace that it has at the control plane
    #[arg(long, env = "ARGOCD_AGENT_DESTINATION_BASED_MAPPING", action = ArgAction::Set, default_value = "false")]
    destination_based_mapping: bool,
    /// Create the namespace of an application that needs it, without labels; only with --destination-based-mapping
    #[arg(long, env = "ARGOCD_AGENT_CREATE_NAMESPACE", action = ArgAction::Set, default_value = "false")]
    create_namespace: bool,
    /// Sync an application when it is recreated after somebody deleted it here
    ///
    /// It is always recreated with the control plane's spec and a clean status, so that automated sync works; resync
    /// also starts a sync.
    #[arg(long, env = "ARGOCD_AGENT_ON_APPLICATION_RECREATE", value_name = "POLICY")]
    #[arg(default_value = "ignore", ignore_case = true)]
    on_application_recreate: OnRecreate,
    /// When a resource here belongs to an earlier original of the same name: recreate it or update it in place
    #[arg(long, env = "ARGOCD_AGENT_SOURCE_UID_MISMATCH_POLICY", value_name = "POLICY")]
    #[arg(default_value = "recreate", ignore_case = true)]
    source_uid_mismatch_policy: MismatchPolicy,
    /// Adopt existing resources of the same name
    #[arg(long, env = "ARGOCD_AGENT_ADOPTION_POLICY", value_name = "POLICY")]
    #[arg(default_value = "always", ignore_case = true)]
    adoption_policy: AdoptionPolicy,
    /// Annotations that tools on this cluster may add to copies without being reverted: keys, globs or /regular expressions/
    #[arg(long, env = "TIPHYS_AGENT_PRESERVED_ANNOTATIONS", value_name = "LIST", value_delimiter = ',')]
    preserved_annotations: Vec<String>,
    /// Labels that tools on this cluster may add to copies without being reverted: keys, globs or /regular expressions/
    #[arg(long, env = "TIPHYS_AGENT_PRESERVED_LABELS", value_name = "LIST", value_delimiter = ',')]
    preserved_labels: Vec<String>,
    /// Send changes of one application at most this often, always the newest; 0 sends each at once
    #[arg(long, env = "ARGOCD_AGENT_BUFFER_INFORMER_EVENT_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "0s", value_parser = options::duration)]
    buffer_informer_event_interval: Duration,
    /// While Argo CD's comparisons of an application find nothing, send its status once in this interval; 0 sends each
    #[arg(long, env = "TIPHYS_AGENT_UNCHANGED_STATUS_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "6h", value_parser = options::duration)]
    unchanged_status_interval: Duration,
    /// Resync with the principal at this interval, to repair drift; 0 resyncs only on connect
    #[arg(long, env = "TIPHYS_AGENT_RESYNC_INTERVAL", value_name = "DURATION")]
    #[arg(default_value = "60s", value_parser = options::duration)]
    resync_interval: Duration,
    /// Ask for the control plane's settings in argocd-cm, and for the namespaces to which the cluster Secret limits Argo CD
    #[arg(long, env = "TIPHYS_AGENT_SYNC_SETTINGS", action = ArgAction::Set, default_value = "false")]
    sync_settings: bool,
    /// Watch only resources that match this label selector; fleet-wide keys and settings are exempt
    #[arg(long, env = "ARGOCD_AGENT_LABEL_SELECTOR", value_name = "SELECTOR")]
    label_selector: Option<String>,
}

/// Action after an Application was recreated because somebody deleted it here. The variants' comments are help texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OnRecreate {
    /// Recreate it with the control plane's spec and a clean status.
    Ignore,
    /// The same as ignore.
    ClearStatus,
    /// Also start a sync.
    Resync,
}

/// The settings that decide which resources are exchanged with the principal, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncSettings {
    /// The namespaces besides the agent's own to which it may write Applications. They matter only with destination-based
    /// mapping, and an empty list allows only the agent's own.
    pub allowed_namespaces: Vec<NamePattern>,
    /// If true, Applications keep the namespace that they have at the control plane, except that those in Argo CD's namespace
    /// there go to the agent's own. If false, all go to the agent's own.
    pub destination_based_mapping: bool,
    /// If true, the agent creates the namespace in which an Application object is to be stored, if it is missing. This is not
    /// about the Application's destination namespace.
    pub create_namespaces: bool,
    /// The rules for a resource that already exists with the name of an incoming one: whether an object of the cluster's own is
    /// adopted, and whether the copy of an earlier original is recreated or updated in place.
    pub policy: Policy,
    /// The annotations and labels that tools on this cluster may add to copies without being reverted.
    pub preserved: PreservedKeys,
    /// The operation, such as a sync, that an Application gets when it is recreated after a local deletion. With `None`, it is
    /// recreated without one.
    pub on_recreate: Option<serde_json::Value>,
    /// If set, the agent watches only resources that match this label selector. Fleet-wide keys and settings are exempt.
    pub label_selector: Option<String>,
    /// The interval in which the agent sends one status of an Application that has only new times. With `None`, and to a
    /// principal without the feature `QuietStatuses`, it sends all of them.
    pub unchanged_status_interval: Option<Duration>,
    /// The mean time between two resyncs that the agent starts with a Tiphys principal. With `None`, and with an argocd-agent
    /// principal, it has no periodic ones, but still resyncs when it connects.
    pub resync_interval: Option<Duration>,
    /// The shortest time between two updates that the agent sends for one Application; of those in between, only the newest is
    /// sent. With `None`, each is queued at once.
    pub buffer_interval: Option<Duration>,
    /// If true, the agent asks for Argo CD's settings and for the restrictions of its cluster Secret. An autonomous one never does.
    pub asks_for_settings: bool,
}

/// The default settings are those of the command line.
impl Default for SyncSettings {
    fn default() -> Self {
        Self {
            allowed_namespaces: Vec::new(),
            destination_based_mapping: false,
            create_namespaces: false,
            policy: Policy { mismatch: MismatchPolicy::Recreate, adoption: AdoptionPolicy::Always },
            preserved: PreservedKeys::default(),
            on_recreate: None,
            label_selector: None,
            unchanged_status_interval: Some(quiet::DEFAULT_INTERVAL),
            resync_interval: Some(Duration::from_secs(60)),
            buffer_interval: None,
            asks_for_settings: false,
        }
    }
}

impl ApplicationOptions {
    /// Checks the options, and converts them to settings. `mode` is `None` if the connection's options are invalid.
    pub(crate) fn check(&self, mode: Option<Mode>) -> Result<SyncSettings, Problems> {
        let mut problems = Problems::default();
        let allowed = options::check_selection(&self.allowed_namespaces, self.label_selector.as_deref());
        let allowed = problems.ok_or_record_all(allowed);
        if self.destination_based_mapping && mode == Some(Mode::Autonomous) {
            problems.add(
                "--destination-based-mapping makes no sense for an autonomous agent, which owns its applications",
                "leave it out, or set --agent-mode managed",
            );
        }
        if self.create_namespace && !self.destination_based_mapping {
            problems.add(
                "--create-namespace is set without --destination-based-mapping: applications are in --namespace only",
                "leave out --create-namespace, or set --destination-based-mapping true here and at the principal",
            );
        }
        let preserved = PreservedKeys {
            annotations: key_patterns("--preserved-annotations", &self.preserved_annotations, &mut problems),
            labels: key_patterns("--preserved-labels", &self.preserved_labels, &mut problems),
        };
        let resyncs = self.on_application_recreate == OnRecreate::Resync;
        problems.finish(|| {
            Some(SyncSettings {
                allowed_namespaces: allowed?,
                destination_based_mapping: self.destination_based_mapping,
                create_namespaces: self.create_namespace,
                policy: Policy { mismatch: self.source_uid_mismatch_policy, adoption: self.adoption_policy },
                preserved,
                on_recreate: resyncs.then(|| serde_json::json!({"sync": {}})),
                label_selector: self.label_selector.clone(),
                unchanged_status_interval: non_zero(self.unchanged_status_interval),
                resync_interval: non_zero(self.resync_interval),
                buffer_interval: non_zero(self.buffer_informer_event_interval),
                // This is no error, so that the values of a managed agent still work after a change of its mode.
                asks_for_settings: self.sync_settings && mode == Some(Mode::Managed),
            })
        })
    }
}

/// Parses the patterns in `option` for the keys that copies keep. An invalid one is added to `problems`, and so is one that
/// names only reserved keys, because it would have no effect.
fn key_patterns(option: &str, texts: &[String], problems: &mut Problems) -> Vec<NamePattern> {
    let mut patterns = Vec::new();
    for text in texts.iter().map(|text| text.trim()) {
        if is_reserved(text) {
            problems.add(
                format!("{option}: {text:?} cannot be preserved, because Tiphys or Argo CD acts on it"),
                "leave it out; to give a copy such a key, set it on the original at the control plane",
            );
            continue;
        }
        let pattern = NamePattern::for_keys(text).map_err(|invalid| Problem::from((option, invalid)));
        patterns.extend(problems.ok_or_record(pattern));
    }
    patterns
}
