//! The handle to one of the demo's clusters or control planes.

use std::net::SocketAddr;
use std::sync::Arc;

use kube::Client;
use tiphys_kube::client::api_server::ApiServer as PassingApiServer;

/// Namespace of Argo CD on all clusters.
pub(super) const NAMESPACE: &str = "argocd";

/// A handle to one of the demo's embedded API servers, which stands for a workload cluster or for a control plane.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) address: SocketAddr,
    /// The CA of the API server's certificate, in PEM.
    pub(super) ca: Arc<str>,
    /// The bearer token of the cluster's administrator.
    pub(super) token: Arc<str>,
    /// The service that receives the requests which the agent's proxy forwards.
    pub(super) api_server: PassingApiServer,
}
