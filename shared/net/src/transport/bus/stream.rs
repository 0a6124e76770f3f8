//! Moves the bytes of one stream between its user and the broker.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use async_nats::{Subject, Subscriber};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tiphys_core::process::tasks;
use tiphys_proto::tunnel::Chunk;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

use super::Error;
use super::broker::{Connection, is_undeliverable};
use super::flow::{Flow, Received};
use crate::transport::tunnel::{ByteStream, QUEUE};

/// How often a silent stream sends an acknowledgement, to find out whether the other side is still there. The broker
/// reveals that a subscriber has left only by refusing a message for it.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// How long data that was already written may still be sent after the stream was dropped.
const LINGER: Duration = Duration::from_secs(5);

/// The channel that passes received chunks to the stream's reader. An empty chunk marks the end of the stream.
type Reader = mpsc::Sender<Result<Chunk, Error>>;

/// One end of a byte stream through the broker.
pub(super) struct Stream {
    connection: Connection,
    messages: Subscriber,
    /// The subject on which this side receives.
    own: Subject,
    /// The subject on which the other side receives.
    peer: Subject,
    flow: Flow,
    /// The received chunks that the reader has not taken yet. The flow-control window bounds their size.
    unread: VecDeque<Bytes>,
    is_closed_by_peer: bool,
}

impl Stream {
    /// Returns a stream that sends to the subject `peer`. `messages` must be the subscription to the subject `own`.
    pub(super) fn new(connection: Connection, messages: Subscriber, own: Subject, peer: Subject) -> Self {
        Self {
            connection,
            messages,
            own,
            peer,
            flow: Flow::default(),
            unread: VecDeque::new(),
            is_closed_by_peer: false,
        }
    }

    pub(super) async fn acknowledge(&mut self) -> Result<(), Error> {
        let ack = self.flow.acknowledge();
        self.publish(ack).await
    }

    async fn publish(&self, message: Vec<u8>) -> Result<(), Error> {
        self.connection.publish(self.peer.clone(), self.own.clone(), message).await
    }

    /// Starts the task that exchanges messages with the broker, and returns the stream to read from and write to. The task
    /// ends at most [`LINGER`] after the returned stream is dropped.
    pub(super) fn start(self) -> ByteStream {
        let (reader, mut incoming) = mpsc::channel(QUEUE);
        let (outgoing, written) = mpsc::channel(QUEUE);
        tasks::spawn(async move {
            let abandoned = async {
                reader.closed().await;
                sleep(LINGER).await;
            };
            tokio::select! {
                () = self.run(&reader, written) => {}
                () = abandoned => {}
            }
        });
        let incoming = stream::poll_fn(move |context| incoming.poll_recv(context));
        let until_end = incoming.try_take_while(|chunk: &Chunk| ready(Ok(!chunk.data.is_empty())));
        ByteStream::new(until_end, outgoing)
    }

    /// Exchanges messages until the stream ends. If it breaks, the reader gets the remaining chunks and then the error.
    async fn run(mut self, reader: &Reader, mut written: mpsc::Receiver<Chunk>) {
        let Err(error) = self.exchange(reader, &mut written).await else { return };
        tracing::debug!(subject = %self.own, %error, "a stream through the broker broke");

        // The last chunks may say why the stream broke, as a TLS alert does. Further writes are discarded instead of
        // failing, because a failed write would stop the user before it has read those chunks.
        let delivering = async {
            let rest = self.unread.into_iter().map(|data| Ok(Chunk { data }));
            for item in rest.chain([Err(error)]) {
                if reader.send(item).await.is_err() {
                    break;
                }
            }
        };
        let discarding = async { while written.recv().await.is_some() {} };
        drop((self.connection, self.messages));
        tokio::join!(delivering, discarding);
    }

    /// Passes received chunks to `reader`, and publishes the chunks from `written` as far as the window allows. Returns when
    /// the user has closed both directions, or with an error when the stream breaks.
    async fn exchange(&mut self, reader: &Reader, written: &mut mpsc::Receiver<Chunk>) -> Result<(), Error> {
        let mut probes = interval_at(Instant::now() + PROBE_INTERVAL, PROBE_INTERVAL);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut is_writing = true;
        loop {
            tokio::select! {
                fault = self.connection.fault() => return Err(fault),
                message = self.messages.next() => {
                    self.receive(message)?;
                    probes.reset();
                }
                permit = reader.reserve(), if !self.unread.is_empty() => {
                    let data = self.unread.pop_front().unwrap_or_default();
                    let is_end_marker = data.is_empty();
                    let ack = self.flow.take(&data);
                    // If the reader has gone, the data is discarded but still acknowledged, so that the other side can finish.
                    if let Ok(permit) = permit {
                        permit.send(Ok(Chunk { data }));
                    }
                    if let Some(ack) = ack
                        && !is_end_marker
                    {
                        self.publish(ack).await?;
                    }
                }
                chunk = written.recv(), if is_writing && self.flow.may_send() => match chunk {
                    Some(Chunk { data }) if data.is_empty() => {}
                    Some(Chunk { data }) => {
                        let message = self.flow.send(&data);
                        self.publish(message).await?;
                    }
                    None => {
                        is_writing = false;
                        self.publish(Flow::close()).await?;
                    }
                },
                () = reader.closed(), if !is_writing => return self.connection.flush().await,
                _ = probes.tick() => self.acknowledge().await?,
            }
        }
    }

    /// Handles a message from the subscription, where `None` means that the subscription has ended.
    fn receive(&mut self, message: Option<async_nats::Message>) -> Result<(), Error> {
        let message = message.ok_or(Error::Lost(None))?;
        if is_undeliverable(&message) {
            return Err(Error::PeerGone);
        }
        match self.flow.receive(message.payload)? {
            Received::Chunk(data) => self.unread.push_back(data),
            Received::Close if !self.is_closed_by_peer => {
                self.is_closed_by_peer = true;
                // An empty chunk tells the reader that the stream has ended.
                self.unread.push_back(Bytes::new());
            }
            Received::Close | Received::Ack => {}
        }
        Ok(())
    }
}
