//! The kubeconfig for API servers in this process.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tiphys_shared::security::tls::TlsCredentials;

/// A context for kubectl.
pub(crate) struct Entry {
    /// Name of cluster and context.
    pub(crate) name: String,
    /// URL of its API server.
    pub(crate) server: String,
    pub(crate) user: &'static str,
}

pub(crate) fn user_with_token(name: &str, token: &str) -> Value {
    json!({ "name": name, "user": { "token": token } })
}

pub(crate) fn user_with_certificate(name: &str, credentials: &TlsCredentials) -> Value {
    let (chain, key) = (STANDARD.encode(&credentials.chain), STANDARD.encode(credentials.key.expose()));
    json!({ "name": name, "user": { "client-certificate-data": chain, "client-key-data": key } })
}

/// `ca` is the CA of all servers in PEM. The first entry is the current context.
pub(crate) fn document(ca: &[u8], namespace: &str, users: &[Value], entries: &[Entry]) -> Value {
    let authority = STANDARD.encode(ca);
    let clusters = entries.iter().map(|entry| {
        let cluster = json!({ "server": entry.server, "certificate-authority-data": authority });
        json!({ "name": entry.name, "cluster": cluster })
    });
    let contexts = entries.iter().map(|entry| {
        let context = json!({ "cluster": entry.name, "user": entry.user, "namespace": namespace });
        json!({ "name": entry.name, "context": context })
    });
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": entries.first().map_or("", |entry| entry.name.as_str()),
        "clusters": clusters.collect::<Vec<_>>(),
        "users": users,
        "contexts": contexts.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_have_contexts_and_first_is_current() {
        let entry = |name: &str, user| Entry {
            name: name.to_owned(),
            server: "https://127.0.0.1:6443".to_owned(),
            user,
        };
        let entries = [
            entry("control-plane", "demo"),
            entry("cluster-1", "demo"),
            entry("cluster-1-proxied", "operator"),
        ];
        let operator = TlsCredentials::new("CHAIN", "KEY", "");
        let users = [user_with_token("demo", "secret"), user_with_certificate("operator", &operator)];
        let text = document(b"PEM", "argocd", &users, &entries).to_string();
        let read = kube::config::Kubeconfig::from_yaml(&text).unwrap();
        assert_eq!(read.current_context.as_deref(), Some("control-plane"));
        assert_eq!(read.contexts.len(), 3);
        let cluster = read.clusters[1].cluster.as_ref().unwrap();
        assert_eq!(cluster.server.as_deref(), Some("https://127.0.0.1:6443"));
        assert_eq!(cluster.certificate_authority_data.as_deref(), Some("UEVN"));
        let context = read.contexts[2].context.as_ref().unwrap();
        assert_eq!(context.user.as_deref(), Some("operator"));
        let user = read.auth_infos[1].auth_info.as_ref().unwrap();
        assert_eq!(user.client_certificate_data.as_deref(), Some("Q0hBSU4="));
    }
}
