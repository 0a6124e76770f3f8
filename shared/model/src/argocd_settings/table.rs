//! The table of Argo CD's settings, for its versions 3.2 to 3.6. `hack/argocd-settings.sh` lists the keys of a version that it lacks.

use super::Place::{self, Cm, Env, Params};
use super::Reader::{self, Both, Controller, Neither, RepoServer};
use super::form::Form::{
    self, Bool, Duration, List, ListOrNone, Number, PositiveDuration, Rules, Text, Word, Yaml,
};
use super::{Setting, Treatment};

pub(super) const APPLICATION_NAMESPACES: &str = "application.namespaces";
pub(super) const LABEL_KEY: &str = "application.instanceLabelKey";
pub(super) const TRACKING_METHOD: &str = "application.resourceTrackingMethod";

const OCI_LAYER_TYPES: &str = "application/vnd.oci.image.layer.v1.tar,application/vnd.oci.image.layer.v1.tar+gzip,\
    application/vnd.cncf.helm.chart.content.v1.tar+gzip";

/// What becomes of each setting. The first row that matches a key counts. A key has two rows if the controller and the
/// repo-server read it through different variables.
pub static TABLE: &[Setting] = &[
    // argocd-cm
    sent("application.allowedNodeLabels", Controller, List(','), ""),
    sent("application.sync.impersonation.enabled", Controller, Word("true"), "false"),
    sent("application.sync.impersonation.enforced", Controller, Word("false"), "true"),
    sent("commit.author.email", Controller, Text, ""),
    sent("commit.author.name", Controller, Text, ""),
    sent("helm.enable", RepoServer, Word("true"), "true"),
    sent("helm.valuesFileSchemes", RepoServer, ListOrNone, "https,http"),
    sent("jsonnet.enable", RepoServer, Word("true"), "true"),
    sent("kustomize.buildOptions", RepoServer, Text, ""),
    sent("kustomize.buildOptions.*", RepoServer, Text, ""),
    sent("kustomize.enable", RepoServer, Word("true"), "true"),
    sent("resource.compareoptions", Controller, Yaml, ""),
    sent("resource.customLabels", Controller, List(','), ""),
    sent("resource.customizations", Controller, Yaml, ""),
    // Health checks are Lua, and the other customizations YAML.
    sent("resource.customizations.health.*", Controller, Text, ""),
    sent("resource.customizations.*", Controller, Yaml, ""),
    sent("resource.excludeEventLabelKeys", Controller, List(','), ""),
    sent("resource.exclusions", Controller, Rules, ""),
    sent("resource.ignoreResourceUpdatesEnabled", Controller, Bool, "true"),
    sent("resource.includeEventLabelKeys", Controller, List(','), ""),
    sent("resource.inclusions", Controller, Rules, ""),
    sent("resource.respectRBAC", Controller, Text, ""),
    sent("resource.sensitive.mask.annotations", Controller, List(','), ""),
    sent("sourceHydrator.commitMessageTemplate", Controller, Text, ""),
    sent("sourceHydrator.readmeMessageTemplate", Controller, Text, ""),
    // After a change of these three, Argo CD no longer recognises the resources that it has deployed.
    installed(Cm, LABEL_KEY, Controller, Text, "app.kubernetes.io/instance"),
    installed(Cm, TRACKING_METHOD, Controller, Text, "annotation"),
    installed(Cm, "installationID", Controller, Text, ""),
    // These name binaries, which must be in the repo-server's image or volumes.
    installed(Cm, "kustomize.path.*", RepoServer, Text, ""),
    installed(Cm, "kustomize.version.*", RepoServer, Text, ""),
    installed(Cm, "timeout.hard.reconciliation", Controller, Duration, "0s")
        .variable("ARGOCD_HARD_RECONCILIATION_TIMEOUT")
        .flag("app-hard-resync"),
    installed(Cm, "timeout.reconciliation", Both, Duration, "2m")
        .variable("ARGOCD_RECONCILIATION_TIMEOUT")
        .flag("app-resync"),
    installed(Cm, "timeout.reconciliation.jitter", Controller, Duration, "1m")
        .variable("ARGOCD_RECONCILIATION_JITTER")
        .flag("app-resync-jitter"),
    // A control plane may turn its own cluster off, but an agent deploys to no other.
    local(Cm, "cluster.inClusterEnabled", Controller),
    control_plane(Cm, "accounts.*"),
    control_plane(Cm, "additionalUrls"),
    control_plane(Cm, "admin.*"),
    control_plane(Cm, "application.links"),
    control_plane(Cm, "application.sync.requireOverridePrivilegeForRevisionSync"),
    control_plane(Cm, "dex.*"),
    control_plane(Cm, "exec.*"),
    control_plane(Cm, "extension.*"),
    control_plane(Cm, "ga.*"),
    // The principal adds their restrictions to the AppProjects that it sends.
    control_plane(Cm, "globalProjects"),
    control_plane(Cm, "help.*"),
    control_plane(Cm, "oidc.*"),
    control_plane(Cm, "passwordPattern"),
    control_plane(Cm, "project.links"),
    control_plane(Cm, "resource.links"),
    control_plane(Cm, "server.*"),
    control_plane(Cm, "statusbadge.*"),
    control_plane(Cm, "ui.*"),
    control_plane(Cm, "url"),
    control_plane(Cm, "users.*"),
    control_plane(Cm, "webhook.*"),
    // Argo CD 3 ignores these, but its operator and old installations still have them.
    control_plane(Cm, "configManagementPlugins"),
    control_plane(Cm, "helm.repositories"),
    control_plane(Cm, "repositories"),
    control_plane(Cm, "repository.credentials"),
    // Misspellings without any effect, from the example in the manual of Argo CD 3.2.
    control_plane(Cm, "helm.enabled"),
    control_plane(Cm, "jsonnet.enabled"),
    control_plane(Cm, "kustomize.enabled"),
    // argocd-cmd-params-cm
    installed(Params, APPLICATION_NAMESPACES, Controller, List(','), "")
        .variable("ARGOCD_APPLICATION_NAMESPACES")
        .flag("application-namespaces"),
    installed(Params, "controller.diff.server.side", Controller, Bool, "false")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SERVER_SIDE_DIFF")
        .flag("server-side-diff-enabled"),
    installed(Params, "controller.ignore.normalizer.jq.timeout", Controller, PositiveDuration, "1s")
        .variable("ARGOCD_IGNORE_NORMALIZER_JQ_TIMEOUT")
        .flag("ignore-normalizer-jq-execution-timeout-seconds"),
    installed(Params, "controller.repo.error.grace.period.seconds", Controller, Duration, "3m")
        .variable("ARGOCD_REPO_ERROR_GRACE_PERIOD_SECONDS")
        .flag("repo-error-grace-period-seconds"),
    installed(Params, "controller.repo.server.timeout.seconds", Controller, Number, "60")
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_TIMEOUT_SECONDS")
        .flag("repo-server-timeout-seconds"),
    installed(Params, "controller.self.heal.backoff.cap.seconds", Controller, Number, "300")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SELF_HEAL_BACKOFF_CAP_SECONDS")
        .flag("self-heal-backoff-cap-seconds"),
    installed(Params, "controller.self.heal.backoff.cooldown.seconds", Controller, Number, "330")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SELF_HEAL_BACKOFF_COOLDOWN_SECONDS")
        .flag("self-heal-backoff-cooldown-seconds"),
    installed(Params, "controller.self.heal.backoff.factor", Controller, Number, "3")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SELF_HEAL_BACKOFF_FACTOR")
        .flag("self-heal-backoff-factor"),
    installed(Params, "controller.self.heal.backoff.timeout.seconds", Controller, Number, "2")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SELF_HEAL_BACKOFF_TIMEOUT_SECONDS")
        .flag("self-heal-backoff-timeout-seconds"),
    installed(Params, "controller.self.heal.timeout.seconds", Controller, Number, "0")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SELF_HEAL_TIMEOUT_SECONDS")
        .flag("self-heal-timeout-seconds"),
    installed(Params, "controller.sync.timeout.seconds", Controller, Number, "0")
        .variable("ARGOCD_APPLICATION_CONTROLLER_SYNC_TIMEOUT")
        .flag("sync-timeout"),
    installed(Params, "controller.sync.wave.delay.seconds", Controller, Number, "2")
        .variable("ARGOCD_SYNC_WAVE_DELAY"),
    installed(Params, "hydrator.enabled", Controller, Bool, "false")
        .variable("ARGOCD_HYDRATOR_ENABLED")
        .flag("hydrator-enabled"),
    // The control plane's server reads, through the agent, what the cluster's controller writes to Redis.
    installed(Params, "redis.compression", Both, Text, "gzip")
        .variable("REDIS_COMPRESSION")
        .flag("redis-compress"),
    installed(Params, "reposerver.allow.oob.symlinks", RepoServer, Bool, "false")
        .variable("ARGOCD_REPO_SERVER_ALLOW_OUT_OF_BOUNDS_SYMLINKS")
        .flag("allow-oob-symlinks"),
    installed(Params, "reposerver.disable.helm.manifest.max.extracted.size", RepoServer, Bool, "false")
        .variable("ARGOCD_REPO_SERVER_DISABLE_HELM_MANIFEST_MAX_EXTRACTED_SIZE")
        .flag("disable-helm-manifest-max-extracted-size"),
    installed(Params, "reposerver.disable.oci.manifest.max.extracted.size", RepoServer, Bool, "false")
        .variable("ARGOCD_REPO_SERVER_DISABLE_OCI_MANIFEST_MAX_EXTRACTED_SIZE")
        .flag("disable-oci-manifest-max-extracted-size"),
    installed(Params, "reposerver.enable.builtin.git.config", RepoServer, Bool, "true")
        .variable("ARGOCD_REPO_SERVER_ENABLE_BUILTIN_GIT_CONFIG")
        .flag("enable-builtin-git-config"),
    installed(Params, "reposerver.enable.git.submodule", RepoServer, Bool, "true")
        .variable("ARGOCD_GIT_MODULES_ENABLED"),
    installed(Params, "reposerver.git.request.timeout", RepoServer, Duration, "15s")
        .variable("ARGOCD_GIT_REQUEST_TIMEOUT"),
    installed(Params, "reposerver.grpc.max.size", RepoServer, Number, "100")
        .variable("ARGOCD_GRPC_MAX_SIZE_MB"),
    installed(Params, "reposerver.helm.manifest.max.extracted.size", RepoServer, Text, "1G")
        .variable("ARGOCD_REPO_SERVER_HELM_MANIFEST_MAX_EXTRACTED_SIZE")
        .flag("helm-manifest-max-extracted-size"),
    installed(Params, "reposerver.helm.user.agent", RepoServer, Text, "").variable("ARGOCD_HELM_USER_AGENT"),
    installed(Params, "reposerver.include.hidden.directories", RepoServer, Bool, "false")
        .variable("ARGOCD_REPO_SERVER_INCLUDE_HIDDEN_DIRECTORIES")
        .flag("include-hidden-directories"),
    installed(Params, "reposerver.max.combined.directory.manifests.size", RepoServer, Text, "10M")
        .variable("ARGOCD_REPO_SERVER_MAX_COMBINED_DIRECTORY_MANIFESTS_SIZE")
        .flag("max-combined-directory-manifests-size"),
    installed(Params, "reposerver.oci.layer.media.types", RepoServer, List(','), OCI_LAYER_TYPES)
        .variable("ARGOCD_REPO_SERVER_OCI_LAYER_MEDIA_TYPES")
        .flag("oci-layer-media-types"),
    installed(Params, "reposerver.oci.manifest.max.extracted.size", RepoServer, Text, "1G")
        .variable("ARGOCD_REPO_SERVER_OCI_MANIFEST_MAX_EXTRACTED_SIZE")
        .flag("oci-manifest-max-extracted-size"),
    installed(Params, "reposerver.plugin.tar.exclusions", RepoServer, List(';'), "")
        .variable("ARGOCD_REPO_SERVER_PLUGIN_TAR_EXCLUSIONS")
        .flag("plugin-tar-exclude"),
    installed(Params, "reposerver.plugin.use.manifest.generate.paths", RepoServer, Bool, "false")
        .variable("ARGOCD_REPO_SERVER_PLUGIN_USE_MANIFEST_GENERATE_PATHS")
        .flag("plugin-use-manifest-generate-paths"),
    // It decides how soon manifests follow a remote base or a chart that has changed under the same name.
    installed(Params, "reposerver.repo.cache.expiration", RepoServer, Duration, "24h")
        .variable("ARGOCD_REPO_CACHE_EXPIRATION")
        .flag("repo-cache-expiration"),
    installed(Params, "reposerver.streamed.manifest.max.extracted.size", RepoServer, Text, "1G")
        .variable("ARGOCD_REPO_SERVER_STREAMED_MANIFEST_MAX_EXTRACTED_SIZE")
        .flag("streamed-manifest-max-extracted-size"),
    installed(Params, "reposerver.streamed.manifest.max.tar.size", RepoServer, Text, "100M")
        .variable("ARGOCD_REPO_SERVER_STREAMED_MANIFEST_MAX_TAR_SIZE")
        .flag("streamed-manifest-max-tar-size"),
    // Both containers of the agent's chart get the same variables. So a row has none if each component fills it from another key.
    local(Params, "commit.server", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_COMMIT_SERVER"),
    local(Params, "controller.app.state.cache.expiration", Controller)
        .variable("ARGOCD_APP_STATE_CACHE_EXPIRATION"),
    local(Params, "controller.cluster.cache.batch.events.processing", Controller)
        .variable("ARGOCD_CLUSTER_CACHE_BATCH_EVENTS_PROCESSING"),
    local(Params, "controller.cluster.cache.events.processing.interval", Controller)
        .variable("ARGOCD_CLUSTER_CACHE_EVENTS_PROCESSING_INTERVAL"),
    local(Params, "controller.default.cache.expiration", Controller),
    local(Params, "controller.grpc.enable.txt.service.config", Controller),
    local(Params, "controller.hydration.processors", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_HYDRATION_PROCESSORS"),
    local(Params, "controller.k8s.client.burst", Controller).variable("ARGOCD_K8S_CLIENT_BURST"),
    local(Params, "controller.k8s.client.max.idle.connections", Controller)
        .variable("ARGOCD_K8S_CLIENT_MAX_IDLE_CONNECTIONS"),
    local(Params, "controller.k8s.client.qps", Controller).variable("ARGOCD_K8S_CLIENT_QPS"),
    local(Params, "controller.k8s.tcp.idle.timeout", Controller).variable("ARGOCD_K8S_TCP_IDLE_TIMEOUT"),
    local(Params, "controller.k8s.tcp.keepalive", Controller).variable("ARGOCD_K8S_TCP_KEEPALIVE"),
    local(Params, "controller.k8s.tcp.timeout", Controller).variable("ARGOCD_K8S_TCP_TIMEOUT"),
    local(Params, "controller.k8s.tls.handshake.timeout", Controller)
        .variable("ARGOCD_K8S_TLS_HANDSHAKE_TIMEOUT"),
    local(Params, "controller.k8sclient.retry.base.backoff", Controller)
        .variable("ARGOCD_K8SCLIENT_RETRY_BASE_BACKOFF"),
    local(Params, "controller.k8sclient.retry.max", Controller).variable("ARGOCD_K8SCLIENT_RETRY_MAX"),
    local(Params, "controller.kubectl.parallelism.limit", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_KUBECTL_PARALLELISM_LIMIT"),
    local(Params, "controller.log.format", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_LOGFORMAT"),
    local(Params, "controller.log.level", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_LOGLEVEL"),
    local(Params, "controller.metrics.application.conditions", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_METRICS_APPLICATION_CONDITIONS"),
    local(Params, "controller.metrics.application.labels", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_METRICS_APPLICATION_LABELS"),
    local(Params, "controller.metrics.cache.expiration", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_METRICS_CACHE_EXPIRATION"),
    local(Params, "controller.metrics.cluster.labels", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_METRICS_CLUSTER_LABELS"),
    local(Params, "controller.operation.processors", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_OPERATION_PROCESSORS"),
    local(Params, "controller.profile.enabled", Controller),
    local(Params, "controller.repo.server.ca.cert.path", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_CA_CERT_PATH"),
    local(Params, "controller.repo.server.client.cert.key.path", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_CLIENT_CERT_KEY_PATH"),
    local(Params, "controller.repo.server.client.cert.path", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_CLIENT_CERT_PATH"),
    local(Params, "controller.repo.server.plaintext", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_PLAINTEXT"),
    local(Params, "controller.repo.server.strict.tls", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER_STRICT_TLS"),
    // The operator turns this on and the manifests do not. Tiphys and the UI find the health of resources either way.
    local(Params, "controller.resource.health.persist", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_PERSIST_RESOURCE_HEALTH"),
    local(Params, "controller.sharding.algorithm", Controller)
        .variable("ARGOCD_CONTROLLER_SHARDING_ALGORITHM"),
    local(Params, "controller.status.processors", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_STATUS_PROCESSORS"),
    local(Params, "log.format.timestamp", Both).variable("ARGOCD_LOG_FORMAT_TIMESTAMP"),
    local(Params, "otlp.address", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_OTLP_ADDRESS"),
    local(Params, "otlp.address", RepoServer).variable("ARGOCD_REPO_SERVER_OTLP_ADDRESS"),
    local(Params, "otlp.attrs", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_OTLP_ATTRS"),
    local(Params, "otlp.attrs", RepoServer).variable("ARGOCD_REPO_SERVER_OTLP_ATTRS"),
    local(Params, "otlp.headers", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_OTLP_HEADERS"),
    local(Params, "otlp.headers", RepoServer).variable("ARGOCD_REPO_SERVER_OTLP_HEADERS"),
    local(Params, "otlp.insecure", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_OTLP_INSECURE"),
    local(Params, "otlp.insecure", RepoServer).variable("ARGOCD_REPO_SERVER_OTLP_INSECURE"),
    local(Params, "otlp.sample.ratio", Controller)
        .variable("ARGOCD_APPLICATION_CONTROLLER_OTLP_SAMPLE_RATIO"),
    local(Params, "otlp.sample.ratio", RepoServer).variable("ARGOCD_REPO_SERVER_OTLP_SAMPLE_RATIO"),
    local(Params, "redis.db", Both).variable("REDISDB"),
    local(Params, "redis.key.prefix", Both).variable("ARGOCD_REDIS_KEY_PREFIX"),
    local(Params, "redis.sentinel.hosts", Both).variable("REDIS_SENTINEL_HOSTS"),
    local(Params, "redis.sentinel.master", Both).variable("REDIS_SENTINEL_MASTER"),
    local(Params, "redis.server", Both).variable("REDIS_SERVER"),
    local(Params, "repo.server", Controller).variable("ARGOCD_APPLICATION_CONTROLLER_REPO_SERVER"),
    local(Params, "reposerver.client.ca.path", RepoServer).variable("ARGOCD_REPO_SERVER_CLIENT_CA_PATH"),
    local(Params, "reposerver.default.cache.expiration", RepoServer),
    local(Params, "reposerver.disable.tls", RepoServer).variable("ARGOCD_REPO_SERVER_DISABLE_TLS"),
    local(Params, "reposerver.git.lsremote.parallelism.limit", RepoServer)
        .variable("ARGOCD_GIT_LS_REMOTE_PARALLELISM_LIMIT"),
    local(Params, "reposerver.grpc.enable.txt.service.config", RepoServer),
    local(Params, "reposerver.listen.address", RepoServer).variable("ARGOCD_REPO_SERVER_LISTEN_ADDRESS"),
    local(Params, "reposerver.log.format", RepoServer).variable("ARGOCD_REPO_SERVER_LOGFORMAT"),
    local(Params, "reposerver.log.level", RepoServer).variable("ARGOCD_REPO_SERVER_LOGLEVEL"),
    local(Params, "reposerver.metrics.listen.address", RepoServer)
        .variable("ARGOCD_REPO_SERVER_METRICS_LISTEN_ADDRESS"),
    local(Params, "reposerver.parallelism.limit", RepoServer)
        .variable("ARGOCD_REPO_SERVER_PARALLELISM_LIMIT"),
    local(Params, "reposerver.profile.enabled", RepoServer),
    local(Params, "reposerver.revision.cache.lock.timeout", RepoServer)
        .variable("ARGOCD_REVISION_CACHE_LOCK_TIMEOUT"),
    local(Params, "reposerver.tls.ciphers", RepoServer).variable("ARGOCD_TLS_CIPHERS"),
    local(Params, "reposerver.tls.maxversion", RepoServer).variable("ARGOCD_TLS_MAX_VERSION"),
    local(Params, "reposerver.tls.minversion", RepoServer).variable("ARGOCD_TLS_MIN_VERSION"),
    control_plane(Params, "applicationsetcontroller.*"),
    control_plane(Params, "commitserver.*"),
    control_plane(Params, "dexserver.*"),
    control_plane(Params, "notificationscontroller.*"),
    control_plane(Params, "server.*"),
    // Variables without a key
    environment("ARGOCD_EXEC_FATAL_TIMEOUT", RepoServer, Duration, "10s"),
    environment("ARGOCD_EXEC_TIMEOUT", RepoServer, Duration, "90s"),
    environment("ARGOCD_GIT_ATTEMPTS_COUNT", RepoServer, Number, "1"),
    environment("ARGOCD_GIT_RETRY_DURATION", RepoServer, Duration, "250ms"),
    environment("ARGOCD_GIT_RETRY_FACTOR", RepoServer, Number, "2"),
    environment("ARGOCD_GIT_RETRY_MAX_DURATION", RepoServer, Duration, "5s"),
    environment("ARGOCD_GPG_ENABLED", Both, Text, "true"),
    environment("ARGOCD_PAUSE_GEN_AFTER_FAILED_ATTEMPTS", RepoServer, Number, "3"),
    environment("ARGOCD_PAUSE_GEN_MINUTES", RepoServer, Number, "60"),
    environment("ARGOCD_PAUSE_GEN_REQUESTS", RepoServer, Number, "0"),
    environment("ARGOCD_REPO_SERVER_HELM_MANIFEST_MAX_INDEX_SIZE", RepoServer, Text, "1G")
        .flag("helm-registry-max-index-size"),
];

const fn installed(
    place: Place,
    key: &'static str,
    reader: Reader,
    form: Form,
    default: &'static str,
) -> Setting {
    Setting { place, key, treatment: Treatment::Installed, reader, default, variable: None, flag: None, form }
}

const fn sent(key: &'static str, reader: Reader, form: Form, default: &'static str) -> Setting {
    Setting { treatment: Treatment::Sent, ..installed(Cm, key, reader, form, default) }
}

const fn environment(name: &'static str, reader: Reader, form: Form, default: &'static str) -> Setting {
    installed(Env, name, reader, form, default).variable(name)
}

const fn local(place: Place, key: &'static str, reader: Reader) -> Setting {
    Setting { treatment: Treatment::Local, ..installed(place, key, reader, Text, "") }
}

const fn control_plane(place: Place, key: &'static str) -> Setting {
    Setting { treatment: Treatment::ControlPlane, ..installed(place, key, Neither, Text, "") }
}

impl Setting {
    const fn variable(self, name: &'static str) -> Self {
        Self { variable: Some(name), ..self }
    }

    const fn flag(self, name: &'static str) -> Self {
        Self { flag: Some(name), ..self }
    }
}
