//! The runner's reports about itself and its machine. A field whose value the machine does not tell is null.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use tiphys_keeper::Memory;
use tiphys_model::text;

use crate::account::Account;
use crate::api::Runner;
use crate::journal::blocking;
use crate::reply::ApiError;

type Shared = State<Arc<Runner>>;
type Report = Result<Json<Value>, ApiError>;

pub(crate) fn routes() -> Router<Arc<Runner>> {
    Router::new()
        .route("/system/status", get(status))
        .route("/system/info", get(info))
        .route("/system/health", get(health))
}

async fn status(State(runner): Shared) -> Report {
    let (commands, policy) = (runner.commands.clone(), &runner.sessions.policy);
    let files = blocking(move || commands.all()).await?;
    let (sessions, mut states) = (runner.sessions.all(), BTreeMap::<&str, usize>::new());
    sessions.iter().for_each(|slot| *states.entry(slot.session().state.into()).or_default() += 1);
    let ended = runner.journal.ended.lock().clone();
    Ok(Json(json!({
        "version": env!("CARGO_PKG_VERSION"),
        "started": runner.sessions.opened,
        "commands": files.ok().map(|files| files.iter().filter(|(_, file)| file.is_ok()).count()),
        "running_commands": runner.journal.running().await,
        "ended_commands": ended,
        "sessions": sessions.len(),
        "sessions_by_state": states,
        "providers": text::joined(policy.allowed().iter().map(|provider| provider.as_str()), ""),
        "default_provider": policy.default_provider(),
        "max_sessions": policy.max_sessions,
        "max_memory": policy.max_memory,
        "max_cpu": policy.max_cpu,
        "max_disk": policy.max_disk,
        "label": runner.sessions.owner,
        "runner_memory_bytes": bytes("/proc/self/status", "VmRSS:"),
    })))
}

async fn info(State(runner): Shared) -> Json<Value> {
    let system = rustix::system::uname();
    let disk = rustix::fs::statvfs(&runner.sessions.directory).ok();
    let number = |file| line(file, "")?.split(' ').next()?.parse::<f64>().ok();
    Json(json!({
        "hostname": system.nodename().to_string_lossy(),
        "os": std::env::consts::OS,
        "distribution": line("/etc/os-release", "PRETTY_NAME=").map(|name| name.replace('"', "")),
        "kernel": system.release().to_string_lossy(),
        "architecture": std::env::consts::ARCH,
        "processors": std::thread::available_parallelism().ok(),
        "load": number("/proc/loadavg"),
        "uptime_seconds": number("/proc/uptime").map(|seconds| seconds as u64),
        "memory_bytes": bytes("/proc/meminfo", "MemTotal:"),
        "memory_available_bytes": bytes("/proc/meminfo", "MemAvailable:"),
        "memory_limit_bytes": Memory::read().and_then(|memory| memory.limit),
        "disk_bytes": disk.as_ref().map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        "disk_available_bytes": disk.as_ref().map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
        "user": Account::own().name,
    }))
}

/// Asks the providers that a file names or a session has. Others may not be installed, and that is no fault.
async fn health(State(runner): Shared) -> Report {
    let commands = runner.commands.clone();
    let (files, named) = blocking(move || (commands.all(), commands.providers())).await?;
    let files = files.map_or_else(
        |error| Some(error.to_string()),
        |files| {
            let unusable: Vec<_> =
                files.into_iter().filter_map(|(name, file)| file.is_err().then_some(name)).collect();
            (!unusable.is_empty()).then(|| format!("mistakes in {}", unusable.join(", ")))
        },
    );
    let journal = runner.journal.fault().await.unwrap_or_else(|error| Some(error.to_string()));
    let asked = runner.sessions.compare_all(named).await;
    let is_healthy = files.is_none() && journal.is_none() && asked.values().all(Result::is_ok);
    let word = |problem: Option<String>| problem.unwrap_or_else(|| "ok".to_owned());
    let unused =
        runner.sessions.policy.allowed().iter().map(|provider| (provider.as_str(), "unused".to_owned()));
    let asked = asked
        .into_iter()
        .map(|(provider, part)| (provider.as_str(), word(part.err().map(|error| error.to_string()))));
    Ok(Json(json!({
        "status": if is_healthy { "ok" } else { "degraded" },
        "commands": word(files),
        "journal": word(journal),
        "providers": unused.chain(asked).collect::<BTreeMap<_, _>>(),
    })))
}

/// The rest of the first line that begins with `start`.
fn line(file: &str, start: &str) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.lines().find_map(|line| line.strip_prefix(start))?.trim().to_owned())
}

fn bytes(file: &str, start: &str) -> Option<u64> {
    Some(line(file, start)?.strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}
