//! A cluster with a workload that sends messages, and a sink that records those of other clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use serde::Serialize;
use tiphys_net::http::server::HttpServer;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::installation::{ANY_PORT, ControlPlane, Edge, TIMEOUT, figure, until};
use crate::process::free_port;

/// The data of each message that `Workload::send` sends.
const DATA: &[u8] = &[b'x'; 1000];
/// The delay before a message that found its queue full is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Records the numbers in the IDs of the messages that it accepts, by their sender.
pub struct Sink {
    numbers: watch::Sender<BTreeMap<String, Vec<u64>>>,
    behaviour: Mutex<Behaviour>,
}

#[derive(Clone, Copy, Default)]
pub struct Behaviour {
    /// The status of each answer. A message is recorded only with a success, which is the default.
    pub status: StatusCode,
    pub delay: Duration,
    /// Each answer is a CloudEvent with the ID of the message.
    pub answers: bool,
}

impl Sink {
    pub fn behave(&self, behaviour: Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    /// Waits until the message with this number is the last that `sender` has delivered.
    pub async fn until_received(&self, sender: &str, number: u64) -> anyhow::Result<()> {
        let mut numbers = self.numbers.subscribe();
        let is_there =
            |all: &BTreeMap<String, Vec<u64>>| all.get(sender).and_then(|own| own.last()) == Some(&number);
        let waited = timeout(TIMEOUT, numbers.wait_for(is_there)).await;
        waited.with_context(|| format!("message {number} of {sender} never came"))?.map(drop)?;
        Ok(())
    }

    /// Returns the numbers that `sender` has delivered since the last call.
    pub fn take(&self, sender: &str) -> Vec<u64> {
        let mut taken = None;
        self.numbers.send_modify(|all| taken = all.remove(sender));
        taken.unwrap_or_default()
    }

    async fn receive(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let Behaviour { status, delay, answers } = *self.behaviour.lock();
        let (head, body) = request.into_parts();
        let is_whole = body.collect().await.is_ok();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
        if is_whole
            && status.is_success()
            && let Some(sender) = header("ce-tiphyssender")
            && let Some(Ok(number)) = header("ce-id").map(str::parse::<u64>)
        {
            self.numbers.send_modify(|all| all.entry(sender.to_owned()).or_default().push(number));
        }

        let mut response = Response::new(Full::default());
        *response.status_mut() = status;
        if status.is_redirection() {
            response.headers_mut().insert("location", http::HeaderValue::from_static("/elsewhere"));
        }
        if answers {
            for (name, value) in head.headers.iter().filter(|(name, _)| name.as_str().starts_with("ce-")) {
                response.headers_mut().insert(name.clone(), value.clone());
            }
        }
        Ok(response)
    }
}

/// An agent's answer to a workload.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub text: String,
}

pub struct Workload {
    pub edge: Edge,
    pub sink: Arc<Sink>,
    /// The agent's `--message-port`.
    pub port: u16,
    client: Client<HttpConnector, Full<Bytes>>,
    _server: AbortOnDropHandle<()>,
}

impl Workload {
    /// Starts an agent with a port, a sink and these additional options, and waits until it is connected.
    pub async fn start(control: &ControlPlane, name: &str, extra: &[&str]) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(ANY_PORT).await?;
        let sink_option = format!("--message-sink=http://{}/", listener.local_addr()?);
        Self::start_beside(listener, control, name, &[&[sink_option.as_str()][..], extra].concat()).await
    }

    /// Starts an agent that only sends, and waits until it is connected.
    pub async fn start_without_sink(control: &ControlPlane, name: &str) -> anyhow::Result<Self> {
        Self::start_beside(TcpListener::bind(ANY_PORT).await?, control, name, &[]).await
    }

    /// Serves a sink on `listener`, and starts an agent with a port and these options.
    async fn start_beside(
        listener: TcpListener,
        control: &ControlPlane,
        name: &str,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let port = free_port()?;
        let port_option = format!("--message-port={port}");

        let sink = Arc::new(Sink { numbers: watch::Sender::default(), behaviour: Mutex::default() });
        let served = Arc::clone(&sink);
        let service =
            tower::service_fn(move |request: Request<Incoming>| Arc::clone(&served).receive(request));
        let server = tokio::spawn(async move {
            HttpServer::new(listener, None).serve(service, &CancellationToken::new()).await;
        });

        let line = [&[port_option.as_str()][..], options].concat();
        let edge = control.edge(name, &line).await?;
        until(&format!("the connection of {name}"), async || edge.handle.is_connected()).await?;
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Self { edge, sink, port, client, _server: AbortOnDropHandle::new(server) })
    }

    pub fn name(&self) -> &str {
        self.edge.name()
    }

    /// Posts a CloudEvent in binary mode, with `number` as its ID.
    pub async fn post(
        &self,
        path: &str,
        number: u64,
        headers: &[(&str, &str)],
        data: Bytes,
    ) -> anyhow::Result<Answer> {
        let mut request = Request::post(format!("http://127.0.0.1:{}{path}", self.port))
            .header("ce-specversion", "1.0")
            .header("ce-id", number)
            .header("ce-source", "/workload")
            .header("ce-type", "test");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = self.client.request(request.body(Full::new(data))?).await?;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await?.to_bytes();
        Ok(Answer { status, text: String::from_utf8_lossy(&body).into_owned() })
    }

    /// Sends a message of 1 kB, and repeats that while the queue is full.
    pub async fn send(&self, receiver: &str, number: u64) -> anyhow::Result<()> {
        let path = format!("/agents/{receiver}");
        loop {
            let answer = self.post(&path, number, &[], Bytes::from_static(DATA)).await?;
            match answer.status {
                202 => return Ok(()),
                429 => sleep(RETRY_DELAY).await,
                _ => bail!("message {number} to {receiver} was refused: {answer:?}"),
            }
        }
    }

    pub async fn send_all(&self, receiver: &str, numbers: RangeInclusive<u64>) -> anyhow::Result<()> {
        for number in numbers {
            self.send(receiver, number).await?;
        }
        Ok(())
    }

    /// Waits until a first message has reached `receiver`, which its sink then forgets. A principal learns of the agents of
    /// another one only after a moment.
    pub async fn until_reaches(&self, receiver: &Self) -> anyhow::Result<()> {
        until("an accepted message", async || self.send(receiver.name(), 0).await.is_ok()).await?;
        receiver.sink.until_received(self.name(), 0).await?;
        receiver.sink.take(self.name());
        Ok(())
    }

    /// Returns the agent's count of `sent` or `received` messages with this outcome.
    pub fn count(&self, direction: &str, outcome: &str) -> u64 {
        let name = format!("tiphys_agent_messages_{direction}_total");
        figure(&self.edge.figures, &name, &[("outcome", outcome)]) as u64
    }
}

/// The differences between the messages 1 to `sent` and those that have arrived.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    pub lost: u64,
    /// The number of messages that have first arrived after a later one.
    pub reordered: u64,
    pub duplicates: u64,
}

impl Tally {
    pub fn of(sent: u64, arrived: &[u64]) -> Self {
        let mut tally = Self::default();
        let mut seen = BTreeSet::new();
        for &number in arrived {
            if !seen.insert(number) {
                tally.duplicates += 1;
            } else if seen.last() != Some(&number) {
                tally.reordered += 1;
            }
        }
        tally.lost = (1..=sent).filter(|number| !seen.contains(number)).count() as u64;
        tally
    }

    /// Returns true if all messages have arrived in order. Duplicates are allowed.
    pub fn is_good(&self) -> bool {
        self.lost == 0 && self.reordered == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tally_finds_lost_reordered_and_repeated_messages() {
        assert_eq!(Tally::of(5, &[1, 1, 3, 2, 5]), Tally { lost: 1, reordered: 1, duplicates: 1 });
    }
}
