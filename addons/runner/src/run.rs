//! One run: its record, the files that it shares with its supervisor, and the outcome that follows from them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use tiphys_keeper::{CAST, CONTROL, Control, EVENTS, EXIT, End, Exit, INPUT, Launch, Memory, STDERR, STDOUT};
use tiphys_runs::runner::{Caller, Entry};
use tiphys_runs::{CommandRequest, LEFT_BEHIND, Outcome, State, TIMED_OUT};
use tokio::net::unix::pipe;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::command_file::allows;

pub(crate) const RECORD: &str = "record";
/// Bytes that are set aside for the supervisor's [`Exit`].
const EXIT_ROOM: usize = 1024;

/// The first answer for an id. It never changes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) entry: Entry,
    /// From the command's file. It narrows the readers of the output, too.
    pub(crate) allow: Vec<String>,
}

impl Record {
    /// Fails with [`io::ErrorKind::InvalidData`] if the runner or the machine stopped while it was written.
    pub(crate) fn read(directory: &Path) -> io::Result<Self> {
        let bytes = match fs::read(directory.join(RECORD)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && directory.try_exists()? => Vec::new(),
            read => read?,
        };
        serde_json::from_slice(&bytes).map_err(|_| io::ErrorKind::InvalidData.into())
    }

    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join(RECORD), serde_json::to_vec(self)?)
    }

    /// Returns when the directory would survive a loss of power. It alone prevents a second start.
    pub(crate) fn sync(directory: &Path) -> io::Result<()> {
        File::open(directory.join(RECORD))?.sync_all()?;
        File::open(directory.parent().unwrap_or(directory))?.sync_all()
    }

    /// The outcome of a run that has no supervisor, or none any more.
    pub(crate) fn outcome(&self, directory: &Path) -> io::Result<Outcome> {
        let first = self.entry.outcome.clone();
        if first.state.is_final() {
            return Ok(first);
        }
        let lengths = [STDOUT, STDERR].map(|name| Some(fs::metadata(directory.join(name)).ok()?.len()));
        let exit = match fs::read(directory.join(EXIT)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => serde_json::from_slice::<Exit>(&read?).ok(),
        };
        let Some(Exit { end, mut notes, seconds, bytes, complete }) = exit else {
            let mut message = "its keeper or runner was killed, or its pod or machine stopped".to_owned();
            // With cgroups v2, Kubernetes kills all processes of a container that exceeds its limit.
            if let Some(memory) = Memory::read().filter(|memory| memory.limit.is_some()) {
                message = format!("{message}; if it was OOMKilled: {}", memory.shortage());
            }
            let [bytes, error_bytes] = lengths;
            let (state, complete) = (State::Unknown, Some(false));
            return Ok(Outcome { state, message, bytes, error_bytes, complete, ..first });
        };
        // Output is not synced. A file that is missing has expired.
        let is_intact =
            lengths.iter().zip(bytes).all(|(length, written)| length.is_none_or(|it| it == written));
        if !is_intact {
            notes.push("output was lost when the machine stopped".to_owned());
        }
        let (state, exit_code, started) = match end {
            End::Exited(code) => (State::Finished, Some(code), first.started),
            End::LeftBehind => (State::Finished, Some(LEFT_BEHIND.into()), first.started),
            End::TimedOut => (State::Finished, Some(TIMED_OUT), first.started),
            End::Cancelled(code) => (State::Cancelled, Some(code), first.started),
            End::NotExecuted(code) => (State::Finished, Some(code), None),
            End::NotStarted => (State::Refused, None, None),
            End::Lost => (State::Unknown, None, first.started),
        };
        Ok(Outcome {
            state,
            message: notes.join("; "),
            exit_code,
            bytes: Some(lengths[0].unwrap_or(bytes[0])),
            error_bytes: Some(lengths[1].unwrap_or(bytes[1])),
            complete: Some(complete && is_intact),
            started,
            seconds: started.map(|_| (seconds * 1000.0).round() / 1000.0),
            ..first
        })
    }
}

/// Creates the files of a supervisor. Readers never have to wait for one, and a full disk shows before the start.
pub(crate) fn create_files(directory: &Path, launch: &Launch) -> io::Result<()> {
    let has_terminal = launch.terminal.is_some();
    fs::write(directory.join(EXIT), [b' '; EXIT_ROOM])?;
    for name in [STDOUT, STDERR].into_iter().chain(has_terminal.then_some(CAST)) {
        File::create_new(directory.join(name))?;
    }
    // A restarted runner takes the last one for the sign that all exist.
    for name in (has_terminal || launch.stdin).then_some(INPUT).into_iter().chain([CONTROL, EVENTS]) {
        create_fifo(&directory.join(name))?;
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn create_fifo(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::mkfifoat(rustix::fs::CWD, path, rustix::fs::Mode::from_raw_mode(0o600))?)
}

/// rustix lacks the call on macOS.
#[cfg(not(target_os = "linux"))]
fn create_fifo(path: &Path) -> io::Result<()> {
    let status = std::process::Command::new("mkfifo").arg(path).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other("mkfifo failed")) }
}

pub(crate) fn open_fifo(path: &Path, is_written: bool) -> io::Result<File> {
    File::options().read(true).write(is_written).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)
}

/// The ways to a supervisor. The FIFOs hold messages until it reads them.
#[derive(Debug)]
pub(crate) struct Controls {
    control: pipe::Sender,
    input: Option<pipe::Sender>,
    /// Bytes that were written to the input, and their sender. `None` if an earlier runner may have written some.
    pub(crate) taken: Mutex<Option<(u64, Option<String>)>>,
}

impl Controls {
    /// Writes as many bytes as have room, after waiting for some.
    ///
    /// # Cancel safety
    /// Nothing is written if it is dropped.
    pub(crate) async fn write_input(&self, bytes: &[u8]) -> io::Result<usize> {
        write(self.input.as_ref().ok_or(io::ErrorKind::BrokenPipe)?, bytes).await
    }
}

async fn write(fifo: &pipe::Sender, bytes: &[u8]) -> io::Result<usize> {
    loop {
        fifo.writable().await?;
        match fifo.try_write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            written => return written,
        }
    }
}

/// Connects to the supervisor of a directory. Returns its events, too, unless it has ended.
pub(crate) fn connect(
    directory: &Path,
    order: &CommandRequest,
    is_new: bool,
) -> io::Result<(Controls, Option<pipe::Receiver>)> {
    let sender = |name| pipe::Sender::from_file(open_fifo(&directory.join(name), true)?);
    let input = (order.terminal.is_some() || order.stdin).then(|| sender(INPUT)).transpose()?;
    let controls =
        Controls { control: sender(CONTROL)?, input, taken: Mutex::new(is_new.then_some((0, None))) };
    let mut events = open_fifo(&directory.join(EVENTS), false)?;
    // The kernel reports no hang-up of a writer that left before the FIFO was opened.
    let has_ended = matches!(events.read(&mut [0]), Ok(0));
    Ok((controls, (!has_ended).then(|| pipe::Receiver::from_file(events)).transpose()?))
}

/// A handle of a run, whether it has ended or not.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) directory: PathBuf,
    pub(crate) record: Arc<Record>,
    /// It is marked as changed for each piece of output, too.
    pub(crate) outcome: watch::Receiver<Outcome>,
    pub(crate) controls: Option<Arc<Controls>>,
    /// Cancelled when the final outcome is sent to a client.
    pub(crate) fetched: CancellationToken,
}

impl Run {
    pub(crate) fn ended(directory: PathBuf, record: Record, outcome: Outcome) -> Self {
        let (outcome, fetched) = (watch::channel(outcome).1, CancellationToken::new());
        Self { directory, record: Arc::new(record), outcome, controls: None, fetched }
    }

    pub(crate) fn entry(&self) -> Entry {
        Entry { outcome: self.outcome.borrow().clone(), ..self.record.entry.clone() }
    }

    /// Notes that a client gets this outcome.
    pub(crate) fn hand_over(&self, outcome: &Outcome) {
        if outcome.state.is_final() {
            self.fetched.cancel();
        }
    }

    pub(crate) fn created(&self) -> Timestamp {
        self.record.entry.created
    }

    pub(crate) fn may_be_read_by(&self, caller: &Caller) -> bool {
        let Record { entry, allow } = &*self.record;
        entry.by == caller.user || entry.approved_by.as_ref() == Some(&caller.user) || allows(allow, caller)
    }

    /// Fails if the runner stops first.
    pub(crate) async fn end(&self) -> io::Result<Outcome> {
        let mut outcome = self.outcome.clone();
        let ended = outcome.wait_for(|outcome| outcome.state.is_final()).await;
        ended.map(|outcome| outcome.clone()).map_err(io::Error::other)
    }

    pub(crate) async fn cancel(&self, caller: &Caller) -> io::Result<()> {
        if self.controls.is_some() {
            let Entry { id, order, .. } = &self.record.entry;
            tracing::info!(target: "audit", stage = "cancel", %id, user = caller.user, command = %order.command);
        }
        self.control(Control::Cancel).await
    }

    pub(crate) async fn control(&self, message: Control) -> io::Result<()> {
        self.send(self.controls.as_ref().map(|controls| &controls.control), &message.encode()).await
    }

    pub(crate) async fn type_keys(&self, keys: &[u8]) -> io::Result<()> {
        self.send(self.controls.as_ref().and_then(|controls| controls.input.as_ref()), keys).await
    }

    /// A run that has ended drops the bytes.
    async fn send(&self, fifo: Option<&pipe::Sender>, mut bytes: &[u8]) -> io::Result<()> {
        let Some(fifo) = fifo else { return Ok(()) };
        while !bytes.is_empty() {
            tokio::select! {
                written = write(fifo, bytes) => bytes = &bytes[written?..],
                ended = self.end() => return ended.map(drop),
            }
        }
        Ok(())
    }
}
