//! Keeps a session with the principal open, and runs the features that belong to it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::{EventKind, Payload, Target};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::readiness::Condition;
use tiphys_core::process::{clock, tasks};
use tiphys_net::transport;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump;
use tiphys_sync::session::topic::Topics;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use crate::app::components::Assembly;
use crate::app::tunnel::keep_tunnel_open;
use crate::connection::ping::{self, wait_for_silence};
use crate::connection::principal::Principal;
use crate::connection::{Error, Link};
use crate::pause::PauseSettings;

/// With the time for an answer and for a new connection, a lost one is replaced within 15 seconds. Each call costs the principal
/// CPU time, for every agent.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The same if another principal can take over.
const PING_INTERVAL_OF_SEVERAL: Duration = Duration::from_secs(3);
/// Longest time for the first answer on a connection.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait for the features of a principal before this process takes over from another one.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// Longest pause after errors that are [retried soon](Error::is_retried_soon).
const SHORT_DELAY: Duration = Duration::from_secs(5);

/// Publishes the connection's state to the agent's handle and the readiness check.
#[derive(Debug)]
pub(crate) struct ConnectionStatus {
    pub(crate) connected: watch::Sender<bool>,
    pub(crate) principal: Condition,
    /// When the principal accepted the open stream.
    pub(crate) accepted: Mutex<Option<Instant>>,
}

impl ConnectionStatus {
    fn set_connected(&self) {
        *self.accepted.lock() = Some(Instant::now());
        self.connected.send_replace(true);
        self.principal.ready();
    }

    /// Returns for how long a stream was open; zero if the principal accepted none.
    fn set_disconnected(&self, reason: impl Into<String>) -> Duration {
        self.principal.not_ready(reason);
        self.connected.send_replace(false);
        self.accepted.lock().take().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Everything that runs while the agent is connected.
pub(crate) struct Session<L> {
    pub(crate) link: Arc<L>,
    pub(crate) principal: Arc<Principal>,
    pub(super) parts: Assembly,
    pub(crate) topics: Arc<Topics>,
    pub(crate) heartbeat: Option<Duration>,
    pub(crate) pauses: Schedule,
    pub(crate) fleet: PauseSettings,
    pub(crate) catalog: bool,
    pub(crate) serves_manifests: bool,
    pub(crate) status: ConnectionStatus,
}

impl<L: Link> Session<L> {
    /// Connects, and reconnects until cancelled. The delays grow while attempts fail.
    ///
    /// # Errors
    /// The first connection's error, if retrying cannot solve it: the address belongs to another service, or the options
    /// are wrong. Certificate errors are retried, because both sides reload their certificates.
    pub(crate) async fn run(self, cancel: CancellationToken) -> Result<(), transport::Error> {
        let mut was_connected = false;
        let mut backoff = Backoff::random(self.pauses);
        let mut time_limit = ping::TIMEOUT;
        let metrics = &self.principal.metrics;
        loop {
            let outcome = tokio::select! {
                biased;
                () = cancel.cancelled() => return Ok(()),
                outcome = self.connect(&cancel, !was_connected, time_limit) => outcome,
            };
            match outcome {
                // A large message on a slow link gets through in the end.
                Error::Stalled => time_limit = MAX_TIMEOUT.min(2 * time_limit),
                Error::Ended(_) => time_limit = ping::TIMEOUT,
                _ => {}
            }
            let is_replaced = matches!(outcome, Error::Replaced);
            let was_replaced = is_replaced && self.principal.is_replaced.swap(true, Ordering::Relaxed);
            let worked = self.status.set_disconnected(format!("not connected: {outcome}"));
            metrics.connection_status.set(0);
            metrics.connection_start.set(0.0);
            if matches!(outcome, Error::Refused(_)) {
                metrics.auth_failures.inc();
            }
            if cancel.is_cancelled() {
                return Ok(());
            }
            metrics.connection_failures.with_label_values(&[outcome.label()]).inc();
            let outcome = match outcome {
                Error::Dial(error) if !was_connected && error.is_misconfiguration() => return Err(error),
                other => other,
            };
            was_connected |= !worked.is_zero();
            if outcome.is_retried_soon() {
                backoff.limit(SHORT_DELAY);
            }
            // An operator moves this agent, and the next attempt may reach the right principal.
            if matches!(&outcome, Error::Ended(pump::End::Broken(status)) if status.code() == Code::Aborted) {
                backoff.reset();
            }
            let pause = backoff.next_delay(worked);
            if matches!(outcome, Error::Renewed | Error::Renamed | Error::TakenOver) {
                tracing::info!(reason = %outcome, retry_in = ?pause, "connecting again");
            } else if !was_replaced {
                tracing::warn!(reason = %outcome, retry_in = ?pause, "not connected to the principal");
            }
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Ok(()),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Runs one connection until it ends. `is_first`: the principal has not accepted this process yet. `time_limit`: time
    /// for the answer to the first ping.
    async fn connect(&self, cancel: &CancellationToken, is_first: bool, time_limit: Duration) -> Error {
        let (link, principal) = (&self.link, &self.principal);
        let offer = self.parts.hosts.missing().fold(Features::offered(self.catalog), Features::without);
        let offer = offer.without(if self.fleet.is_enabled { Feature::NoControl } else { Feature::Control });
        let offer = if self.serves_manifests { offer } else { offer.without(Feature::Manifests) };
        let elsewhere =
            if is_first { self.parts.other_namespaces.copies_elsewhere().await } else { Vec::new() };
        let cluster_names = self.parts.describer.cluster_names().await;
        let claims = self.parts.describer.claims(&elsewhere, cluster_names.clone());
        let opened = match link.open(principal.mode, offer, claims).await {
            Ok(opened) => opened,
            Err(error) => return error,
        };
        principal.agent_name.set(&opened.agent);
        if !opened.principal_namespace.is_empty() {
            principal.namespaces.principal.set(&opened.principal_namespace);
        }
        let mut accepted = opened.features.clone();
        // Before the first status, which would hide its operation from a principal that is not known to be Tiphys.
        accepted.borrow().iter().for_each(|features| principal.set_peer_features(features));
        if principal.is_replaced() {
            // A principal of argocd-agent answers late, and accepts every process.
            let answer = tokio::time::timeout(ANSWER_TIME, accepted.wait_for(Option::is_some)).await;
            let is_refused = matches!(answer, Ok(Err(_)));
            if !is_refused {
                self.parts.copies.take_over();
            }
        }
        let has_several = accepted.borrow().as_ref().is_some_and(|features| features.has(Feature::Pings));
        let interval = if has_several { PING_INTERVAL_OF_SEVERAL } else { PING_INTERVAL };
        let silence = wait_for_silence(opened.ping, interval, time_limit);
        // The stream counts as connected once the principal has accepted it, with its response or its first
        // acknowledgement.
        let report_connected = async {
            if accepted.wait_for(Option::is_some).await.is_ok() {
                let metrics = &principal.metrics;
                metrics.connections.inc();
                metrics.connection_status.set(1);
                metrics.connection_start.set(clock::now().as_millisecond() as f64 / 1000.0);
                self.status.set_connected();
                self.parts.other_namespaces.queue_copies_elsewhere(elsewhere);
            }
            std::future::pending().await
        };
        // A separate task, so that tunnel traffic does not delay events. Aborted at the end of the session.
        let _tunnel = {
            let (link, hosts, mode) = (Arc::clone(link), self.parts.hosts.clone(), principal.mode);
            let features = opened.features.clone();
            AbortOnDropHandle::new(tasks::spawn(async move {
                keep_tunnel_open(&*link, mode, &hosts, features).await
            }))
        };
        // Logs and terminals for argocd-agent principals, likewise in a separate task.
        let _answers = {
            let (link, events, mode) = (Arc::clone(link), self.parts.api_requests.clone(), principal.mode);
            AbortOnDropHandle::new(tasks::spawn(async move { events.serve_streams(&*link, mode).await }))
        };
        // A separate task, so that an event does not poll everything else that the agent waits for.
        let pumping = in_own_task(pump::run(
            Arc::clone(&self.topics),
            Arc::clone(&principal.outbox),
            opened.features,
            opened.max_message_size,
            opened.incoming,
            opened.outgoing,
            cancel.clone(),
        ));
        let end = tokio::select! {
            biased;
            end = pumping => end,
            never = report_connected => never,
            never = self.send_heartbeats() => never,
            has_answered = silence => return if has_answered { pump::End::Silent.into() } else { Error::Stalled },
            reason = link.needs_reconnect() => return reason,
            () = self.parts.describer.cluster_renamed(&cluster_names) => return Error::Renamed,
        };
        match end {
            pump::End::Broken(status) if status.code() == Code::AlreadyExists => Error::Replaced,
            pump::End::Broken(status)
                if matches!(
                    status.code(),
                    Code::Unauthenticated | Code::PermissionDenied | Code::FailedPrecondition
                ) =>
            {
                Error::Refused(status)
            }
            end => Error::Ended(end),
        }
    }

    /// Waits forever without an interval.
    async fn send_heartbeats(&self) -> pump::End {
        let Some(interval) = self.heartbeat else { return std::future::pending().await };
        let mut tick = tokio::time::interval(interval);
        loop {
            tick.tick().await;
            self.principal.request("heartbeat", Target::Heartbeat, EventKind::Ping, Payload::Empty);
        }
    }
}

/// Starts `work` at once. As with the future itself, dropping the result ends it, and its panic reaches the caller.
pub(super) fn in_own_task<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> {
    let task = AbortOnDropHandle::new(tasks::spawn(work));
    async {
        match task.await.map_err(JoinError::try_into_panic) {
            Ok(output) => output,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }
}
