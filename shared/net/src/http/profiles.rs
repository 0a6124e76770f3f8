//! CPU profiles over HTTP, under the paths of Go's `net/http/pprof`.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use serde::Deserialize;
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;

/// The name of the internal command that samples another process: `sample PID SECONDS`. It begins when its stdin is
/// closed, and writes the profile to stdout.
pub const COMMAND: &str = "sample";
/// The duration of a profile if the request has no `seconds` parameter.
const DEFAULT_SECONDS: u64 = 30;
/// The longest profile that a request may ask for. A request for more is refused with status 400.
const MAX_SECONDS: u64 = 120;
/// How long after the end of the profile's duration the sampling process may take to finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);
/// If the sampling process fails, at most this many bytes of its stderr are reported.
const MAX_ERROR_BYTES: usize = 2048;

const INDEX: &str = "\
/debug/pprof/profile?seconds=30   CPU profile, for go tool pprof

There are no other profiles.
";

/// Returns the routes below `/debug/pprof`, which offer only CPU profiles, and only on Linux. They check no permissions. While
/// one profile is being taken, a request for another gets status 409.
pub fn pages() -> Router {
    let missing = (StatusCode::NOT_FOUND, "not a Go program: only /debug/pprof/profile is available\n");
    Router::new()
        .route("/debug/pprof", get(INDEX))
        .route("/debug/pprof/", get(INDEX))
        .route("/debug/pprof/profile", get(profile).head(StatusCode::METHOD_NOT_ALLOWED))
        .route("/debug/pprof/{other}", get(missing))
        .with_state(Arc::new(Semaphore::new(1)))
}

#[derive(Deserialize)]
struct ProfileQuery {
    seconds: Option<u64>,
}

/// The reason why no profile could be taken.
#[derive(Debug, thiserror::Error)]
enum ProfileError {
    #[error("cannot start the sampling process: {0}")]
    Start(std::io::Error),
    #[error("cannot allow the sampling process to trace this one: {0}")]
    AllowTracing(std::io::Error),
    #[error("the sampling process did not finish in time")]
    Timeout,
    #[error("cannot read the profile: {0}")]
    Read(std::io::Error),
    /// The sampling process failed, and wrote this text to its stderr.
    #[error("{0}")]
    Sampling(String),
}

/// Answers `/debug/pprof/profile` with a CPU profile of this process, or with 409 while another profile is being taken.
async fn profile(State(only_one): State<Arc<Semaphore>>, Query(query): Query<ProfileQuery>) -> Response {
    if cfg!(not(target_os = "linux")) {
        return (StatusCode::NOT_IMPLEMENTED, "CPU profiles need Linux\n").into_response();
    }
    let seconds = query.seconds.unwrap_or(DEFAULT_SECONDS);
    if seconds == 0 || seconds > MAX_SECONDS {
        let reason = format!("seconds must be a whole number from 1 to {MAX_SECONDS}\n");
        return (StatusCode::BAD_REQUEST, reason).into_response();
    }
    let Ok(_permit) = only_one.try_acquire() else {
        let reason = "a profile is being taken already: try again when it is done\n";
        return (StatusCode::CONFLICT, reason).into_response();
    };
    match profile_self(Duration::from_secs(seconds)).await {
        Ok(profile) => ([(CONTENT_TYPE, "application/octet-stream")], profile).into_response(),
        Err(error) => {
            let reason = error.to_string();
            tracing::warn!(reason, "cannot take a profile");
            (StatusCode::INTERNAL_SERVER_ERROR, format!("{reason}\n")).into_response()
        }
    }
}

/// Takes a CPU profile of this process, by starting the same binary again as a child that samples it for `time`. Dropping
/// the future kills the child.
async fn profile_self(time: Duration) -> Result<Vec<u8>, ProfileError> {
    tracing::info!(seconds = time.as_secs(), "taking a profile");
    let mut child = Command::new("/proc/self/exe")
        // The binary chooses its commands by its name, and only `tiphys` has the sampling command.
        .arg0("tiphys")
        .args([COMMAND, &std::process::id().to_string(), &time.as_secs().to_string()])
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(ProfileError::Start)?;
    let _permission = TracePermission::new(&child).map_err(ProfileError::AllowTracing)?;

    // Closing stdin starts the sampling.
    drop(child.stdin.take());
    let mut output = match tokio::time::timeout(time + FINISH_TIMEOUT, child.wait_with_output()).await {
        Err(_) => return Err(ProfileError::Timeout),
        Ok(Err(error)) => return Err(ProfileError::Read(error)),
        Ok(Ok(output)) => output,
    };
    if output.status.success() {
        return Ok(output.stdout);
    }
    output.stderr.truncate(MAX_ERROR_BYTES);
    Err(ProfileError::Sampling(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// A guard that allows a child process to trace this one, until the guard is dropped. Without it, the kernel's security
/// module Yama lets only parents trace their children.
struct TracePermission;

impl TracePermission {
    #[cfg(target_os = "linux")]
    fn new(child: &Child) -> std::io::Result<Self> {
        use rustix::process::{PTracer, Pid, set_ptracer};

        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let Some(pid) = pid else { return Ok(Self) };
        match set_ptracer(PTracer::ProcessID(pid)) {
            // EINVAL: without Yama, no permission is needed.
            Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(Self),
            Err(errno) => Err(errno.into()),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn new(_: &Child) -> std::io::Result<Self> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

#[cfg(target_os = "linux")]
impl Drop for TracePermission {
    fn drop(&mut self) {
        use rustix::process::{PTracer, set_ptracer};

        if let Err(error) = set_ptracer(PTracer::None)
            && error != rustix::io::Errno::INVAL
        {
            tracing::warn!(%error, "cannot revoke the permission to trace this process");
        }
    }
}
