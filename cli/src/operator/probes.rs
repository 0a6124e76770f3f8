//! The page on which a principal or an agent tries its connections to Argo CD, for `tiphys validate`.
//!
//! Only the running process can do that, because it has the pod's DNS, NetworkPolicies and password.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use http::Uri;
use http::header::CONTENT_TYPE;
use serde::{Deserialize, Serialize};
use tiphys_core::process::options::ArgoCdService;
use tiphys_net::transport;
use tiphys_principal::RepoServerConfig;
use tiphys_sync::redis;
use tokio::sync::Mutex;

/// The path of the page on the metrics port.
pub(crate) const PATH: &str = "/connections";
/// The same page, on which a principal also tries the repo-server if none of its options requires one.
pub(crate) const WITH_REPO_SERVER: &str = "/connections?repoServer";

/// The result of one attempt to connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Probe {
    pub(crate) service: ArgoCdService,
    pub(crate) address: String,
    /// Why the attempt has failed, or `None` if the service has answered.
    pub(crate) error: Option<String>,
    pub(crate) is_login_refused: bool,
}

/// The services of Argo CD that a process uses.
pub(crate) struct Services {
    pub(crate) redis: Option<redis::Config>,
    pub(crate) repo_server: Option<RepoServerConfig>,
}

impl Services {
    pub(crate) fn page(self) -> Router {
        // The page needs no login, so the lock keeps its readers from opening many connections at once.
        let answer = async |State(services): State<Arc<Mutex<Self>>>, uri: Uri| {
            let with_repo_server = uri.path_and_query().is_some_and(|asked| asked == WITH_REPO_SERVER);
            let probes = Box::pin(services.lock().await.probe(with_repo_server)).await;
            ([(CONTENT_TYPE, "application/json")], serde_json::json!(probes).to_string())
        };
        Router::new().route(PATH, get(answer)).with_state(Arc::new(Mutex::new(self)))
    }

    async fn probe(&self, with_repo_server: bool) -> Vec<Probe> {
        let mut probes = Vec::new();
        if let Some(redis) = &self.redis {
            let error = redis.ping().await.err();
            probes.push(Probe {
                service: ArgoCdService::Redis,
                address: redis.address.to_string(),
                is_login_refused: error.as_ref().is_some_and(redis::Error::is_about_login),
                error: error.map(|error| error.to_string()),
            });
        }
        if let Some(RepoServerConfig { dial, is_required, .. }) = &self.repo_server
            && (*is_required || with_repo_server)
        {
            let error = transport::dial(dial).await.err();
            probes.push(Probe {
                service: ArgoCdService::RepoServer,
                address: format!("{}:{}", dial.host, dial.port),
                is_login_refused: false,
                error: error.map(|error| error.to_string()),
            });
        }
        probes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repo_server_is_probed_only_if_required_or_asked_for() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        drop(listener);
        for (is_required, is_asked_for, expected) in [(false, false, 0), (false, true, 1), (true, false, 1)] {
            let dial = transport::DialOptions::new("127.0.0.1".to_owned(), port, None);
            let repo_server = Some(RepoServerConfig { agents: Vec::new(), is_required, dial });
            let probes = Services { redis: None, repo_server }.probe(is_asked_for).await;
            assert_eq!(probes.iter().filter(|probe| probe.error.is_some()).count(), expected);
        }
    }
}
