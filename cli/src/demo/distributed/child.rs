//! Starts, restarts and stops one child process, as the kubelet would its container.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{ChildStdin, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::logs::LogDirectory;
use super::notices::Notices;
use super::role::Role;
use super::{http, lifeline};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output;

/// How long a child process gets to end after SIGTERM, before it is killed.
pub(in crate::demo) const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a child process may take to become ready at its first start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How often `/readyz` of a starting process is read.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How long a start may take before the user is told why the process is not ready.
const SLOW_START: Duration = Duration::from_secs(5);
/// The number of lines from the end of the log that are shown if the start fails.
const LOG_TAIL: usize = 6;
/// The only environment variables that child processes inherit. Others, such as `ARGOCD_AGENT_*`, `TIPHYS_CONFIG` or
/// `HTTPS_PROXY`, are meant for a real installation.
const INHERITED: [&str; 4] = ["REDIS_PASSWORD", "RUST_BACKTRACE", "SSL_CERT_DIR", "SSL_CERT_FILE"];

/// A handle to a child process, which stays valid when the process is restarted.
#[derive(Clone)]
pub(super) struct Child {
    pub(super) role: Role,
    pub(super) metrics: SocketAddr,
    /// The ID of the running process, or `None` while it waits for its restart.
    pub(super) pid: watch::Receiver<Option<u32>>,
}

impl Child {
    pub(super) fn pid(&self) -> Option<u32> {
        *self.pid.borrow()
    }
}

/// Runs one child process, and starts it again whenever it ends.
pub(super) struct Supervisor {
    pub(super) role: Role,
    pub(super) binary: PathBuf,
    pub(super) arguments: Vec<OsString>,
    pub(super) logs: Arc<LogDirectory>,
    pub(super) notices: Arc<Notices>,
    pub(super) restart_delay: Duration,
    pub(super) pid: watch::Sender<Option<u32>>,
}

/// A running child process. Dropping this value kills it.
pub(super) struct Process {
    inner: tokio::process::Child,
    pid: u32,
    /// The pipe by whose end the child notices that the launcher is gone. It is kept apart from `inner`, whose `wait` would
    /// close it.
    _lifeline: Option<ChildStdin>,
}

impl Supervisor {
    /// Starts the process for the first time, and waits until `/readyz` at `health` succeeds. Fails with the end of the log if
    /// that takes too long, or if the process exits, because a restart would only repeat that.
    pub(super) async fn start(&self, health: SocketAddr) -> Result<Process, Failure> {
        let mut process = self.spawn()?;
        let problem = tokio::select! {
            status = self.wait(&mut process) => format!("{} at its start", describe(status?)),
            ready = until_ready(&self.role, health) => match ready {
                Ok(()) => return Ok(process),
                Err(cause) => format!("is not ready after {} s ({cause})", START_TIMEOUT.as_secs()),
            },
        };

        let log = self.logs.log(&self.role);
        let text = std::fs::read_to_string(&log).unwrap_or_else(|error| format!("cannot read it: {error}"));
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_TAIL)..].join("\n    ");
        Err(Failure::new(format!("{} {problem}; its log ends with:\n    {tail}", self.role))
            .remedy(format!("correct the option that the log names; all of it is in {}", log.display())))
    }

    /// Restarts the process `restart_delay` after each end, even a successful one. At `stop`, it terminates the process.
    pub(super) async fn run(self, mut process: Process, stop: CancellationToken) -> Result<(), Failure> {
        let role = &self.role;
        let delay = self.restart_delay;
        while let Some(status) = stop.run_until_cancelled(self.wait(&mut process)).await {
            self.notices.add(&format!(
                "{role} {}; it starts again in {} s",
                describe(status?),
                delay.as_secs_f64()
            ));
            if stop.run_until_cancelled(sleep(delay)).await.is_none() {
                return Ok(());
            }
            process = self.spawn()?;
            self.notices.add(&format!("{role} started again: PID {}", process.pid));
        }
        self.terminate(process).await
    }

    /// Starts the process with its output appended to its log, and writes its pid file.
    fn spawn(&self) -> Result<Process, Failure> {
        let path = self.logs.log(&self.role);
        let open_log = || {
            File::options()
                .create(true)
                .append(true)
                .open(&path)
                .or_fail(format!("cannot write {}", path.display()))
        };
        let failed = format!("cannot start {} from {}", self.role, self.binary.display());
        let mut inner = Command::new(&self.binary)
            .args(&self.arguments)
            .env_clear()
            .envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
            .env(lifeline::VARIABLE, self.logs.path())
            .stdin(Stdio::piped())
            .stdout(open_log()?)
            .stderr(open_log()?)
            // In a process group of its own, the child does not get Ctrl-C. Only the launcher does, and stops the agents before
            // the principals, and those before the API servers.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .or_fail(&failed)
            .remedy("check that the file is still there, and the limit of processes (ulimit -u)")?;
        let process = Process { pid: inner.id().or_fail(&failed)?, _lifeline: inner.stdin.take(), inner };
        self.set_pid(Some(process.pid))?;
        Ok(process)
    }

    /// Waits until the process ends, and removes its pid file. It is cancel safe.
    async fn wait(&self, process: &mut Process) -> Result<ExitStatus, Failure> {
        let status = process.inner.wait().await.or_fail(format!("cannot wait for {}", self.role))?;
        self.set_pid(None)?;
        Ok(status)
    }

    /// Ends the process with SIGTERM, or with SIGKILL if it still runs after [`GRACE_PERIOD`].
    async fn terminate(&self, mut process: Process) -> Result<(), Failure> {
        let failed = format!("cannot stop {}", self.role);
        process.signal(Signal::TERM).or_fail(&failed)?;
        if let Ok(ended) = timeout(GRACE_PERIOD, self.wait(&mut process)).await {
            return ended.map(drop);
        }
        output::say(&format!(
            "{} still runs {} s after SIGTERM; killing it",
            self.role,
            GRACE_PERIOD.as_secs()
        ));
        process.signal(Signal::KILL).or_fail(&failed)?;
        self.wait(&mut process).await.map(drop)
    }

    fn set_pid(&self, pid: Option<u32>) -> Result<(), Failure> {
        self.pid.send_replace(pid);
        self.logs.set_pid(&self.role, pid)
    }
}

impl Process {
    /// Sends a signal to the process. It does nothing once the process is reaped, because another one may have its pid by then.
    fn signal(&self, signal: Signal) -> io::Result<()> {
        if let Some(pid) = self.inner.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            kill_process(pid, signal)?;
        }
        Ok(())
    }
}

/// Polls `/readyz` at `health` until it succeeds. After [`START_TIMEOUT`], this fails with the last answer.
async fn until_ready(role: &Role, health: SocketAddr) -> Result<(), tower::BoxError> {
    let started = Instant::now();
    let mut has_told_user = false;
    loop {
        let Err(cause) = http::get(health, "/readyz").await else { return Ok(()) };
        if !has_told_user && started.elapsed() >= SLOW_START {
            has_told_user = true;
            output::say(&format!("{role} is not ready yet: {cause}"));
        } else if started.elapsed() < START_TIMEOUT {
            sleep(PROBE_INTERVAL).await;
        } else {
            return Err(cause);
        }
    }
}

fn describe(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed (signal {signal})"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => format!("ended ({status})"),
    }
}
