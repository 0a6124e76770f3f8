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
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame as Fragment};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message, error::ProtocolError};
use tonic::Status;
use tonic::body::Body;

use super::LARGEST;
use super::frame::{self, Frame, Malformed, MessageSplitter};
use crate::transport::Keepalive;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Messages are sent in fragments of at most this size, in bytes. The write buffer grows to the largest fragment, and
/// is kept until the stream ends.
const MAX_FRAGMENT: usize = 64 << 10;
/// Size of the buffers for reading and writing, in bytes.
const BUFFER: usize = 16 << 10;
/// Longest reason for closing that is sent or logged. The protocol allows 123 bytes.
const REASON: usize = 120;

/// Why a call ended early.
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
    /// Code for closing the WebSocket if the other side violated the protocol.
    pub(super) fn fault(&self) -> Option<CloseCode> {
        match self {
            Self::Malformed(Malformed::TooLarge(_)) => None,
            Self::Malformed(_) => Some(CloseCode::Protocol),
            Self::Protocol(Error::Capacity(_)) => Some(CloseCode::Size),
            Self::Protocol(_) => Some(CloseCode::Protocol),
            Self::Closed(_) | Self::Network(_) | Self::Silent | Self::Body(_) => None,
        }
    }

    /// The gRPC status for the caller or the handler.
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

/// Time of the last traffic in either direction.
#[derive(Clone, Debug)]
pub(super) struct Activity {
    last: Arc<Mutex<Instant>>,
    keepalive: Option<Keepalive>,
}

impl Activity {
    fn record(&self) {
        *self.last.lock() = Instant::now();
    }

    /// Completes after too long without traffic. Sent messages count too: a slow connection is still alive.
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

pub(super) struct Writer {
    sink: SplitSink<Socket, Message>,
    life: Activity,
    beat: Option<Interval>,
}

pub(super) struct Reader {
    stream: SplitStream<Socket>,
    life: Activity,
}

/// `largest` limits the gRPC messages that are received, in bytes. No frame may exceed [`LARGEST`].
pub(super) async fn open(
    io: Upgraded,
    role: Role,
    largest: usize,
    keepalive: Option<Keepalive>,
) -> (Writer, Reader, Activity) {
    let largest = Some(largest.saturating_add(frame::HEAD).min(LARGEST));
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER)
        .write_buffer_size(BUFFER)
        .max_message_size(largest)
        .max_frame_size(largest);
    let socket = Socket::from_raw_socket(TokioIo::new(io), role, Some(config)).await;
    let (sink, stream) = socket.split();
    let life = Activity { last: Arc::new(Mutex::new(Instant::now())), keepalive };
    let beat = keepalive.map(|keepalive| {
        let mut beat = tokio::time::interval_at(Instant::now() + keepalive.interval, keepalive.interval);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        beat
    });
    (Writer { sink, life: life.clone(), beat }, Reader { stream, life: life.clone() }, life)
}

impl Reader {
    pub(super) async fn next(&mut self) -> Result<Frame, CallError> {
        loop {
            let message = match self.stream.next().await {
                None => return Err(CallError::Closed(String::new())),
                Some(message) => message?,
            };
            self.life.record();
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
        // After a fault, the stream has ended, but the connection has not.
        let connection = socket.get_mut();
        connection.shutdown().await.map_err(CallError::Network)?;
        tokio::io::copy(connection, &mut tokio::io::sink()).await.map_err(CallError::Network)?;
    }
    Ok(())
}

/// The other side's reason for closing, without control characters, for logs.
fn close_reason(reason: Option<&CloseFrame>) -> String {
    let Some(reason) = reason else { return String::new() };
    let text: String = reason.reason.chars().filter(|c| !c.is_control()).take(REASON).collect();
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
            let Some(beat) = &mut self.beat else { return Ok(future.await) };
            tokio::select! {
                biased;
                done = &mut future => return Ok(done),
                _ = beat.tick() => {}
            }
            self.sink.send(Message::Ping(Bytes::new())).await?;
        }
    }

    pub(super) async fn send_frame(&mut self, frame: Bytes) -> Result<(), CallError> {
        self.put(frame).await?;
        self.flush().await
    }

    /// Sends a body, and returns its trailers.
    pub(super) async fn send_body(&mut self, mut body: Body) -> Result<Option<HeaderMap>, CallError> {
        let mut cutter = MessageSplitter::default();
        loop {
            let piece = match self.with_pings(body.frame()).await? {
                Some(Ok(piece)) => piece,
                Some(Err(status)) => return Err(CallError::Body(status)),
                None if cutter.is_done() => return Ok(None),
                None => return Err(CallError::Body(Status::internal("it ends within a message"))),
            };
            let data = match piece.into_data() {
                Ok(data) => data,
                Err(other) => return Ok(other.into_trailers().ok()),
            };
            cutter.push(&data);
            while let Some(message) = cutter.next(LARGEST)? {
                self.put(message).await?;
            }
            self.flush().await?;
        }
    }

    async fn put(&mut self, mut message: Bytes) -> Result<(), CallError> {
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
        self.life.record();
        Ok(())
    }

    pub(super) async fn close(&mut self, code: CloseCode, reason: &str) -> Result<(), CallError> {
        let close = CloseFrame { code, reason: reason[..reason.floor_char_boundary(REASON)].into() };
        Ok(self.sink.send(Message::Close(Some(close))).await?)
    }
}
