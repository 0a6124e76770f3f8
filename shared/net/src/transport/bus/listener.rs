//! The principal's side: waits for agents that ask for a stream.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use prometheus::IntGauge;
use tiphys_core::model::AgentName;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::tasks;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::stream::Stream;
use super::subjects::{CONNECT_ALL, QUEUE_GROUP, Subjects};
use super::{Bus, Error};
use crate::transport::tunnel::ByteStream;

/// Requests that may wait for a handshake. The agents of further ones ask again.
const BACKLOG: usize = 4096;
/// The broker does not confirm a subscription. It counts as accepted if no error comes within this time.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(100), Duration::from_secs(1));
/// The principal's name in the broker's list of connections.
const CLIENT: &str = "principal";

/// Listens until it is dropped, and connects again whenever the broker is lost.
pub struct Listener {
    bus: Bus,
    requests: mpsc::Receiver<Subjects>,
    _task: AbortOnDropHandle<()>,
}

/// An agent's request for a stream.
pub(in crate::transport) struct Request {
    bus: Bus,
    subjects: Subjects,
}

impl Listener {
    /// `is_listening` is 1 while agents can be heard.
    pub fn start(bus: Bus, is_listening: IntGauge) -> Self {
        let (sender, requests) = mpsc::channel(BACKLOG);
        let task = tasks::spawn(keep_listening(bus.clone(), sender, is_listening));
        Self { bus, requests, _task: AbortOnDropHandle::new(task) }
    }

    /// Cancel safe.
    pub(in crate::transport) async fn next(&mut self) -> Option<Request> {
        Some(Request { subjects: self.requests.recv().await?, bus: self.bus.clone() })
    }
}

impl Request {
    /// Not authenticated by the principal.
    pub(in crate::transport) fn agent(&self) -> &AgentName {
        &self.subjects.agent
    }

    pub(in crate::transport) async fn accept(self) -> Result<ByteStream, Error> {
        let Subjects { agent, down, up } = self.subjects;
        let connection = self.bus.connect(&format!("{CLIENT} for {agent}")).await?;
        let messages = connection.subscribe(up.clone(), None).await?;
        let mut stream = Stream::new(connection, messages, up, down);
        stream.acknowledge().await?;
        Ok(stream.start())
    }
}

async fn keep_listening(bus: Bus, requests: mpsc::Sender<Subjects>, is_listening: IntGauge) {
    let (mut backoff, mut last_error) = (Backoff::random(BACKOFF), String::new());
    loop {
        let Err(error) = listen(&bus, &requests, &is_listening).await;
        let has_listened = is_listening.get() == 1;
        is_listening.set(0);
        if std::mem::replace(&mut last_error, error.to_string()) != last_error || has_listened {
            tracing::warn!(%error, "cannot accept agents on the bus; retrying");
        }
        sleep(backoff.next_delay(if has_listened { Duration::MAX } else { Duration::ZERO })).await;
    }
}

async fn listen(
    bus: &Bus,
    requests: &mpsc::Sender<Subjects>,
    is_listening: &IntGauge,
) -> Result<Infallible, Error> {
    let mut connection = bus.connect(CLIENT).await?;
    let mut messages = connection.subscribe(CONNECT_ALL.into(), Some(QUEUE_GROUP)).await?;
    let watching = async {
        if let Ok(fault) = timeout(REFUSAL_TIMEOUT, connection.fault()).await {
            return fault;
        }
        is_listening.set(1);
        tracing::info!(%bus, "accepting agents on the bus");
        connection.fault().await
    };
    let forwarding = async {
        while let Some(message) = messages.next().await {
            let subjects = message.reply.and_then(|reply| Subjects::of_request(&message.subject, &reply));
            if subjects.is_none_or(|subjects| requests.try_send(subjects).is_err()) {
                tracing::debug!(subject = ?message.subject, "ignored a request on the bus");
            }
        }
        Error::Lost(None)
    };
    Err(tokio::select! {
        biased;
        fault = watching => fault,
        ended = forwarding => ended,
    })
}
