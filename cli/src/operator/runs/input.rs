//! Sends the standard input to commands without a terminal, each byte once, however often the connection breaks.

use std::io::{self, Read as _, Seek as _};
use std::os::fd::AsFd as _;
use std::sync::LazyLock;

use bytes::Bytes;
use http::{Method, StatusCode};
use tiphys_runs::Name;
use tiphys_runs::runner::{MAX_INPUT, Taken};
use tokio::sync::{Mutex, mpsc};

use super::download::Source;
use super::remote::Remote;
use crate::failure::{Failure, OrFail as _};
use crate::operator::client::{ApiError, Retry};
use crate::output;

/// The most bytes of input for a run on several agents; more is an error. Agents start at different times, so all of it is kept
/// in memory. The input for a single agent has no such limit.
const MAX_KEPT: usize = 256 << 20;
/// The most bytes of one read from stdin.
const PIECE: usize = 64 << 10;
/// The number of reads that are buffered while a request is under way. Together they fill one request.
const AHEAD: usize = MAX_INPUT / PIECE;

/// A random name of this process, which is sent with the input. It keeps a second process that uses the same run ID from
/// continuing with another input.
static SENDER: LazyLock<Name> = LazyLock::new(Name::random);

/// The standard input of this process, on its way to remote commands without a terminal. It is streamed to a single agent, and
/// read whole into memory for several.
pub(crate) enum Input {
    /// The input for one agent, which is passed on while it is read.
    Stream(Mutex<mpsc::Receiver<io::Result<Vec<u8>>>>),
    /// The whole input for several agents.
    Kept(Bytes),
}

/// The part of the input that one request carries.
struct Chunk {
    bytes: Bytes,
    is_last: bool,
}

impl Input {
    /// Starts to read stdin. Unless the run has a single agent, this reads all of the input before it returns.
    pub(super) async fn open(is_single: bool, remote: &Remote) -> Result<Self, Failure> {
        let mut pieces = read_stdin(PIECE, AHEAD);
        if is_single {
            return Ok(Self::Stream(Mutex::new(pieces)));
        }
        let mut kept = Vec::new();
        while let Some(piece) = pieces.recv().await {
            kept.extend(piece.or_fail("cannot read the input")?);
            if kept.len() > MAX_KEPT {
                return Err(Failure::new("the input for several agents has more than 256 MiB")
                    .remedy("send it to one agent at a time"));
            }
        }
        hang_if_signalled(remote).await;
        Ok(Self::Kept(kept.into()))
    }

    /// Returns the chunk of the input that begins at `position`. For a stream, this waits until bytes or the end arrive.
    async fn next(&self, position: usize, remote: &Remote) -> Result<Chunk, Failure> {
        match self {
            Self::Kept(all) => {
                let end = all.len().min(position + MAX_INPUT);
                Ok(Chunk { bytes: all.slice(position..end), is_last: end == all.len() })
            }
            Self::Stream(pieces) => {
                let mut read = Vec::new();
                let is_last = pieces.lock().await.recv_many(&mut read, AHEAD).await == 0;
                if is_last {
                    hang_if_signalled(remote).await;
                }
                let read =
                    read.into_iter().collect::<io::Result<Vec<_>>>().or_fail("cannot read the input")?;
                Ok(Chunk { bytes: read.concat().into(), is_last })
            }
        }
    }

    /// Sends the input to the command on one agent, once that runs. Returns when the command has all of it. It is no error if
    /// the command ends earlier or never starts.
    pub(super) async fn send(&self, source: &Source<'_>, remote: &Remote) -> Result<(), ApiError> {
        tokio::select! {
            biased;
            () = source.settled() => Ok(()),
            sent = self.send_all(source, remote) => match sent {
                // As in a pipe, a command may end without reading all of its input.
                Err(error) if error.is(StatusCode::GONE) => Ok(()),
                sent => sent,
            },
        }
    }

    /// Waits until the command runs, and then sends it the input chunk by chunk.
    async fn send_all(&self, source: &Source<'_>, remote: &Remote) -> Result<(), ApiError> {
        source.started().await;
        let mut position = 0;
        loop {
            let chunk = self.next(position, remote).await?;
            put(source, position, &chunk).await?;
            if chunk.is_last {
                return Ok(());
            }
            position += chunk.bytes.len();
        }
    }
}

/// Never returns if this process has got a signal. The input has then probably ended because the same signal killed its writer,
/// and the command must not take it for complete.
async fn hang_if_signalled(remote: &Remote) {
    if remote.is_signalled().await {
        std::future::pending::<()>().await;
    }
}

/// Sends the chunk that begins at byte `from` of the input. Each answer says how much input the runner has, and the rest of the
/// chunk is sent again until it has all.
async fn put(source: &Source<'_>, from: usize, chunk: &Chunk) -> Result<(), ApiError> {
    let end = if chunk.is_last { "&end" } else { "" };
    let mut taken = 0;
    let mut retry = Retry::endless_and_silent();
    loop {
        let path = source.path(&format!("input?sender={}&from={}{end}", *SENDER, from + taken));
        match source.api.read_once(Method::POST, &path, chunk.bytes[taken..].to_vec()).await {
            Ok(answer) => {
                let Taken { bytes: total } =
                    serde_json::from_slice(&answer).or_fail("the runner's answer is unreadable")?;
                taken = usize::try_from(total).unwrap_or(usize::MAX).saturating_sub(from);
                if taken >= chunk.bytes.len() {
                    return Ok(());
                }
            }
            Err(mut error) => {
                // A 404 is retried, because the principal records a run before the runner hears of it.
                error.is_transient |= error.is(StatusCode::NOT_FOUND);
                retry.back_off(error).await?;
            }
        }
    }
}

/// Reads stdin in pieces of at most `piece` bytes into a channel that buffers `ahead` of them. The channel closes at the end of
/// the input, or after an error.
///
/// A thread of its own does the reading, because a read of stdin cannot be cancelled, and the runtime would wait for it when it
/// shuts down.
pub(super) fn read_stdin(piece: usize, ahead: usize) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(ahead);
    std::thread::spawn(move || {
        let mut buffer = vec![0; piece];
        loop {
            let read = match io::stdin().read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map(|length| buffer[..length].to_vec()),
            };
            let has_failed = read.is_err();
            if sender.blocking_send(read).is_err() || has_failed {
                return;
            }
        }
    });
    receiver
}

/// Warns if stdin is a pipe or file with unread bytes. Call it for a run whose command does not get the input.
pub(super) fn warn_if_dropped() {
    if has_unread_input().unwrap_or(false) {
        output::say("warning: the command does not get the input; add -i, or </dev/null");
    }
}

/// Returns true if stdin is a pipe or file with bytes to read. A file that is partly read does not count, because it feeds a
/// loop of the shell.
fn has_unread_input() -> io::Result<bool> {
    let mut stdin = std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let is_partly_read = stdin.stream_position().is_ok_and(|position| position != 0);
    if is_partly_read || rustix::termios::isatty(&stdin) {
        return Ok(false);
    }
    Ok(rustix::io::ioctl_fionread(&stdin)? > 0)
}
