//! Copies output from a runner, each byte once, however often the connection breaks.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use tiphys_model::AgentName;
use tiphys_runs::{Outcome, State};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::follow::{AGENT_TIMEOUT, Progress};
use crate::failure::{Failure, OrFail as _};
use crate::operator::client::{ApiClient, ApiError, Retry, whole};
use crate::output;

/// How long a running command may be silent before the connection is replaced, because routers forget idle connections.
const IDLE: Duration = Duration::from_secs(240);
/// How long the connection may be silent before it is replaced, once the command has ended and bytes are still missing.
const STALLED: Duration = Duration::from_secs(20);
/// The most bytes that are buffered while a line waits for its end. Longer lines are wrapped.
const LONGEST_LINE: usize = 64 << 10;

/// One of the outputs that a runner keeps of a command: its stdout, its stderr, or the recording of its terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
    /// The recording of the command's terminal.
    Cast,
}

impl Stream {
    fn as_str(self) -> &'static str {
        match self {
            Self::Stdout => "stdout",
            Self::Stderr => "stderr",
            Self::Cast => "cast",
        }
    }

    /// Returns the final length of this stream in bytes, or `None` if the command has not ended or the outcome does not tell.
    fn length(self, outcome: &Outcome) -> Option<u64> {
        if !outcome.state.is_final() {
            return None;
        }
        if !has_run(outcome) {
            return Some(0);
        }
        match self {
            Self::Stdout => outcome.bytes,
            Self::Stderr => outcome.error_bytes,
            Self::Cast => None,
        }
    }
}

/// Returns true if a command with this final outcome may have started, and so may have written output.
pub(super) fn has_run(outcome: &Outcome) -> bool {
    outcome.started.is_some() || matches!(outcome.state, State::Finished | State::Unknown)
}

/// One agent's share of a run: the client that reaches its runner, and the run's latest state. Output is read and input is sent
/// through it.
pub(super) struct Source<'a> {
    pub(super) api: &'a ApiClient,
    pub(super) agent: &'a AgentName,
    pub(super) progress: watch::Receiver<Progress>,
    /// How long failed requests for the output of an ended command are retried, as long as no byte has arrived. After that,
    /// `AGENT_TIMEOUT` applies.
    pub(super) timeout: Duration,
}

impl Source<'_> {
    /// Returns the latest known outcome of the command on this agent.
    pub(super) fn outcome(&self) -> Outcome {
        self.progress.borrow().view.agents.get(self.agent).cloned().unwrap_or_default()
    }

    /// Returns the path of a request about this run at the agent's runner, which ends in `rest`.
    pub(super) fn path(&self, rest: &str) -> String {
        self.api.at_runner(self.agent, &format!("runs/{}/{rest}", self.progress.borrow().view.id))
    }

    async fn wait_for(&self, is_reached: impl FnMut(&Progress) -> bool) {
        // This fails only if the sender is dropped, and the sender outlives all sources.
        let _ = self.progress.clone().wait_for(is_reached).await;
    }

    /// Returns true if this agent's outcome is final, or the run is no longer followed.
    pub(super) fn is_settled(&self) -> bool {
        self.progress.borrow().is_settled(self.agent)
    }

    /// Waits until this agent's outcome is final, or the run is no longer followed.
    pub(super) async fn settled(&self) {
        self.wait_for(|progress| progress.is_settled(self.agent)).await;
    }

    /// Waits until the command runs on this agent, its outcome there is final, or the run is no longer followed.
    pub(super) async fn started(&self) {
        let is_running = |progress: &Progress| {
            progress.view.agents.get(self.agent).is_some_and(|outcome| outcome.state == State::Running)
        };
        self.wait_for(|progress| progress.is_settled(self.agent) || is_running(progress)).await;
    }

    /// Copies a stream into `sink`, beginning after the bytes that the sink has. If the outcome is final, success means that
    /// the sink has all output that the runner has kept. If the run is no longer followed, and the agent is disconnected or has
    /// not started the command, this succeeds without the rest.
    pub(super) async fn copy(&self, stream: Stream, sink: &mut Sink) -> Result<(), ApiError> {
        let copied = self.copy_bytes(stream, sink).await;
        sink.end_line().await?;
        copied
    }

    /// Requests the rest of a stream again and again, until the sink has all of it or no more can be fetched.
    async fn copy_bytes(&self, stream: Stream, sink: &mut Sink) -> Result<(), ApiError> {
        // While the command runs, the request that follows the run decides when to give up.
        let mut live_retry = Retry::endless_and_silent();
        let mut ended_retry = Retry::new(self.timeout);
        loop {
            let outcome = self.outcome();
            let is_live = !self.is_settled();
            let length = stream.length(&outcome);
            let is_unreachable = outcome.state == State::Waiting || outcome.away_since.is_some();
            if length == Some(sink.bytes) || (!is_live && is_unreachable) {
                return Ok(());
            }
            if length.is_some_and(|length| length < sink.bytes) {
                return Err(Failure::new("the runner has sent more bytes than it has recorded").into());
            }

            let bytes_before = sink.bytes;
            let read = self.read(stream, is_live, sink).await;
            if sink.bytes > bytes_before {
                // Bytes have arrived, so the next failure begins a new interruption.
                live_retry = Retry::endless_and_silent();
                ended_retry = Retry::new(AGENT_TIMEOUT);
            }

            match (read, length) {
                (Ok(()), _) if is_live => {
                    // Only the outcome tells whether this was the end. If it does not come soon, the next round reads on.
                    let _ = timeout(Duration::from_secs(1), self.settled()).await;
                }
                (Ok(()), Some(length)) if sink.bytes < length => {
                    let error = ApiError::lost(format!("it ends after {} of {length} bytes", sink.bytes));
                    ended_retry.back_off(error).await?;
                }
                // The next round compares the sink with the recorded length.
                (Ok(()), Some(_)) => {}
                (Ok(()), None) => return Ok(()),
                (Err(mut error), _) if is_live => {
                    // A 404 is retried, because the principal records a run before the runner hears of it.
                    error.is_transient |= error.is(StatusCode::NOT_FOUND);
                    live_retry.back_off(error).await?;
                }
                (Err(error), None) if error.is(StatusCode::NOT_FOUND) && stream != Stream::Cast => {
                    return Ok(());
                }
                (Err(error), _) => ended_retry.back_off(error).await?,
            }
        }
    }

    /// Sends one request for the rest of a stream, and writes the answer into `sink`. With `is_live`, the runner keeps the
    /// answer open for output that is still to come.
    async fn read(&self, stream: Stream, is_live: bool, sink: &mut Sink) -> Result<(), ApiError> {
        let follow = if is_live { "&follow" } else { "" };
        let path = self.path(&format!("output?stream={}&from={}{follow}", stream.as_str(), sink.bytes));
        let mut body = self.api.open(Method::GET, &path, Vec::new()).await?;
        loop {
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                () = self.silence(stream, sink.bytes) => return Err(ApiError::lost("no more output arrives")),
            };
            let Some(frame) = frame else { return Ok(()) };
            let frame = frame.map_err(|error| ApiError::lost(format!("the output breaks off: {error}")))?;
            sink.write(frame.into_data().unwrap_or_default()).await?;
        }
    }

    /// Returns when the connection has been silent for too long, given that `read` bytes have arrived. That is after [`IDLE`]
    /// while the command runs, after [`STALLED`] once it has ended, and at once if no further byte can be expected.
    async fn silence(&self, stream: Stream, read: u64) {
        let has_ended = timeout(IDLE, self.settled()).await.is_ok();
        if !has_ended {
            return;
        }
        let outcome = self.outcome();
        if stream.length(&outcome) != Some(read) && outcome.away_since.is_none() {
            sleep(STALLED).await;
        }
    }

    /// Returns the last line of the command's stderr that is not blank, or `None` if it has none or the request fails. It only
    /// illustrates a failure, so the request is not retried.
    pub(super) async fn last_error_line(&self) -> Option<String> {
        if self.outcome().error_bytes? == 0 {
            return None;
        }
        let body =
            self.api.open(Method::GET, &self.path("output?stream=stderr&tail=300"), Vec::new()).await.ok()?;
        let tail = whole(body).await.ok()?;
        String::from_utf8_lossy(&tail)
            .lines()
            .map(str::trim)
            .rfind(|line| !line.is_empty())
            .map(str::to_owned)
    }
}

/// The stream or file of this process to which a [`Sink`] writes.
#[derive(Clone)]
pub(super) enum Target {
    Stdout,
    Stderr,
    File(Arc<File>),
}

/// The receiver of a command's output. It writes the bytes as they are or, if it has a prefix, line by line after that prefix.
pub(super) struct Sink {
    target: Target,
    lines: Option<Prefixer>,
    /// The number of bytes of the stream that the sink has received. The next request continues there.
    pub(super) bytes: u64,
}

impl Sink {
    pub(super) fn new(target: Target, prefix: Option<String>) -> Self {
        let escapes = match target {
            Target::Stdout => io::stdout().is_terminal(),
            Target::Stderr => io::stderr().is_terminal(),
            Target::File(_) => false,
        };
        Self { target, lines: prefix.map(|prefix| Prefixer { prefix, escapes, line: Vec::new() }), bytes: 0 }
    }

    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), Failure> {
        self.bytes += bytes.len() as u64;
        let bytes = match &mut self.lines {
            Some(lines) => lines.take(&bytes).into(),
            None => bytes,
        };
        self.put(bytes).await
    }

    /// Writes the line that is still buffered, if any, with a line break.
    async fn end_line(&mut self) -> Result<(), Failure> {
        let rest = match &mut self.lines {
            Some(lines) if !lines.line.is_empty() => lines.take(b"\n"),
            _ => return Ok(()),
        };
        self.put(rest.into()).await
    }

    /// Writes to the target on a blocking thread, so that a full pipe does not keep the runtime from handling signals.
    async fn put(&self, bytes: Bytes) -> Result<(), Failure> {
        if bytes.is_empty() {
            return Ok(());
        }
        let target = self.target.clone();
        let written = tokio::task::spawn_blocking(move || match target {
            Target::Stdout => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush()),
            Target::Stderr => io::stderr().write_all(&bytes),
            Target::File(file) => (&*file).write_all(&bytes),
        });
        match written.await.or_fail("cannot write the output")? {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::StdoutClosed),
            written => written.or_fail("cannot write the output"),
        }
    }
}

/// Splits output into lines, and puts a prefix before each.
struct Prefixer {
    prefix: String,
    /// Whether control characters are escaped. On a terminal, one agent could otherwise write over the lines of others.
    escapes: bool,
    /// The beginning of a line whose end has not arrived.
    line: Vec<u8>,
}

impl Prefixer {
    /// Takes the next bytes of the output, and returns the lines that they complete, each after the prefix.
    fn take(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if !piece.ends_with(b"\n") && self.line.len() < LONGEST_LINE {
                continue;
            }
            let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
            text.extend_from_slice(self.prefix.as_bytes());
            if self.escapes {
                let line = String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line));
                let cells: Vec<_> = line.split('\t').map(output::visible).collect();
                text.extend_from_slice(cells.join("\t").as_bytes());
            } else {
                text.extend_from_slice(line);
            }
            text.push(b'\n');
            self.line.clear();
        }
        text
    }
}
