//! Common start-up, output and exit code of this crate's programs.

use std::fmt::Display;
use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use anyhow::{Context as _, anyhow, ensure};
use serde::Serialize;
use tokio::process::Command;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::{self, MakeWriter, TestWriter};
use tracing_subscriber::prelude::*;

// As in `tiphys`: simulations and simulated agents are slower with the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs `work` with one thread per processor. `RUST_LOG` sets the log filter; logs go to stderr.
pub fn run<O, F>(options: O, work: impl FnOnce(O) -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    log();
    run_in(options, |_| Builder::new_multi_thread().enable_all().build(), work)
}

/// Like [`run`], but with two threads, as in `tiphys principal`.
pub fn run_with_two<O, F>(options: O, work: impl FnOnce(O) -> F) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    log();
    run_in(options, |_| Builder::new_multi_thread().worker_threads(2).enable_all().build(), work)
}

/// Like [`run`], but with a runtime that depends on the options, and without logging.
pub fn run_in<O, F>(
    options: O,
    runtime: impl FnOnce(&O) -> std::io::Result<Runtime>,
    work: impl FnOnce(O) -> F,
) -> ExitCode
where
    F: Future<Output = anyhow::Result<()>>,
{
    let outcome = runtime(&options).map_err(anyhow::Error::from);
    exit(outcome.and_then(|runtime| runtime.block_on(work(options))))
}

/// Prints the error, if there is one.
pub fn exit(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The chain of causes; a backtrace would not help users.
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn log() {
    log_to(std::io::stderr);
}

/// `RUST_LOG=debug` then prints the log of a failed test.
pub fn log_for_tests() {
    log_to(TestWriter::new());
}

fn log_to(writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static) {
    let given = std::env::var("RUST_LOG").ok().and_then(|text| text.parse().ok());
    let filter = given.unwrap_or_else(|| {
        Targets::new()
            .with_default(LevelFilter::ERROR)
            .with_targets(["kube_client", "async_nats"].map(|noisy| (noisy, LevelFilter::OFF)))
    });
    // Only the first test of a process sets it.
    _ = tracing_subscriber::registry().with(fmt::layer().with_writer(writer)).with(filter).try_init();
}

/// Returns the program `tiphys` that a tool starts: the given one, or the one that was built with the tool.
pub fn built(given: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let program = match given {
        Some(program) => std::path::absolute(program)?,
        None => directory_of_binaries()?.join("tiphys"),
    };
    let build = if cfg!(debug_assertions) { "cargo build" } else { "cargo build --release -p tiphys" };
    ensure!(program.is_file(), "there is no {}: run `{build}` first, or give its path", program.display());
    Ok(program)
}

/// Returns the directory of this program's Cargo profile, below which Cargo keeps the tests. A program that has been copied
/// elsewhere gets its own directory.
fn directory_of_binaries() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe().context("cannot tell where this program is")?;
    let profile = own.ancestors().find(|directory| directory.join(".cargo-lock").is_file());
    let directory = profile.or_else(|| own.parent()).context("this program is in no directory")?;
    Ok(directory.to_owned())
}

/// Returns the command `tiphys` with the words of this line, for the control plane of this kubeconfig.
pub fn command(binary: &Path, kubeconfig: &Path, home: &Path, line: &str) -> Command {
    let mut tiphys = Command::new(binary);
    tiphys.args(line.split(' ')).arg("--kubeconfig").arg(kubeconfig);
    tiphys.env("HOME", home).stdin(Stdio::null()).kill_on_drop(true);
    tiphys
}

/// Returns the given seed or a random one, and prints it for reuse.
pub fn seed(given: Option<u64>) -> u64 {
    let seed = given.unwrap_or_else(|| fastrand::u64(..1_000_000));
    eprintln!("seed {seed}");
    seed
}

pub fn print(report: &(impl Display + Serialize), json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        println!("{report}");
    }
    Ok(())
}

/// Completes on Ctrl-C.
pub async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        // Without signal handling, run until the work ends.
        std::future::pending::<()>().await;
    }
}

/// Returns a future that completes on Ctrl-C, SIGTERM or SIGHUP. A program that awaits it can end its child processes first.
pub fn terminated() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            () = interrupted() => {}
            _ = terminate.recv() => {}
            _ = hang_up.recv() => {}
        }
        eprintln!("interrupted");
    })
}

/// Soft limit of open files of this process.
pub fn open_files_limit() -> anyhow::Result<u64> {
    let limits = fs::read_to_string("/proc/self/limits").context("cannot read /proc/self/limits")?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let soft = line.and_then(|rest| rest.split_ascii_whitespace().next());
    match soft {
        Some("unlimited") => Ok(u64::MAX),
        Some(number) => number.parse().context("the limit of open files is not a number"),
        None => Err(anyhow!("/proc/self/limits names no limit of open files")),
    }
}
