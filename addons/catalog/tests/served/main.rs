//! Catalogs on loopback over an embedded API server. Callers have addresses of their own, which needs Linux.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod budget;
mod checks;
mod dns;
mod exports;
mod installation;
mod keys;
mod services;
mod stage;
