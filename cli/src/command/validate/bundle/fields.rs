//! The lists of all that a support bundle may have.
//!
//! Add only fields whose values are names, states, numbers, times or addresses. Nobody types a password into those, and no
//! program quotes one there.

use super::excerpt::Fields;

const CONDITION: &[&str] = &["type", "status", "reason", "lastTransitionTime", "message"];
const DESTINATION: &[&str] = &["name", "server", "namespace"];
const CONTAINER: &[&str] = &["name", "image", "ready", "started", "restartCount"];
const CONTAINER_STATE: &[&str] = &["reason", "exitCode", "startedAt", "finishedAt", "message"];
const SELECTOR: &[&str] = &["matchLabels"];
const PORT: &[&str] = &["name", "protocol", "port", "endPort", "targetPort", "nodePort"];

/// The fields that each Kubernetes object has in addition to those of its kind.
pub(super) const METADATA: &Fields =
    &[("metadata", &["namespace", "name", "labels", "finalizers", "creationTimestamp", "deletionTimestamp"])];

pub(super) const APPLICATION: &Fields = &[
    ("spec", &["project"]),
    ("spec.destination", DESTINATION),
    ("spec.syncPolicy", &["syncOptions"]),
    ("spec.syncPolicy.automated", &["enabled", "prune", "selfHeal", "allowEmpty"]),
    ("spec.syncPolicy.retry", &["limit"]),
    ("status", &["sourceType", "sourceTypes", "reconciledAt"]),
    ("status.sync", &["status", "revision", "revisions"]),
    ("status.health", &["status", "lastTransitionTime", "message"]),
    ("status.conditions", CONDITION),
    ("status.operationState", &["phase", "startedAt", "finishedAt", "retryCount", "message"]),
];

pub(super) const PROJECT: &Fields = &[
    ("spec", &["sourceNamespaces"]),
    ("spec.destinations", DESTINATION),
    (
        "spec.syncWindows",
        &["kind", "duration", "timeZone", "manualSync", "applications", "namespaces", "clusters"],
    ),
];

pub(super) const ROLLOUT: &Fields = &[
    (
        "spec",
        &["projects", "quorum", "soak", "maxParallel", "healthTimeout", "deadline", "onReject", "children"],
    ),
    ("spec.applications", SELECTOR),
    ("spec.waves", &["name", "percent", "quorum", "soak", "approvers"]),
    ("spec.waves.agents", SELECTOR),
    ("status", &["observedGeneration", "state", "change", "wave"]),
    ("status.conditions", CONDITION),
];

pub(super) const POD: &Fields = &[
    ("status", &["phase", "reason", "podIP", "startTime", "message"]),
    ("status.conditions", CONDITION),
    ("status.initContainerStatuses", CONTAINER),
    ("status.initContainerStatuses.state.waiting", CONTAINER_STATE),
    ("status.initContainerStatuses.state.terminated", CONTAINER_STATE),
    ("status.initContainerStatuses.lastState.terminated", CONTAINER_STATE),
    ("status.containerStatuses", CONTAINER),
    ("status.containerStatuses.state.running", CONTAINER_STATE),
    ("status.containerStatuses.state.waiting", CONTAINER_STATE),
    ("status.containerStatuses.state.terminated", CONTAINER_STATE),
    ("status.containerStatuses.lastState.terminated", CONTAINER_STATE),
];

pub(super) const SERVICE: &Fields = &[
    ("spec", &["type", "clusterIP", "externalName", "externalTrafficPolicy", "selector"]),
    ("spec.ports", PORT),
    ("status.loadBalancer.ingress", &["ip", "hostname"]),
];

pub(super) const NETWORK_POLICY: &Fields = &[
    ("spec", &["policyTypes"]),
    ("spec.podSelector", SELECTOR),
    ("spec.podSelector.matchExpressions", &["key", "operator"]),
    ("spec.ingress.ports", PORT),
    ("spec.ingress.from.podSelector", SELECTOR),
    ("spec.ingress.from.podSelector.matchExpressions", &["key", "operator"]),
    ("spec.ingress.from.namespaceSelector", SELECTOR),
    ("spec.ingress.from.ipBlock", &["cidr", "except"]),
    ("spec.egress.ports", PORT),
    ("spec.egress.to.podSelector", SELECTOR),
    ("spec.egress.to.podSelector.matchExpressions", &["key", "operator"]),
    ("spec.egress.to.namespaceSelector", SELECTOR),
    ("spec.egress.to.ipBlock", &["cidr", "except"]),
];

pub(super) const EVENT: &Fields = &[
    ("", &["type", "reason", "count", "lastTimestamp", "eventTime", "reportingComponent", "message"]),
    ("involvedObject", &["kind", "namespace", "name"]),
    ("series", &["count", "lastObservedTime"]),
];

pub(super) const SECRET: &Fields = &[("", &["name", "type", "labels", "keys"])];

/// An attempt of the principal or agent to reach a service of Argo CD.
pub(super) const PROBE: &Fields = &[("", &["service", "address", "isLoginRefused", "error"])];

/// The entry of one agent in the registry.
pub(super) const AGENT: &Fields = &[
    (
        "",
        &[
            "accepted",
            "registered",
            "cluster",
            "disconnected",
            "replaced",
            "replacedEarlier",
            "replaceUntil",
            "approved",
        ],
    ),
    ("versions", &["agent", "argocd", "kubernetes"]),
    ("secret", &["name", "project"]),
    ("outages", &["since", "until"]),
    ("succession", &["at", "issued"]),
    ("refused", &["reason", "other", "at"]),
];

const PAUSE: &[&str] = &[
    "version",
    "command",
    "timestamp",
    "name",
    "selector",
    "application",
    "depth",
    "until",
    "after",
    "strict",
    "keep_ready",
    "ramp",
    "ends",
    "undoes",
];

/// The ConfigMaps about pauses: an entry of the fleet's log, a cluster's own pause, and the pauses that an agent has stored.
pub(super) const PAUSES: &Fields = &[("", PAUSE), ("", &["changed"]), ("pauses", PAUSE)];

pub(super) const HELD_DELETIONS: &Fields = &[
    ("listing", &["total"]),
    (
        "listing.held",
        &["agent", "kind", "namespace", "name", "uid", "reason", "since", "at_control_plane", "decision"],
    ),
];

/// The fields of a log line, besides its message.
pub(super) const LOG_LINE: &Fields = &[(
    "",
    &[
        "timestamp",
        "level",
        "component",
        "address",
        "agent",
        "agents",
        "application",
        "applications",
        "bytes",
        "code",
        "config_map",
        "count",
        "event_id",
        "exit_code",
        "id",
        "kind",
        "mode",
        "name",
        "namespace",
        "principal",
        "retry_in",
        "rollout",
        "seconds",
        "secret",
        "service",
        "stage",
        "state",
        "status",
        "verb",
        "version",
    ],
)];

/// The options of Tiphys and the keys of `argocd-cm` whose values are shown even if they are no switch, number or duration.
pub(super) const SETTINGS: &[&str] = &[
    "adoption-policy",
    "agent-mode",
    "allowed-namespaces",
    "argocd-name",
    "argocd-redis-server",
    "argocd-repo-server",
    "auth",
    "bus",
    "bus-name",
    "ha-peer-address",
    "ha-preferred-role",
    "jwt-secret-name",
    "kafka-brokers",
    "kafka-sasl-mechanism",
    "label-selector",
    "listen-host",
    "log-format",
    "log-level",
    "memory-limit",
    "metrics-login",
    "namespace",
    "on-application-recreate",
    "proxy-policy",
    "redis-addr",
    "redis-compression-type",
    "redis-server-address",
    "repo-server-address",
    "repo-server-agents",
    "resource-proxy-address",
    "resource-proxy-ca-secret-name",
    "resource-proxy-secret-name",
    "root-ca-secret-name",
    "server-address",
    "source-uid-mismatch-policy",
    "tls-ca-secret-name",
    "tls-max-version",
    "tls-min-version",
    "tls-secret-name",
    "web-auth",
    // Argo CD
    "application.instanceLabelKey",
    "application.resourceTrackingMethod",
    "installationID",
    "resource.respectRBAC",
];
