//! CPU profiles: sampled stacks of a process's threads, in the format of pprof.
//!
//! A second process takes the samples with ptrace. It stops a running thread only while it reads registers and stack,
//! and unwinds the stack after the thread has resumed. The profiled process runs no extra code, takes no lock, and its
//! memory is not changed. If the sampling process dies, the kernel detaches it.
//!
//! The crate pprof is no replacement. It calls libgcc in a signal handler, which can deadlock or crash, and its remedy, a
//! list of libraries to skip, matches nothing in a static binary. It also needs symbols and a writable `/tmp`, and the
//! image has neither.
//!
//! A profile contains addresses. pprof resolves them with a copy of the binary that has symbols, so the running program
//! needs none.
//!
//! `tiphys_net::http::profiles` starts the second process and serves its result; [`Sampler`] runs in it.

// Other systems have no sampler, so the code that builds a profile is unused there.
#![cfg_attr(not(target_os = "linux"), allow(dead_code))]

mod encode;
mod mappings;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod sampler;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

pub use tiphys_proto::profile::Profile;

pub use self::encode::pack;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub use self::sampler::Sampler;

/// The interval between two samples of a process's threads.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Counts how often each stack was sampled. A stack is a list of addresses: one within the running instruction, and then
/// one within each call that led to it.
type Stacks = BTreeMap<Vec<u64>, u64>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("cannot stop thread {thread}: {source}")]
    Stop { thread: i32, source: io::Error },
    #[error("cannot pack the profile: {0}")]
    Pack(#[source] io::Error),
}

impl Error {
    pub fn is_denied(&self) -> bool {
        let (Self::Read { source, .. } | Self::Stop { source, .. } | Self::Pack(source)) = self;
        source.kind() == io::ErrorKind::PermissionDenied
    }
}
