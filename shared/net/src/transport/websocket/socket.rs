//! The two halves of a WebSocket that carries a call. Limits the size of messages, and detects a vanished peer.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame as Fragment};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::Status;
use tonic::body::Body;

use super::MAX_FRAME_BYTES;
use super::frame::{self, Frame, Malformed, MessageSplitter};
use crate::transport::Keepalive;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Messages are sent in fragments of at most this size, in bytes. The write buffer grows to the largest fragment, and
/// is kept until the stream ends.
const MAX_FRAGMENT: usize = 64 << 10;
/// The size of a WebSocket's buffers for reading and for writing, in bytes.
const BUFFER_SIZE: usize = 16 << 10;
/// The longest reason for closing a WebSocket: in bytes when it is sent, in characters when it is logged. The protocol
/// allows 123 bytes.
const MAX_CLOSE_REASON: usize = 120;

/// The reason why a gRPC call over WebSocket ended early: the connection was closed, broke or fell silent, the other side
/// violated the protocol, or this side could not send its own messages.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("the other side closed the websocket{0}")]
    Closed(String),
    #[error("the connection broke: {0}")]
    Network(io::Error),
    #[error("the other side does not respond")]
    Silent,
    #[error("{0}")]
    Malformed(#[from] Malformed),
    #[error("the other side violates the websocket protocol: {0}")]
    Protocol(Error),
    #[error("the outgoing message failed: {0}")]
    Body(Status),
}

impl CallError {
    /// Returns the code with which to close the WebSocket if the other side violated the protocol, and `None` for all other
    /// errors.
    pub(super) fn close_code(&self) -> Option<CloseCode> {
        match self {
            Self::Malformed(Malformed::TooLarge(_)) => None,
            Self::Malformed(_) => Some(CloseCode::Protocol),
            Self::Protocol(Error::Capacity(_)) => Some(CloseCode::Size),
            Self::Protocol(_) => Some(CloseCode::Protocol),
            Self::Closed(_) | Self::Network(_) | Self::Silent | Self::Body(_) => None,
        }
    }

    /// Returns the gRPC status that reports this error to the caller or the handler.
    pub(super) fn status(&self) -> Status {
        match self {
            Self::Malformed(Malformed::TooLarge(_)) => Status::resource_exhausted(self.to_string()),
            Self::Malformed(_) | Self::Protocol(_) => Status::internal(self.to_string()),
            Self::Body(status) => status.clone(),
            Self::Closed(_) | Self::Network(_) | Self::Silent => Status::unavailable(self.to_string()),
        }
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => Self::Network(error),
            Error::ConnectionClosed
            | Error::AlreadyClosed
            | Error::Protocol(
                ProtocolError::ResetWithoutClosingHandshake | ProtocolError::SendAfterClosing,
            ) => Self::Closed(String::new()),
            other => Self::Protocol(other),
        }
    }
}

/// Tracks when a WebSocket last had traffic in either direction, to detect that the other side has vanished.
#[derive(Clone, Debug)]
pub(super) struct Activity {
    last: Arc<Mutex<Instant>>,
    keepalive: Option<Keepalive>,
}

impl Activity {
    fn record(&self) {
        *self.last.lock() = Instant::now();
    }

    /// Completes with an error once there has been no traffic for the keepalive's interval plus its timeout; without a
    /// keepalive it never completes. Sent messages count as traffic, too, because a slow connection is still alive.
    pub(super) async fn timed_out(self) -> CallError {
        let Some(Keepalive { interval, timeout }) = self.keepalive else {
            return std::future::pending().await;
        };
        loop {
            let end = *self.last.lock() + interval + timeout;
            if Instant::now() >= end {
                return CallError::Silent;
            }
            tokio::time::sleep_until(end).await;
        }
    }
}

/// The sending half of a WebSocket.
pub(super) struct Writer {
    sink: SplitSink<Socket, Message>,
    activity: Activity,
    /// The timer for keepalive pings, or `None` if no pings are sent.
    ping_timer: Option<Interval>,
}

/// The receiving half of a WebSocket.
pub(super) struct Reader {
    stream: SplitStream<Socket>,
    activity: Activity,
}

/// An open WebSocket, in parts that can be awaited side by side.
pub(super) struct OpenSocket {
    pub(super) writer: Writer,
    pub(super) reader: Reader,
    pub(super) activity: Activity,
}

/// Starts the WebSocket protocol on an upgraded connection. `largest` limits the gRPC messages that are received, in bytes;
/// no frame may exceed [`MAX_FRAME_BYTES`] in any case.
pub(super) async fn open(
    io: Upgraded,
    role: Role,
    largest: usize,
    keepalive: Option<Keepalive>,
) -> OpenSocket {
    let largest = Some(largest.saturating_add(frame::HEADER_LEN).min(MAX_FRAME_BYTES));
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_SIZE)
        .write_buffer_size(BUFFER_SIZE)
        .max_message_size(largest)
        .max_frame_size(largest);
    let socket = Socket::from_raw_socket(TokioIo::new(io), role, Some(config)).await;
    let (sink, stream) = socket.split();

    let activity = Activity { last: Arc::new(Mutex::new(Instant::now())), keepalive };
    let ping_timer = keepalive.map(|keepalive| {
        let mut timer = tokio::time::interval_at(Instant::now() + keepalive.interval, keepalive.interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        timer
    });
    let writer = Writer { sink, activity: activity.clone(), ping_timer };
    let reader = Reader { stream, activity: activity.clone() };
    OpenSocket { writer, reader, activity }
}

impl Reader {
    /// Waits for the next frame, and skips pings and pongs. Fails if the WebSocket is closed, or a message is invalid.
    pub(super) async fn next(&mut self) -> Result<Frame, CallError> {
        loop {
            let message = match self.stream.next().await {
                None => return Err(CallError::Closed(String::new())),
                Some(message) => message?,
            };
            self.activity.record();
            match message {
                Message::Binary(bytes) => return Ok(frame::parse(bytes)?),
                Message::Text(_) => {
                    return Err(Malformed::Order("a message is text instead of binary").into());
                }
                Message::Close(reason) => return Err(CallError::Closed(close_reason(reason.as_ref()))),
                Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => {}
            }
        }
    }
}

/// Closes the WebSocket, and waits until the other side has done so. Discards what it still sends, because closing a
/// connection with unread data could discard the end of the answer.
pub(super) async fn close(
    mut writer: Writer,
    mut reader: Reader,
    code: CloseCode,
    reason: &str,
) -> Result<(), CallError> {
    writer.close(code, reason).await?;
    while let Some(Ok(_)) = reader.stream.next().await {}
    if code != CloseCode::Normal
        && let Ok(mut socket) = reader.stream.reunite(writer.sink)
    {
        // After a protocol violation, the stream of messages has ended, but the connection below it may still have data.
        let connection = socket.get_mut();
        connection.shutdown().await.map_err(CallError::Network)?;
        tokio::io::copy(connection, &mut tokio::io::sink()).await.map_err(CallError::Network)?;
    }
    Ok(())
}

/// Formats the other side's reason for closing as a suffix for an error text, without control characters. Returns an empty
/// string for a normal close without a reason.
fn close_reason(reason: Option<&CloseFrame>) -> String {
    let Some(reason) = reason else { return String::new() };
    let text: String = reason.reason.chars().filter(|c| !c.is_control()).take(MAX_CLOSE_REASON).collect();
    match (reason.code, text.is_empty()) {
        (CloseCode::Normal, true) => String::new(),
        (code, true) => format!(" ({code})"),
        (code, false) => format!(" ({code}: {text})"),
    }
}

impl Writer {
    /// Waits for a future, and sends pings meanwhile.
    pub(super) async fn with_pings<T>(&mut self, future: impl Future<Output = T>) -> Result<T, CallError> {
        let mut future = pin!(future);
        loop {
            let Some(ping_timer) = &mut self.ping_timer else { return Ok(future.await) };
            tokio::select! {
                biased;
                done = &mut future => return Ok(done),
                _ = ping_timer.tick() => {}
            }
            self.sink.send(Message::Ping(Bytes::new())).await?;
        }
    }

    pub(super) async fn send_frame(&mut self, frame: Bytes) -> Result<(), CallError> {
        self.write_fragments(frame).await?;
        self.flush().await
    }

    /// Sends each gRPC message of `body` as one WebSocket message, and pings while it waits for the next. Returns the body's
    /// trailers, if it has any, without sending them.
    pub(super) async fn send_body(&mut self, mut body: Body) -> Result<Option<HeaderMap>, CallError> {
        let mut splitter = MessageSplitter::default();
        loop {
            let piece = match self.with_pings(body.frame()).await? {
                Some(Ok(piece)) => piece,
                Some(Err(status)) => return Err(CallError::Body(status)),
                None if splitter.is_done() => return Ok(None),
                None => return Err(CallError::Body(Status::internal("it ends within a message"))),
            };
            let data = match piece.into_data() {
                Ok(data) => data,
                Err(other) => return Ok(other.into_trailers().ok()),
            };
            splitter.push(&data);
            while let Some(message) = splitter.next(MAX_FRAME_BYTES)? {
                self.write_fragments(message).await?;
            }
            self.flush().await?;
        }
    }

    /// Writes one message in fragments of at most [`MAX_FRAGMENT`] bytes. The last fragment is not flushed, so that several
    /// small messages can be sent together.
    async fn write_fragments(&mut self, mut message: Bytes) -> Result<(), CallError> {
        let mut kind = Data::Binary;
        loop {
            let piece = message.split_to(message.len().min(MAX_FRAGMENT));
            let is_last = message.is_empty();
            let piece = Fragment::message(piece, OpCode::Data(kind), is_last);
            self.sink.feed(Message::Frame(piece)).await?;
            if is_last {
                return Ok(());
            }
            self.flush().await?;
            kind = Data::Continue;
        }
    }

    async fn flush(&mut self) -> Result<(), CallError> {
        self.sink.flush().await?;
        self.activity.record();
        Ok(())
    }

    /// Sends a close frame. A `reason` that is too long for it is cut off.
    pub(super) async fn close(&mut self, code: CloseCode, reason: &str) -> Result<(), CallError> {
        let close =
            CloseFrame { code, reason: reason[..reason.floor_char_boundary(MAX_CLOSE_REASON)].into() };
        Ok(self.sink.send(Message::Close(Some(close))).await?)
    }
}
