//! Posts the batches that arrive in the tunnel to this cluster's sink, one message after the other, and queues the sink's answers.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use prost::Message as _;
use tiphys_core::body::{self, Body};
use tiphys_model::AgentName;
use tiphys_model::messages::{MAX_BATCH, MAX_MESSAGE, NO_ANSWERS, RECEIPT_TIMEOUT};
use tiphys_proto::messages::{Batch, Envelope, Receipt};
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::{Instant, timeout};

use super::cloud_event::{self, CloudEvent};
use super::outbound::{Loss, Outbound};

/// How long the sink may take for one message.
const POST_TIMEOUT: Duration = Duration::from_secs(30);
/// No further message of a batch is begun after this time, so that the receipt comes before the principal gives up.
const BATCH_TIME: Duration = Duration::from_secs(10);
/// How many batches are handled at a time, each of another sender. Further senders try again, which bounds the memory.
const MAX_BATCHES: usize = 64;
/// How many rejected messages of one sender are remembered. It is above the number of valid messages in a batch.
const MAX_REJECTED: usize = 4096;

/// The handler of the batches in the tunnel. Its HTTP client follows no redirects and uses no proxy, so it reaches only `url`.
pub(crate) struct Sink {
    url: Uri,
    client: Client<HttpConnector, Full<Bytes>>,
    outbound: Arc<Outbound>,
    /// Has an entry for each agent that has sent something, which is locked while a batch of that agent is handled.
    senders: Mutex<BTreeMap<AgentName, Arc<AsyncMutex<Progress>>>>,
    batches: Semaphore,
}

/// The agent that has sent a batch.
struct Origin {
    name: AgentName,
    /// False if it has no sink. The answers to its messages could then never be delivered.
    takes_answers: bool,
}

/// The last handled message of one sender. A batch comes again if its receipt is lost, and is then skipped up to here.
#[derive(Default)]
struct Progress {
    instance: String,
    sequence: u64,
    /// The sequence numbers of the last rejected messages, because the sender may have missed their receipt.
    rejected: BTreeSet<u64>,
}

impl Progress {
    /// Returns the verdict on a message that was handled in an earlier batch, or `None` if the message is new.
    fn recall(&self, sequence: u64) -> Option<Verdict> {
        let was_rejected = self.rejected.contains(&sequence);
        (sequence <= self.sequence).then_some(Verdict::Duplicate { was_rejected })
    }

    /// Records the verdict on a new message.
    fn advance(&mut self, sequence: u64, verdict: &Verdict) {
        match verdict {
            Verdict::Failed(_) | Verdict::Duplicate { .. } => return,
            Verdict::Delivered => {}
            Verdict::Rejected(_) => {
                self.rejected.insert(sequence);
            }
        }
        self.sequence = sequence;
        if self.rejected.len() > MAX_REJECTED {
            self.rejected.pop_first();
        }
    }
}

/// The fate of one message.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Delivered,
    /// The message was handled in an earlier batch.
    Duplicate {
        was_rejected: bool,
    },
    /// Sending the message again would not help.
    Rejected(String),
    /// The sender has to try again.
    Failed(String),
}

impl Verdict {
    fn of_status(status: StatusCode) -> Self {
        match status.as_u16() {
            200..=299 => Self::Delivered,
            300..=399 => Self::Rejected(format!(
                "the sink has answered {status}, and redirects are not followed: give the final URL in --message-sink"
            )),
            // A Knative broker answers 404 until its ingress knows it, and so does a gateway until it has the route.
            404 | 408 | 429 | 500.. => Self::Failed(format!("the sink has answered {status}")),
            _ => Self::Rejected(format!("the sink has answered {status}")),
        }
    }

    fn label(&self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Duplicate { .. } => "duplicate",
            Self::Rejected(_) => "rejected",
            Self::Failed(_) => "failed",
        }
    }
}

impl Sink {
    pub(super) fn new(url: Uri, outbound: Arc<Outbound>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
        Self { url, client, outbound, senders: Mutex::default(), batches: Semaphore::new(MAX_BATCHES) }
    }

    /// Handles a batch, and answers with its receipt. The principal has put the sender's name into the path.
    pub(crate) async fn serve(&self, request: Request<Body>) -> Response<Body> {
        let receipt = match self.receive(request).await {
            Ok(receipt) => receipt,
            Err(failure) => Receipt { failure: failure.to_owned(), ..Receipt::default() },
        };
        Response::new(body::full(receipt.encode_to_vec()))
    }

    /// Reads a batch and posts its messages. Fails with a reason for the sender if it cannot begin.
    async fn receive(&self, request: Request<Body>) -> Result<Receipt, &'static str> {
        let name = request.uri().path().trim_start_matches('/').to_owned();
        let name = AgentName::new(name).map_err(|_| "the batch names no sender")?;
        let sender = Origin { name, takes_answers: !request.headers().contains_key(NO_ANSWERS) };
        let progress = Arc::clone(self.senders.lock().entry(sender.name.clone()).or_default());
        let mut progress =
            progress.try_lock_owned().map_err(|_| "the receiver still handles an earlier batch")?;
        let _permit = self.batches.try_acquire().map_err(|_| "the receiver is busy with other senders")?;

        let Ok(Ok(bytes)) =
            timeout(RECEIPT_TIMEOUT, body::read_limited(request.into_body(), MAX_BATCH)).await
        else {
            return Err("the batch has not arrived whole");
        };
        let Batch { instance, messages } = Batch::decode(bytes).map_err(|_| "the batch is malformed")?;
        if progress.instance != instance {
            *progress = Progress { instance, ..Progress::default() };
        }
        Ok(self.post_all(&sender, messages, &mut progress).await)
    }

    /// Posts messages in order, until one fails or the time for the batch is over.
    async fn post_all(&self, sender: &Origin, messages: Vec<Bytes>, progress: &mut Progress) -> Receipt {
        let deadline = Instant::now() + BATCH_TIME;
        let mut receipt = Receipt::default();
        for encoded in messages {
            let verdict = self.post_unless_known(sender, encoded, progress).await;
            self.record(&sender.name, &verdict);
            match verdict {
                Verdict::Delivered | Verdict::Duplicate { was_rejected: false } => {}
                Verdict::Duplicate { was_rejected: true } => {
                    receipt.rejected += 1;
                    "an earlier attempt was rejected: see the log of the receiver"
                        .clone_into(&mut receipt.rejection);
                }
                Verdict::Rejected(reason) => {
                    receipt.rejected += 1;
                    receipt.rejection = reason;
                }
                Verdict::Failed(reason) => {
                    receipt.failure = reason;
                    break;
                }
            }
            receipt.handled += 1;
            if Instant::now() >= deadline {
                break;
            }
        }
        receipt
    }

    async fn post_unless_known(&self, sender: &Origin, encoded: Bytes, progress: &mut Progress) -> Verdict {
        let Ok(envelope) = Envelope::decode(encoded) else {
            return Verdict::Rejected("the message is malformed".to_owned());
        };
        let sequence = envelope.sequence;
        if let Some(verdict) = progress.recall(sequence) {
            return verdict;
        }
        let posted = timeout(POST_TIMEOUT, self.post(sender, envelope)).await;
        let verdict =
            posted.unwrap_or_else(|_| Verdict::Failed("the sink has not answered in time".to_owned()));
        progress.advance(sequence, &verdict);
        verdict
    }

    async fn post(&self, sender: &Origin, envelope: Envelope) -> Verdict {
        // Two sinks that answer everything would never stop if answers could be answered.
        let may_answer = sender.takes_answers && !envelope.is_answer;
        let request =
            CloudEvent::from_envelope(envelope).and_then(|event| event.into_request(&self.url, &sender.name));
        let request = match request {
            Ok(request) => request.map(Full::new),
            Err(invalid) => return Verdict::Rejected(invalid.to_string()),
        };
        let (head, incoming) = match self.client.request(request).await {
            Ok(response) => response.into_parts(),
            Err(error) => {
                return Verdict::Failed(format!("the sink cannot be reached: {}", root_cause(&error)));
            }
        };
        // The body is always read, because the connection could not be used again otherwise.
        let body = body::read_limited(body::boxed(incoming), MAX_MESSAGE).await;
        if head.status.is_success() && may_answer && cloud_event::is_announced(&head.headers) {
            match body {
                Ok(body) => self.queue_answer(&sender.name, &head.headers, body),
                Err(error) => {
                    let reason = format!("the sink's answer cannot be read: {error}");
                    self.outbound.record_loss(Loss::Invalid, &sender.name, 1, &reason);
                }
            }
        }
        Verdict::of_status(head.status)
    }

    /// Queues the sink's answer as a new message to the agent that it answers.
    fn queue_answer(&self, receiver: &AgentName, headers: &HeaderMap, body: Bytes) {
        match CloudEvent::from_http(headers, body) {
            Ok(event) => {
                let answer = Envelope { is_answer: true, ..event.into_envelope() };
                let full = self.outbound.push(std::slice::from_ref(receiver), answer);
                self.outbound.record_loss(Loss::Overflow, receiver, full.len(), "the queue is full");
            }
            Err(invalid) => {
                let reason = format!("the sink's answer is invalid: {invalid}");
                self.outbound.record_loss(Loss::Invalid, receiver, 1, &reason);
            }
        }
    }

    fn record(&self, sender: &AgentName, verdict: &Verdict) {
        self.outbound.metrics.received.with_label_values(&[verdict.label()]).inc();
        if let Verdict::Rejected(reason) | Verdict::Failed(reason) = verdict
            && self.outbound.may_warn("sink")
        {
            tracing::warn!(%sender, reason = reason.as_str(), "a message was not delivered to the sink");
        }
    }
}

/// Returns the message of an error's innermost cause. hyper-util's own message only names the step that has failed.
fn root_cause(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => root_cause(cause),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::Metrics;
    use super::*;

    #[test]
    fn status_decides_whether_a_message_comes_again() {
        for (codes, label) in [
            (&[200_u16, 202, 204][..], "delivered"),
            (&[301, 307, 400, 409, 413][..], "rejected"),
            (&[404, 408, 429, 500, 503][..], "failed"),
        ] {
            for code in codes {
                assert_eq!(Verdict::of_status(StatusCode::from_u16(*code).unwrap()).label(), label, "{code}");
            }
        }
    }

    #[test]
    fn progress_recalls_the_newest_rejections() {
        let mut progress = Progress::default();
        let last = MAX_REJECTED as u64 + 1;
        for sequence in 1..=last {
            progress.advance(sequence, &Verdict::Rejected(String::new()));
        }
        progress.advance(last + 1, &Verdict::Delivered);
        progress.advance(last + 2, &Verdict::Failed(String::new()));
        assert_eq!(progress.rejected.len(), MAX_REJECTED);
        assert_eq!(progress.recall(last), Some(Verdict::Duplicate { was_rejected: true }));
        assert_eq!(progress.recall(last + 1), Some(Verdict::Duplicate { was_rejected: false }));
        assert_eq!(progress.recall(last + 2), None);
    }

    /// The messages lack all attributes, so each new one is rejected without a request to the sink.
    #[tokio::test]
    async fn repeated_batch_is_skipped_unless_the_sender_restarted() {
        let outbound = Arc::new(Outbound::new(Metrics::new(&prometheus::Registry::new()).unwrap()));
        let sink = Sink::new(Uri::from_static("http://sink.invalid/"), outbound);
        let encode = |sequence| Bytes::from(Envelope { sequence, ..Envelope::default() }.encode_to_vec());
        for (instance, last, posted) in [("first", 2_u64, 2_u64), ("first", 3, 3), ("second", 3, 6)] {
            let batch = Batch { instance: instance.to_owned(), messages: (1..=last).map(encode).collect() };
            let request =
                Request::post("http://messages/shop").body(body::full(batch.encode_to_vec())).unwrap();
            let receipt = sink.receive(request).await.unwrap();
            // The sender may have missed the first receipt, so a repeated message counts as rejected again.
            assert_eq!([receipt.handled, receipt.rejected].map(u64::from), [last, last], "{instance} {last}");
            assert_eq!(sink.outbound.metrics.received.with_label_values(&["rejected"]).get(), posted);
        }
    }
}
