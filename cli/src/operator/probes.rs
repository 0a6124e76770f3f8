//! The page on which a principal or an agent tries its connections to Argo CD, for `tiphys validate`.
//!
//! Only the running process can do that, because it has the pod's DNS, NetworkPolicies and password.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::routing::get;
use http::header::CONTENT_TYPE;
use serde::{Deserialize, Serialize};
use tiphys_core::process::options::ArgoCdService;
use tiphys_net::transport::{self, DialOptions};
use tiphys_sync::redis;
use tokio::sync::Mutex;

/// The path of the page on the metrics port.
pub(crate) const PATH: &str = "/connections";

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
    pub(crate) repo_server: Option<DialOptions>,
}

impl Services {
    pub(crate) fn page(self) -> Router {
        // The page needs no login, so the lock keeps its readers from opening many connections at once.
        let answer = async |State(services): State<Arc<Mutex<Self>>>| {
            let probes = Box::pin(services.lock().await.probe()).await;
            ([(CONTENT_TYPE, "application/json")], serde_json::json!(probes).to_string())
        };
        Router::new().route(PATH, get(answer)).with_state(Arc::new(Mutex::new(self)))
    }

    async fn probe(&self) -> Vec<Probe> {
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
        if let Some(dial) = &self.repo_server {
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
