//! Comparisons of Argo CD that find nothing cause no writes at the control plane, unless somebody waits for their time.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, PostParams};
use kube::core::DynamicObject;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::argocd::annotation::REFRESH;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{Kind, Mode};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_test::installation::{Agent, figure};
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Cluster, Fleet, application, create_namespace, merge, revision};

const EDGE: &str = "edge";
const NAME: &str = "shop";
/// No test reaches the end of this interval.
const NEVER: Option<Duration> = Some(Duration::from_hours(1 << 30));
/// The interval is longer than the time for which hash trees are cached, so that each resync sees the present state.
const RESYNC: Duration = Duration::from_millis(350);

/// A link on which the agent offers no other features than these.
struct Limited {
    inner: Grpc,
    features: Features,
}

impl Link for Limited {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        self.inner.open(mode, offer.intersection(&self.features), claims).await
    }
}

/// A principal and a cluster with one Application, whose agent the test starts and stops.
struct Stage {
    fleet: Fleet,
    mode: Mode,
    features: Features,
    at_control: Api<DynamicObject>,
    at_cluster: Api<DynamicObject>,
}

impl Stage {
    /// Starts a principal with this `--unchanged-status-interval`, and creates the original.
    async fn start(mode: Mode, features: Features, interval: Option<Duration>) -> Self {
        let clusters = BTreeMap::from([(EDGE.to_owned(), Cluster::embedded())]);
        let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
        fleet.resync_interval = Some(RESYNC);
        fleet.unchanged_status_interval = interval;
        create_namespace(&fleet.control_client(), EDGE).await;
        fleet.start_principal().await;

        let at_control = fleet.at_control(Kind::Application, EDGE);
        let at_cluster = fleet.at_cluster(Kind::Application, EDGE);
        let stage = Self { fleet, mode, features, at_control, at_cluster };
        stage.originals().create(&PostParams::default(), &application(NAME, "main")).await.unwrap();
        stage
    }

    fn originals(&self) -> &Api<DynamicObject> {
        match self.mode {
            Mode::Managed => &self.at_control,
            Mode::Autonomous => &self.at_cluster,
        }
    }

    /// Starts an agent with this `--unchanged-status-interval`, and waits until both sides have the Application.
    async fn start_agent(&self, interval: Option<Duration>) -> Agent {
        let mut config = self.fleet.agent_config(self.mode, self.fleet.cluster(EDGE).client());
        config.sync.unchanged_status_interval = interval;
        config.controller_timeout = None;
        let link = Limited { inner: self.fleet.link(self.fleet.dial(EDGE)), features: self.features.clone() };
        let agent = Agent::start(config, link, CancellationToken::new());
        self.until_on_both_sides("the copy", |_| true).await;
        agent
    }

    async fn until_on_both_sides(&self, what: &str, is_so: impl Fn(&DynamicObject) -> bool) {
        for side in [&self.at_control, &self.at_cluster] {
            Fleet::until_is(side, NAME, what, &is_so).await;
        }
    }

    /// Changes the Application on the cluster as Argo CD does after a comparison that finds nothing.
    async fn compare(&self, second: u8) {
        let annotations = json!({REFRESH: Value::Null});
        let patch =
            json!({"metadata": {"annotations": annotations}, "status": {"reconciledAt": time(second)}});
        merge(&self.at_cluster, NAME, patch).await;
    }

    async fn until_shown(&self, second: u8) {
        let time = time(second);
        Fleet::until_is(&self.at_control, NAME, &time, |it| it.data["status"]["reconciledAt"] == time).await;
    }

    /// Waits until a whole resync has found no difference, and nothing is on its way. Returns the resource version that the
    /// Application then has at the control plane.
    async fn version_at_rest(&self, agent: &Agent) -> Option<String> {
        let rounds = || self.fleet.figure("tiphys_principal_resync_rounds_total");
        let repairs = || figure(&agent.figures, "tiphys_agent_resync_repaired_total", &[]) as u64;
        let is_idle =
            || agent.handle.outbox() == 0 && self.fleet.principal().agents().iter().all(|it| it.outbox == 0);
        Fleet::until("a resync without repairs", async || {
            let repaired = repairs();
            let last_round = rounds() + 2;
            Fleet::until("two resyncs", async || (rounds() >= last_round && is_idle()).then_some(())).await;
            (repairs() == repaired).then_some(())
        })
        .await;
        self.at_control.get(NAME).await.unwrap().metadata.resource_version
    }
}

/// Returns a time after the creation of any Application.
fn time(second: u8) -> String {
    format!("2100-01-01T00:00:{second:02}Z")
}

fn of_earlier_release() -> Features {
    Features::all().without(Feature::QuietStatuses)
}

async fn only_awaited_times_are_written(mode: Mode, features: Features) {
    let mut stage = Stage::start(mode, features, NEVER).await;
    let agent = stage.start_agent(NEVER).await;
    stage.compare(1).await;
    stage.until_shown(1).await;

    // The first comparison after a change of the spec arrives.
    merge(stage.originals(), NAME, json!({"spec": {"source": {"targetRevision": "next"}}})).await;
    stage.until_on_both_sides("the spec", |it| revision(it) == "next").await;
    stage.compare(2).await;
    stage.until_shown(2).await;

    // Further ones do not, also after a restart of both sides.
    let version = stage.version_at_rest(&agent).await;
    stage.compare(3).await;
    assert_eq!(stage.version_at_rest(&agent).await, version, "a comparison was written");
    agent.task.stop().await.unwrap();
    stage.fleet.kill_principal();
    stage.fleet.start_principal().await;
    let agent = stage.start_agent(NEVER).await;
    stage.compare(4).await;
    assert_eq!(stage.version_at_rest(&agent).await, version, "a restart has caused a write");

    // The answer to a refresh has its time.
    let has_refresh = |it: &DynamicObject| it.annotations().contains_key(REFRESH);
    merge(&stage.at_control, NAME, json!({"metadata": {"annotations": {REFRESH: "normal"}}})).await;
    Fleet::until_is(&stage.at_cluster, NAME, "the refresh", has_refresh).await;
    stage.compare(5).await;
    let answered = Fleet::until_is(&stage.at_control, NAME, "the answer", |it| !has_refresh(it)).await;
    assert_eq!(answered.data["status"]["reconciledAt"], time(5));

    // The comparison after an operation arrives, even if no agent has seen it happen.
    let state =
        json!({"operation": {"sync": {}}, "phase": "Succeeded", "startedAt": time(6), "finishedAt": time(6)});
    merge(&stage.at_cluster, NAME, json!({"status": {"operationState": state}})).await;
    Fleet::until_is(&stage.at_control, NAME, "the sync", |it| {
        it.data["status"]["operationState"].is_object()
    })
    .await;
    agent.task.stop().await.unwrap();
    stage.compare(7).await;
    let agent = stage.start_agent(NEVER).await;
    stage.until_shown(7).await;
    agent.task.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managed_agent_sends_only_awaited_times() {
    only_awaited_times_are_written(Mode::Managed, Features::all()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn autonomous_agent_sends_only_awaited_times() {
    only_awaited_times_are_written(Mode::Autonomous, Features::all()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_managed_agent_gets_only_awaited_times_written() {
    only_awaited_times_are_written(Mode::Managed, of_earlier_release()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_autonomous_agent_gets_only_awaited_times_written() {
    only_awaited_times_are_written(Mode::Autonomous, of_earlier_release()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hook_finalizer_is_shown_without_a_new_status() {
    const HOOK: &str = "post-delete-finalizer.argocd.argoproj.io";
    const OTHER: &str = "example.com/theirs";
    let mut stage = Stage::start(Mode::Managed, Features::all(), NEVER).await;
    let agent = stage.start_agent(NEVER).await;
    stage.compare(1).await;
    stage.until_shown(1).await;
    let has_hook = |it: &DynamicObject| it.finalizers() == [HOOK];
    merge(&stage.at_cluster, NAME, json!({"metadata": {"finalizers": [HOOK]}})).await;
    Fleet::until_is(&stage.at_control, NAME, "the finalizer", has_hook).await;

    // `argocd app create --upsert` replaces all finalizers.
    merge(&stage.at_control, NAME, json!({"metadata": {"finalizers": null}})).await;
    Fleet::until_is(&stage.at_control, NAME, "the restored finalizer", has_hook).await;

    // A resync restores a finalizer that was removed while the agent was away.
    agent.task.stop().await.unwrap();
    stage.fleet.kill_principal();
    merge(&stage.at_control, NAME, json!({"metadata": {"finalizers": null}})).await;
    stage.fleet.start_principal().await;
    let agent = stage.start_agent(NEVER).await;
    Fleet::until_is(&stage.at_control, NAME, "the finalizer after a resync", has_hook).await;

    // A deleted original keeps its finalizer when the copy loses its own, which is no lasting difference.
    merge(&stage.at_cluster, NAME, json!({"metadata": {"finalizers": [HOOK, OTHER]}})).await;
    stage.at_control.delete(NAME, &DeleteParams::default()).await.unwrap();
    stage.until_on_both_sides("the deletion", |it| it.metadata.deletion_timestamp.is_some()).await;
    merge(&stage.at_cluster, NAME, json!({"metadata": {"finalizers": [OTHER]}})).await;
    stage.version_at_rest(&agent).await;
    agent.task.stop().await.unwrap();
}

/// A principal with the interval zero does not confirm the feature, so to its agents it is like one of an earlier release.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interval_of_zero_on_either_side_writes_every_time() {
    for mode in [Mode::Managed, Mode::Autonomous] {
        for (of_principal, of_agent) in [(None, NEVER), (NEVER, None)] {
            let stage = Stage::start(mode, Features::all(), of_principal).await;
            let agent = stage.start_agent(of_agent).await;
            for second in 1..5 {
                stage.compare(second).await;
                stage.until_shown(second).await;
            }
            stage.version_at_rest(&agent).await;
            agent.task.stop().await.unwrap();
        }
    }
}
