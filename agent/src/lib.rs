//! The agent, which runs in each workload cluster. A managed agent applies the control plane's resources, reverts local changes
//! to them, and reports their status. An autonomous agent sends its cluster's own resources to the control plane.
//!
//! ```text
//! informer ─▶ outbound ─▶ outbox ══▶ stream
//!                │ changed copies
//!                ▼
//! stream ══▶ handler ─▶ mirror ─▶ reconciler ─▶ backend
//! tunnel ══▶ proxy ─▶ API server
//! ```
//!
//! [`options`] parses and checks the options, [`setup`](app::setup) turns them into a [`Config`], and [`Agent::run`]
//! works until it is cancelled.

pub mod app;
mod argocd_settings;
mod catalog;
mod cluster_info;
pub mod commands;
mod component;
pub mod connection;
mod dependencies;
mod earlier_releases;
mod error;
mod handover;
mod messages;
mod metrics;
pub mod onboarding;
pub mod options;
pub mod pause;
mod redis_proxy;
mod repo_server;
mod resource_proxy;
mod sync;

pub use app::feature_metrics::describe as metrics;
pub use app::server::{Agent, Config, End, Handle};
pub use cluster_info::ClusterCacheConfig;
pub use error::Error;
pub use messages::MessagesConfig;
pub use options::SyncSettings;
pub use repo_server::Port as RepoServerPort;
pub use resource_proxy::{AllowList, Policy as ProxyPolicy, ProxyConfig};
