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

pub mod addons;
pub mod app;
mod argocd_problems;
mod argocd_settings;
mod component;
pub mod delivery;
mod earlier_releases;
mod error;
pub mod fleet;
mod ha;
mod metrics;
pub mod options;
mod proxies;
mod sync;

pub use addons::messages::MessagesConfig;
pub use app::feature_metrics::describe as metrics;
pub use app::server::{Agent, Config, End, Handle};
pub use error::Error;
pub use fleet::cluster_info::ClusterCacheConfig;
pub use options::SyncSettings;
pub use proxies::repo_server::Port as RepoServerPort;
pub use proxies::resource::{AllowList, Policy as ProxyPolicy, ProxyConfig};
