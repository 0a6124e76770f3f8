//! Loads the certificates for the connection to Argo CD's repo-server.

use tiphys_core::process::options::Problem;
use tiphys_core::security::tls::{ClientTls, Policy, ServerIdentity, Version};
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_net::transport::DialOptions;
use tokio_util::sync::CancellationToken;

use crate::RepoServerConfig;
use crate::options::RepoServerSettings;

/// The keys of a Secret that may hold the client certificate: that of Argo CD's own Secret, and that of a TLS Secret.
const CERTIFICATE: &[&str] = &["client.crt", "tls.crt"];
/// The keys of a Secret that may hold the private key of the client certificate.
const KEY: &[&str] = &["client.key", "tls.key"];

/// Prepares the connection to the repo-server. A CA file and a client certificate are loaded if they are given, and reloaded
/// when they change. Without a CA, the repo-server's certificate is not verified.
pub(super) async fn prepare(
    settings: &RepoServerSettings,
    reader: &Reader,
    cancel: &CancellationToken,
) -> Result<RepoServerConfig, Problem> {
    let RepoServerSettings { agents, is_required, address, is_plaintext, ca, client_secret } =
        settings.clone();
    let places = CredentialSources {
        chain: client_secret.clone().map(|name| FileOrSecret::Secret { name, keys: CERTIFICATE }),
        key: client_secret.map(|name| FileOrSecret::Secret { name, keys: KEY }),
        ca: ca.map(FileOrSecret::File),
    };
    let material = reader.read_all(&places).await?;
    let server = if places.ca.is_some() { ServerIdentity::HostName } else { ServerIdentity::Unverified };
    // TLS 1.2 must be allowed, because a repo-server can be configured to speak nothing newer.
    let policy = Policy { server, min_version: Version::Tls12, ..Policy::default() };
    let tls = ClientTls::new(&material, policy).map_err(|error| {
        Problem::new(
            format!("the certificates for the repo-server cannot be used: {error}"),
            "give its CA in --repo-server-ca-path, and a matching certificate and key in --repo-server-client-secret-name, in PEM form",
        )
    })?;
    if places != CredentialSources::default() {
        let replaced = tls.clone();
        reader.reload_on_change("repo-server", places, material, cancel, move |new| replaced.replace(new));
    }
    Ok(RepoServerConfig {
        agents,
        is_required,
        dial: DialOptions::new(address.host, address.port, (!is_plaintext).then_some(tls)),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use prometheus::Registry;
    use serde_json::{Value, json};
    use tiphys_core::process::clock;
    use tiphys_core::security::pki::Ca;
    use tiphys_kube::event_recorder::EventRecorder;

    use super::*;

    /// Returns the name in the certificate that the principal presents, if its Secret has this `data`.
    async fn presented(data: Value) -> Result<Option<String>, Problem> {
        let secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mtls"}, "data": data});
        let answer = move |_: http::Request<kube::client::Body>| {
            let body = kube::client::Body::from(secret.to_string().into_bytes());
            std::future::ready(Ok::<_, std::io::Error>(http::Response::new(body)))
        };
        let client = kube::Client::new(tower::service_fn(answer), "argocd");
        let reader = Reader::new(client, "argocd", EventRecorder::default(), &Registry::new()).unwrap();
        let settings = RepoServerSettings {
            agents: Vec::new(),
            is_required: true,
            address: "argocd-repo-server:8081".parse().unwrap(),
            is_plaintext: false,
            ca: None,
            client_secret: Some("mtls".to_owned()),
        };
        // The cancelled token ends the reloading at once.
        let cancel = CancellationToken::new();
        cancel.cancel();
        let config = prepare(&settings, &reader, &cancel).await?;
        let certificate = config.dial.tls.unwrap().certificate().borrow().clone();
        Ok(certificate.and_then(|certificate| certificate.common_name.clone()))
    }

    #[tokio::test]
    async fn client_certificate_is_read_from_either_pair_of_keys() {
        let lifetime = Duration::from_hours(1);
        let ca = Ca::generate("ca", clock::now(), lifetime).unwrap();
        let issued = ca.issue_client::<&str>("principal", &[], clock::now(), lifetime).unwrap();
        let chain = STANDARD.encode(&issued.chain);
        let key = STANDARD.encode(issued.key.expose());
        for data in
            [json!({"client.crt": chain, "client.key": key}), json!({"tls.crt": chain, "tls.key": key})]
        {
            assert_eq!(presented(data).await.unwrap().as_deref(), Some("principal"));
        }
        let problem = presented(json!({"client.crt": chain})).await.unwrap_err();
        assert!(problem.message.contains("has no client.key"), "{}", problem.message);
    }
}
