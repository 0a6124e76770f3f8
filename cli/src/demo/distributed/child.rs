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

/// Time between SIGTERM and SIGKILL.
pub(in crate::demo) const GRACE_PERIOD: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, the user is told what a process waits for.
const SLOW_START: Duration = Duration::from_secs(5);
/// Lines of the log that are shown if the start fails.
const LOG_TAIL: usize = 6;
/// Other variables stay behind: `ARGOCD_AGENT_*`, `TIPHYS_CONFIG` or `HTTPS_PROXY` are meant for a real installation.
const INHERITED: [&str; 4] = ["REDIS_PASSWORD", "RUST_BACKTRACE", "SSL_CERT_DIR", "SSL_CERT_FILE"];

/// A handle that stays valid across restarts.
#[derive(Clone)]
pub(super) struct Child {
    pub(super) role: Role,
    pub(super) metrics: SocketAddr,
    /// `None` while it waits for its restart.
    pub(super) pid: watch::Receiver<Option<u32>>,
}

impl Child {
    pub(super) fn pid(&self) -> Option<u32> {
        *self.pid.borrow()
    }
}

pub(super) struct Supervisor {
    pub(super) role: Role,
    pub(super) binary: PathBuf,
    pub(super) arguments: Vec<OsString>,
    pub(super) logs: Arc<LogDirectory>,
    pub(super) notices: Arc<Notices>,
    pub(super) restart_delay: Duration,
    pub(super) pid: watch::Sender<Option<u32>>,
}

/// Dropping it kills the process.
pub(super) struct Process {
    inner: tokio::process::Child,
    pid: u32,
    /// Kept apart from `inner`, whose `wait` would close it.
    _lifeline: Option<ChildStdin>,
}

impl Supervisor {
    /// Starts the process and waits until it is ready. An exit is an error here, because a restart would repeat it.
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

    /// Restarts the process whenever it ends, until `stop`.
    pub(super) async fn run(self, mut process: Process, stop: CancellationToken) -> Result<(), Failure> {
        let (role, delay) = (&self.role, self.restart_delay);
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

    fn spawn(&self) -> Result<Process, Failure> {
        let path = self.logs.log(&self.role);
        let open = || File::options().create(true).append(true).open(&path);
        let open = || open().or_fail(format!("cannot write {}", path.display()));
        let failed = format!("cannot start {} from {}", self.role, self.binary.display());
        let mut inner = Command::new(&self.binary)
            .args(&self.arguments)
            .env_clear()
            .envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
            .env(lifeline::VARIABLE, self.logs.path())
            .stdin(Stdio::piped())
            .stdout(open()?)
            .stderr(open()?)
            // Ctrl-C reaches only the launcher, which stops agents before principals, and those before the API servers.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .or_fail(&failed)
            .remedy("check that the file is still there, and the limit of processes (ulimit -u)")?;
        let process = Process { pid: inner.id().or_fail(&failed)?, _lifeline: inner.stdin.take(), inner };
        self.set_pid(Some(process.pid))?;
        Ok(process)
    }

    /// Cancel safe.
    async fn wait(&self, process: &mut Process) -> Result<ExitStatus, Failure> {
        let status = process.inner.wait().await.or_fail(format!("cannot wait for {}", self.role))?;
        self.set_pid(None)?;
        Ok(status)
    }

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
    /// Does nothing once the process is reaped, because its pid may be another's by then.
    fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = self.inner.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        Ok(pid.map_or(Ok(()), |pid| kill_process(pid, signal))?)
    }
}

/// Fails with the last answer after [`START_TIMEOUT`].
async fn until_ready(role: &Role, health: SocketAddr) -> Result<(), tower::BoxError> {
    let (deadline, mut slow) = (Instant::now() + START_TIMEOUT, Some(Instant::now() + SLOW_START));
    loop {
        match http::get(health, "/readyz").await {
            Err(cause) if slow.take_if(|slow| *slow <= Instant::now()).is_some() => {
                output::say(&format!("{role} is not ready yet: {cause}"));
            }
            Err(_) if Instant::now() < deadline => sleep(PROBE_INTERVAL).await,
            answer => return answer.map(drop),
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
