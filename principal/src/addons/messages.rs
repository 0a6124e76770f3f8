//! Relays messages between clusters: decides who may send to whom, and passes each batch into its receiver's tunnel.
//!
//! The principal queues nothing, and does not read a batch. A message stays with its sender until the receiver has confirmed it,
//! so it is not lost with a principal, and does not overtake another one when an agent moves.

pub(crate) mod metrics;
pub(crate) mod options;
mod rules;
pub(crate) mod service;

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use prost::Message as _;
use tiphys_core::body::{self, Body, ReadError};
use tiphys_model::AgentName;
use tiphys_model::messages::{HOST, MAX_CALLS, NO_ANSWERS, RECEIPT_TIMEOUT};
use tiphys_model::selector::Selector;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::StrictBody;
use tiphys_proto::messages::{Receipt, Receivers};
use tiphys_sync::session::features::Feature;
use tokio::sync::Semaphore;

use self::metrics::MessageMetrics;
pub use self::rules::MessageRules;
use self::rules::Party;
use crate::component::Component;
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::Agent;
use crate::servers::ForwardedHandler;

/// The size limit of a receipt, in bytes.
const MAX_RECEIPT: usize = 4096;

/// Handles the batches that other principals forward, because their receiver's tunnel ends here.
pub(crate) const HANDLER: (&str, ForwardedHandler) =
    (HOST, |_, receiver, request| Box::pin(forward(receiver, request)));

/// The component that relays messages between agents. It exists only with `--message-rules`.
pub(crate) struct MessageRelay {
    rules: MessageRules,
    registry: Arc<AgentRegistry>,
    metrics: MessageMetrics,
}

/// Has a permit for each batch that one sender may have on its way, which bounds the memory that it takes here.
struct SenderLimit(Semaphore);

impl Default for SenderLimit {
    fn default() -> Self {
        // Calls that the sender has given up may still run here for a moment.
        Self(Semaphore::new(2 * MAX_CALLS))
    }
}

/// The reason why a batch cannot be delivered now. Its sender tries again.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("too many batches of this sender are on their way")]
    Busy,
    #[error("the receiver is disconnected")]
    Disconnected,
    #[error("the receiver was started without --message-sink")]
    NoSink,
    #[error("the receiver's tunnel is not open")]
    NoTunnel,
    #[error("the receiver has not answered in time")]
    TimedOut,
    #[error("the receiver cannot be reached: {0}")]
    Status(StatusCode),
    #[error("the request cannot be built: {0}")]
    Request(#[from] http::Error),
    #[error("the receiver's tunnel broke: {0}")]
    Broken(#[from] hyper::Error),
    #[error("the receipt cannot be read: {0}")]
    Unreadable(#[from] ReadError),
    #[error("the receipt is malformed: {0}")]
    Malformed(#[from] prost::DecodeError),
}

impl Component for MessageRelay {}

impl MessageRelay {
    pub(crate) fn new(rules: MessageRules, registry: Arc<AgentRegistry>, metrics: MessageMetrics) -> Self {
        Self { rules, registry, metrics }
    }

    fn party(&self, name: &AgentName) -> Party {
        Party { name: name.clone(), labels: self.registry.clusters().labels(name) }
    }

    /// Returns the reason if no rule lets `sender` send to `receiver`.
    fn prohibition(&self, sender: &AgentName, receiver: &AgentName) -> Option<String> {
        if self.rules.allow(&self.party(sender), &self.party(receiver)) {
            return None;
        }
        Some(format!(
            "no rule lets {sender} send to {receiver}: check the name, or add a rule to the principal's --message-rules"
        ))
    }

    /// Returns true if the agent had no sink in its last session. One that has not connected since this process started may have
    /// one.
    fn lacks_sink(&self, name: &AgentName) -> bool {
        self.registry.agents().get(name).is_some_and(|agent| !agent.has(Feature::MessageSink))
    }

    /// Checks that `sender` can send to the agent of this name. The rules are asked first, so that a sender learns nothing about
    /// agents that it may not send to.
    fn resolve_name(&self, sender: &AgentName, receiver: &AgentName) -> Receivers {
        if let Some(refusal) = self.prohibition(sender, receiver) {
            return Receivers { refusal, is_forbidden: true, ..Receivers::default() };
        }
        if !self.registry.is_known(receiver) {
            return not_found(format!("no agent is named {receiver}: `tiphys status` lists the agents"));
        }
        if self.lacks_sink(receiver) {
            return not_found(format!(
                "{receiver} receives no messages: start its agent with --message-sink"
            ));
        }
        Receivers { names: vec![receiver.to_string()], ..Receivers::default() }
    }

    /// Returns the other agents that `selector` matches, and that `sender` can send to, whether they are connected or not.
    fn resolve_selector(&self, sender: &AgentName, selector: &Selector) -> Receivers {
        let from = self.party(sender);
        let mut names = Vec::new();
        for name in self.registry.listed().into_keys() {
            if name == *sender || !self.registry.is_known(&name) || self.lacks_sink(&name) {
                continue;
            }
            let to = self.party(&name);
            if selector.matches(&to.labels) && self.rules.allow(&from, &to) {
                names.push(name.to_string());
            }
        }
        if names.is_empty() {
            return not_found(format!(
                "the selector matches no agent that {sender} can send to: check the labels of the cluster Secrets, the \
                 principal's --message-rules, and the receivers' --message-sink"
            ));
        }
        Receivers { names, ..Receivers::default() }
    }

    /// Passes a batch on if the rules allow it, and returns the receiver's receipt, or one that says why there is none.
    async fn deliver(&self, sender: &Agent, receiver: &AgentName, batch: Bytes) -> Receipt {
        let count = |outcome: &str| self.metrics.batches.with_label_values(&[outcome]).inc();
        if let Some(refusal) = self.prohibition(&sender.name, receiver) {
            count("forbidden");
            return Receipt { refusal, ..Receipt::default() };
        }
        let posted = tokio::time::timeout(RECEIPT_TIMEOUT, self.post(sender, receiver, batch)).await;
        match posted.unwrap_or(Err(Failure::TimedOut)) {
            Ok(receipt) => {
                count("relayed");
                receipt
            }
            Err(failure) => {
                count("failed");
                Receipt { failure: failure.to_string(), ..Receipt::default() }
            }
        }
    }

    /// Posts a batch into the receiver's tunnel, here or at another principal. The path tells the receiver who has sent it.
    async fn post(&self, sender: &Agent, receiver: &AgentName, batch: Bytes) -> Result<Receipt, Failure> {
        let limit = sender.state::<SenderLimit>();
        let _permit = limit.0.try_acquire().map_err(|_| Failure::Busy)?;
        let receiver = self.registry.agents().get_connected(receiver).ok_or(Failure::Disconnected)?;
        // An agent without the feature could take the request for one to its API server.
        if !receiver.has(Feature::MessageSink) {
            return Err(Failure::NoSink);
        }
        let tunnel = receiver.tunnel().await.map_err(|_| Failure::NoTunnel)?;

        let mut request = Request::post(format!("http://{HOST}/{}", sender.name));
        if !sender.has(Feature::MessageSink) {
            request = request.header(NO_ANSWERS, "true");
        }
        let response = tunnel.send(request.body(body::full(batch))?).await?;
        if response.status() != StatusCode::OK {
            return Err(Failure::Status(response.status()));
        }
        let receipt = body::read_limited(strict(response.into_body()), MAX_RECEIPT).await?;
        Ok(Receipt::decode(receipt)?)
    }
}

fn not_found(refusal: String) -> Receivers {
    Receivers { refusal, ..Receivers::default() }
}

fn strict(incoming: Incoming) -> Body {
    body::boxed(StrictBody::from(incoming))
}

/// Passes a batch from another principal into the receiver's tunnel. That principal has checked the sender and the rules.
async fn forward(receiver: Arc<Agent>, request: Request<Incoming>) -> Result<Response<Body>, Refusal> {
    let failed = |failure: Failure| Refusal::new(StatusCode::BAD_GATEWAY, "messages", failure.to_string());
    let tunnel = receiver.own_tunnel().await.map_err(|_| failed(Failure::NoTunnel))?;
    let response = tunnel.send(request.map(strict)).await.map_err(|error| failed(error.into()))?;
    Ok(response.map(strict))
}
