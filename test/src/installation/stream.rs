//! Observes an agent's stream from the agent's side, with exact times.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use tiphys_agent::fleet::sessions::{
    Error, Link, LogAndTerminalStreams, ManifestClient, MessageClient, OpenStream, Tunnel,
};
use tiphys_model::Mode;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_sync::session::features::Features;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// Number of times that it was opened.
    pub opened: u64,
    /// Number of failed attempts to open it.
    pub failed: u64,
    /// Error of the last failed attempt.
    pub failure: String,
    /// Start of the current interruption; `None` while the stream is open, and before it was first opened.
    pub away: Option<Instant>,
    /// Longest interruption that has ended.
    pub longest: Duration,
}

/// Records when a stream opens and ends.
#[derive(Debug)]
pub struct Witness(watch::Sender<Seen>);

impl Default for Witness {
    fn default() -> Self {
        Self(watch::channel(Seen::default()).0)
    }
}

impl Witness {
    pub fn look(&self) -> Seen {
        self.0.borrow().clone()
    }

    pub fn follow(&self) -> watch::Receiver<Seen> {
        self.0.subscribe()
    }

    pub fn is_open(&self) -> bool {
        let seen = self.0.borrow();
        seen.opened > 0 && seen.away.is_none()
    }

    pub fn forget_longest(&self) {
        self.0.send_modify(|seen| seen.longest = Duration::ZERO);
    }

    fn opened(&self) {
        self.0.send_modify(|seen| {
            seen.opened += 1;
            if let Some(away) = seen.away.take() {
                seen.longest = seen.longest.max(away.elapsed());
            }
        });
    }

    fn ended(&self) {
        self.0.send_modify(|seen| seen.away = Some(Instant::now()));
    }

    fn failed(&self, error: &Error) {
        self.0.send_modify(|seen| {
            seen.failed += 1;
            seen.failure = error.to_string();
        });
    }
}

/// A link whose streams are observed.
pub struct Observed<L> {
    link: L,
    witness: Arc<Witness>,
}

impl<L> Observed<L> {
    /// Records the streams of `link` in `witness`.
    pub fn new(link: L, witness: Arc<Witness>) -> Self {
        Self { link, witness }
    }
}

impl<L: Link> Link for Observed<L> {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let mut opened =
            self.link.open(mode, offer, claims).await.inspect_err(|error| self.witness.failed(error))?;
        opened.incoming = Incoming {
            inner: opened.incoming,
            features: opened.features.clone(),
            witness: Arc::clone(&self.witness),
            is_open: false,
        }
        .boxed();
        Ok(opened)
    }

    async fn tunnel(&self, mode: Mode) -> Result<Tunnel, Error> {
        self.link.tunnel(mode).await
    }

    async fn log_and_terminal_streams(&self, mode: Mode) -> Result<LogAndTerminalStreams, Error> {
        self.link.log_and_terminal_streams(mode).await
    }

    async fn manifest_client(&self, mode: Mode) -> Result<ManifestClient, Error> {
        self.link.manifest_client(mode).await
    }

    async fn message_client(&self, mode: Mode) -> Result<MessageClient, Error> {
        self.link.message_client(mode).await
    }

    async fn needs_reconnect(&self) -> Error {
        self.link.needs_reconnect().await
    }
}

/// Messages of the principal. The stream is open once the principal has answered the request, and ends when it is
/// closed, fails or is dropped.
struct Incoming {
    inner: BoxStream<'static, Result<WireEvent, Status>>,
    features: watch::Receiver<Option<Features>>,
    witness: Arc<Witness>,
    is_open: bool,
}

impl Incoming {
    fn end(&mut self) {
        if std::mem::take(&mut self.is_open) {
            self.witness.ended();
        }
    }
}

impl Stream for Incoming {
    type Item = Result<WireEvent, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let polled = self.inner.poll_next_unpin(context);
        if !self.is_open && self.features.borrow().is_some() {
            self.is_open = true;
            self.witness.opened();
        }
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.end();
        }
        polled
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.end();
    }
}
