//! Gives the control plane access to this cluster's API. Requests arrive through the tunnel, are checked by the
//! [policy], and are forwarded to the API server with the agent's own credentials.
//!
//! ```text
//! tunnel ─▶ policy ─▶ (object of an application?) ─▶ API server
//! events ───┘
//!    └────── audit ──────────────────────────────────────┘
//! ```
//!
//! argocd-agent principals send requests as events instead: see [`argocd_agent`].
//!
//! The caller's credentials never reach the API server. [`impersonation`] decides on the identity of a request.

mod application_objects;
pub(crate) mod argocd_agent;
mod impersonation;
pub(crate) mod options;
mod policy;
pub(crate) mod policy_file;
mod serve;
mod template;

use std::sync::Arc;

use http::StatusCode;
use tiphys_kube::client::api_server::ApiServer;
use tiphys_net::http::refusal::Refusal;
use tokio::sync::watch;

pub(crate) use self::application_objects::ApplicationObjects;
pub use self::policy::{AllowList, Policy};
use crate::metrics::Metrics;

/// The settings of the agent's resource proxy.
#[derive(Clone)]
pub struct ProxyConfig {
    pub api_server: ApiServer,
    /// The policy that decides which requests pass. A change applies from the next request on.
    pub policy: watch::Receiver<Policy>,
    /// Allows only requests that read, even if the policy allows more.
    pub read_only: bool,
    /// Impersonates the caller at the API server, so that the cluster's RBAC decides.
    pub impersonate: bool,
}

/// The agent's part of the resource proxy.
pub(crate) struct Proxy {
    config: ProxyConfig,
    managed: ApplicationObjects,
    /// The namespace of the runner's pod. Port-forwards into it are refused, even if the policy allows them.
    runner_namespace: Option<String>,
    metrics: Arc<Metrics>,
}

impl Proxy {
    pub(crate) fn new(
        config: ProxyConfig,
        managed: ApplicationObjects,
        runner_namespace: Option<String>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { config, managed, runner_namespace, metrics }
    }
}

fn forbidden(why: String) -> Refusal {
    Refusal::new(StatusCode::FORBIDDEN, "policy", why)
}

fn bad_request(why: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "bad_request", why)
}
