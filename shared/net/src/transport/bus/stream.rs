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

/// A silent stream is probed this often. The broker does not tell that a subscriber has left, except by refusing a message for it.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Time to send what was written before the stream was dropped.
const LINGER: Duration = Duration::from_secs(5);

/// To the reader. An empty chunk is the end.
type Reader = mpsc::Sender<Result<Chunk, Error>>;

pub(super) struct Stream {
    connection: Connection,
    messages: Subscriber,
    own: Subject,
    peer: Subject,
    flow: Flow,
    /// Bounded by the window.
    unread: VecDeque<Bytes>,
    is_closed_by_peer: bool,
}

impl Stream {
    /// `messages` is the subscription to `own`.
    pub(super) fn new(connection: Connection, messages: Subscriber, own: Subject, peer: Subject) -> Self {
        let (flow, unread) = (Flow::default(), VecDeque::new());
        Self { connection, messages, own, peer, flow, unread, is_closed_by_peer: false }
    }

    pub(super) async fn acknowledge(&mut self) -> Result<(), Error> {
        let ack = self.flow.acknowledge();
        self.publish(ack).await
    }

    async fn publish(&self, message: Vec<u8>) -> Result<(), Error> {
        self.connection.publish(self.peer.clone(), self.own.clone(), message).await
    }

    /// The task ends at most [`LINGER`] after the returned stream is dropped.
    pub(super) fn start(self) -> ByteStream {
        let ((reader, mut incoming), (outgoing, written)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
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
        ByteStream::new(incoming.try_take_while(|chunk: &Chunk| ready(Ok(!chunk.data.is_empty()))), outgoing)
    }

    async fn run(mut self, reader: &Reader, mut written: mpsc::Receiver<Chunk>) {
        let Err(error) = self.exchange(reader, &mut written).await else { return };
        tracing::debug!(subject = %self.own, %error, "a stream through the broker broke");
        // The last chunks may say why, as a TLS alert does. A failed write would hide that from the reader.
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
                    let ack = self.flow.take(&data).filter(|_| !data.is_empty());
                    // Without a reader the data is discarded, so that the other side can finish.
                    if let Ok(permit) = permit {
                        permit.send(Ok(Chunk { data }));
                    }
                    if let Some(ack) = ack {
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

    fn receive(&mut self, message: Option<async_nats::Message>) -> Result<(), Error> {
        let message = message.ok_or(Error::Lost(None))?;
        if is_undeliverable(&message) {
            return Err(Error::PeerGone);
        }
        match self.flow.receive(message.payload)? {
            Received::Chunk(data) => self.unread.push_back(data),
            Received::Close if !std::mem::replace(&mut self.is_closed_by_peer, true) => {
                self.unread.push_back(Bytes::new());
            }
            Received::Close | Received::Ack => {}
        }
        Ok(())
    }
}
