//! Merge rules of lists in the built-in kinds: which lists are merged instead of replaced, and by which key field.
//!
//! kube-apiserver has the same table, as tags on its Go types.

/// Merge rules for the fields of a type. Without a rule, objects are merged field by field and lists are replaced.
#[derive(Debug)]
pub(crate) struct MergeKeys {
    fields: &'static [(&'static str, Rule)],
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Rule {
    /// An object with rules for its own fields.
    Object(&'static MergeKeys),
    /// A list of objects, identified by the value of this field.
    Keyed(&'static str, &'static MergeKeys),
    /// A list of scalars in which each value occurs once.
    Set,
}

impl MergeKeys {
    pub(super) fn rule(&self, field: &str) -> Option<Rule> {
        self.fields.iter().find(|(name, _)| *name == field).map(|(_, rule)| *rule)
    }
}

use Rule::{Keyed, Object, Set};

/// No rules; used for the items of most keyed lists.
pub(super) static PLAIN: MergeKeys = MergeKeys { fields: &[] };

static METADATA: MergeKeys =
    MergeKeys { fields: &[("ownerReferences", Keyed("uid", &PLAIN)), ("finalizers", Set)] };

static ONLY_METADATA: MergeKeys = MergeKeys { fields: &[("metadata", Object(&METADATA))] };

static CONDITIONS: MergeKeys = MergeKeys { fields: &[("conditions", Keyed("type", &PLAIN))] };

static CONTAINER: MergeKeys = MergeKeys {
    fields: &[
        ("ports", Keyed("containerPort", &PLAIN)),
        ("env", Keyed("name", &PLAIN)),
        ("volumeMounts", Keyed("mountPath", &PLAIN)),
        ("volumeDevices", Keyed("devicePath", &PLAIN)),
    ],
};

static POD_SPEC: MergeKeys = MergeKeys {
    fields: &[
        ("volumes", Keyed("name", &PLAIN)),
        ("containers", Keyed("name", &CONTAINER)),
        ("initContainers", Keyed("name", &CONTAINER)),
        ("ephemeralContainers", Keyed("name", &CONTAINER)),
        ("imagePullSecrets", Keyed("name", &PLAIN)),
        ("hostAliases", Keyed("ip", &PLAIN)),
        ("topologySpreadConstraints", Keyed("topologyKey", &PLAIN)),
        ("schedulingGates", Keyed("name", &PLAIN)),
        ("resourceClaims", Keyed("name", &PLAIN)),
    ],
};

static POD_STATUS: MergeKeys = MergeKeys {
    fields: &[
        ("conditions", Keyed("type", &PLAIN)),
        ("podIPs", Keyed("ip", &PLAIN)),
        ("hostIPs", Keyed("ip", &PLAIN)),
        ("resourceClaimStatuses", Keyed("name", &PLAIN)),
    ],
};

static POD: MergeKeys = MergeKeys {
    fields: &[("metadata", Object(&METADATA)), ("spec", Object(&POD_SPEC)), ("status", Object(&POD_STATUS))],
};

static TEMPLATE: MergeKeys =
    MergeKeys { fields: &[("metadata", Object(&METADATA)), ("spec", Object(&POD_SPEC))] };

static WITH_TEMPLATE: MergeKeys = MergeKeys { fields: &[("template", Object(&TEMPLATE))] };

/// Deployments, ReplicaSets, StatefulSets, DaemonSets and Jobs.
static WORKLOAD: MergeKeys = MergeKeys {
    fields: &[
        ("metadata", Object(&METADATA)),
        ("spec", Object(&WITH_TEMPLATE)),
        ("status", Object(&CONDITIONS)),
    ],
};

static JOB_TEMPLATE: MergeKeys =
    MergeKeys { fields: &[("metadata", Object(&METADATA)), ("spec", Object(&WITH_TEMPLATE))] };

static CRON_JOB_SPEC: MergeKeys = MergeKeys { fields: &[("jobTemplate", Object(&JOB_TEMPLATE))] };

static CRON_JOB: MergeKeys =
    MergeKeys { fields: &[("metadata", Object(&METADATA)), ("spec", Object(&CRON_JOB_SPEC))] };

static SERVICE_SPEC: MergeKeys = MergeKeys { fields: &[("ports", Keyed("port", &PLAIN))] };

static SERVICE: MergeKeys = MergeKeys {
    fields: &[
        ("metadata", Object(&METADATA)),
        ("spec", Object(&SERVICE_SPEC)),
        ("status", Object(&CONDITIONS)),
    ],
};

static SERVICE_ACCOUNT: MergeKeys =
    MergeKeys { fields: &[("metadata", Object(&METADATA)), ("secrets", Keyed("name", &PLAIN))] };

static NODE_SPEC: MergeKeys = MergeKeys { fields: &[("podCIDRs", Set)] };

static NODE_STATUS: MergeKeys =
    MergeKeys { fields: &[("conditions", Keyed("type", &PLAIN)), ("addresses", Keyed("type", &PLAIN))] };

static NODE: MergeKeys = MergeKeys {
    fields: &[
        ("metadata", Object(&METADATA)),
        ("spec", Object(&NODE_SPEC)),
        ("status", Object(&NODE_STATUS)),
    ],
};

/// Namespaces and PersistentVolumeClaims, which only have conditions in their status.
static WITH_CONDITIONS: MergeKeys =
    MergeKeys { fields: &[("metadata", Object(&METADATA)), ("status", Object(&CONDITIONS))] };

/// Groups whose kinds are compiled into kube-apiserver and support strategic merge.
const BUILT_IN_GROUPS: &[&str] = &[
    "",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "apps",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "events.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "networking.k8s.io",
    "node.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
];

/// `None` for custom resources, which do not support strategic merge.
pub(crate) fn merge_keys(group: &str, kind: &str) -> Option<&'static MergeKeys> {
    if !BUILT_IN_GROUPS.contains(&group) {
        return None;
    }
    Some(match (group, kind) {
        ("", "Pod") => &POD,
        ("", "PodTemplate") => &WITH_TEMPLATE,
        ("", "ReplicationController") | ("apps", _) | ("batch", "Job") => &WORKLOAD,
        ("batch", "CronJob") => &CRON_JOB,
        ("", "Service") => &SERVICE,
        ("", "ServiceAccount") => &SERVICE_ACCOUNT,
        ("", "Node") => &NODE,
        ("", "Namespace" | "PersistentVolumeClaim") => &WITH_CONDITIONS,
        _ => &ONLY_METADATA,
    })
}
