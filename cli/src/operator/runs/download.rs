//! Copies output from a runner, each byte once, however often the connection breaks.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use tiphys_core::model::AgentName;
use tiphys_runs::{Outcome, State};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::follow::{AGENT_TIMEOUT, Progress};
use crate::failure::{Failure, OrFail as _};
use crate::operator::api::{Api, Retry};
use crate::operator::client::{ApiError, whole};
use crate::output;

/// Silence after which a connection is replaced although the command runs. Routers forget idle connections.
const IDLE: Duration = Duration::from_secs(240);
/// The same while bytes are known to be missing.
const STALLED: Duration = Duration::from_secs(20);
/// Bytes of a line that wait for its end. Longer lines are wrapped.
const LONGEST_LINE: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stream {
    Stdout,
    Stderr,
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

    /// `None` if it is not known.
    fn length(self, outcome: &Outcome) -> Option<u64> {
        match self {
            _ if !outcome.state.is_final() => None,
            _ if !has_run(outcome) => Some(0),
            Self::Stdout => outcome.bytes,
            Self::Stderr => outcome.error_bytes,
            Self::Cast => None,
        }
    }
}

/// For a final outcome: the command may have written something.
pub(super) fn has_run(outcome: &Outcome) -> bool {
    outcome.started.is_some() || matches!(outcome.state, State::Finished | State::Unknown)
}

/// The output of one agent in a run.
pub(super) struct Source<'a> {
    pub(super) api: &'a Api,
    pub(super) agent: &'a AgentName,
    pub(super) progress: watch::Receiver<Progress>,
    /// Time to get the first byte of a command that has ended.
    pub(super) timeout: Duration,
}

impl Source<'_> {
    pub(super) fn outcome(&self) -> Outcome {
        self.progress.borrow().view.agents.get(self.agent).cloned().unwrap_or_default()
    }

    pub(super) fn path(&self, rest: &str) -> String {
        self.api.at_runner(self.agent, &format!("runs/{}/{rest}", self.progress.borrow().view.id))
    }

    async fn wait_for(&self, is_reached: impl FnMut(&Progress) -> bool) {
        // The sender outlives its readers.
        _ = self.progress.clone().wait_for(is_reached).await;
    }

    pub(super) fn is_settled(&self) -> bool {
        self.progress.borrow().is_settled(self.agent)
    }

    pub(super) async fn settled(&self) {
        self.wait_for(|progress| progress.is_settled(self.agent)).await;
    }

    /// Waits until the command runs, or never will.
    pub(super) async fn started(&self) {
        let is_running =
            |it: &Progress| it.view.agents.get(self.agent).is_some_and(|it| it.state == State::Running);
        self.wait_for(|progress| progress.is_settled(self.agent) || is_running(progress)).await;
    }

    /// Continues at the end of `sink`. If the outcome is final, success means that the sink has all that the runner kept.
    pub(super) async fn copy(&self, stream: Stream, sink: &mut Sink) -> Result<(), ApiError> {
        let copied = self.copy_bytes(stream, sink).await;
        sink.end_line().await?;
        copied
    }

    async fn copy_bytes(&self, stream: Stream, sink: &mut Sink) -> Result<(), ApiError> {
        let (mut live_retry, mut retry) = (Retry::endless_and_silent(), Retry::new(self.timeout));
        loop {
            let (outcome, is_live, before) = (self.outcome(), !self.is_settled(), sink.bytes);
            let length = stream.length(&outcome);
            let is_unreachable = outcome.state == State::Waiting || outcome.away_since.is_some();
            if length == Some(sink.bytes) || !is_live && is_unreachable {
                return Ok(());
            }
            if length.is_some_and(|length| length < sink.bytes) {
                return Err(Failure::new("the runner has sent more bytes than it has recorded").into());
            }
            let read = self.read(stream, is_live, sink).await;
            if sink.bytes > before {
                (live_retry, retry) = (Retry::endless_and_silent(), Retry::new(AGENT_TIMEOUT));
            }
            match (read, length) {
                // Only the outcome tells whether this was the end.
                (Ok(()), _) if is_live => _ = timeout(Duration::from_secs(1), self.settled()).await,
                (Ok(()), Some(length)) if sink.bytes < length => {
                    retry
                        .back_off(ApiError::lost(format!("it ends after {} of {length} bytes", sink.bytes)))
                        .await?;
                }
                (Ok(()), Some(_)) => {}
                (Ok(()), None) => return Ok(()),
                (Err(mut error), _) if is_live => {
                    // The run is recorded before the runner hears of it.
                    error.is_transient |= error.is(StatusCode::NOT_FOUND);
                    live_retry.back_off(error).await?;
                }
                (Err(error), None) if error.is(StatusCode::NOT_FOUND) && stream != Stream::Cast => {
                    return Ok(());
                }
                (Err(error), _) => retry.back_off(error).await?,
            }
        }
    }

    /// One request.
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

    /// Ends when waiting for the byte after `read` has become pointless.
    async fn silence(&self, stream: Stream, read: u64) {
        if timeout(IDLE, self.settled()).await.is_ok() {
            let outcome = self.outcome();
            if stream.length(&outcome) != Some(read) && outcome.away_since.is_none() {
                sleep(STALLED).await;
            }
        }
    }

    /// The last line of the standard error. It only illustrates a failure, so one attempt is enough.
    pub(super) async fn last_words(&self) -> Option<String> {
        self.outcome().error_bytes.filter(|bytes| *bytes > 0)?;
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

#[derive(Clone)]
pub(super) enum Target {
    Stdout,
    Stderr,
    File(Arc<File>),
}

/// Writes bytes as they are, or whole lines after a prefix.
pub(super) struct Sink {
    target: Target,
    lines: Option<Prefixer>,
    /// Bytes that it has taken.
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
        let bytes = self.lines.as_mut().map_or_else(|| bytes.clone(), |lines| lines.take(&bytes).into());
        self.put(bytes).await
    }

    async fn end_line(&mut self) -> Result<(), Failure> {
        let rest = self.lines.as_mut().filter(|lines| !lines.line.is_empty()).map(|lines| lines.take(b"\n"));
        self.put(rest.unwrap_or_default().into()).await
    }

    /// A reader that does not read must not keep the runtime from signals.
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
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Unheard),
            written => written.or_fail("cannot write the output"),
        }
    }
}

struct Prefixer {
    prefix: String,
    /// On a terminal, one agent could otherwise write over the lines of others.
    escapes: bool,
    line: Vec<u8>,
}

impl Prefixer {
    /// Returns the lines that `bytes` complete.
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
