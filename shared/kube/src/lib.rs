//! Access to the Kubernetes API: clients, informers, credentials and Events.

pub mod argocd_installation;
pub mod client;
pub mod cluster_secret;
pub mod compare_and_swap;
pub mod config_map;
pub mod crd;
pub mod credentials;
pub mod event_recorder;
pub mod informer;
pub mod kinds;
pub mod lists;
pub mod pod_port;
pub mod pod_status;
pub mod private_key;
pub mod reflector;
pub mod self_review;
pub mod write_result;
