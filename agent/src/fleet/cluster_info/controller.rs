//! Notices that this cluster's application controller has stalled, and tells the principal.
//!
//! A controller that is dead or hangs leaves every status as it was, so the Applications would stay `Synced` and `Healthy`.
//! `activity` reads from Applications which requests wait for the controller, and which changes are its writes. `evidence` reads
//! its heartbeat and its pods. `detector` decides, and this module is the loop around it. `stored` keeps a stall over a restart.

mod activity;
mod detector;
mod evidence;
mod stored;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::Api;
use tiphys_core::process::clock;
use tiphys_kube::informer::Change;
use tiphys_model::cluster::Health;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tiphys_sync::reconciler::Reconciler;
use tiphys_sync::redis::{self, Redis};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use self::detector::{Action, Detector, Observation};
pub(super) use self::evidence::controller_pods;
use self::evidence::{Evidence, Heartbeat, read_heartbeat, read_pods};
use self::stored::Stall;
use crate::argocd_settings::ArgoCdSettings;
use crate::component::{Context, ResourceChange};
use crate::fleet::sessions::principal::Principal;
use crate::fleet::sessions::report::ReportTopic;

/// The Applications are checked this many times within the timeout, as far as the two bounds below allow.
const CHECKS_PER_TIMEOUT: u32 = 15;
const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_secs(3);

/// Checks whether the application controller answers the requests on the Applications that the control plane shows.
pub(crate) struct ControllerWatch {
    principal: Arc<Principal>,
    reconciler: Arc<Reconciler>,
    settings: watch::Receiver<Option<ArgoCdSettings>>,
    pods: Api<Pod>,
    maps: Api<ConfigMap>,
    /// The Redis to which the controller writes its heartbeat, or `None` if the agent has no access to it.
    redis: Option<Redis>,
    /// How long a request may wait while the controller shows no sign of life.
    timeout: Duration,
    /// The controller has written to an Application since the last check.
    has_written: AtomicBool,
    /// Is notified when `has_written` becomes true, so that a stall ends before the next check is due.
    written: Notify,
    /// The stored stall differs from the reported one.
    needs_storing: AtomicBool,
}

impl ControllerWatch {
    pub(crate) fn new(
        context: &Context,
        timeout: Duration,
        reconciler: Arc<Reconciler>,
        settings: watch::Receiver<Option<ArgoCdSettings>>,
        redis: Option<redis::Config>,
    ) -> Self {
        let principal = Arc::clone(context.principal());
        let pods = Api::namespaced(context.client(), principal.namespaces().own());
        Self {
            principal,
            reconciler,
            settings,
            pods,
            maps: context.config_maps(),
            redis: redis.map(Redis::new),
            timeout,
            has_written: AtomicBool::new(false),
            written: Notify::new(),
            needs_storing: AtomicBool::new(false),
        }
    }

    /// Returns the API for the pods in Argo CD's namespace, which the agent may list only if it checks the controller.
    pub(super) fn pods(&self) -> &Api<Pod> {
        &self.pods
    }

    /// Records that a change is a write of the controller. After one such write, no status is read until the next check.
    pub(super) fn on_resource(&self, change: &ResourceChange<'_>) {
        let Change::Applied { old: Some(old), new } = change.change else { return };
        if change.kind != Kind::Application || self.has_written.load(Ordering::Relaxed) {
            return;
        }
        if self.is_served_here(new) && activity::is_write_of_controller(old, new) {
            self.has_written.store(true, Ordering::Relaxed);
            self.written.notify_one();
        }
    }

    /// Reports the stall that an earlier process has stored, unless the controller has compared an Application since. Call it
    /// before the agent connects, or its first statuses would end the marks at the control plane.
    pub(super) async fn restore(&self, topic: &ReportTopic<Health>) {
        let Some(stall) = stored::read(&self.maps).await else { return };
        if stall.last_comparison == self.last_comparison() {
            report(topic, Some(stall.description.as_str()));
        } else {
            self.needs_storing.store(true, Ordering::Relaxed);
        }
    }

    /// Reports the beginning and the end of each stall in `topic`, and stores them. Never returns.
    pub(super) async fn follow(&self, topic: &ReportTopic<Health>) {
        let interval = (self.timeout / CHECKS_PER_TIMEOUT).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let silence = activity::time_since_last_comparison(&self.shared_applications(), clock::now());
        let mut detector =
            Detector::new(self.timeout, Instant::now(), silence).with_stall(topic.value().stalled);
        loop {
            self.check(&mut detector).await;
            if topic.value().stalled.as_deref() != detector.stall() {
                report(topic, detector.stall());
                self.needs_storing.store(true, Ordering::Relaxed);
            }
            if self.needs_storing.load(Ordering::Relaxed) {
                self.store(detector.stall()).await;
            }
            if detector.stall().is_some() {
                // Both a write of the controller and the timeout start the next check.
                let _ = timeout(interval, self.written.notified()).await;
            } else {
                sleep(interval).await;
            }
        }
    }

    /// Makes one attempt to store the stall with this description or, with `None`, its end.
    async fn store(&self, description: Option<&str>) {
        let stall = description
            .map(|text| Stall { description: text.to_owned(), last_comparison: self.last_comparison() });
        let is_done = stored::write(&self.maps, stall.as_ref()).await;
        self.needs_storing.store(!is_done, Ordering::Relaxed);
    }

    fn last_comparison(&self) -> Option<Timestamp> {
        activity::last_comparison(&self.shared_applications())
    }

    /// Tells the detector of the controller's last write or else of the waiting requests, and does as it decides.
    async fn check(&self, detector: &mut Detector) {
        // While the watch is interrupted, the agent does not see the controller's writes.
        if !self.has_written.load(Ordering::Relaxed) && self.reconciler.stores.applications().is_current() {
            let action = detector.observe(&self.observation());
            self.carry_out(action, detector).await;
        }
        // This comes last, because the controller may have written while the evidence was read.
        if self.has_written.swap(false, Ordering::Relaxed) {
            detector.on_write(Instant::now());
        }
    }

    async fn carry_out(&self, action: Action, detector: &mut Detector) {
        match action {
            Action::Wait => {}
            Action::Probe => self.probe().await,
            Action::ProbeIfHeartbeatStopped => {
                if read_heartbeat(self.redis.as_ref()).await == Heartbeat::Stopped {
                    self.probe().await;
                }
            }
            Action::ReadEvidence => {
                let (heartbeat, pods) =
                    tokio::join!(read_heartbeat(self.redis.as_ref()), read_pods(&self.pods));
                detector.judge(&Evidence { heartbeat, pods }, Instant::now());
            }
        }
    }

    /// Reads the present state. This runs only while the controller writes nothing, so the few parts of each status that it
    /// needs stay parsed from one check to the next.
    fn observation(&self) -> Observation {
        let applications = self.shared_applications();
        let own_namespace = self.principal.namespaces().own();
        let requests =
            applications.iter().filter_map(|application| activity::request(application, own_namespace));
        let has_candidate = applications.iter().any(|application| activity::can_be_probed(application));
        let polling = self.settings.borrow().as_ref().map(|settings| settings.polling).unwrap_or_default();
        Observation {
            now: Instant::now(),
            time: clock::now(),
            requests: requests.collect(),
            can_probe: has_candidate && !self.principal.is_passive(),
            polling,
        }
    }

    /// Requests a normal refresh of one Application. The annotation stays on this cluster: no side copies it from there.
    async fn probe(&self) {
        let Some(key) =
            activity::choose_probe(&self.shared_applications(), self.principal.namespaces().own())
        else {
            return;
        };
        tracing::debug!(%key, "requesting a refresh, to see whether the application controller works");
        self.reconciler.request_refresh(&key).await;
    }

    /// Returns the Applications that the control plane shows. The agent neither waits for others, nor writes to them.
    fn shared_applications(&self) -> Vec<Arc<Object>> {
        let mut applications = self.reconciler.stores.applications().all();
        applications.retain(|application| self.principal.is_shared(Kind::Application, application));
        applications
    }

    /// Returns false for an Application that may belong to another Argo CD on this cluster. An agent with destination-based
    /// mapping sees those, too.
    fn is_served_here(&self, application: &Object) -> bool {
        application.namespace() == self.principal.namespaces().own()
            || self.principal.is_shared(Kind::Application, application)
    }
}

/// Logs the beginning, the new cause or the end of a stall, and puts it into the report.
fn report(topic: &ReportTopic<Health>, stall: Option<&str>) {
    match stall {
        Some(stall) => tracing::warn!(stall, "the application controller of this cluster is stalled"),
        None => tracing::info!("the application controller of this cluster is no longer stalled"),
    }
    topic.update(|health| health.stalled = stall.map(str::to_owned));
}
