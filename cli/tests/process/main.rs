//! Runs the built program and checks its output and exit code.

#![allow(clippy::unwrap_used, clippy::panic)]

mod admission;
mod answers;
mod book;
mod catalog;
mod chart_values;
mod command_line;
mod deletions;
mod demo;
mod embedded;
mod export;
mod keys;
mod kubeconfig;
#[cfg(target_os = "linux")]
mod machines;
mod names;
mod observability;
mod onboarding;
mod operator;
mod options;
mod pause;
#[path = "../../../test/src/process/ports.rs"]
mod ports;
mod profile;
mod runs;
mod serve;
mod sites;
mod targets;
mod wait;

use std::path::Path;
use std::process::{Command, Output};

/// The built program, without this machine's environment variables.
fn tiphys() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tiphys"));
    command.env_clear().env("HOME", "/nonexistent").env("NO_COLOR", "1");
    // Without this variable, a build for coverage writes its profile into the working directory.
    command.envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"));
    command
}

/// Returns a free port below those of the crate `tiphys-test`, whose tests may run at the same time.
fn free_port() -> u16 {
    ports::free_port_in(10_000..20_000).unwrap()
}

/// Result of a finished process.
struct Run {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl From<Output> for Run {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

fn run(arguments: &[&str]) -> Run {
    tiphys().args(arguments).output().unwrap().into()
}

/// Writes a kubeconfig that points at `server`.
fn kubeconfig(folder: &Path, server: &str) -> String {
    let path = folder.join("kubeconfig");
    let text = format!(
        "current-context: here
clusters: [{{name: c, cluster: {{server: '{server}'}}}}]
users: [{{name: u, user: {{}}}}]
contexts: [{{name: here, context: {{cluster: c, user: u, namespace: argocd}}}}]
"
    );
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Sends a signal such as `-INT`. Not every machine has `kill` outside the shell.
fn kill(signal: &str, child: &std::process::Child) -> std::process::ExitStatus {
    Command::new("sh").args(["-c", &format!("kill {signal} {}", child.id())]).status().unwrap()
}
