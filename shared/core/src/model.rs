//! Data types of resources, events and requests. No I/O, no clock.

pub mod agent;
pub mod api_request;
pub mod argocd;
pub mod cache_key;
mod cache_value;
pub mod catalog;
pub mod cluster;
pub mod cluster_claims;
pub mod cluster_facts;
pub mod event;
pub mod go_json;
pub mod managed_resources;
pub mod messages;
pub mod object;
pub mod packed_json;
pub mod profile;
pub mod redis;
pub mod resource;
pub mod resource_tree;
pub mod selector;
pub mod stream_requests;
pub mod uses;
pub mod versions;

pub use agent::{AgentName, Mode};
pub use event::{Event, EventId, EventKind, Payload, Target};
pub use object::{Object, SourceUid};
pub use resource::{Kind, ResourceKey};
