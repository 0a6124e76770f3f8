//! The control-plane side: sends resources to agents and applies the events that they return.
//!
//! ```text
//! informer ─▶ outbound ─▶ outbox(agent) ══▶ stream ══▶ handler ─▶ backend
//! proxy ══▶ tunnel(agent)
//! ```
//!
//! [`options`] parses the flags, [`app::setup`] turns them into a [`Config`], [`bind`] opens the ports and
//! [`Bound::run`] serves. The resources of an agent are computed from the informers' stores each time; no second copy
//! is kept.

pub mod addons;
mod api;
pub mod app;
mod component;
mod delivery;
mod earlier_releases;
mod endpoint;
mod error;
mod feed;
pub mod fleet;
pub mod ha;
mod metrics;
pub mod options;
mod proxies;
pub mod routing;
mod servers;
mod sync;

/// Explains why an agent gets a resource or not.
pub mod explanation {
    pub use crate::api::explain::{Error, ExplainResponse, Question, explain, last_refusal};
}

pub use addons::messages::MessageRules;
pub use api::openapi::openapi;
pub use api::web::{WebConfig, local_web_page};
pub use app::agent_port::AgentPort;
pub use app::all_metrics::describe as metrics;
pub use app::control_plane::{ControlPlane, ControlPlaneConfig};
pub use app::server::{Bound, Config, Handle, bind};
pub use app::standby::{stand_by, standby_operator_api};
pub use endpoint::access::{Access, PAGE_HEADER, WithoutLogin};
pub use error::Error;
pub use fleet::cluster_info::ClusterViewConfig;
pub use fleet::onboarding::EnrolmentConfig;
pub use fleet::onboarding::registration::RegistrationConfig;
pub use fleet::sessions::AgentStatus;
pub use ha::replicas::PeersConfig;
pub use options::{Connections, SyncSettings};
pub use proxies::redis::{RedisProxyConfig, resp};
pub use proxies::repo_server::RepoServerConfig;
pub use proxies::resource::{Operator, ProxyConfig};
pub use routing::clusters::MACHINE;
pub use servers::Server;
pub use sync::mismatch::Mismatch;
