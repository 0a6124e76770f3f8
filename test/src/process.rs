//! Child process that can be killed and restarted, and its log.

mod ports;

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Kubernetes gives a pod this long to end after SIGTERM, by default.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A process, which is killed on drop.
#[derive(Debug)]
pub struct Process {
    pub name: String,
    program: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(&'static str, String)>,
    /// Wrong arguments, used instead of `arguments`.
    mistaken: Option<Vec<String>>,
    log: PathBuf,
    child: Option<Child>,
    heard: Arc<Heard>,
    pub starts: u32,
    /// Unexpected exits, with the last error in the log.
    pub ended: Vec<String>,
    ended_at: Option<Instant>,
    is_frozen: bool,
}

#[derive(Debug)]
struct Heard {
    file: Mutex<File>,
    /// The last error or panic.
    last: Mutex<String>,
    panics: Mutex<Vec<String>>,
    listens: watch::Sender<Option<SocketAddr>>,
}

impl Process {
    /// Creates a process without starting it. Its output goes to a log file in the folder.
    pub fn new(name: &str, program: &Path, arguments: Vec<String>, folder: &Path) -> anyhow::Result<Self> {
        let log = folder.join(format!("{name}.log"));
        let file = File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let heard = Heard {
            file: Mutex::new(file),
            last: Mutex::default(),
            panics: Mutex::default(),
            listens: watch::channel(None).0,
        };
        Ok(Self {
            name: name.to_owned(),
            program: program.to_owned(),
            arguments,
            environment: Vec::new(),
            mistaken: None,
            log,
            child: None,
            heard: Arc::new(heard),
            starts: 0,
            ended: Vec::new(),
            ended_at: None,
            is_frozen: false,
        })
    }

    /// Sets environment variables. A process gets only these, and a `HOME` that does not exist.
    #[must_use]
    pub fn with_environment(self, environment: Vec<(&'static str, String)>) -> Self {
        Self { environment, ..self }
    }

    pub fn start(&mut self) -> anyhow::Result<()> {
        self.starts += 1;
        self.heard.listens.send_replace(None);
        let mut child = Command::new(&self.program)
            .args(self.mistaken.as_ref().unwrap_or(&self.arguments))
            .env_clear()
            .env("HOME", "/nonexistent")
            .env("NO_COLOR", "1")
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}", self.program.display()))?;
        self.heard.note(&format!("--- start {} at {}", self.starts, tiphys_core::process::clock::now()));
        if let Some(output) = child.stdout.take() {
            tokio::spawn(listen(output, Arc::clone(&self.heard)));
        }
        if let Some(output) = child.stderr.take() {
            tokio::spawn(listen(output, Arc::clone(&self.heard)));
        }
        self.child = Some(child);
        self.ended_at = None;
        self.is_frozen = false;
        Ok(())
    }

    /// Sets wrong arguments for the following starts, made from the right ones.
    pub fn mistake(&mut self, wrong: impl FnOnce(&[String]) -> Vec<String>) {
        let arguments = self.mistaken.insert(wrong(&self.arguments));
        self.heard.note(&format!("--- mistake: {arguments:?}"));
    }

    pub fn correct(&mut self) {
        self.mistaken = None;
        self.heard.note("--- the options are right again");
    }

    pub fn is_mistaken(&self) -> bool {
        self.mistaken.is_some()
    }

    /// Stops all threads of the process until [`Self::thaw`]. Its connections stay open.
    pub fn freeze(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::STOP, "frozen")?;
        self.is_frozen = true;
        Ok(())
    }

    pub fn thaw(&mut self) -> anyhow::Result<()> {
        if std::mem::take(&mut self.is_frozen) {
            self.signal(Signal::CONT, "thawed")?;
        }
        Ok(())
    }

    fn signal(&mut self, signal: Signal, what: &str) -> anyhow::Result<()> {
        let id = self.child.as_ref().filter(|_| self.ended_at.is_none()).and_then(Child::id);
        let Some(id) = id.and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) else { return Ok(()) };
        kill_process(id, signal).with_context(|| format!("{} cannot be {what}", self.name))?;
        self.heard.note(&format!("--- {what} at {}", tiphys_core::process::clock::now()));
        Ok(())
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        self.look();
        if let Some(mut child) = self.child.take() {
            child.kill().await.with_context(|| format!("cannot kill {}", self.name))?;
            self.heard.note(&format!("--- killed at {}", tiphys_core::process::clock::now()));
        }
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub async fn terminate(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM, "terminated")?;
        let mut child = self.child.take().with_context(|| format!("{} does not run", self.name))?;
        let status = child.wait().await?;
        ensure!(status.success(), "{} ended with {status}: {}", self.name, self.heard.reason());
        Ok(())
    }

    /// Terminates the process, awaits `while_stopped`, and starts another binary with the same arguments and log, as an upgrade does.
    pub async fn replace(
        &mut self,
        program: &Path,
        while_stopped: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let terminated = timeout(GRACE_PERIOD, self.terminate()).await;
        terminated.with_context(|| format!("{} has not ended after SIGTERM", self.name))??;
        while_stopped.await?;
        self.heard.note(&format!("--- replaced by {}", program.display()));
        self.program = program.to_owned();
        self.start()
    }

    /// Returns true if the process runs. Records an unexpected exit.
    pub fn look(&mut self) -> bool {
        let Some(child) = &mut self.child else { return false };
        match child.try_wait() {
            Ok(None) => true,
            Ok(Some(status)) => {
                self.child = None;
                self.ended_at = Some(Instant::now());
                self.ended.push(format!("{} ended by itself, {status}: {}", self.name, self.heard.reason()));
                false
            }
            Err(error) => {
                self.ended.push(format!("{} cannot be looked at: {error}", self.name));
                false
            }
        }
    }

    /// Time of an unexpected exit; `None` after a restart.
    pub fn gone_since(&self) -> Option<Instant> {
        self.ended_at
    }

    /// Address on which the principal listens; `None` until the current process has logged it.
    pub fn listens(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.heard.listens.subscribe()
    }

    pub fn panics(&self) -> Vec<String> {
        self.heard.panics.lock().clone()
    }

    /// `None` while it does not run.
    pub fn id(&self) -> Option<u32> {
        self.child.as_ref()?.id()
    }

    pub fn log(&self) -> &Path {
        &self.log
    }
}

/// Returns a free port below 32768, because argocd-agent accepts no higher ones.
pub fn free_port() -> anyhow::Result<u16> {
    ports::free_port_in(20_000..32_768).context("no port is free")
}

/// The standard output of a command that succeeds.
pub async fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().await.with_context(|| format!("{:?}", command.as_std()))?;
    let [out, error] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{:?}: {out}{error}", command.as_std());
    Ok(out.into_owned())
}

async fn listen(output: impl AsyncRead + Unpin, heard: Arc<Heard>) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        heard.note(&line);
        if line.contains("principal listens")
            && let Ok(line) = serde_json::from_str::<serde_json::Value>(&line)
            && let Some(address) = line.get("address").and_then(|it| it.as_str()?.parse().ok())
        {
            heard.listens.send_replace(Some(address));
        }
        if line.contains("panicked at") {
            heard.panics.lock().push(line);
        }
    }
}

impl Heard {
    fn note(&self, line: &str) {
        // A full disk must not stop the test.
        _ = writeln!(self.file.lock(), "{line}");
        if line.starts_with("error: ") || line.contains("panicked at") {
            *self.last.lock() = line.to_owned();
        }
    }

    fn reason(&self) -> String {
        self.last.lock().clone()
    }
}
