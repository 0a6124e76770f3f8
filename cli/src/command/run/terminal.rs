//! Connects the user's terminal to that of a command, again and again if the connection breaks.

use std::io::{self, IsTerminal as _, Read as _};
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use http::StatusCode;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tiphys_shared::http::exec_channels::{Channel, Size};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use super::download::{Sink, Source};
use crate::failure::{Failure, OrFail as _};
use crate::operator::api::{ApiError, Retry};
use crate::output;

/// Ctrl-], as in telnet.
const LEAVE: u8 = 0x1d;
const PING: Duration = Duration::from_secs(10);

pub(super) enum End {
    Command,
    /// The user has left, and the command goes on.
    Left,
}

/// Width and height.
pub(super) fn size() -> [u16; 2] {
    let size = output::terminal_size();
    [size.columns, size.rows].map(|length| u16::try_from(length).unwrap_or(u16::MAX))
}

/// The last bytes of output may be missing from `sink` when the command has ended.
pub(super) async fn attach(source: &Source<'_>, sink: &mut Sink) -> Result<End, ApiError> {
    let (mut input, mut retry) = (None, Retry::new(Duration::MAX));
    while !source.is_settled() {
        let mut error = match source.api.upgrade(&source.path(&format!("terminal?from={}", sink.bytes))).await
        {
            Ok(connection) => {
                retry = Retry::new(Duration::MAX);
                match converse(connection, source, input.get_or_insert_with(keys), sink).await {
                    Ok(end) => return Ok(end),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        // The runner has not heard of the run yet.
        error.is_transient |= error.is(StatusCode::NOT_FOUND);
        retry.pause(error).await?;
    }
    Ok(End::Command)
}

/// Between connections the terminal is not raw, so that Ctrl-C works.
async fn converse(
    connection: kube::client::Connection,
    source: &Source<'_>,
    input: &mut mpsc::Receiver<Vec<u8>>,
    sink: &mut Sink,
) -> Result<End, ApiError> {
    let lost = || ApiError::lost("the connection to the terminal is lost");
    let mut resizes = signal(SignalKind::window_change()).or_fail("cannot listen for signals")?;
    let raw = RawMode::enter()?;
    let mut is_open = true;
    let (mut sender, mut receiver) = connection.into_stream().split();
    let resize = || {
        let [width, height] = size();
        Message::Binary(
            Channel::Resize.message(serde_json::json!(Size { width, height }).to_string().as_bytes()),
        )
    };
    let sending = async {
        let mut message = resize();
        while sender.send(message).await.is_ok() {
            message = tokio::select! {
                keys = input.recv(), if is_open => match keys {
                    Some(keys) if raw.is_some() && keys == [LEAVE] => return Ok(End::Left),
                    Some(keys) => Message::Binary(Channel::Stdin.message(&keys)),
                    None => {
                        is_open = false;
                        Message::Binary(Channel::Stdin.close_message())
                    }
                },
                _ = resizes.recv() => resize(),
                () = tokio::time::sleep(PING) => Message::Ping(bytes::Bytes::new()),
            };
        }
        Err(lost())
    };
    let receiving = async {
        loop {
            let message = tokio::select! {
                message = tokio::time::timeout(4 * PING, receiver.next()) => message,
                () = source.settled() => return Ok(End::Command),
            };
            let Ok(Some(Ok(message))) = message else { return Err(lost()) };
            let Message::Binary(message) = message else { continue };
            match Channel::split(message) {
                Some((Channel::Stdout, bytes)) => sink.write(bytes).await?,
                Some((Channel::Status, _)) => return Ok(End::Command),
                _ => {}
            }
        }
    };
    tokio::select! { end = sending => end, end = receiving => end }
}

/// A thread reads, because a read of stdin cannot be cancelled, and the runtime would wait for it at its end.
fn keys() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        loop {
            match io::stdin().read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(length @ 1..) if sender.blocking_send(buffer[..length].to_vec()).is_ok() => {}
                _ => return,
            }
        }
    });
    receiver
}

/// Restores the terminal when it is dropped.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<Option<Self>, Failure> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let before = tcgetattr(io::stdin()).or_fail("cannot use the terminal")?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).or_fail("cannot use the terminal")?;
        Ok(Some(Self(before)))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // It fails only if the terminal is gone.
        _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
