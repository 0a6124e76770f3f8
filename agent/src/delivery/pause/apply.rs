//! Makes the cluster follow the pauses, and tells the principal how far it does.
//!
//! This file has the I/O. All decisions of the loop are in [`PauseMachine`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_model::argocd::{ProjectSpec, field};
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{EventKind, Kind, Mode, Object, Target};
use tiphys_rules::pause::{self, Record, Unfinished};
use tiphys_rules::sync::ownership::Decision;
use tiphys_sync::reconciler::Reconciler;
use tokio::time::Instant;

use super::PauseState;
use super::machine::{Effect, Observation, PauseMachine, Restored, Setup, Stage};
use super::stored::{self, StoredPauses, WriteOutcome};
use crate::fleet::sessions::principal::Principal;

/// The parts of the agent on which pauses act.
pub(super) struct Cluster {
    pub(super) reconciler: Arc<Reconciler>,
    pub(super) principal: Arc<Principal>,
    /// The API for the ConfigMaps in the agent's namespace.
    pub(super) maps: Api<ConfigMap>,
    /// The agent has a label selector, which may hide AppProjects from it.
    pub(super) has_selector: bool,
}

impl Cluster {
    /// Overwrites each message of Argo CD that a sync is halted by a sync window, because it may be from an earlier window.
    /// Argo CD writes the message again if the sync is still halted. Returns false if a write has failed or timed out.
    async fn reset_halted_syncs(&self) -> bool {
        let applications = self.reconciler.stores.applications().all();
        let halted = applications.iter().filter(|application| pause::is_blocked(application));
        let keys: Vec<_> = halted.map(|application| application.key(Kind::Application)).collect();
        let writes = try_join_all(keys.iter().map(|key| self.reconciler.apply(key, reset_halted_sync)));
        match tokio::time::timeout(stored::TIMEOUT, writes).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => tracing::warn!(%error, "cannot ask Argo CD whether a sync is halted; retrying"),
            Err(error) => tracing::warn!(%error, "cannot ask Argo CD whether a sync is halted; retrying"),
        }
        false
    }

    /// Waits for the first list of each of Argo CD's core kinds, except those that RBAC forbids this agent to list.
    async fn wait_for_lists(&self) {
        self.reconciler.stores.synced(|_| false, |_| {}).await;
    }

    /// Waits for the first lists, and returns the pauses that have sync windows in the AppProjects. Returns `None` if RBAC
    /// forbids this agent to list AppProjects.
    async fn pauses_in_windows(&self) -> Option<Vec<Record>> {
        self.wait_for_lists().await;
        let projects = self.reconciler.stores.of(Kind::AppProject);
        if !projects.is_synced() {
            return None;
        }
        Some(pause::pauses_in_windows(projects.all().iter().map(|project| &**project), clock::now()))
    }

    /// Waits for the first lists, and returns true if any AppProject has a sync window that an agent has added for a pause.
    async fn has_pause_windows(&self) -> bool {
        self.wait_for_lists().await;
        let projects = self.reconciler.stores.of(Kind::AppProject).all();
        projects.iter().any(|project| {
            let spec = ProjectSpec::of(project).json();
            pause::without_agents_windows(spec) != *spec
        })
    }

    /// Returns true if any AppProject is a copy of one at the control plane.
    async fn has_copies(&self) -> bool {
        self.wait_for_lists().await;
        let projects = self.reconciler.stores.of(Kind::AppProject).all();
        projects.iter().any(|project| project.source_uid().is_some())
    }

    /// Returns true if the watches of both Applications and AppProjects are open.
    fn are_watches_current(&self) -> bool {
        let stores = &self.reconciler.stores;
        stores.of(Kind::Application).is_current() && stores.of(Kind::AppProject).is_current()
    }

    /// Returns the AppProjects that still lack the sync windows of `pauses`, and the syncs that can still change the cluster.
    fn unfinished(&self, pauses: &[Record]) -> Unfinished {
        if pauses.is_empty() {
            return Unfinished::default();
        }
        let stores = &self.reconciler.stores;
        let projects = stores.of(Kind::AppProject);
        let sees_all = projects.is_synced() && !self.has_selector;
        Unfinished::find(&stores.applications().all(), &projects.all(), sees_all, pauses)
    }
}

/// Decides to overwrite the message of an Application's operation, if it says that a sync window halts the sync.
fn reset_halted_sync(existing: Option<&Object>) -> Decision {
    match existing {
        Some(application) if pause::is_blocked(application) => {
            let mut next = application.clone();
            next.edit_status(|status| {
                status[field::OPERATION_STATE]["message"] = json!("The fleet is being paused");
            });
            Decision::Replace(Box::new(next))
        }
        _ => Decision::Nothing,
    }
}

impl PauseState {
    /// Applies each change of the pauses to the cluster and the readiness, and then confirms it to the principal. Never returns.
    ///
    /// `on_stop` is called with true when a pause begins to block the syncs of this cluster's Argo CD, and with false when
    /// Argo CD may sync again. The agent itself keeps running.
    pub(super) async fn apply(&self, cluster: &Cluster, on_stop: impl Fn(bool)) {
        let settings = self.settings;
        let stops_argocd =
            settings.is_enabled && (cluster.principal.mode() == Mode::Managed || settings.freezes);
        let setup = Setup { settings, stops_argocd, has_selector: cluster.has_selector };
        let mut machine = PauseMachine::new(setup, self.restore(cluster, setup).await);

        let mut has_changed = false;
        loop {
            // Subscribes before the snapshot is taken, so that a change during `run_pass` leads to another run at once.
            let changed = self.changed.notified();
            let now = clock::now();
            let known = self.state.lock().clone();
            let first = Observation::Pauses { known, now, has_changed };
            let delay = self.run_pass(&mut machine, first, cluster, &on_stop).await;
            has_changed = tokio::time::timeout(delay, changed).await.is_ok();
        }
    }

    /// Reads the pauses from before the start into the shared state: from the ConfigMap in which the agent stores them, or else
    /// from the sync windows. An agent that does not block Argo CD's syncs restores none. Returns when the ConfigMap with local
    /// commands has been read, too.
    async fn restore(&self, cluster: &Cluster, setup: Setup) -> Restored {
        let StoredPauses { pauses: stored, is_recent } = if setup.stops_argocd {
            stored::read(&cluster.maps).await
        } else {
            StoredPauses { pauses: Some(Vec::new()), is_recent: false }
        };
        // A missing ConfigMap must not end a pause: its windows hold until a principal says more.
        let in_windows = if stored.is_none() { cluster.pauses_in_windows().await } else { None };
        self.change(|state| {
            state.is_known |= stored.is_some();
            state.fleet = stored.as_ref().or(in_windows.as_ref()).cloned().unwrap_or_default();
        });
        let stored = stored.unwrap_or_default();
        let read_at = Instant::now();

        self.wait_for(|state| (state.is_map_read || !self.settings.is_enabled).then_some(())).await;

        // A pause may have ended while no agent ran, or just before the last one ended and had refreshed the Applications.
        let mut was_stopped = false;
        if setup.stops_argocd && self.pauses(clock::now()).is_empty() {
            let has_windows = cluster.has_pause_windows().await;
            was_stopped = has_windows || is_recent || !stored.is_empty();
        }
        Restored { stored, read_at, is_from_windows: in_windows.is_some(), was_stopped }
    }

    /// Applies the pauses to the cluster once: does the I/O of each stage that the state machine asks for, and reports the result
    /// back to it, until it sleeps. Returns the length of that sleep. `on_stop` hears whether Argo CD's syncs are blocked.
    async fn run_pass(
        &self,
        machine: &mut PauseMachine,
        mut observation: Observation,
        cluster: &Cluster,
        on_stop: &impl Fn(bool),
    ) -> Duration {
        loop {
            let step = machine.step(observation, Instant::now());
            for effect in step.effects {
                self.perform(effect, cluster, on_stop);
            }
            // While another replica is connected, this one writes nothing. Its writes count as failed, so that each pass asks for
            // them again, until this replica has taken over.
            let is_passive = cluster.principal.is_passive();
            observation = match step.next {
                Stage::CheckingCopies => Observation::Copies { exist: cluster.has_copies().await },
                Stage::ReadingStored if is_passive => Observation::Replaced,
                Stage::ReadingStored => Observation::StoredPauses(stored::check(&cluster.maps).await),
                Stage::PreparingWrite => {
                    let is_drained = cluster.unfinished(machine.pauses_in_force()).is_empty();
                    Observation::ProgressBeforeWrite { is_drained }
                }
                Stage::Writing if is_passive => Observation::Written(WriteOutcome::Failed),
                Stage::Writing => {
                    Observation::Written(stored::write(&cluster.maps, machine.fleet_pauses()).await)
                }
                Stage::CheckingWatches => Observation::Watches { are_current: cluster.are_watches_current() },
                Stage::ResettingHaltedSyncs if is_passive => {
                    Observation::HaltedSyncsReset { is_complete: false }
                }
                Stage::ResettingHaltedSyncs => {
                    Observation::HaltedSyncsReset { is_complete: cluster.reset_halted_syncs().await }
                }
                Stage::MeasuringProgress => {
                    Observation::Progress(cluster.unfinished(machine.pauses_in_force()))
                }
                Stage::Sleeping(delay) => return delay,
            };
        }
    }

    /// Carries out one effect that the pause state machine has decided on. `on_stop` is called with true when a pause begins to
    /// block the syncs of this cluster's Argo CD, and with false when Argo CD may sync again. The agent itself keeps running.
    fn perform(&self, effect: Effect, cluster: &Cluster, on_stop: &impl Fn(bool)) {
        match effect {
            Effect::SetPauses(pauses) => cluster.reconciler.set_pauses(pauses),
            Effect::SetWindows(pauses) => cluster.reconciler.set_windows(pauses),
            Effect::AnnounceStop { is_stopped } => on_stop(is_stopped),
            Effect::LogEnd(pauses) => {
                for pause in pauses {
                    tracing::info!(version = pause.version, reason = pause.reason, "a pause has ended");
                }
            }
            Effect::SetReady => self.condition.ready(),
            Effect::SetNotReady(reason) => self.condition.not_ready(reason),
            Effect::MarkApplied => self.applied.cancel(),
            Effect::RecordProgress { is_drained, may_deploy } => {
                // This bypasses `change`, which would begin another pass at once.
                let mut state = self.state.lock();
                state.is_drained = is_drained;
                state.may_deploy = may_deploy;
            }
            Effect::Acknowledge(acknowledgement) => {
                let document = Payload::Document(json!(acknowledgement));
                cluster.principal.request(
                    "control-ack",
                    Target::FleetControl,
                    EventKind::ControlAck,
                    document,
                );
            }
        }
    }
}
