//! The runner starts the commands that the owner of a cluster or machine has written down, each at most once for an id.
//!
//! ```text
//! listener ─▶ api ─▶ launch ─▶ journal ─▶ keeper ─▶ command
//!                      ▲          │          │
//!              command files      └─ files of the run ─▶ output, terminal
//! ```
//!
//! [`tiphys_runs::runner`] describes its API.

#![allow(
    clippy::manual_let_else,
    clippy::match_bool,
    clippy::needless_for_each,
    clippy::semicolon_if_nothing_returned,
    reason = "this crate is complete, and is not restyled"
)]

mod account;
mod api;
mod command_directory;
mod command_file;
mod input;
mod journal;
mod launch;
mod listener;
mod output;
mod providers;
mod reply;
mod retention;
mod run;
mod server;
mod services;
mod sessions;
mod sessions_api;
mod shutdown;
mod system;
mod terminal;
mod trial;

pub use self::command_directory::CommandDirectory;
pub use self::command_file::{CommandFile, size, timeout};
pub use self::listener::Address;
pub use self::providers::exec::{EXEC_COMMAND, exec_in_session};
pub use self::providers::{Cpu, Policy, Provider, Size};
pub use self::server::{Config, KEEPER_BINARY, KEEPER_COMMAND, MAX_COMMANDS, Server};
