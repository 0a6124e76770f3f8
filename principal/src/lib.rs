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

pub mod agents;
mod api;
pub mod app;
mod catalog;
mod cluster_info;
mod commands;
mod component;
mod earlier_releases;
mod endpoint;
mod error;
mod feed;
pub mod kafka;
mod messages;
mod metrics;
mod onboarding;
pub mod options;
mod pause;
mod peers;
mod redis_proxy;
mod registry;
mod repo_server;
mod resource_proxy;
mod rollouts;
pub mod routing;
mod servers;
pub mod site;
mod sync;
mod topology;

/// Explains why an agent gets a resource or not.
pub mod explanation {
    pub use crate::api::explain::{Answer, Error, Question, explain, last_refusal};
}

pub use agents::AgentStatus;
pub use api::openapi::openapi;
pub use api::web::{WebConfig, local_web_page};
pub use app::agent_port::AgentPort;
pub use app::all_metrics::describe as metrics;
pub use app::control_plane::{ControlPlane, ControlPlaneConfig};
pub use app::server::{Bound, Config, Handle, bind};
pub use app::standby::{stand_by, standby_operator_api};
pub use cluster_info::ClusterViewConfig;
pub use endpoint::access::{Access, WithoutLogin};
pub use error::Error;
pub use messages::MessageRules;
pub use onboarding::EnrolmentConfig;
pub use onboarding::registration::RegistrationConfig;
pub use options::{Connections, SyncSettings};
pub use peers::PeersConfig;
pub use redis_proxy::{RedisProxyConfig, resp};
pub use repo_server::RepoServerConfig;
pub use resource_proxy::{Operator, ProxyConfig};
pub use routing::clusters::MACHINE;
pub use servers::Server;
pub use sync::admission::Mismatch;
