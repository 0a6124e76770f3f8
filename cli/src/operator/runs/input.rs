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
use crate::operator::api::Retry;
use crate::operator::client::{ApiError, whole};
use crate::output;

/// Agents start at different times, so the input for several is kept in memory.
const MAX_KEPT: usize = 256 << 20;
/// Bytes of one read, and the reads that wait while a request is under way.
const PIECE: usize = 64 << 10;
const AHEAD: usize = MAX_INPUT / PIECE;

/// A second process with the same id must not go on with another input.
static SENDER: LazyLock<Name> = LazyLock::new(Name::random);

pub(crate) enum Input {
    Stream(Mutex<mpsc::Receiver<io::Result<Vec<u8>>>>),
    Kept(Bytes),
}

impl Input {
    /// For several agents, it waits for the end of the input.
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
        until_end_is_true(remote).await;
        Ok(Self::Kept(kept.into()))
    }

    /// The bytes that follow `position`, and whether they are the last.
    async fn next(&self, position: usize, remote: &Remote) -> Result<(Bytes, bool), Failure> {
        match self {
            Self::Kept(all) => Ok((
                all.slice(position..all.len().min(position + MAX_INPUT)),
                position + MAX_INPUT >= all.len(),
            )),
            Self::Stream(pieces) => {
                let mut read = Vec::new();
                let is_last = pieces.lock().await.recv_many(&mut read, AHEAD).await == 0;
                if is_last {
                    until_end_is_true(remote).await;
                }
                let read =
                    read.into_iter().collect::<io::Result<Vec<_>>>().or_fail("cannot read the input")?;
                Ok((read.concat().into(), is_last))
            }
        }
    }

    /// Returns when the command has all input, or has ended.
    pub(super) async fn send(&self, source: &Source<'_>, remote: &Remote) -> Result<(), ApiError> {
        let sending = async {
            source.started().await;
            let (mut position, mut is_last) = (0, false);
            while !is_last {
                let piece;
                (piece, is_last) = self.next(position, remote).await?;
                put(source, position, &piece, is_last).await?;
                position += piece.len();
            }
            Ok::<_, ApiError>(())
        };
        tokio::select! {
            biased;
            () = source.settled() => Ok(()),
            // As in a pipe, a command may end without reading all.
            sent = sending => sent.or_else(|error| if error.is(StatusCode::GONE) { Ok(()) } else { Err(error) }),
        }
    }
}

/// Never returns if the input has ended because a signal has killed its writer.
async fn until_end_is_true(remote: &Remote) {
    if remote.is_signalled().await {
        std::future::pending::<()>().await;
    }
}

async fn put(source: &Source<'_>, from: usize, piece: &[u8], is_last: bool) -> Result<(), ApiError> {
    let (mut done, mut retry) = (0, Retry::endless_and_silent());
    loop {
        let path = source.path(&format!(
            "input?sender={}&from={}{}",
            *SENDER,
            from + done,
            if is_last { "&end" } else { "" }
        ));
        match async { whole(source.api.open(Method::POST, &path, piece[done..].to_vec()).await?).await }.await
        {
            Ok(answer) => {
                let Taken { bytes } =
                    serde_json::from_slice(&answer).or_fail("the runner's answer is unreadable")?;
                done = usize::try_from(bytes).unwrap_or(usize::MAX).saturating_sub(from);
                if done >= piece.len() {
                    return Ok(());
                }
            }
            Err(mut error) => {
                // The run is recorded before the runner hears of it.
                error.is_transient |= error.is(StatusCode::NOT_FOUND);
                retry.back_off(error).await?;
            }
        }
    }
}

/// A thread reads, because a read of stdin cannot be cancelled, and the runtime would wait for it at its end.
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

/// Tells the user if bytes wait that nothing has read. A file that is partly read feeds a loop of the shell.
pub(super) fn warn_if_dropped() {
    let is_unread = || {
        let mut stdin = std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let is_at_start = stdin.stream_position().map_or(true, |position| position == 0);
        io::Result::Ok(
            is_at_start && !rustix::termios::isatty(&stdin) && rustix::io::ioctl_fionread(&stdin)? > 0,
        )
    };
    if is_unread().unwrap_or(false) {
        output::say("warning: the command does not get the input; add -i, or </dev/null");
    }
}
