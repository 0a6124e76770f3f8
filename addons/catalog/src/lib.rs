//! The edge catalog: Consul's HTTP API, keys and DNS, answered from a cluster's own API server.
//!
//! ```text
//! API server ──watch─▶ index ─▶ api, dns ─▶ clients
//!     ▲                  │       │
//!     │                  ▼       │ registrations, keys
//!     └───── writer ◀─ leader    │
//!               ▲────────────────┘
//! ```
//!
//! All state is objects of that API server, and the only way into the index is the watch.

#![allow(
    clippy::manual_let_else,
    clippy::match_bool,
    clippy::needless_for_each,
    clippy::semicolon_if_nothing_returned,
    reason = "this crate is complete, and is not restyled"
)]

mod api;
mod budget;
mod cluster;
mod connection;
mod dns;
mod heartbeats;
mod index;
mod installation;
mod leader;
mod lookups;
mod metrics;
mod node;
mod probe;
mod registration;
mod server;
mod settings;
mod state;
mod writer;

pub use index::ExportPolicy;
pub use leader::RunChecks;
pub use metrics::descriptions as metrics;
pub use server::{Addresses, Config, Error, Server};
pub use settings::{Access, Reload, Settings};
