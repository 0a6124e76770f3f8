//! Renews client certificates while the process runs.
//!
//! kube reads certificate files only at the start, and the certificate of a credential plugin only when a client is
//! made.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kube::Config;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Access, Error, process_config};
use crate::kube::api_server::ApiServer;

/// Interval between checks of the certificate files, and before a failed plugin is run again.
const LOOK: Duration = Duration::from_secs(30);
/// The certificate of a plugin is replaced this long before it expires, so that the plugin may fail twice.
const EARLY: SignedDuration = SignedDuration::from_secs(90);

type Connect = fn(&Config) -> Result<ApiServer, Error>;

/// Sends each request with the current certificates.
pub(in crate::kube) fn renewing(
    access: &Access,
    config: &Config,
    connect: Connect,
) -> Result<ApiServer, Error> {
    if config.auth_info.exec.is_none() && config.auth_info.client_certificate.is_none() {
        return connect(config);
    }
    let current = Mutex::new(Current::new(connect, config)?);
    let renewal = Arc::new(Renewal { access: access.clone(), connect, current });
    Ok(ApiServer::from_service(tower::service_fn(move |request| {
        let renewal = Arc::clone(&renewal);
        async move { renewal.server().await.send(request).await }
    })))
}

struct Renewal {
    access: Access,
    connect: Connect,
    current: Mutex<Current>,
}

struct Current {
    server: ApiServer,
    files: Vec<Option<Vec<u8>>>,
    looked: Instant,
}

impl Renewal {
    /// Connects anew first if the certificates have changed or are about to expire.
    async fn server(&self) -> ApiServer {
        let mut current = self.current.lock().await;
        if current.looked.elapsed() >= LOOK {
            current.looked = Instant::now();
            if let Err(error) = self.renew(&mut current).await {
                tracing::warn!(%error, "credentials for the API server cannot be renewed; the old ones are used");
            }
        }
        current.server.clone()
    }

    async fn renew(&self, current: &mut Current) -> Result<(), Error> {
        let has_ended =
            current.server.valid_until.is_some_and(|until| until.duration_since(Timestamp::now()) < EARLY);
        let config = process_config(&self.access).await?;
        if has_ended || files(&config) != current.files {
            *current = Current::new(self.connect, &config)?;
            tracing::info!("credentials for the API server renewed");
        }
        Ok(())
    }
}

impl Current {
    fn new(connect: Connect, config: &Config) -> Result<Self, Error> {
        let files = files(config);
        Ok(Self { server: connect(config)?, files, looked: Instant::now() })
    }
}

/// Contents of the certificate file and the key file, to detect changes.
fn files(config: &Config) -> Vec<Option<Vec<u8>>> {
    let paths = [&config.auth_info.client_certificate, &config.auth_info.client_key];
    paths.map(|path| std::fs::read(path.as_ref()?).ok()).into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::body;
    use crate::security::pki::Ca;

    #[tokio::test(start_paused = true)]
    async fn plugin_runs_again_only_for_an_expiring_certificate() {
        let ca = Ca::generate("ca", Timestamp::now(), Duration::from_secs(86_400)).unwrap();
        for (seconds, is_renewed) in [(3600, false), (10, true)] {
            let issued =
                ca.issue_client::<&str>("me", &[], Timestamp::now(), Duration::from_secs(seconds)).unwrap();
            let [certificate, key] = [&issued.chain, issued.key.expose()].map(String::from_utf8_lossy);
            let answer = json!({"status": {"clientCertificateData": certificate, "clientKeyData": key}});
            let folder = tempfile::tempdir().unwrap();
            let [kubeconfig, runs] = ["kubeconfig", "runs"].map(|name| folder.path().join(name));
            let plugin = json!({
                "apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "Never", "command": "sh",
                "args": ["-c", r#"echo >> "$0"; printf %s "$1""#, runs, answer.to_string()],
            });
            let file = json!({
                "current-context": "it",
                "clusters": [{"name": "it", "cluster": {"server": "https://127.0.0.1:1", "insecure-skip-tls-verify": true}}],
                "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
                "users": [{"name": "it", "user": {"exec": plugin}}],
            });
            std::fs::write(&kubeconfig, file.to_string()).unwrap();
            let access = Access { kubeconfig: Some(kubeconfig), context: None };
            let server =
                ApiServer::connect_renewing(&access, &process_config(&access).await.unwrap()).unwrap();
            let before = std::fs::read(&runs).unwrap();

            tokio::time::advance(LOOK).await;
            server.send(http::Request::new(body::empty())).await.map(drop).unwrap_err();
            assert_eq!(std::fs::read(&runs).unwrap() != before, is_renewed, "{seconds}");
        }
    }
}
