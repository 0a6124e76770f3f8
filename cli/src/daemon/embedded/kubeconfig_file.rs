//! The kubeconfig for API servers in this process.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tiphys_core::security::tls::TlsCredentials;

/// One context of a kubeconfig, with its cluster.
pub(crate) struct Entry {
    /// The name of both the cluster and the context.
    pub(crate) name: String,
    /// The URL of the cluster's API server.
    pub(crate) server: String,
    pub(crate) user: &'static str,
}

pub(crate) fn user_with_token(name: &str, token: &str) -> Value {
    json!({ "name": name, "user": { "token": token } })
}

pub(crate) fn user_with_certificate(name: &str, credentials: &TlsCredentials) -> Value {
    let chain = STANDARD.encode(&credentials.chain);
    let key = STANDARD.encode(credentials.key.expose());
    json!({ "name": name, "user": { "client-certificate-data": chain, "client-key-data": key } })
}

/// Builds a kubeconfig with a cluster and a context for each entry. The first entry is the current context. `ca` is the CA of
/// all servers, in PEM.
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

/// Merges the kubeconfig `own` into the `present` one, or returns `own` if that is `None` or no mapping. Other entries and
/// fields stay, and so do the current context and the namespace of each context, which users set.
pub(super) fn updated(present: Option<Value>, own: &Value) -> Value {
    let Some(mut document) = present.filter(Value::is_object) else { return own.clone() };
    for (list, kind) in [("clusters", "cluster"), ("users", "user"), ("contexts", "context")] {
        let mut entries = document[list].as_array().cloned().unwrap_or_default();
        for entry in own[list].as_array().into_iter().flatten() {
            merge_entry(&mut entries, entry, kind);
        }
        document[list] = entries.into();
    }
    if document["current-context"].as_str().is_none_or(str::is_empty) {
        document["current-context"] = own["current-context"].clone();
    }
    document
}

/// Copies the fields of a cluster, user or context into the entry of the same name, except for its namespace. Without such an
/// entry, it is appended. `kind` is the key under which an entry has its fields.
fn merge_entry(entries: &mut Vec<Value>, own: &Value, kind: &str) {
    let same_name = entries.iter_mut().find(|other| other["name"] == own["name"]);
    let Some(fields) = same_name.and_then(|other| other.get_mut(kind)?.as_object_mut()) else {
        entries.push(own.clone());
        return;
    };
    let own_fields = own[kind].as_object().cloned().unwrap_or_default();
    fields.extend(own_fields.into_iter().filter(|(field, _)| field != "namespace"));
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
