//! Reads kubeconfigs as client-go does. kube's own reader looks up the proxy in `NO_PROXY` instead of the API server,
//! and fails on entries that client-go skips.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::Uri;
use kube::Config;
use kube::config::{AuthInfo, Cluster, Kubeconfig, KubeconfigError};
use secrecy::ExposeSecret as _;
use tiphys_core::process::no_proxy::{bypasses_proxy, first_set, with_escaped_credentials};
use tiphys_core::security::tls;

use super::Error;

/// Reads the kubeconfig at `path`. Without a path, merges the existing files of `$KUBECONFIG`, or else reads
/// `~/.kube/config`. Returns `None` if no file is named and the default does not exist.
pub fn find(path: Option<&Path>) -> Result<Option<Kubeconfig>, KubeconfigError> {
    if let Some(path) = path {
        return Kubeconfig::read_from(path).map(Some);
    }
    let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) else {
        return match std::env::home_dir().map(|home| home.join(".kube").join("config")) {
            Some(default) if default.exists() => merge(&[&default]).map(Some),
            _ => Ok(None),
        };
    };

    let named: Vec<PathBuf> =
        std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect();
    let existing: Vec<&PathBuf> = named.iter().filter(|path| path.exists()).collect();
    if existing.is_empty() {
        // It is an error if `$KUBECONFIG` names only missing files. Reading the first one produces that error.
        return named.first().map(Kubeconfig::read_from).transpose();
    }
    merge(&existing).map(Some)
}

/// Reads and merges kubeconfigs. If several have an entry of the same name, the first one wins.
fn merge(paths: &[&PathBuf]) -> Result<Kubeconfig, KubeconfigError> {
    let mut merged = Kubeconfig::default();
    for path in paths {
        merged = merged.merge(Kubeconfig::read_from(path)?)?;
    }
    Ok(merged)
}

/// Whether a proxy that environment variables name is used if the kubeconfig names none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EnvironmentProxy {
    /// `HTTPS_PROXY` or `HTTP_PROXY` is used, as by kubectl.
    Used,
    Ignored,
}

/// Makes the client configuration for `context`, or for the file's current context. `wrap` adds the name of the file to
/// an error.
pub(super) fn configuration(
    file: &Kubeconfig,
    context: Option<&str>,
    environment: EnvironmentProxy,
    wrap: impl Fn(KubeconfigError) -> Error,
) -> Result<Config, Error> {
    let name = context.or(file.current_context.as_deref()).filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| wrap(KubeconfigError::CurrentContextNotSet))?;
    let context =
        file.contexts.iter().find(|named| named.name == name).and_then(|named| named.context.as_ref());
    let context = context.ok_or_else(|| wrap(KubeconfigError::LoadContext(name.to_owned())))?;
    let cluster = file.clusters.iter().find(|named| named.name == context.cluster);
    let cluster = cluster
        .and_then(|named| named.cluster.as_ref())
        .ok_or_else(|| wrap(KubeconfigError::LoadClusterOfContext(context.cluster.clone())))?;

    let user = file.auth_infos.iter().find(|named| context.user.as_ref() == Some(&named.name));
    let mut user = user.and_then(|named| named.auth_info.clone()).unwrap_or_default();
    remove_empty_fields(&mut user);
    if let Some(plugin) = user.exec.as_mut().filter(|plugin| plugin.provide_cluster_info) {
        plugin.cluster = Some(cluster.try_into().map_err(&wrap)?);
    }

    let authorities = authorities(cluster, &wrap)?;
    let is_insecure = cluster.insecure_skip_tls_verify.unwrap_or(false);
    let server = filled(&cluster.server).ok_or_else(|| wrap(KubeconfigError::MissingClusterUrl))?;
    let has_tls = authorities.is_some()
        || is_insecure
        || user.client_certificate.is_some()
        || user.client_certificate_data.is_some();
    let server = if server.contains("://") {
        server.to_owned()
    } else {
        let scheme = if has_tls { "https" } else { "http" };
        format!("{scheme}://{server}")
    };
    let server: Uri = server.parse().map_err(|error| wrap(KubeconfigError::ParseClusterUrl(error)))?;
    let proxy = match (filled(&cluster.proxy_url), environment) {
        (None, EnvironmentProxy::Used) => proxy_of_environment(&server),
        (proxy, _) => proxy.map(str::to_owned),
    };

    let mut config = Config::new(server);
    if let Some(namespace) = filled(&context.namespace) {
        config.default_namespace = namespace.to_owned();
    }
    config.root_cert = authorities;
    config.accept_invalid_certs = is_insecure;
    config.disable_compression = cluster.disable_compression.unwrap_or(false);
    config.tls_server_name = filled(&cluster.tls_server_name).map(str::to_owned);
    let proxy = proxy.map(|proxy| with_escaped_credentials(&proxy).parse::<Uri>()).transpose();
    config.proxy_url = proxy.map_err(|error| wrap(KubeconfigError::ParseProxyUrl(error)))?;
    config.auth_info = user;
    Ok(config)
}

/// Removes the empty credentials of a kubeconfig's user. Templates often leave such fields, and they would be used
/// instead of the user's credential plugin.
fn remove_empty_fields(user: &mut AuthInfo) {
    for secret in [&mut user.token, &mut user.client_key_data] {
        secret.take_if(|secret| secret.expose_secret().is_empty());
    }
    for text in [&mut user.username, &mut user.client_certificate_data] {
        text.take_if(|text| text.is_empty());
    }
    // kube has prefixed these paths with the directory of the kubeconfig, so an empty one now ends with a slash.
    for path in [&mut user.token_file, &mut user.client_certificate, &mut user.client_key] {
        path.take_if(|path| path.is_empty() || path.ends_with('/'));
    }
}

fn filled(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Reads the CA certificates of a kubeconfig's cluster, inline or from a file, and returns them in DER. Returns `None`
/// if the cluster names no CA.
fn authorities(
    cluster: &Cluster,
    wrap: &impl Fn(KubeconfigError) -> Error,
) -> Result<Option<Vec<Vec<u8>>>, Error> {
    const WHAT: &str = "the kubeconfig's certificate-authority";
    let bytes = match (filled(&cluster.certificate_authority_data), filled(&cluster.certificate_authority)) {
        (Some(data), _) => {
            BASE64.decode(data.trim()).map_err(tls::bad_certificate(WHAT)).map_err(Error::Authority)?
        }
        (None, Some(path)) => {
            std::fs::read(path).map_err(|source| wrap(KubeconfigError::ReadConfig(source, path.into())))?
        }
        (None, None) => return Ok(None),
    };
    let certificates = tls::certificates(&bytes, WHAT).map_err(Error::Authority)?;
    Ok(Some(certificates.into_iter().map(|certificate| certificate.to_vec()).collect()))
}

/// Returns the URL of the proxy that the environment names for `server`, unless `NO_PROXY` exempts that server.
fn proxy_of_environment(server: &Uri) -> Option<String> {
    let variable = |name: &str| std::env::var(name).ok();
    let is_tls = server.scheme_str() == Some("https");
    let names = if is_tls { ["HTTPS_PROXY", "https_proxy"] } else { ["HTTP_PROXY", "http_proxy"] };
    let (_, proxy) = first_set(variable, names)?;
    let port = server.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    if bypasses_proxy(variable, server.host().unwrap_or_default(), port) {
        return None;
    }
    Some(if proxy.contains("://") { proxy } else { format!("http://{proxy}") })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(cluster: Value, user: Value) -> Result<Config, Error> {
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
            "clusters": [{"name": "it", "cluster": cluster}], "users": [{"name": "it", "user": user}],
        });
        let file = Kubeconfig::from_yaml(&file.to_string()).unwrap();
        let wrap = |source| Error::Kubeconfig { path: "it".to_owned(), source };
        configuration(&file, None, EnvironmentProxy::Ignored, wrap)
    }

    #[test]
    fn server_without_scheme_is_read_as_in_client_go() {
        let url = |cluster: Value| read(cluster, json!({})).unwrap().cluster_url.to_string();
        assert_eq!(url(json!({"server": "localhost:8001"})), "http://localhost:8001/");
        let insecure = json!({"server": "localhost:8001", "insecure-skip-tls-verify": true});
        assert_eq!(url(insecure), "https://localhost:8001/");
        assert_eq!(
            url(json!({"server": "https://api.example.com/k8s/c-1"})),
            "https://api.example.com/k8s/c-1"
        );
        assert!(read(json!({}), json!({})).is_err());
    }

    #[test]
    fn empty_credentials_leave_the_plugin_in_use() {
        let user = json!({
            "token": "", "tokenFile": "/folder/", "username": "", "password": "", "client-certificate-data": "",
            "client-key-data": "", "exec": {"command": "login"},
        });
        let config = read(json!({"server": "https://x"}), user).unwrap();
        assert!(super::super::plugin::is_used(&config.auth_info));
    }

    #[test]
    fn proxy_url_of_kubeconfig_is_used() {
        let cluster = json!({"server": "https://api.example.com", "proxy-url": "http://127.0.0.1:3128"});
        let config = read(cluster, json!({})).unwrap();
        assert_eq!(config.proxy_url.unwrap().to_string(), "http://127.0.0.1:3128/");
    }

    #[test]
    fn unreadable_certificate_authority_is_named() {
        let error = |cluster: Value| read(cluster, json!({})).unwrap_err().to_string();
        let missing = json!({"server": "https://x", "certificate-authority": "/missing/ca.crt"});
        assert!(error(missing).contains("/missing/ca.crt"));
        assert!(
            error(json!({"server": "https://x", "certificate-authority-data": "eA=="}))
                .contains("certificate")
        );
    }
}
