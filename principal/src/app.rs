//! Runs the principal from checked settings: ports, gRPC services, agent sessions.

pub(crate) mod agent_port;
pub(crate) mod all_metrics;
mod catch_up;
mod components;
pub(crate) mod control_plane;
mod event_stream;
mod fleet_metrics;
mod monitor;
mod remembered_site;
pub(crate) mod server;
pub mod setup;
mod site_login;
pub mod standby;
mod steering;
mod version;
