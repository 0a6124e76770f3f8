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
use crate::operator::client::{ApiError, Retry};
use crate::output;

/// The key with which the user detaches from the terminal: Ctrl-], as in telnet.
const LEAVE: u8 = 0x1d;
const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;
/// The longest line that a terminal of Linux accepts, in bytes. It silently drops the rest of a longer one.
const LONGEST_LINE: usize = 4095;
const ESCAPE: u8 = 0x1b;
/// The longest escape sequence that can count as a query to the terminal, in bytes.
const LONGEST_QUERY: usize = 256;
/// The escape sequences that undo the settings of an editor or pager that is still running: the alternate screen, a hidden
/// cursor, colours, mouse reports and bracketed paste. The cursor is saved first, because leaving the alternate screen restores it
/// in any case.
const PLAIN_SCREEN: &str =
    "\x1b7\x1b[?1049l\x1b[?25h\x1b[0m\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[?1l\x1b>";
/// How long the WebSocket may be idle before a ping is sent. After four such intervals without a message, it counts as lost.
const PING: Duration = Duration::from_secs(10);

/// Why the user's terminal is no longer attached to a remote command's: the command has ended, or the user has detached.
pub(super) enum End {
    /// The command has ended.
    Command,
    /// The user has detached, as with Ctrl-], and the command goes on.
    Left,
}

/// Restores the usual modes of the user's screen, after a command that had no chance to do so itself.
pub(super) fn reset_screen() {
    let mut stdout = io::stdout();
    if stdout.is_terminal() {
        // The write fails only if the terminal is gone.
        let _ = stdout.write_all(PLAIN_SCREEN.as_bytes()).and_then(|()| stdout.flush());
    }
}

/// Returns the width and the height of the user's terminal, in characters.
pub(super) fn size() -> [u16; 2] {
    let size = output::terminal_size();
    [size.columns, size.rows].map(|length| u16::try_from(length).unwrap_or(u16::MAX))
}

/// Attaches the user's terminal to the command's until the command ends or the user leaves, and reconnects after interruptions.
///
/// When the command has ended, the last bytes of its output may be missing from `sink`. `is_reattach` says that an earlier
/// process has shown the output so far on a terminal, which has answered the queries in it.
pub(super) async fn attach(source: &Source<'_>, sink: &mut Sink, is_reattach: bool) -> Result<End, ApiError> {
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

    let mut is_reconnect = false;
    loop {
        let replays = is_reattach && !is_reconnect && io::stdout().is_terminal();
        let connection = tokio::select! {
            connection = connect(source, sink, replays) => connection?,
            () = input.until_left() => return Ok(End::Left),
        };
        let Some(connection) = connection else { return Ok(End::Command) };
        if is_reconnect && let Some(raw) = &raw {
            input.early.clear();
            output::say("connected again; your last keys may be missing, so check the line before you go on");
            raw.set(OutputMode::Raw)?;
        }

        let error = match relay(connection, source, &mut input, sink).await {
            Ok(end) => return Ok(end),
            Err(error) => error,
        };

        Retry::endless_and_silent().back_off(error).await?;
        input.resume()?;
        if let Some(raw) = &raw {
            raw.set(OutputMode::ForMessages)?;
            output::say("\nthe connection is lost, and keys are dropped until it is back; Ctrl-] leaves");
        }
        is_reconnect = true;
    }
}

/// Opens the WebSocket to the command's terminal, and retries transient failures. Returns `None` if the command ends first.
/// With `replays`, the output so far is first shown without its queries to the terminal.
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
        // A 404 is retried, because the runner may not have heard of the run yet.
        error.is_transient |= error.is(StatusCode::NOT_FOUND);
        retry.back_off(error).await?;
    }
    Ok(None)
}

/// Shows the output so far, without the escape sequences that query the terminal. The terminal would answer them again, and
/// the command would take the answers for typed keys.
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
        // The sink's position must count the removed queries, too, because the next request continues there.
        let position = sink.bytes + length as u64;
        sink.write(shown.into()).await?;
        sink.bytes = position;
    }
    Ok(())
}

/// Returns `bytes` without the escape sequences that query the terminal, and the number of bytes that were consumed. An
/// unfinished escape sequence at the end is not consumed.
fn without_queries(bytes: &[u8]) -> (Vec<u8>, usize) {
    let mut shown = Vec::new();
    let mut start = 0;
    // `sequence` grows byte by byte until it is a plain byte or a whole escape sequence.
    for end in 1..=bytes.len() {
        let sequence = &bytes[start..end];
        let is_query = match sequence {
            _ if sequence.len() > LONGEST_QUERY => false,
            // These control sequences ask for status, attributes or window; for a mode; for the keyboard; for the version.
            [ESCAPE, b'[', .., b'n' | b'c' | b't']
            | [ESCAPE, b'[', .., b'$', b'p']
            | [ESCAPE, b'[', b'?', b'u']
            | [ESCAPE, b'[', b'>', .., b'q'] => true,
            // A string that ends with BEL or `ESC \` can ask for colours or the clipboard, or for settings and capabilities.
            [ESCAPE, b']' | b'P', text @ .., 7] | [ESCAPE, b']' | b'P', text @ .., ESCAPE, b'\\'] => {
                matches!(text, [.., b';', b'?'] | [b'$' | b'+', b'q', ..])
            }
            // The sequence is not finished yet.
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

/// Returns the message that tells the command the present size of the user's terminal.
fn resize_message() -> Message {
    let [width, height] = size();
    let size = serde_json::json!(Size { width, height }).to_string();
    Message::Binary(Channel::Resize.message(size.as_bytes()))
}

/// Passes keys and window sizes to the command, and its output to `sink`, over one WebSocket. Returns when the command ends or
/// the user leaves, and fails if the connection is lost.
async fn relay(
    connection: kube::client::Connection,
    source: &Source<'_>,
    input: &mut Input,
    sink: &mut Sink,
) -> Result<End, ApiError> {
    let lost = || ApiError::lost("the connection to the terminal is lost");
    let mut resizes = signal(SignalKind::window_change()).or_fail("cannot listen for signals")?;
    let (mut sender, mut receiver) = connection.into_stream().split();

    let sending = async {
        let mut message = resize_message();
        while sender.send(message).await.is_ok() {
            message = tokio::select! {
                message = input.message() => match message {
                    Ok(Some(message)) => Message::Binary(message),
                    Ok(None) => return Ok(End::Left),
                    Err(failure) => return Err(ApiError::from(failure)),
                },
                _ = resizes.recv() => resize_message(),
                () = tokio::time::sleep(PING) => Message::Ping(Bytes::new()),
            };
        }
        // Sending also fails when the command has ended. Only the receiving side can tell that from a lost connection.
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

/// The bytes that are read from stdin: keystrokes, or the content of a pipe.
type Keys = mpsc::Receiver<io::Result<Vec<u8>>>;

/// The standard input of this process, which outlives the connections to the command's terminal.
struct Input {
    keys: Keys,
    /// Whether stdin is a terminal. Otherwise it is a pipe or a file.
    is_terminal: bool,
    /// The keystrokes that were typed while no connection was open. They are sent over the first connection, but dropped at a
    /// reconnect.
    early: Vec<u8>,
    /// Whether any bytes of a pipe have been sent.
    has_begun: bool,
    /// The number of bytes that a pipe has sent since its last line ended. It is not a line number.
    line: usize,
    /// Whether the end of a pipe has been sent.
    is_closed: bool,
}

impl Input {
    fn new(keys: Keys, is_terminal: bool) -> Self {
        Self { keys, is_terminal, early: Vec::new(), has_begun: false, line: 0, is_closed: false }
    }

    /// Prepares the input for a new connection. Fails if a part of a pipe was sent, because the runner acknowledges no input. A
    /// person at a terminal can see how much has arrived, but a pipe cannot.
    fn resume(&mut self) -> Result<(), Failure> {
        if self.has_begun {
            return Err(Failure::new("the connection is lost, and a part of the input may be missing"));
        }
        // The end of an empty input may have been lost.
        self.is_closed = false;
        Ok(())
    }

    /// Collects typed keys while no connection is open, and returns when the user presses Ctrl-] or Ctrl-C, or closes the
    /// terminal. For a pipe, it never returns. It is cancel safe.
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

    /// Waits for input, and returns it as a message for the runner, or `None` if the user leaves. It is cancel safe.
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
            // The input of a raw terminal ends only when its window is closed. That leaves the command running, too.
            return Ok(keys.filter(|keys| *keys != [LEAVE]).map(|keys| Channel::Stdin.message(&keys)));
        }
        match keys {
            Some(keys) => self.pipe_message(&keys).map(Some),
            None => Ok(Some(self.end_of_pipe_message())),
        }
    }

    /// Returns the next message after a pipe has ended: Ctrl-D if its last line is unfinished, and then the end of the input.
    fn end_of_pipe_message(&mut self) -> Bytes {
        // After an unfinished line, a terminal takes the first Ctrl-D only as the end of that line.
        if self.line > 0 {
            self.line = 0;
            return Channel::Stdin.message(&[CTRL_D]);
        }
        self.is_closed = true;
        Channel::Stdin.close_message()
    }

    /// Returns the message for bytes of a pipe. Fails for a line that the command's terminal would cut.
    fn pipe_message(&mut self, keys: &[u8]) -> Result<Bytes, Failure> {
        self.has_begun = true;
        for key in keys {
            self.line = if matches!(*key, b'\n' | b'\r' | CTRL_D) { 0 } else { self.line + 1 };
            if self.line > LONGEST_LINE {
                return Err(Failure::new(format!("a line of the input has more than {LONGEST_LINE} bytes")));
            }
        }
        Ok(Channel::Stdin.message(keys))
    }
}

/// How the user's terminal treats output while its keys are raw: it passes the command's bytes unchanged, or processes line
/// ends for this process' own messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputMode {
    /// The command's output passes unchanged.
    Raw,
    /// Output is processed as usual, so that each line of this process' own messages begins at the left margin.
    ForMessages,
}

/// Keeps the user's terminal in raw mode. It holds the original settings, and restores them when it is dropped.
struct RawMode(Termios);

impl RawMode {
    /// Switches to raw mode, or returns `None` if stdin is not a terminal.
    fn enter() -> Result<Option<Self>, Failure> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }
        let mode = Self(tcgetattr(io::stdin()).or_fail("cannot use the terminal")?);
        mode.set(OutputMode::Raw)?;
        Ok(Some(mode))
    }

    /// Sets how the terminal treats output. Keys are raw in both modes.
    fn set(&self, output: OutputMode) -> Result<(), Failure> {
        let mut raw = self.0.clone();
        raw.make_raw();
        if output == OutputMode::ForMessages {
            raw.output_modes = self.0.output_modes;
        }
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).or_fail("cannot use the terminal")
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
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
