//! The work that only one replica does, and the Lease that says which.
//!
//! Each duty compares the whole index with the state that it wants, and writes by compare-and-swap. So a new leader needs
//! nothing from the former one, and two that overlap do no harm.
//!
//! A leader that cannot reach the pods would make all their services critical. So the Lease has the highest [`Rank`] that has held
//! it, and a lower one never takes it: without a leader, statuses stay as they are.

mod checks;
mod pods;
mod reports;
mod uses;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use serde_json::json;
use tiphys_core::process::backoff::Backoff;
use tiphys_core::process::clock;
use tiphys_core::process::retry::{QUICK, retry};
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::catalog::NAMESPACE;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::Kind;
use crate::heartbeats::{Heartbeats, address_of};
use crate::lookups::Lookups;
use crate::metrics::Metrics;
use crate::probe::Prober;
use crate::state::{CHECKS, EXPIRY, Lease, RANK, State};
use crate::writer::{Error, Writer};

const RENEWAL: Duration = Duration::from_secs(5);
/// Time for giving the Lease back at a shutdown.
const RELEASE: Duration = Duration::from_secs(1);

/// Whether a replica may lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RunChecks {
    /// Unless one that is more likely to reach the pods has led.
    #[default]
    Auto,
    Always,
    Never,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// It has no pod's address, as on a laptop.
    Outside = 0,
    /// The NetworkPolicies of its application's pod apply to it.
    Sidecar = 1,
    Cluster = 2,
}

impl Rank {
    /// `None` if it never leads.
    pub(crate) fn of(wish: RunChecks, peer: SocketAddr, http: &[SocketAddr]) -> Option<Self> {
        match wish {
            RunChecks::Never => None,
            RunChecks::Auto if peer.ip().is_loopback() => Some(Self::Outside),
            RunChecks::Auto if http.iter().all(|address| address.ip().is_loopback()) => Some(Self::Sidecar),
            RunChecks::Auto | RunChecks::Always => Some(Self::Cluster),
        }
    }

    /// A holder that writes no rank is at least a sidecar if it has a pod's address.
    fn of_lease(lease: &Lease) -> u8 {
        let is_in_pod = address_of(&lease.holder).is_some_and(|address| !address.ip().is_loopback());
        lease.rank.unwrap_or_default().max(if is_in_pod { Self::Sidecar } else { Self::Outside } as u8)
    }
}

pub(crate) struct Leader {
    pub(crate) rank: Rank,
    pub(crate) client: Client,
    pub(crate) state: Arc<State>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) heartbeats: Arc<Heartbeats>,
    pub(crate) lookups: Arc<Lookups>,
    pub(crate) recorder: EventRecorder,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) prober: Prober,
}

impl Leader {
    pub(crate) async fn run(self: Arc<Self>, stop: &CancellationToken) {
        while let Some(mut version) = stop.run_until_cancelled(self.acquire()).await {
            tracing::info!("this replica runs the checks");
            self.metrics.leads.set(1);
            let duties = async {
                tokio::join!(checks::run(&self), pods::run(&self), reports::run(&self), uses::run(&self))
            };
            tokio::select! {
                error = self.renew(&mut version) => tracing::warn!(%error, "this replica stops running the checks"),
                _ = Box::pin(duties) => {}
                () = stop.cancelled() => {
                    if !matches!(timeout(RELEASE, self.write("", Some(version))).await, Ok(Ok(_))) {
                        tracing::warn!(after = ?EXPIRY, "cannot release the Lease; another replica will take it");
                    }
                }
            }
            self.metrics.leads.set(0);
            self.metrics.exports_too_large.set(0);
        }
    }

    /// Returns the version of the Lease.
    async fn acquire(&self) -> u64 {
        self.state.until(|_| true).await;
        let (mut leases, mut backoff) = (self.state.checks.subscribe(), Backoff::random(QUICK));
        let mut is_outranked = false;
        loop {
            let seen = leases.borrow_and_update().clone();
            let was_outranked = is_outranked;
            is_outranked = seen.as_ref().is_some_and(|it| Rank::of_lease(it) > self.rank as u8);
            if is_outranked {
                if !was_outranked {
                    tracing::info!(
                        "this replica leaves the checks to the cluster's own catalog; if that is gone for good, \
                         delete the Lease {NAMESPACE}/{CHECKS}"
                    );
                }
                // The sender is a field of the state.
                _ = leases.changed().await;
                continue;
            }
            // Only this process listens at its address, so a holder with that address is a former process.
            let is_free = |it: &Lease| {
                it.holder.is_empty()
                    || Rank::of_lease(it) < self.rank as u8
                    || address_of(&it.holder) == address_of(&self.heartbeats.identity)
            };
            if !seen.as_ref().is_some_and(is_free) && timeout(EXPIRY, leases.changed()).await.is_ok() {
                continue;
            }
            let Some(seen) = seen else { continue };
            match self.write(&self.heartbeats.identity, seen.version).await {
                Ok(version) => return version,
                Err(Error::Conflict) => {}
                Err(error) => tracing::warn!(%error, "cannot take the Lease, so no checks run; trying again"),
            }
            sleep(backoff.next_delay(Duration::ZERO)).await;
        }
    }

    /// Ends before another replica can take the Lease.
    async fn renew(&self, version: &mut u64) -> Error {
        let is_transient = |error: &Error| error.is_transient() && !matches!(error, Error::Conflict);
        loop {
            sleep(RENEWAL).await;
            let known = Some(*version);
            let renewal = retry(RENEWAL, is_transient, || self.write(&self.heartbeats.identity, known));
            match timeout(RENEWAL, renewal).await.unwrap_or(Err(Error::Silent)) {
                Ok(next) => *version = next,
                Err(error) => return error,
            }
        }
    }

    async fn write(&self, holder: &str, version: Option<u64>) -> Result<u64, Error> {
        let now = format!("{:.6}", clock::now());
        let spec =
            json!({"holderIdentity": holder, "leaseDurationSeconds": EXPIRY.as_secs(), "renewTime": now});
        let fields =
            json!({"metadata": {"annotations": {RANK: (self.rank as u8).to_string()}}, "spec": spec});
        self.writer.write(Kind::Lease, CHECKS, version.into(), &fields).await
    }
}

/// Runs a duty's `step` after each change, at most once in `pause`, and again with backoff while it fails.
async fn repeat<F: Future<Output = Result<(), Error>>>(
    duty: &'static str,
    mut changes: watch::Receiver<()>,
    pause: Duration,
    step: impl Fn() -> F,
) {
    let mut backoff = Backoff::random(QUICK);
    loop {
        changes.mark_unchanged();
        if let Err(error) = step().await {
            tracing::warn!(duty, %error, "cannot write; trying again");
            sleep(backoff.next_delay(pause)).await;
            continue;
        }
        backoff.reset();
        sleep(pause).await;
        if changes.changed().await.is_err() {
            return;
        }
    }
}
