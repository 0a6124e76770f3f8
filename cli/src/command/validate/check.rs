//! The checks of `validate`. Their IDs are in its output, so scripts depend on them.

use serde::Serialize;

/// A check of `validate`. The doc comment of each variant becomes a row in the manual's page of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::EnumIter, strum::EnumMessage))]
#[serde(into = "&'static str")]
#[strum(serialize_all = "kebab-case")]
pub(in crate::command) enum Check {
    /// The process would not start with its options.
    OptionsInvalid,
    /// A check needs a permission that you lack, or a file that is not on your machine.
    NotChecked,
    /// The namespace of the principal or agent does not exist.
    NamespaceMissing,
    /// A CRD of Argo CD is not installed.
    CrdMissing,
    /// No Deployment or StatefulSet runs the principal or agent.
    WorkloadMissing,
    /// A component of Argo CD that this side needs is not installed.
    ComponentMissing,
    /// A component of Argo CD runs on a side that does not need it.
    ComponentSuperfluous,
    /// A pod of Tiphys or Argo CD is failing, was refused, or has been starting for five minutes.
    PodNotRunning,
    /// A pod of Tiphys or Argo CD is still starting.
    PodStarting,
    /// The pod's ServiceAccount does not exist.
    ServiceAccountMissing,
    /// A permission is missing, according to a SubjectAccessReview. For a process outside a pod, your own are checked.
    Rbac,
    /// Your clock and the API server's differ.
    ClockSkew,
    /// Argo CD or Kubernetes has a version that this release does not support, here or on a cluster whose agent has reported it.
    VersionUnsupported,
    /// A Secret does not exist.
    SecretMissing,
    /// A Secret lacks a key.
    SecretKeys,
    /// A certificate cannot be parsed.
    CertificateUnreadable,
    /// A private key cannot be parsed.
    KeyUnreadable,
    /// A private key does not belong to its certificate.
    KeyMismatch,
    /// A certificate has expired. In a CA bundle, one valid CA is enough.
    CertificateExpired,
    /// A certificate's validity has not begun.
    CertificateNotYetValid,
    /// A certificate expires soon.
    CertificateExpires,
    /// A certificate has the wrong extended key usage.
    CertificateUsage,
    /// The other side would refuse a certificate.
    CertificateRefused,
    /// A certificate in use is revoked.
    CertificateBlocked,
    /// The CA's certificate may not sign certificates.
    CaNotCa,
    /// A certificate is signed by a CA that the other side does not trust.
    CaMismatch,
    /// A server certificate lacks the host name that clients use.
    SanMissing,
    /// An entry of the blocklist is invalid.
    BlocklistEntry,
    /// The JWT signing key does not exist.
    JwtMissing,
    /// The JWT signing key cannot be used.
    JwtUnusable,
    /// A cluster Secret's labels are wrong.
    ClusterLabel,
    /// A cluster Secret's grace period, or its limit for queued syncs or late renewals, is no duration, has no unit, or is an annotation instead of a label.
    ClusterDuration,
    /// A cluster Secret's `config` is invalid or incomplete.
    ClusterConfig,
    /// A cluster Secret's `server` does not lead to its agent.
    ClusterServer,
    /// A cluster Secret does not trust the resource proxy's certificate.
    ClusterCa,
    /// An agent has several cluster Secrets.
    ClusterDuplicate,
    /// The resource proxy would reject a cluster Secret's certificate, or take it for another agent's.
    ClusterIdentity,
    /// The control plane's application controller does not skip an agent's cluster.
    ClusterReconciled,
    /// Argo CD's server still reaches an agent's cluster directly.
    ClusterDirect,
    /// The name in the agent's certificate is invalid.
    AgentName,
    /// The agent has no cluster Secret.
    AgentUnknown,
    /// The principal lacks `--require-registration`.
    RegistrationOptional,
    /// The regular expression of a declared join token is not anchored.
    TokenPattern,
    /// The agent's namespace does not exist on the control plane.
    AgentNamespace,
    /// The principal's `--allowed-namespaces` excludes the agent's namespace.
    AgentNotServed,
    /// No AppProject has an agent among its `destinations`.
    ProjectDestinations,
    /// An AppProject's destination looks as if it denied a cluster, but its other field allows every cluster.
    ProjectDenial,
    /// AppProjects have an agent as a destination, but not in their `sourceNamespaces`.
    SourceNamespaces,
    /// A repository Secret has no `project`, so no cluster receives it.
    RepositoryProject,
    /// The control plane has no Secret for the repository of an autonomous Application, so it cannot sync it if that is private.
    AutonomousRepository,
    /// Applications in the principal's namespace belong to no agent.
    ApplicationsOfNobody,
    /// The control plane's application controller also handles an agent's Applications.
    ApplicationsOfTwo,
    /// Applications for an agent are in a namespace that the principal does not watch.
    NamespaceNotServed,
    /// An Application's destination is invalid, so its syncs fail.
    DestinationInvalid,
    /// An Application's destination is not the cluster of the agent that receives it.
    DestinationIgnored,
    /// Several clusters use one branch of the source hydrator.
    SharedHydratorBranch,
    /// A ProgressiveRollout is outside the principal's namespace, so it gates nothing. This needs permission to list those of all namespaces.
    RolloutNamespace,
    /// A ProgressiveRollout without `spec.projects` selects Applications of several AppProjects, and so perhaps those of another team.
    RolloutProjects,
    /// Deletions are waiting for confirmation.
    DeletionsHeld,
    /// Argo CD's server does not show the namespace of an agent's Applications.
    ArgocdNamespaces,
    /// Argo CD's server does not use the Redis proxy.
    RedisServer,
    /// The running principal or agent cannot use Argo CD's Redis, because of its address, its password or a NetworkPolicy.
    RedisUnreachable,
    /// The principal or a cluster's Argo CD has another `redis.compression` than Argo CD's server.
    RedisCompression,
    /// Argo CD has a `redis.db`, and Tiphys uses only the database 0.
    RedisDatabase,
    /// The running principal cannot connect to Argo CD's repo-server.
    RepoServerUnreachable,
    /// Argo CD's controller exports labels of Applications or clusters as metrics, and the principal does not.
    MetricLabels,
    /// The control plane's application controller is too old to skip the agents' clusters, and handles their Applications.
    ApplicationController,
    /// A setting or parameter of a cluster's Argo CD differs from the control plane's.
    SettingsDiffer,
    /// Argo CD's server impersonates the service accounts of AppProjects, and the agent may not.
    SyncImpersonation,
    /// The principal and the agent use different mappings.
    MappingMismatch,
    /// The agent's mode conflicts with existing Applications.
    ModeMismatch,
    /// The cluster has copies that were made for another agent.
    AgentMismatch,
    /// Only one side is set up for rendering at the control plane, or the label `tiphys.io/rendering` has an unknown value.
    RepoServerMismatch,
    /// The application controller's `repo.server` does not match the agent's `--repo-server-port`.
    RepoServerAddress,
    /// A cluster without Git access has rendering settings that differ from the control plane's.
    RenderSettingsDiffer,
    /// A cluster without Git access and the control plane differ in their Argo CD versions, or one is too old for `sourceIntegrity`.
    ArgocdVersions,
    /// A cluster without Git access has an app of apps, whose children cannot be rendered.
    ChildrenNotRendered,
    /// A cluster without Git access still has repository Secrets.
    CredentialsOnCluster,
    /// The principal's address, port or TLS is wrong, as tested from your machine. `--no-dial` skips this check.
    PrincipalUnreachable,
}

impl Check {
    pub(in crate::command) fn id(self) -> &'static str {
        self.into()
    }
}
