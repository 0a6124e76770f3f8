//! Access to the Kubernetes API: clients, informers, writes, and the Secrets that Tiphys uses.

pub mod api_server;
pub mod backend;
pub mod client;
pub mod cluster_secret;
pub mod compare_and_swap;
pub mod config_map;
pub mod credentials;
pub mod definition;
pub mod event_recorder;
pub mod fleet_log;
pub mod held_deletions;
pub mod identity;
pub mod informer;
pub mod join_secret;
pub mod kinds;
pub mod lists;
pub mod pass;
pub mod pod_port;
pub mod pod_status;
pub mod principal_lease;
pub mod private_key;
pub mod reconciler;
pub mod reflector;
pub mod self_review;
pub mod site_orders;
pub mod site_record;
