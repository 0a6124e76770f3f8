//! Names of an installation's Secrets and ConfigMaps, the same as in argocd-agent.

/// The Secret of the CA. At the control plane it has the CA's private key, and on clusters only the certificate.
pub(crate) const CA: &str = "argocd-agent-ca";
/// Secret with the principal's certificate.
pub(crate) const PRINCIPAL_TLS: &str = "argocd-agent-principal-tls";
/// Secret with the resource proxy's certificate.
pub(crate) const PROXY_TLS: &str = "argocd-agent-resource-proxy-tls";
/// Secret with an agent's certificate.
pub(crate) const CLIENT_TLS: &str = "argocd-agent-client-tls";
/// The Secret with the client certificate that all self-registered cluster Secrets share.
pub(crate) const SHARED_CLIENT_TLS: &str = "argocd-agent-shared-client-tls";
/// Secret with the JWT signing key.
pub(crate) const JWT: &str = "argocd-agent-jwt";
/// The entry of the Secret [`JWT`] that has the signing key.
pub(crate) const JWT_KEY: &str = "jwt.key";
/// The entries from which the signing key is read, in order of preference. cert-manager writes the second one.
pub(crate) const JWT_KEYS: &[&str] = &[JWT_KEY, "tls.key"];
/// ConfigMap in which the principal of an embedded control plane records its options.
pub(crate) const RECORDED_OPTIONS: &str = "tiphys-principal-options";
/// The ConfigMap with the blocked certificates. Each key names one certificate or a group, such as all of an agent, and its
/// value is the reason.
pub(crate) const BLOCKLIST: &str = "argocd-agent-tls-blocklist";
