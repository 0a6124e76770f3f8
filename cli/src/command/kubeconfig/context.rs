//! Builds a kubeconfig context from Argo CD's cluster Secret, without I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Map, Value, json};
use tiphys_core::process::options::{Problem, Problems};
use tiphys_core::security::pki::Certificate;
use tiphys_kube::cluster_secret::Cluster;
use tiphys_model::AgentName;

use crate::earlier_releases;
use crate::failure::Failure;

/// The settings in which kubectl's connection to the resource proxy differs from Argo CD's.
#[derive(Debug, Default)]
pub(super) struct Overrides {
    /// The URL of the resource proxy, or `None` for the one in the cluster Secret.
    pub(super) server: Option<String>,
    /// The host name that kubectl expects in the proxy's certificate, or `None` for the cluster Secret's `serverName`, if it
    /// has one.
    pub(super) tls_server_name: Option<String>,
}

/// Name of the kubeconfig extension that marks entries created by this command.
const EXTENSION: &str = "tiphys.io";

/// The cluster and the user with which kubectl reaches one agent, as the JSON of their kubeconfig entries.
#[derive(Debug, PartialEq)]
pub(super) struct Context {
    agent: AgentName,
    cluster: Value,
    user: Value,
}

/// One of the three entries that a context needs in a kubeconfig.
struct KubeconfigEntry {
    /// The kubeconfig's list for such entries, such as `clusters`.
    list: &'static str,
    /// The field of the entry that holds its settings, such as `cluster`.
    kind: &'static str,
    settings: Value,
}

impl Context {
    /// Translates the URL and the credentials in the agent's cluster Secret into their form for kubectl. The URL loses its
    /// query, and gets the path `/agents/NAME` if the credentials do not name the agent. Fails if the Secret has no usable
    /// credentials.
    pub(super) fn read(agent: &AgentName, secret: &Secret, overrides: Overrides) -> Result<Self, Problems> {
        let secret_name = secret.metadata.name.as_deref().unwrap_or_default();
        let problem = |what: &str| {
            Problem::new(
                format!("the cluster Secret {secret_name} {what}"),
                "delete it and create it again with `agent create`",
            )
        };
        let text = |key: &str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(key))?;
            std::str::from_utf8(&bytes.0).ok()
        };
        let config = text("config").ok_or_else(|| problem("has no config"))?;
        let config: Value = serde_json::from_str(config)
            .map_err(|error| problem(&format!("has a config that is not JSON: {error}")))?;
        let Some(user) = user_settings(&config) else {
            return Err(problem("has neither a token nor a client certificate with its key").into());
        };

        let server = match overrides.server.as_deref() {
            Some(server) => server.to_owned(),
            None => {
                let cluster = Cluster::read(secret).map_err(|what| problem(&what.to_string()))?;
                cluster.resource_proxy_url().split(['?', '#']).next().unwrap_or_default().to_owned()
            }
        };
        let mut server = server.trim_end_matches('/').to_owned();
        // kubectl drops the query `agentName`. Credentials that do not name the agent need it in the path.
        if !identifies_agent(&user, agent) {
            server = format!("{server}/agents/{agent}");
        }
        let cluster = cluster_settings(&server, &config["tlsClientConfig"], overrides.tls_server_name);
        Ok(Self { agent: agent.clone(), cluster, user })
    }

    /// Returns the cluster, the user and the context to add to a kubeconfig under `name`.
    fn entries(&self, name: &str) -> [KubeconfigEntry; 3] {
        let context = json!({"cluster": name, "user": name});
        [
            KubeconfigEntry { list: "clusters", kind: "cluster", settings: self.cluster.clone() },
            KubeconfigEntry { list: "users", kind: "user", settings: self.user.clone() },
            KubeconfigEntry { list: "contexts", kind: "context", settings: context },
        ]
    }

    /// Returns the kubeconfig extension that marks an entry as created by this command for this agent.
    fn marker(&self) -> Value {
        json!({"name": EXTENSION, "extension": {"agent": self.agent.as_str()}})
    }

    /// Returns the kinds of entries (`cluster`, `user`, `context`) that `kubeconfig` has under `name` with other settings,
    /// and that this command has not created for this agent.
    pub(super) fn conflicts(&self, kubeconfig: &Value, name: &str) -> Vec<&'static str> {
        let marker = self.marker();
        let mut conflicts = Vec::new();
        for KubeconfigEntry { list, kind, settings } in self.entries(name) {
            let is_foreign = |existing: &Value| {
                let is_marked = existing["extensions"].as_array().is_some_and(|all| all.contains(&marker));
                !is_marked && !earlier_releases::is_own_unmarked_entry(existing, &settings)
            };
            let mut existing = kubeconfig[list].as_array().into_iter().flatten();
            if existing.any(|entry| entry["name"] == name && is_foreign(&entry[kind])) {
                conflicts.push(kind);
            }
        }
        conflicts
    }

    /// Adds the cluster, the user and the context to a kubeconfig, which may be null. It replaces those that are called `name`,
    /// and keeps all other entries and fields. The context becomes the current one with `make_current`, or if none is current.
    pub(super) fn add_to(&self, kubeconfig: Value, name: &str, make_current: bool) -> Result<Value, Failure> {
        let mut document = match kubeconfig {
            Value::Null => Map::new(),
            Value::Object(fields) => fields,
            _ => {
                let failure = Failure::new("the kubeconfig is not a mapping");
                return Err(failure.remedy("name another file with --output"));
            }
        };
        document.entry("apiVersion").or_insert_with(|| json!("v1"));
        document.entry("kind").or_insert_with(|| json!("Config"));
        for KubeconfigEntry { list, kind, mut settings } in self.entries(name) {
            settings["extensions"] = json!([self.marker()]);
            put(&mut document, list, json!({"name": name, kind: settings}))?;
        }
        if make_current || document.get("current-context").is_none_or(|current| current == "") {
            document.insert("current-context".to_owned(), json!(name));
        }
        Ok(Value::Object(document))
    }
}

/// Returns the string in the field `key` of `object`, or `None` if it is absent or empty.
fn filled(object: &Value, key: &str) -> Option<String> {
    object.get(key).and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Returns the settings of a kubeconfig's user for the `config` of a cluster Secret, or `None` if that has neither a
/// token nor a client certificate with its key.
fn user_settings(config: &Value) -> Option<Value> {
    let tls = &config["tlsClientConfig"];
    let mut user = Map::new();
    if let Some(token) = filled(config, "bearerToken") {
        user.insert("token".to_owned(), json!(token));
    }
    // The proxy requires a client certificate even with a token. All agents then share one certificate.
    if let (Some(chain), Some(key)) = (filled(tls, "certData"), filled(tls, "keyData")) {
        user.insert("client-certificate-data".to_owned(), json!(chain));
        user.insert("client-key-data".to_owned(), json!(key));
    }
    if user.is_empty() { None } else { Some(Value::Object(user)) }
}

/// Returns the settings of a kubeconfig's cluster. `tls` is the `tlsClientConfig` of a cluster Secret, and `server_name`
/// overrides the host name in it.
fn cluster_settings(server: &str, tls: &Value, server_name: Option<String>) -> Value {
    let mut cluster = json!({"server": server});
    if let Some(ca) = filled(tls, "caData") {
        cluster["certificate-authority-data"] = json!(ca);
    } else if tls.get("insecure") == Some(&Value::Bool(true)) {
        cluster["insecure-skip-tls-verify"] = json!(true);
    }
    if let Some(name) = server_name.or_else(|| filled(tls, "serverName")) {
        cluster["tls-server-name"] = json!(name);
    }
    cluster
}

/// Returns true if the credentials of a kubeconfig's `user` tell the resource proxy that `agent` is meant: they have a
/// token, or a certificate for the agent's name. A certificate that cannot be read counts as such.
fn identifies_agent(user: &Value, agent: &AgentName) -> bool {
    let chain = user["client-certificate-data"].as_str().and_then(|chain| STANDARD.decode(chain).ok());
    let certificate = chain.and_then(|pem| Certificate::from_pem(&pem).ok());
    user.get("token").is_some()
        || certificate.is_none_or(|certificate| certificate.common_name.as_deref() == Some(agent.as_str()))
}

/// Adds an entry to a list of the kubeconfig, or replaces the entry of the same name.
fn put(document: &mut Map<String, Value>, list: &str, entry: Value) -> Result<(), Failure> {
    let entries = document.entry(list).or_insert_with(|| json!([]));
    if entries.is_null() {
        *entries = json!([]);
    }
    let Value::Array(entries) = entries else {
        return Err(Failure::new(format!("{list} of the kubeconfig is not a list"))
            .remedy("correct the file, or name another one with --output"));
    };
    match entries.iter_mut().find(|other| other.get("name") == entry.get("name")) {
        Some(other) => *other = entry,
        None => entries.push(entry),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use tiphys_core::process::clock;
    use tiphys_core::security::pki::Ca;

    use super::*;

    fn agent() -> AgentName {
        AgentName::new("edge-1").unwrap()
    }

    fn secret(config: &Value) -> Secret {
        let data =
            [("server", "https://proxy:9090?agentName=edge-1".to_owned()), ("config", config.to_string())];
        Secret {
            data: Some(
                data.into_iter().map(|(key, text)| (key.to_owned(), ByteString(text.into_bytes()))).collect(),
            ),
            ..Secret::default()
        }
    }

    fn certificate(name: &str) -> Value {
        let day = std::time::Duration::from_secs(86_400);
        let ca = Ca::generate("ca", clock::now(), day).unwrap();
        let issued = ca.issue_client(name, &[] as &[&str], clock::now(), day).unwrap();
        json!({"tlsClientConfig": {"certData": STANDARD.encode(&issued.chain), "keyData": "a2V5", "caData": "Y2E="}})
    }

    fn context(cluster: Value, user: Value) -> Context {
        Context { agent: agent(), cluster, user }
    }

    #[test]
    fn only_foreign_entries_are_conflicts() {
        let (old, new) = (
            context(json!({"server": "old"}), json!({"token": "old"})),
            context(json!({"server": "new"}), json!({"token": "new"})),
        );
        let made = old.add_to(Value::Null, "edge-1", false).unwrap();
        assert!(new.conflicts(&made, "edge-1").is_empty());
        let other = Context { agent: AgentName::new("edge-2").unwrap(), ..old };
        assert_eq!(other.conflicts(&made, "edge-1"), ["cluster", "user", "context"]);
        assert!(other.conflicts(&made, "edge-2").is_empty());
        let mine = json!({
            "clusters": [{"name": "edge-1", "cluster": {"server": "new"}}],
            "users": [{"name": "edge-1", "user": {"token": "admin"}}],
            "contexts": [{"name": "edge-1", "context": {"cluster": "edge-1", "user": "edge-1"}}],
        });
        assert_eq!(new.conflicts(&mine, "edge-1"), ["user"]);
        assert!(new.conflicts(&json!({"clusters": null}), "edge-1").is_empty());
    }

    #[test]
    fn token_context_omits_agent_query() {
        let secret = secret(&json!({"bearerToken": "t", "tlsClientConfig": {"insecure": true}}));
        let context = Context::read(&agent(), &secret, Overrides::default()).unwrap();
        assert_eq!(
            context.cluster,
            json!({"server": "https://proxy:9090", "insecure-skip-tls-verify": true})
        );
        assert_eq!(context.user, json!({"token": "t"}));
    }

    #[test]
    fn token_is_combined_with_client_certificate() {
        let mut config = certificate("all-agents");
        config["bearerToken"] = json!("t");
        let context = Context::read(&agent(), &secret(&config), Overrides::default()).unwrap();
        assert_eq!(context.user["token"], "t");
        assert_eq!(context.user["client-certificate-data"], config["tlsClientConfig"]["certData"]);
        assert_eq!(context.user["client-key-data"], "a2V5");
        assert_eq!(context.cluster["server"], "https://proxy:9090", "the token names the agent");
    }

    #[test]
    fn foreign_certificate_adds_agent_to_path() {
        let server = |name: &str| {
            let context = Context::read(&agent(), &secret(&certificate(name)), Overrides::default()).unwrap();
            context.cluster["server"].as_str().unwrap().to_owned()
        };
        assert_eq!(server("edge-1"), "https://proxy:9090");
        assert_eq!(server("argocd-server"), "https://proxy:9090/agents/edge-1");
    }

    #[test]
    fn server_override_keeps_tls_server_name() {
        let overrides = Overrides {
            server: Some("https://127.0.0.1:9090/".into()),
            tls_server_name: Some("principal".into()),
        };
        let context = Context::read(&agent(), &secret(&certificate("edge-1")), overrides).unwrap();
        assert_eq!(
            context.cluster,
            json!({"server": "https://127.0.0.1:9090", "certificate-authority-data": "Y2E=", "tls-server-name": "principal"})
        );
    }

    #[test]
    fn other_entries_and_preferences_are_kept() {
        let context = context(json!({"server": "new"}), json!({"token": "new"}));
        let before = json!({
            "current-context": "home", "preferences": {"colors": true},
            "clusters": [{"name": "home", "cluster": {"server": "h"}}, {"name": "edge-1", "cluster": {"server": "old"}}],
            "users": null,
        });
        let after = context.add_to(before, "edge-1", false).unwrap();
        assert_eq!(after["current-context"], "home");
        assert_eq!(after["preferences"], json!({"colors": true}));
        assert_eq!(after["clusters"][0]["cluster"]["server"], "h");
        assert_eq!(after["clusters"][1]["cluster"]["server"], "new");
        assert_eq!(after["users"].as_array().unwrap().len(), 1);
        assert_eq!(context.add_to(after.clone(), "edge-1", false).unwrap(), after);
        assert_eq!(context.add_to(after, "edge-1", true).unwrap()["current-context"], "edge-1");
        assert!(context.add_to(json!({"clusters": "none"}), "edge-1", false).is_err());
        assert!(context.add_to(json!("text"), "edge-1", false).is_err());
    }

    #[test]
    fn secret_without_credentials_is_refused() {
        for config in [json!({}), json!({"tlsClientConfig": {"certData": "x"}})] {
            assert!(Context::read(&agent(), &secret(&config), Overrides::default()).is_err());
        }
        assert!(Context::read(&agent(), &Secret::default(), Overrides::default()).is_err());
    }
}
