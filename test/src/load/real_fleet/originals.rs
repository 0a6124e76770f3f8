//! Watches the Applications at the control plane. An agent's acknowledged status need not be stored yet, so only this watch tells
//! when users can see it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::bail;
use futures::StreamExt as _;
use kube::Client;
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt as _, watcher};
use tiphys_kube::kinds;
use tiphys_model::argocd::{Application, HealthStatus, OperationPhase};
use tiphys_model::{Kind, Object};
use tokio::sync::watch;

use super::objects::number_of;

/// The parts of an Application at the control plane that the benchmark waits for.
#[derive(Default)]
pub(super) struct Shown {
    revision: String,
    pub(super) health: Option<HealthStatus>,
    /// The user whose sync has succeeded, unless another operation is requested or running.
    pub(super) synced_by: Option<String>,
}

impl Shown {
    fn of(object: &Object) -> Self {
        let application = Application::of(object);
        let status = application.status();
        let mut synced_by = None;
        if let Some(state) = status.operation_state()
            && state.phase() == Some(OperationPhase::Succeeded)
            && !application.has_operation()
        {
            synced_by = Some(state.operation().username().to_owned());
        }
        let revision = status.sync().revisions().single().to_owned();
        let health = status.health().status();
        Self { revision, health, synced_by }
    }
}

pub(super) struct Originals {
    shown: Vec<watch::Sender<Shown>>,
    writes: AtomicU64,
    is_listing: AtomicBool,
}

impl Originals {
    pub(super) fn new(applications: usize) -> Self {
        Self {
            shown: (0..applications).map(|_| watch::Sender::default()).collect(),
            writes: AtomicU64::new(0),
            is_listing: AtomicBool::new(true),
        }
    }

    /// Returns the number of changes that the watch has reported so far.
    pub(super) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Returns true while the watch lists all Applications, which in a large fleet keeps the API server busy for minutes.
    pub(super) fn is_listing(&self) -> bool {
        self.is_listing.load(Ordering::Relaxed)
    }

    /// Returns the number of Applications whose last comparison was with this revision.
    pub(super) fn count_at(&self, revision: &str) -> usize {
        self.shown.iter().filter(|shown| shown.borrow().revision == revision).count()
    }

    pub(super) async fn until(
        &self,
        application: usize,
        is_so: impl FnMut(&Shown) -> bool,
    ) -> anyhow::Result<()> {
        let mut states = self.shown[application].subscribe();
        states.wait_for(is_so).await?;
        Ok(())
    }

    /// Follows the Applications in all namespaces. It returns only with an error.
    pub(super) async fn follow(self: Arc<Self>, client: Client) -> anyhow::Result<()> {
        let events = watcher(kinds::api(&client, Kind::Application, None), watcher::Config::default());
        let mut changes = pin!(events.default_backoff());
        while let Some(change) = changes.next().await {
            match change {
                Ok(Event::Init) => self.is_listing.store(true, Ordering::Relaxed),
                Ok(Event::InitDone) => self.is_listing.store(false, Ordering::Relaxed),
                Ok(Event::Delete(_)) => {}
                Ok(Event::Apply(application) | Event::InitApply(application)) => {
                    self.shown[number_of(&application)?].send_replace(Shown::of(&application));
                    self.writes.fetch_add(1, Ordering::Relaxed);
                }
                // A new list would count as a write of each Application, so the reader of the results has to know.
                Err(error) => eprintln!("the watch at the control plane has failed, and restarts: {error}"),
            }
        }
        bail!("the watch at the control plane has ended")
    }
}
