//! Argo CD's cluster Secret for an agent, which leads to the resource proxy. The format is argocd-agent's. No I/O.
//!
//! Usually `server` is the resource proxy's URL. A cluster that was managed directly *keeps its URL* instead, and the resource
//! proxy is the HTTP proxy in its `config`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tiphys_core::security::pki::Certificate;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_core::security::token;
use tiphys_model::argocd::{IN_CLUSTER_SERVER, annotation, is_true, label};
use tiphys_model::{AgentName, profile};

/// The value of the annotation `managed-by` on the cluster Secrets of agents. argocd-agent writes the same.
const WRITER: &str = "argocd-agent";
/// The field of Argo CD's `ClusterConfig` that has the bearer token.
const TOKEN: &str = "bearerToken";
/// The field of Argo CD's `ClusterConfig` that has the URL of an HTTP proxy.
const PROXY_URL: &str = "proxyUrl";

/// Returns the usual name of an agent's cluster Secret.
pub fn name(agent: &AgentName) -> String {
    format!("cluster-{agent}")
}

/// Returns the URL by which Argo CD reaches an agent through the resource proxy at `address`, which is HOST:PORT.
pub fn server(address: &str, agent: &AgentName) -> String {
    format!("https://{address}?agentName={agent}")
}

/// Returns the query parameter `agentName` of a cluster's server URL, or `None` if it is missing or empty. It is not checked
/// to be a valid name.
pub fn agent_in_url(server: &str) -> Option<&str> {
    let (_, query) = server.split_once('?')?;
    query.split('&').find_map(|pair| pair.strip_prefix("agentName=")).filter(|name| !name.is_empty())
}

/// Returns the agent that a cluster Secret is for. The name is taken from its label, or else from the resource proxy's URL,
/// because `argocd cluster set --label` removes all other labels. A Secret with a [`candidate`] has no agent yet.
pub fn agent(secret: &Secret) -> Option<AgentName> {
    if candidate(secret).is_some() {
        return None;
    }
    let label = secret.labels().get(label::AGENT_NAME).map(String::as_str);
    match label.or_else(|| agent_in_server(secret)) {
        Some(name) => AgentName::new(name).ok(),
        None => AgentName::new(Cluster::read(secret).ok()?.agent_in_url()?).ok(),
    }
}

/// Returns the agent that is to take over a cluster which Argo CD manages directly. The label counts only on a cluster that has
/// a URL of its own, because no other can be managed directly.
pub fn candidate(secret: &Secret) -> Option<AgentName> {
    let name = secret.labels().get(label::CANDIDATE_AGENT)?;
    if !can_keep_url(entry(secret, "server")?) {
        return None;
    }
    AgentName::new(name.as_str()).ok()
}

pub fn agent_or_candidate(secret: &Secret) -> Option<AgentName> {
    candidate(secret).or_else(|| agent(secret))
}

/// Returns true if the control plane's application controller is told to leave the cluster alone.
pub fn is_skipped(secret: &Secret) -> bool {
    secret.annotations().get(annotation::SKIP_RECONCILE).is_some_and(|value| is_true(value))
}

/// Returns an entry of a Secret, or `None` if it is missing, empty or no text.
pub fn entry<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    let ByteString(bytes) = secret.data.as_ref()?.get(key)?;
    std::str::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

fn agent_in_server(secret: &Secret) -> Option<&str> {
    agent_in_url(entry(secret, "server")?)
}

/// Returns true if Argo CD can be led to the resource proxy under this URL of a cluster. It ignores a `config` for its own
/// cluster, and uses no TLS for `http`.
pub fn can_keep_url(server: &str) -> bool {
    server.starts_with("https://")
        && agent_in_url(server).is_none()
        && server.trim_end_matches('/') != IN_CLUSTER_SERVER
}

/// The facts about a registered agent that operators are shown. They come from its cluster Secret, without the credentials.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub server: String,
    pub name: String,
    pub not_valid_before: String,
    pub not_valid_after: String,
    /// The fingerprint of the client certificate with which Argo CD reaches the agent's cluster.
    pub fingerprint: String,
    /// The agent's `--role`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// The agent's `--capabilities`, separated by commas.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub capabilities: String,
}

impl Summary {
    /// Summarises a cluster Secret. Parts that cannot be read are left empty; `tiphys validate` reports such problems.
    pub fn new(secret: &Secret) -> Self {
        let cluster = Cluster::read(secret).ok();
        let certificate = cluster.as_ref().and_then(Cluster::certificate);
        let validity = certificate
            .as_ref()
            .map(|certificate| (certificate.not_before.to_string(), certificate.not_after.to_string()));
        let (not_valid_before, not_valid_after) = validity.unwrap_or_default();
        let annotation = |key| secret.metadata.annotations.as_ref().and_then(|all| all.get(key)).cloned();
        Self {
            role: annotation(profile::ROLE).unwrap_or_default(),
            capabilities: annotation(profile::CAPABILITIES).unwrap_or_default(),
            server: cluster.map(|cluster| cluster.server).unwrap_or_default(),
            name: agent(secret).map(|agent| agent.to_string()).unwrap_or_default(),
            not_valid_before,
            not_valid_after,
            fingerprint: certificate.map(|certificate| certificate.fingerprint).unwrap_or_default(),
        }
    }
}

/// Selects the cluster Secrets that have the label with an agent's name, and also match the label selector `selector`,
/// which may be empty.
pub fn selection(selector: &str) -> ListParams {
    let labels = [selector, label::AGENT_NAME].into_iter().filter(|text| !text.is_empty());
    ListParams::default().labels(&labels.collect::<Vec<_>>().join(","))
}

/// The reason why a cluster Secret cannot be read. Its text is a phrase to follow the Secret's name.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSecret {
    #[error("has no config")]
    NoConfig,
    #[error("has a config that is not a JSON object: {0}")]
    Config(serde_json::Error),
    #[error("has no server")]
    NoServer,
}

/// The content of Argo CD's cluster Secret: where the cluster is, and the credentials for it.
#[derive(Clone, PartialEq)]
pub struct Cluster {
    /// The name of the cluster in Argo CD's user interface.
    pub name: String,
    /// The URL at which Argo CD reaches the cluster's API server.
    pub server: String,
    /// The Secret's entry `config`, which is Argo CD's `ClusterConfig` with the credentials. Unknown fields are kept.
    pub config: Map<String, Value>,
}

impl Cluster {
    /// Describes an agent's cluster. `material` has Argo CD's client certificate and key, and the CA of the resource proxy.
    pub fn new(agent: &AgentName, server: String, material: &TlsCredentials) -> Self {
        let mut cluster = Self { name: agent.to_string(), server, config: Map::new() };
        cluster.set_material(material);
        cluster
    }

    /// Reads the content of a cluster Secret.
    pub fn read(secret: &Secret) -> Result<Self, InvalidSecret> {
        let text = |key: &str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(key));
            bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
        };
        let config = text("config").ok_or(InvalidSecret::NoConfig)?;
        let config = serde_json::from_str(&config).map_err(InvalidSecret::Config)?;
        let server = text("server").filter(|server| !server.is_empty()).ok_or(InvalidSecret::NoServer)?;
        Ok(Self { name: text("name").unwrap_or_default(), server, config })
    }

    /// Sets a top-level field of Argo CD's `ClusterConfig` to a string.
    pub fn set(&mut self, field: &str, value: String) {
        self.config.insert(field.to_owned(), Value::String(value));
    }

    /// Adds a bearer token that names the agent. It is needed if the client certificate does not name the agent.
    #[must_use]
    pub fn with_token(mut self, token: String) -> Self {
        self.set(TOKEN, token);
        self
    }

    pub fn token(&self) -> Option<&str> {
        self.config.get(TOKEN)?.as_str()
    }

    /// Replaces Argo CD's client certificate, its key, and the CA with which it verifies the server, and turns `insecure` off.
    pub fn set_material(&mut self, material: &TlsCredentials) {
        self.set_certificate(material);
        self.tls()["insecure"] = json!(false);
        self.set_ca(&material.ca);
    }

    /// Replaces the CAs, in PEM, with which Argo CD verifies the server.
    pub fn set_ca(&mut self, ca: &[u8]) {
        self.tls()["caData"] = json!(STANDARD.encode(ca));
    }

    /// Replaces Argo CD's client certificate and key, and keeps the CA.
    pub fn set_certificate(&mut self, material: &TlsCredentials) {
        let tls = self.tls();
        tls["certData"] = json!(STANDARD.encode(&material.chain));
        tls["keyData"] = json!(STANDARD.encode(material.key.expose()));
    }

    /// Returns the object `tlsClientConfig` for editing, and creates it if it is missing or no object.
    fn tls(&mut self) -> &mut Value {
        let tls = self.config.entry("tlsClientConfig").or_insert_with(|| json!({}));
        if !tls.is_object() {
            *tls = json!({});
        }
        tls
    }

    /// Returns the PEM text in `certData`, `keyData` or `caData`, or `None` if that field is missing, empty or not base64.
    pub fn tls_part(&self, field: &str) -> Option<Vec<u8>> {
        let text = self.config.get("tlsClientConfig")?.get(field)?.as_str()?;
        STANDARD.decode(text).ok().filter(|pem| !pem.is_empty())
    }

    /// Returns Argo CD's client certificate, or `None` if there is none that can be read.
    pub fn certificate(&self) -> Option<Certificate> {
        Certificate::from_pem(&self.tls_part("certData")?).ok()
    }

    /// Returns the URL of the resource proxy, if it is the HTTP proxy of a cluster that has kept its URL.
    fn proxy_url(&self) -> Option<&str> {
        self.config.get(PROXY_URL)?.as_str().filter(|url| agent_in_url(url).is_some())
    }

    /// Returns false if the `config` says at most how to verify the server.
    pub fn has_credentials(&self) -> bool {
        let fields = [TOKEN, "username", "awsAuthConfig", "execProviderConfig"];
        let is_set =
            |field: &&str| self.config.get(*field).is_some_and(|value| !value.is_null() && value != "");
        fields.iter().any(is_set) || self.tls_part("keyData").is_some()
    }

    pub fn has_kept_url(&self) -> bool {
        self.proxy_url().is_some()
    }

    /// Returns the URL of the resource proxy with the agent's name, as [`server`] builds it.
    pub fn resource_proxy_url(&self) -> String {
        match self.proxy_url() {
            Some(url) => url.replacen("http://", "https://", 1),
            None => self.server.clone(),
        }
    }

    /// Leads Argo CD to the resource proxy at this URL. A cluster that has kept its own URL goes on doing so.
    pub fn set_resource_proxy_url(&mut self, url: String) {
        if self.has_kept_url() {
            self.set_proxy_url(&url);
        } else {
            self.server = url;
        }
    }

    /// Gives the cluster its own URL, `server`, and makes the resource proxy its HTTP proxy.
    pub fn keep_url(&mut self, server: &str) {
        self.set_proxy_url(&self.resource_proxy_url());
        server.clone_into(&mut self.server);
    }

    /// Argo CD sends its `CONNECT` in plaintext, and then expects the resource proxy's certificate instead of the cluster's.
    fn set_proxy_url(&mut self, url: &str) {
        self.set(PROXY_URL, url.replacen("https://", "http://", 1));
        self.tls()["serverName"] = json!(self.host());
    }

    pub fn agent_in_url(&self) -> Option<&str> {
        agent_in_url(self.proxy_url().unwrap_or(&self.server))
    }

    /// Returns true if Argo CD reaches the cluster directly, and not through `agent`: neither the URL, nor the token, nor
    /// the client certificate is one for the resource proxy.
    pub fn is_direct(&self, agent: &str) -> bool {
        self.agent_in_url().is_none()
            && !self.token().is_some_and(token::is_for_resource_proxy)
            && self.certificate().is_none_or(|certificate| certificate.common_name.as_deref() != Some(agent))
    }

    /// Returns the host for which Argo CD expects a certificate.
    pub fn host(&self) -> Option<String> {
        let uri: http::Uri = self.resource_proxy_url().parse().ok()?;
        uri.host().map(|host| host.trim_matches(['[', ']']).to_owned())
    }

    /// Sets name, server and config in a Secret, and keeps its other content.
    pub fn write_to(&self, secret: &mut Secret) {
        let config = Value::Object(self.config.clone()).to_string();
        let entries = [("name", &self.name), ("server", &self.server), ("config", &config)];
        let entries = entries.map(|(key, value)| (key.to_owned(), ByteString(value.clone().into_bytes())));
        secret.data.get_or_insert_default().extend(entries);
    }

    /// Makes a new cluster Secret, named `cluster-AGENT`, with `labels` and the labels and annotations that Argo CD and
    /// argocd-agent expect. One of these keeps the control plane's application controller from reconciling the cluster.
    pub fn into_secret(self, agent: &AgentName, mut labels: BTreeMap<String, String>) -> Secret {
        let mut made = Secret { type_: Some("Opaque".to_owned()), ..Secret::default() };
        made.metadata.name = Some(name(agent));
        self.write_to(&mut made);
        labels.insert(label::SECRET_TYPE.to_owned(), "cluster".to_owned());
        labels.insert(label::AGENT_NAME.to_owned(), agent.to_string());
        made.metadata.labels = Some(labels);
        // SKIP_RECONCILE keeps Argo CD's own controller away from the cluster.
        let annotations = [(annotation::SKIP_RECONCILE, "true"), (annotation::MANAGED_BY, WRITER)];
        made.metadata.annotations =
            Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        made
    }
}

/// Returns true if another tool made this cluster Secret, and Argo CD uses it to reach the cluster directly, not through
/// `agent`. A Secret whose content cannot be read counts as direct, unless its URL names an agent.
pub fn is_direct(secret: &Secret, agent: &AgentName) -> bool {
    let writer = secret.metadata.annotations.as_ref().and_then(|all| all.get(annotation::MANAGED_BY));
    writer.is_none_or(|writer| writer != WRITER)
        && agent_in_server(secret).is_none()
        && Cluster::read(secret).map_or(true, |cluster| cluster.is_direct(agent.as_str()))
}

/// Returns the agent of a cluster Secret that users have declared without credentials, for the principal to add them. Such a
/// Secret has no `config`, and a URL that names the agent. It needs no URL if it is named `cluster-AGENT`, and it may have
/// the cluster's own if the control plane's application controller skips it.
///
/// Argo CD's API always writes a `config`, so its users cannot get the credentials for an agent's cluster in this way.
pub fn awaits_credentials(secret: &Secret) -> Option<AgentName> {
    let agent = agent(secret)?;
    let has = |key: &str| secret.data.as_ref().is_some_and(|data| data.contains_key(key));
    let kind = secret.metadata.labels.as_ref()?.get(label::SECRET_TYPE)?;
    let leads_to_agent = if has("server") {
        let keeps_url = is_skipped(secret) && entry(secret, "server").is_some_and(can_keep_url);
        keeps_url || agent_in_server(secret) == Some(agent.as_str())
    } else {
        secret.metadata.name == Some(name(&agent))
    };
    (kind == "cluster" && leads_to_agent && !has("config")).then_some(agent)
}

/// Changes the `made` Secret of an agent, so that it has the name and the URL of the `existing` one, if that URL is the cluster's own.
pub fn keep_url_of(existing: &Secret, made: &mut Secret) {
    let Some(server) = entry(existing, "server").filter(|server| can_keep_url(server)) else { return };
    let Ok(mut cluster) = Cluster::read(made) else { return };
    cluster.keep_url(server);
    entry(existing, "name").unwrap_or_default().clone_into(&mut cluster.name);
    cluster.write_to(made);
}

/// Returns true if the principal created this cluster Secret when the agent connected, and so may update it. A label says
/// so. If the label is missing, a token for the resource proxy is taken as the sign.
pub fn is_self_registered(secret: &Secret) -> bool {
    // Users have given it the cluster's own URL and credentials since.
    if candidate(secret).is_some() {
        return false;
    }
    match secret.metadata.labels.as_ref().and_then(|labels| labels.get(label::SELF_REGISTERED)) {
        Some(value) => value == "true",
        None => {
            let cluster = Cluster::read(secret).ok();
            cluster.as_ref().and_then(Cluster::token).is_some_and(token::is_for_resource_proxy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_written_like_upstream_and_read_again() {
        let agent = AgentName::new("edge-1").unwrap();
        let material = TlsCredentials::new("chain", "key", "ca");
        let cluster = Cluster::new(&agent, server("argocd-agent-resource-proxy:9090", &agent), &material);
        let made = cluster.clone().into_secret(&agent, [("env".to_owned(), "test".to_owned())].into());
        assert_eq!(
            serde_json::to_value(&made).unwrap()["metadata"],
            json!({
                "name": "cluster-edge-1",
                "labels": {
                    "argocd.argoproj.io/secret-type": "cluster",
                    "argocd-agent.argoproj-labs.io/agent-name": "edge-1",
                    "env": "test",
                },
                "annotations": {"argocd.argoproj.io/skip-reconcile": "true", "managed-by": "argocd-agent"},
            })
        );
        let data = made.data.clone().unwrap();
        assert_eq!(data["name"].0, b"edge-1");
        assert_eq!(data["server"].0, b"https://argocd-agent-resource-proxy:9090?agentName=edge-1");
        let config: Value = serde_json::from_slice(&data["config"].0).unwrap();
        assert_eq!(
            config,
            json!({"tlsClientConfig":
                {"insecure": false, "certData": "Y2hhaW4=", "keyData": "a2V5", "caData": "Y2E="}})
        );
        let again = Cluster::read(&made).unwrap();
        assert!(again == cluster);
        assert_eq!(again.agent_in_url(), Some("edge-1"));
        assert_eq!(again.host().as_deref(), Some("argocd-agent-resource-proxy"));
        assert_eq!(again.tls_part("keyData").as_deref(), Some(&b"key"[..]));
        assert_eq!(again.token(), None);
        assert!(!is_self_registered(&made));
    }

    #[test]
    fn labels_replaced_by_argo_cd_hide_neither_agent_nor_origin() {
        let agent = AgentName::new("edge-1").unwrap();
        let (issuer, _) = token::Issuer::generate(2048).unwrap();
        let token = issuer.issue_resource_proxy(&agent, tiphys_core::process::clock::now()).unwrap();
        let cluster = |token: &str| {
            let material = TlsCredentials::new("chain", "key", "ca");
            let cluster = Cluster::new(&agent, server("proxy:9090", &agent), &material);
            let mut made = cluster.with_token(token.to_owned()).into_secret(&agent, BTreeMap::new());
            made.metadata.labels = Some([("region".to_owned(), "eu".to_owned())].into());
            made
        };
        let registered = cluster(&token);
        assert_eq!(super::agent(&registered).as_ref(), Some(&agent));
        assert!(is_self_registered(&registered) && !is_self_registered(&cluster("a user's token")));
    }

    #[test]
    fn only_own_secret_without_config_awaits_credentials() {
        let own = ("server", "https://proxy:9090?agentName=edge-1");
        for (name, kind, data, awaits) in [
            ("cluster-edge-1", "cluster", vec![], true),
            ("cluster-edge-1", "cluster", vec![own, ("name", "Berlin")], true),
            ("cluster-edge-1", "cluster", vec![own, ("config", "{}")], false),
            ("cluster-edge-1", "cluster", vec![("server", "https://10.0.0.1")], false),
            ("cluster-edge-1", "cluster", vec![("server", "https://proxy:9090?agentName=edge-2")], false),
            ("cluster-edge-1", "machine", vec![], false),
            ("argocd-cluster-berlin", "cluster", vec![own], true),
            ("argocd-cluster-berlin", "cluster", vec![], false),
        ] {
            let mut secret = Secret::default();
            secret.metadata.name = Some(name.to_owned());
            let labels = [(label::SECRET_TYPE, kind), (label::AGENT_NAME, "edge-1")];
            secret.metadata.labels =
                Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
            let entries =
                data.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec())));
            secret.data = Some(entries.collect());
            assert_eq!(awaits_credentials(&secret).is_some(), awaits, "{name} {kind} {data:?}");
        }
    }

    fn with_kept_url() -> Cluster {
        let agent = AgentName::new("edge-1").unwrap();
        let mut cluster =
            Cluster::new(&agent, server("proxy:9090", &agent), &TlsCredentials::new("chain", "key", "ca"));
        cluster.keep_url("https://10.0.0.1:6443");
        cluster
    }

    #[test]
    fn kept_url_outlasts_new_address_of_the_proxy() {
        let mut cluster = with_kept_url();
        assert_eq!(cluster.config["proxyUrl"], "http://proxy:9090?agentName=edge-1");
        cluster.set_resource_proxy_url("https://[2001:db8::1]:443?agentName=edge-1".to_owned());
        assert_eq!(cluster.server, "https://10.0.0.1:6443");
        assert_eq!(cluster.config["proxyUrl"], "http://[2001:db8::1]:443?agentName=edge-1");
        assert_eq!(cluster.config["tlsClientConfig"]["serverName"], "2001:db8::1");
    }

    #[test]
    fn proxy_url_names_agent_unless_there_is_a_candidate() {
        let name = AgentName::new("edge-1").unwrap();
        let mut secret = Secret::default();
        with_kept_url().write_to(&mut secret);
        assert_eq!(agent(&secret).as_ref(), Some(&name));
        assert!(!is_direct(&secret, &name));

        secret.labels_mut().insert(label::CANDIDATE_AGENT.to_owned(), name.to_string());
        assert_eq!((agent(&secret), candidate(&secret)), (None, Some(name)));
    }

    #[test]
    fn self_registered_secret_has_token_and_label() {
        let agent = AgentName::new("edge-1").unwrap();
        let cluster =
            Cluster::new(&agent, server("proxy:9090", &agent), &TlsCredentials::new("chain", "key", "ca"))
                .with_token("jwt".to_owned());
        let made =
            cluster.into_secret(&agent, [(label::SELF_REGISTERED.to_owned(), "true".to_owned())].into());
        assert!(is_self_registered(&made));
        assert_eq!(Cluster::read(&made).unwrap().token(), Some("jwt"));
    }
}
