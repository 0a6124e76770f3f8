//! The values that all other crates pass around: Argo CD's objects, events, requests, and their parsers.
//!
//! This crate cannot do I/O: it has no runtime and no client, and its `clippy.toml` forbids files, sockets and clocks.

pub mod agent;
pub mod api_request;
pub mod argocd;
pub mod argocd_installation;
pub mod argocd_problem;
pub mod argocd_settings;
pub mod cache_key;
mod cache_value;
pub mod candidate;
pub mod catalog;
pub mod causes;
pub mod cluster;
pub mod cluster_claims;
pub mod cluster_facts;
pub mod cluster_restrictions;
pub mod event;
pub mod go_json;
pub mod gzip;
pub mod headers;
pub mod managed_resources;
pub mod messages;
pub mod object;
pub mod packed_json;
pub mod pattern;
pub mod profile;
pub mod redis;
pub mod rendering;
pub mod resource;
pub mod resource_tree;
pub mod selector;
pub mod stream_requests;
pub mod text;
pub mod timing;
pub mod uses;
pub mod value;
pub mod versions;

pub use agent::{AgentName, Mode};
pub use event::{Event, EventId, EventKind, Payload, Target};
pub use object::{Object, SourceUid};
pub use resource::{Kind, ResourceKey};
