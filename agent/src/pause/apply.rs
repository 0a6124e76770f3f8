//! Makes the cluster follow the pauses, and tells the principal how far it does.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde_json::{Value, json};
use tiphys_core::model::event::Payload;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{EventKind, Kind, Mode, Object, Target};
use tiphys_core::process::clock;
use tiphys_core::text::with_cause;
use tiphys_sync::pause::{self, Depth, Record, Unfinished};
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::reconciler::Reconciler;
use tokio::time::Instant;

use super::{PauseState, stored};
use crate::connection::principal::Principal;

/// First and longest time between two looks at the cluster's resources in memory during a pause.
const LOOKS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Without a pause, the loop wakes this often.
const INTERVAL: Duration = Duration::from_secs(3600);

/// The parts of the agent on which pauses act.
pub(crate) struct Cluster {
    pub(crate) reconciler: Arc<Reconciler>,
    pub(crate) principal: Arc<Principal>,
    /// Of the agent's namespace.
    pub(crate) maps: Api<ConfigMap>,
    /// A label selector may hide AppProjects from the agent.
    pub(crate) has_selector: bool,
}

impl Cluster {
    /// Replaces Argo CD's word that a sync is halted, which may be from an earlier window: it says it again if that is so. Returns
    /// false if a write has failed.
    async fn doubt_halted_syncs(&self) -> bool {
        let doubt = |existing: Option<&Object>| match existing.filter(|it| pause::is_blocked(it)) {
            Some(application) => {
                let mut next = application.clone();
                next.edit_status(|it| it["operationState"]["message"] = json!("The fleet is being paused"));
                Decision::Replace(Box::new(next))
            }
            None => Decision::Nothing,
        };
        let all = self.reconciler.stores.applications().all();
        let keys: Vec<_> =
            all.iter().filter(|it| pause::is_blocked(it)).map(|it| it.key(Kind::Application)).collect();
        let writes = try_join_all(keys.iter().map(|key| self.reconciler.apply(key, doubt)));
        match tokio::time::timeout(stored::TIMEOUT, writes).await {
            Ok(Ok(_)) => return true,
            Ok(Err(error)) => tracing::warn!(%error, "cannot ask Argo CD whether a sync is halted; retrying"),
            Err(error) => tracing::warn!(%error, "cannot ask Argo CD whether a sync is halted; retrying"),
        }
        false
    }

    /// `None` if this agent may not read the AppProjects.
    async fn pauses_in_windows(&self) -> Option<Vec<Record>> {
        let (stores, projects) = (&self.reconciler.stores, self.reconciler.stores.of(Kind::AppProject));
        stores.synced(|_| false, |_| {}).await;
        let read = || pause::pauses_in_windows(projects.all().iter().map(|project| &**project), clock::now());
        projects.is_synced().then(read)
    }

    async fn has_copies(&self) -> bool {
        let stores = &self.reconciler.stores;
        stores.synced(|_| false, |_| {}).await;
        stores.of(Kind::AppProject).all().iter().any(|project| project.source_uid().is_some())
    }

    fn unfinished(&self, pauses: &[Record]) -> Unfinished {
        if pauses.is_empty() {
            return Unfinished::default();
        }
        let (stores, projects) = (&self.reconciler.stores, self.reconciler.stores.of(Kind::AppProject));
        let sees_all = projects.is_synced() && !self.has_selector;
        Unfinished::find(&stores.applications().all(), &projects.all(), sees_all, pauses)
    }
}

impl PauseState {
    /// Applies each change to the cluster and the readiness, and then confirms it. Never returns. `on_stop` is called with true
    /// when Argo CD has to stop, and with false when it may go on.
    pub(crate) async fn apply(&self, cluster: &Cluster, on_stop: impl Fn(bool)) {
        let Cluster { reconciler, principal, maps, .. } = cluster;
        let stops_argocd =
            self.settings.is_enabled && (principal.mode == Mode::Managed || self.settings.freezes);
        let (found, is_recent) =
            if stops_argocd { stored::read(maps).await } else { (Some(Vec::new()), false) };
        // A missing ConfigMap must not end a pause: its windows hold until a principal says more.
        let in_windows = if found.is_none() { cluster.pauses_in_windows().await } else { None };
        self.change(|state| {
            state.is_known |= found.is_some();
            state.fleet = found.as_ref().or(in_windows.as_ref()).cloned().unwrap_or_default();
        });
        // Clusters that have never been paused need no ConfigMap.
        let (mut on_cluster, mut checked) = (found.unwrap_or_default(), Instant::now());
        self.wait_for(|state| (state.is_map_read || !self.settings.is_enabled).then_some(())).await;
        // The last process may have ended at a resume, before Argo CD had looked at the Applications again.
        let mut was_stopped = is_recent && on_cluster.iter().all(|pause| !pause.is_paused(clock::now()));
        if was_stopped {
            reconciler.stores.synced(|_| false, |_| {}).await;
        }
        let (mut confirmed, mut look) = (Value::Null, LOOKS.0);
        // Messages of Argo CD may be from before the pause.
        let mut is_doubtful = false;
        // The pauses that the API server has refused to store, and whether the cluster stood still then.
        let mut refused: Option<(Vec<Record>, bool)> = None;
        // The pauses whose windows are closed.
        let mut closed: Vec<Record> = Vec::new();
        loop {
            let changed = self.changed.notified();
            let now = clock::now();
            let state = self.state.lock().clone();
            let mut standing = [state.fleet.as_slice(), &state.local].concat();
            standing.retain(|pause| pause.is_standing(now));
            let pauses = pause::in_force(&standing, now);

            reconciler.set_pauses(standing.clone());
            // Argo CD must not sync before the changes have arrived that a pause has held.
            let is_releasing = state.releasing_until.is_some_and(|until| until > Instant::now());
            closed.retain(|pause| is_releasing && pause.is_paused(now) && !pauses.contains(pause));
            closed.extend(pauses.iter().filter(|_| stops_argocd).cloned());
            // The window of a schedule is always there, so that it also works while this agent does not run.
            let scheduled =
                standing.iter().filter(|it| stops_argocd && it.schedule.is_some() && !closed.contains(it));
            // While the pauses are unknown, the windows stay as they are.
            // So they do at a managed cluster whose agent has lost its --agent-mode, and is refused.
            let is_doubted = self.settings.is_enabled
                && !stops_argocd
                && !state.is_supported
                && cluster.has_copies().await;
            if (state.is_known || in_windows.is_some()) && !is_doubted {
                reconciler.set_windows(closed.iter().chain(scheduled).cloned().collect());
            }
            let is_stopped = closed.iter().any(|pause| pause.depth == Depth::Syncs);
            if std::mem::replace(&mut was_stopped, is_stopped) != is_stopped {
                on_stop(is_stopped);
                is_doubtful = is_stopped;
            }
            self.set_readiness(&pauses);
            self.applied.cancel();

            if (!on_cluster.is_empty() || refused.is_some()) && checked.elapsed() >= stored::CHECK_INTERVAL {
                checked = Instant::now();
                if !principal.is_replaced() {
                    (on_cluster, refused) = (stored::check(maps).await.unwrap_or(on_cluster), None);
                }
            }
            let mut is_stored = !stops_argocd || !state.is_known || on_cluster == state.fleet;
            if !is_stored {
                // Windows that were closed after a refusal show that the API server admits the agent again.
                let attempt = Some((state.fleet.clone(), cluster.unfinished(&pauses).is_empty()));
                if attempt != refused {
                    match stored::write(maps, &state.fleet).await {
                        stored::Write::Done => (on_cluster, refused) = (state.fleet.clone(), None),
                        stored::Write::Refused => refused = attempt,
                        stored::Write::Failed => refused = None,
                    }
                }
                // An agent without this permission takes part in pauses, too, but not one that is refused its watches as well.
                let is_current = |kind| reconciler.stores.of(kind).is_current();
                let sees_cluster = is_current(Kind::Application) && is_current(Kind::AppProject);
                is_stored = (refused.is_some() && sees_cluster) || on_cluster == state.fleet;
            }
            is_doubtful = is_doubtful && !cluster.doubt_halted_syncs().await;
            let unfinished = stops_argocd.then(|| cluster.unfinished(&pauses));
            {
                let mut state = self.state.lock();
                state.is_drained = unfinished.as_ref().is_none_or(Unfinished::is_empty);
                state.may_deploy =
                    cluster.has_selector || unfinished.as_ref().is_none_or(|it| !it.open_projects.is_empty());
            }
            // Without the write, the API server may be down, and the resources in memory outdated.
            let is_sure = state.is_known && is_stored && !is_doubtful;
            // A clock that is ahead ends pauses early, and the principal has to know that.
            let followed = state.fleet.iter().filter(|pause| is_sure && pause.is_standing(now));
            let versions: Vec<u64> = followed.map(|pause| pause.version).collect();
            let answer = json!({
                "version": versions.iter().max().copied().unwrap_or_default(),
                "versions": versions,
                "local": state.local,
                "witnessed": state.witnessed(),
                "unfinished": unfinished,
                "has_selector": cluster.has_selector,
                "is_polling": self.settings.polling.is_some(),
            });
            if state.is_supported && answer != confirmed {
                let document = Payload::Document(answer.clone());
                principal.request("control-ack", Target::FleetControl, EventKind::ControlAck, document);
                confirmed = answer;
            }

            let interval =
                if on_cluster.is_empty() && refused.is_none() { INTERVAL } else { stored::CHECK_INTERVAL };
            let wait = if is_stopped || !is_stored { look } else { interval };
            let wait = pause::next_change(&standing, now).map_or(wait, |next| next.min(wait));
            look = (look * 2).min(LOOKS.1);
            // A new stream needs an answer of its own.
            if tokio::time::timeout(wait, changed).await.is_ok() {
                (confirmed, look) = (Value::Null, LOOKS.0);
            }
        }
    }

    fn set_readiness(&self, pauses: &[Record]) {
        match pauses.iter().find(|pause| self.settings.fails_readiness && !pause.keep_ready) {
            None => self.condition.ready(),
            Some(pause) => self
                .condition
                .not_ready(with_cause(&format!("paused by {}", pause.updated_by), &pause.reason)),
        }
    }
}
