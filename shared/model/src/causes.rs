//! Describes an error without repeating it, for Kubernetes Events and the support bundle.
//!
//! Errors of Argo CD, Helm and API servers quote what they refuse: a URL with its password, a Helm value, the variables of a Job.
//! No search finds all such secrets, so only phrases from a fixed list are passed on.

/// Phrases in the errors of Argo CD, Git, Helm, Kubernetes, TLS, Tiphys and the operating system that tell what has gone wrong.
const PHRASES: &[&str] = &[
    // Connections
    "address already in use",
    "broken pipe",
    "connection refused",
    "connection reset",
    "deadline exceeded",
    "failed to lookup address",
    "network is unreachable",
    "no route to host",
    "no such host",
    "timed out",
    "timeout",
    "unavailable",
    // Credentials
    "authentication required",
    "certificate",
    "expired",
    "forbidden",
    "handshake",
    "noauth",
    "permission denied",
    "revoked",
    "unauthorized",
    "unknown authority",
    "unknownissuer",
    "wrongpass",
    // API servers
    "admission webhook",
    "already exists",
    "denied request",
    "exceeded quota",
    "field is immutable",
    "has been modified",
    "is being terminated",
    "is invalid",
    "not found",
    "too large",
    "too many requests",
    "unknown field",
    // Pods and processes
    "back-off",
    "backoff limit",
    "insufficient cpu",
    "insufficient memory",
    "no space left",
    "no such file",
    "panicked",
    "probe failed",
    // Argo CD
    "app path does not exist",
    "failed to generate manifest",
    "failed to list refs",
    "failed to unmarshal",
    "helm pull",
    "helm template",
    "kustomize build",
    "not permitted",
    "specifications of the schema",
    "sync window",
    "unable to resolve",
    // Destinations, and refusals of agents
    "another cluster",
    "another control plane",
    "clusters with the same",
    "deletion waits",
    "destination-based-mapping",
    "is ignored",
    "is not the cluster of agent",
    "no cluster secret",
    "no clusters with this name",
    "secret is gone",
    "was deleted or blocked",
];

/// Returns the well-known phrases that an error contains, such as `connection refused`.
pub fn known_causes(error: &str) -> Vec<&'static str> {
    let error = error.to_lowercase();
    PHRASES.iter().copied().filter(|phrase| error.contains(phrase)).collect()
}

/// Shortens a message of Tiphys to its own words and the [`known_causes`] in the rest, as in
/// `update Application argocd/shop (admission webhook)`. Tiphys puts the text of others only after a colon.
pub fn outline(message: &str) -> String {
    let Some((own, rest)) = message.split_once(": ") else { return message.to_owned() };
    let causes = known_causes(rest);
    if causes.is_empty() { own.to_owned() } else { format!("{own} ({})", causes.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outline_has_own_words_and_known_causes() {
        for (message, expected) in [
            ("the agent is paused", "the agent is paused"),
            ("update Job a/b: hunter2 is weak", "update Job a/b"),
            (
                "update Job a/b: Job \"b\" is invalid: \"hunter2\": Field is immutable",
                "update Job a/b (field is immutable, is invalid)",
            ),
        ] {
            assert_eq!(outline(message), expected);
        }
    }
}
