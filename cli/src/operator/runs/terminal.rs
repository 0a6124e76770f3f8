//! Connects the user's terminal to that of a command, again and again if the connection breaks.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tiphys_net::http::exec_channels::{Channel, Size};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use super::download::{Sink, Source};
use super::input::read_stdin;
use crate::failure::{Failure, OrFail as _};
use crate::operator::api::Retry;
use crate::operator::client::ApiError;
use crate::output;

/// Ctrl-], as in telnet.
const LEAVE: u8 = 0x1d;
const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
/// Bytes of a line that a terminal of Linux takes. It drops further ones without a word.
const LONGEST_LINE: usize = 4095;
const ESCAPE: u8 = 0x1b;
/// Bytes of an escape sequence after which it is not taken for a query.
const LONGEST_QUERY: usize = 256;
/// Undoes what an editor or a pager that is still running has set: the alternate screen, a hidden cursor, colours, reports of the
/// mouse, and bracketed paste. The cursor is saved first, because leaving the alternate screen restores it in any case.
const PLAIN_SCREEN: &str =
    "\x1b7\x1b[?1049l\x1b[?25h\x1b[0m\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[?1l\x1b>";
const PING: Duration = Duration::from_secs(10);

pub(super) enum End {
    Command,
    /// The user has left, and the command goes on.
    Left,
}

/// For a command that had no chance to do this.
pub(super) fn reset_screen() {
    let mut stdout = io::stdout();
    if stdout.is_terminal() {
        // It fails only if the terminal is gone.
        _ = stdout.write_all(PLAIN_SCREEN.as_bytes()).and_then(|()| stdout.flush());
    }
}

/// Width and height.
pub(super) fn size() -> [u16; 2] {
    let size = output::terminal_size();
    [size.columns, size.rows].map(|length| u16::try_from(length).unwrap_or(u16::MAX))
}

/// The last bytes of output may be missing from `sink` when the command has ended. With `is_return`, the output so
/// far has been on a terminal before.
pub(super) async fn attach(source: &Source<'_>, sink: &mut Sink, is_return: bool) -> Result<End, ApiError> {
    if source.is_settled() {
        return Ok(End::Command);
    }
    let raw = RawMode::enter()?;
    if raw.is_none() {
        output::say(
            "the input is no terminal: it is typed into one, which echoes it and obeys control characters",
        );
    }
    let mut input = Input::new(read_stdin(4096, 1), raw.is_some());
    let mut is_again = false;
    loop {
        let replays = is_return && !is_again && io::stdout().is_terminal();
        let connection = tokio::select! {
            connection = connect(source, sink, replays) => connection?,
            () = input.until_left() => return Ok(End::Left),
        };
        let Some(connection) = connection else { return Ok(End::Command) };
        if let Some(raw) = raw.as_ref().filter(|_| is_again) {
            input.early.clear();
            output::say("connected again; your last keys may be missing, so check the line before you go on");
            raw.set(false)?;
        }
        let error = match converse(connection, source, &mut input, sink).await {
            Ok(end) => return Ok(end),
            Err(error) => error,
        };
        Retry::endless_and_silent().back_off(error).await?;
        input.resume()?;
        if let Some(raw) = &raw {
            raw.set(true)?;
            output::say("\nthe connection is lost, and keys are dropped until it is back; Ctrl-] leaves");
        }
        is_again = true;
    }
}

/// `None` if the command has ended.
async fn connect(
    source: &Source<'_>,
    sink: &mut Sink,
    replays: bool,
) -> Result<Option<kube::client::Connection>, ApiError> {
    let mut retry = Retry::new(Duration::MAX);
    while !source.is_settled() {
        let attempt = async {
            if replays {
                replay(source, sink).await?;
            }
            source.api.upgrade(&source.path(&format!("terminal?from={}", sink.bytes))).await
        };
        let mut error = match attempt.await {
            Ok(connection) => return Ok(Some(connection)),
            Err(error) => error,
        };
        // The runner has not heard of the run yet.
        error.is_transient |= error.is(StatusCode::NOT_FOUND);
        retry.back_off(error).await?;
    }
    Ok(None)
}

/// Shows the output so far without its queries. The terminal would answer them again, as if the user typed.
async fn replay(source: &Source<'_>, sink: &mut Sink) -> Result<(), ApiError> {
    let lost = || ApiError::lost("the earlier output breaks off");
    let path = source.path(&format!("output?stream=stdout&from={}", sink.bytes));
    let mut body = source.api.open(Method::GET, &path, Vec::new()).await?;
    let mut unread: Vec<u8> = Vec::new();
    while let Some(frame) = tokio::time::timeout(4 * PING, body.frame()).await.map_err(|_| lost())? {
        let piece: Bytes = frame.map_err(|_| lost())?.into_data().unwrap_or_default();
        unread.extend_from_slice(&piece);
        let (shown, length) = without_queries(&unread);
        unread.drain(..length);
        let position = sink.bytes + length as u64;
        sink.write(shown.into()).await?;
        sink.bytes = position;
    }
    Ok(())
}

/// Also returns the number of bytes that it has read, which leaves out an unfinished escape sequence.
fn without_queries(bytes: &[u8]) -> (Vec<u8>, usize) {
    let (mut shown, mut start) = (Vec::new(), 0);
    for end in 1..=bytes.len() {
        let sequence = &bytes[start..end];
        let is_query = match sequence {
            _ if sequence.len() > LONGEST_QUERY => false,
            // Status, attributes, window; modes; keyboard; version.
            [ESCAPE, b'[', .., b'n' | b'c' | b't']
            | [ESCAPE, b'[', .., b'$', b'p']
            | [ESCAPE, b'[', b'?', b'u']
            | [ESCAPE, b'[', b'>', .., b'q'] => true,
            // Colours and clipboard; settings and capabilities.
            [ESCAPE, b']' | b'P', text @ .., 7] | [ESCAPE, b']' | b'P', text @ .., ESCAPE, b'\\'] => {
                matches!(text, [.., b';', b'?'] | [b'$' | b'+', b'q', ..])
            }
            [ESCAPE] | [ESCAPE, b'['] | [ESCAPE, b'[', .., b' '..=b'?'] | [ESCAPE, b']' | b'P', ..] => {
                continue;
            }
            _ => false,
        };
        if !is_query {
            shown.extend_from_slice(sequence);
        }
        start = end;
    }
    (shown, start)
}

async fn converse(
    connection: kube::client::Connection,
    source: &Source<'_>,
    input: &mut Input,
    sink: &mut Sink,
) -> Result<End, ApiError> {
    let lost = || ApiError::lost("the connection to the terminal is lost");
    let mut resizes = signal(SignalKind::window_change()).or_fail("cannot listen for signals")?;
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
                message = input.message() => match message {
                    Ok(Some(message)) => Message::Binary(message),
                    Ok(None) => return Ok(End::Left),
                    Err(failure) => return Err(ApiError::from(failure)),
                },
                _ = resizes.recv() => resize(),
                () = tokio::time::sleep(PING) => Message::Ping(Bytes::new()),
            };
        }
        // The end of the command closes the connection, too. Only the receiver can tell.
        std::future::pending::<Result<End, ApiError>>().await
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

type Keys = mpsc::Receiver<io::Result<Vec<u8>>>;

/// The standard input, across all connections.
struct Input {
    keys: Keys,
    is_terminal: bool,
    /// Keys that were typed without a connection.
    early: Vec<u8>,
    /// Something of a pipe was sent.
    has_begun: bool,
    /// Bytes of a pipe's unfinished line.
    line: usize,
    is_closed: bool,
}

impl Input {
    fn new(keys: Keys, is_terminal: bool) -> Self {
        Self { keys, is_terminal, early: Vec::new(), has_begun: false, line: 0, is_closed: false }
    }

    /// The runner acknowledges no input. A person can see what has arrived, and a pipe cannot.
    fn resume(&mut self) -> Result<(), Failure> {
        if self.has_begun {
            return Err(Failure::new("the connection is lost, and a part of the input may be missing"));
        }
        // The end of an empty input may have been lost.
        self.is_closed = false;
        Ok(())
    }

    /// Reads a terminal while there is no connection. Cancel safe.
    async fn until_left(&mut self) {
        if !self.is_terminal {
            return std::future::pending().await;
        }
        while let Some(Ok(keys)) = self.keys.recv().await {
            if keys.contains(&LEAVE) || keys.contains(&CTRL_C) {
                return;
            }
            self.early.extend(keys);
        }
    }

    /// The next message for the runner; `None` if the user leaves. Cancel safe.
    async fn message(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.is_closed {
            return std::future::pending().await;
        }
        let keys = if self.early.is_empty() {
            self.keys.recv().await.and_then(Result::ok)
        } else {
            Some(std::mem::take(&mut self.early))
        };
        if self.is_terminal {
            // A raw terminal ends only when it is closed, which is not to end the command.
            return Ok(keys.filter(|keys| *keys != [LEAVE]).map(|keys| Channel::Stdin.message(&keys)));
        }
        self.has_begun |= keys.is_some();
        let Some(keys) = keys else {
            // After an unfinished line, the first Ctrl-D only hands that over.
            if std::mem::take(&mut self.line) > 0 {
                return Ok(Some(Channel::Stdin.message(&[CTRL_D])));
            }
            self.is_closed = true;
            return Ok(Some(Channel::Stdin.close_message()));
        };
        for key in &keys {
            self.line = if matches!(*key, b'\n' | b'\r' | CTRL_D) { 0 } else { self.line + 1 };
            if self.line > LONGEST_LINE {
                return Err(Failure::new(format!("a line of the input has more than {LONGEST_LINE} bytes")));
            }
        }
        Ok(Some(Channel::Stdin.message(&keys)))
    }
}

/// Restores the terminal when it is dropped.
struct RawMode(Termios);

impl RawMode {
    fn enter() -> Result<Option<Self>, Failure> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let mode = Self(tcgetattr(io::stdin()).or_fail("cannot use the terminal")?);
        mode.set(false)?;
        Ok(Some(mode))
    }

    /// Keys are always raw. The lines of our own messages need the usual treatment of output.
    fn set(&self, is_for_messages: bool) -> Result<(), Failure> {
        let mut raw = self.0.clone();
        raw.make_raw();
        if is_for_messages {
            raw.output_modes = self.0.output_modes;
        }
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).or_fail("cannot use the terminal")
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // It fails only if the terminal is gone.
        _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn input(pieces: &[&str], is_terminal: bool) -> (Input, mpsc::Sender<io::Result<Vec<u8>>>) {
        let (sender, receiver) = mpsc::channel(8);
        for piece in pieces {
            sender.try_send(Ok(piece.as_bytes().to_vec())).unwrap();
        }
        (Input::new(receiver, is_terminal), sender)
    }

    fn ended(pieces: &[&str], is_terminal: bool) -> Input {
        input(pieces, is_terminal).0
    }

    fn messages(input: &mut Input) -> Vec<Bytes> {
        std::iter::from_fn(|| input.message().now_or_never()?.ok()?).take(8).collect()
    }

    #[test]
    fn only_two_keys_leave_without_a_connection() {
        for (key, leaves) in [("\x03", true), ("\x1d", true), ("\x04", false)] {
            let (mut input, _sender) = input(&["a", key], true);
            assert_eq!(input.until_left().now_or_never().is_some(), leaves, "{key:?}");
        }
    }

    #[test]
    fn pipe_is_closed_once_and_a_terminal_never() {
        assert_eq!(messages(&mut ended(&[], false)), [Channel::Stdin.close_message()]);
        assert!(messages(&mut ended(&[], true)).is_empty());
    }

    #[test]
    fn empty_input_goes_on_after_a_gap() {
        let mut input = ended(&[], false);
        messages(&mut input);
        assert!(input.resume().is_ok());
        assert_eq!(messages(&mut input), [Channel::Stdin.close_message()]);
    }

    #[test]
    fn pipe_does_not_go_on_after_a_gap() {
        for is_terminal in [false, true] {
            let (mut input, _sender) = input(&["a\n"], is_terminal);
            assert!(input.resume().is_ok());
            assert_eq!(messages(&mut input), [Channel::Stdin.message(b"a\n")]);
            assert_eq!(input.resume().is_ok(), is_terminal);
        }
    }

    #[test]
    fn unfinished_line_is_handed_over_before_the_end() {
        let expected = [
            Channel::Stdin.message(b"foo"),
            Channel::Stdin.message(&[CTRL_D]),
            Channel::Stdin.close_message(),
        ];
        assert_eq!(messages(&mut ended(&["foo"], false)), expected);
    }

    #[test]
    fn line_that_a_terminal_would_cut_is_refused() {
        let longest = "a".repeat(LONGEST_LINE);
        for (rest, is_taken) in [("\nb", true), ("a\n", false)] {
            let (mut input, _sender) = input(&[longest.as_str(), rest], false);
            assert!(input.message().now_or_never().unwrap().is_ok());
            assert_eq!(input.message().now_or_never().unwrap().is_ok(), is_taken);
        }
    }

    #[test]
    fn replay_has_no_queries() {
        let kept = "\x1b[1mnice\x1b[0m\x1b]0;title\x07\x1b[2 q";
        for query in ["[6n", "[>c", "[?2026$p", "[?u", "[>0q", "]11;?\x07", "]10;?\x1b\\", "P+q544e\x1b\\"] {
            let output = format!("{kept}\x1b{query}{kept}\x1b[6");
            assert_eq!(without_queries(output.as_bytes()), (kept.repeat(2).into_bytes(), output.len() - 3));
        }
    }
}
