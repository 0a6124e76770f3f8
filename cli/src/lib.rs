//! The code of `tiphys`: one binary for every part of Tiphys.
//!
//! Under the name `argocd-agent` or `argocd-agentctl` it has that program's commands, as a drop-in replacement for
//! existing manifests and scripts.

mod command;
mod daemon;
mod demo;
mod earlier_releases;
mod file;
mod operator;
mod output;
mod runtime;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use crate::command::Program;
use crate::output::failure::{self, Failure};

/// Runs the command that the arguments of the process name, and returns its exit code.
pub fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if arguments.get(1).is_some_and(|first| first == tiphys_runner::KEEPER_COMMAND) {
        return tiphys_keeper::main(&arguments[2..]);
    }
    // Some crates use the process-wide default provider.
    if rustls::crypto::aws_lc_rs::default_provider().install_default().is_err() {
        return Failure::new("cannot install the TLS provider").report();
    }
    match run(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let code = failure.report();
            runtime::pass_on_interrupt();
            code
        }
    }
}

/// Runs the command that `arguments` name, until it has finished or its server is stopped.
fn run(arguments: &[OsString]) -> Result<(), Failure> {
    demo::end_with_launcher()?;
    let name = arguments.first().and_then(|path| Path::new(path).file_stem()?.to_str()).unwrap_or_default();
    match command::run(Program::named(name), arguments)? {
        Some(serve) => serve(),
        None => Ok(()),
    }
}
