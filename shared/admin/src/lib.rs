//! The stored records and API types that the principal and the CLI's commands for operators share.

pub mod agent_registry;
pub mod agent_state;
pub mod agent_summary;
pub mod applications;
pub mod candidate;
pub mod catalog;
pub mod confirmation_history;
pub mod declared_token;
mod earlier_releases;
pub mod held_deletion;
pub mod held_deletions;
pub mod identity;
pub mod join_secret;
pub mod pass;
pub mod pause_log;
pub mod principal_lease;
pub mod site_record;
pub mod site_requests;
pub mod timeline;
pub mod topology;
