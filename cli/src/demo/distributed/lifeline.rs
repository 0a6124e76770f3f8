//! Ends a child process when its launcher is gone, also after SIGKILL.
//!
//! The child's stdin is a pipe whose other end only the launcher has, and the kernel closes that with the launcher.
//! `PR_SET_PDEATHSIG` exists only on Linux, and would leave the pid files behind.

use std::io;
use std::path::{Path, PathBuf};

use super::logs;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// The environment variable that marks a child process of the demo. The launcher sets it to its log directory.
pub(super) const VARIABLE: &str = "TIPHYS_DEMO_LIFELINE";

/// Starts a thread that ends this process when the demo's launcher is gone. It does nothing in a process that the demo has not
/// started.
pub(crate) fn end_with_launcher() -> Result<(), Failure> {
    let Some(logs) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return Ok(()) };
    let thread = std::thread::Builder::new().name("lifeline".to_owned());
    thread.spawn(move || exit_at_end_of_stdin(&logs)).map(drop).or_fail("cannot watch the demo's launcher")
}

fn exit_at_end_of_stdin(directory: &Path) {
    match io::copy(&mut io::stdin(), &mut io::sink()) {
        Ok(_) => output::say("exiting: the demo's launcher is gone"),
        Err(error) => output::say(&format!("exiting: cannot watch the demo's launcher: {error}")),
    }
    logs::clean_up(directory);
    // A graceful shutdown would wait for the API servers, which have ended with the launcher.
    std::process::exit(1);
}
