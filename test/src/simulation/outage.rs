//! An outage of one cluster that lasts for minutes, with a sync that is requested during it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kube::api::{Patch, PatchParams, PostParams};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_kube::kinds::api_resource;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::plan::Plan;
use super::sides;
use super::world::{NAMESPACE, Place, UNKNOWN_CLUSTER, World};

/// The Application on which the sync is requested. The other users leave it alone, so that its sync has no excuse.
const APPLICATION: &str = "kiosk";
/// The ID of that sync.
const SYNC: &str = "op-kiosk";
/// The largest share of API calls that fail. With more, a side can be without a watch for so long that no time limit holds.
const MAX_API_FAULTS: f64 = 0.02;
/// Before an outage that is the only fault, users act for this long, and then rest for as long.
const WARM_UP: Duration = Duration::from_secs(30);
/// The control plane has to answer the sync within this time, if the outage is the only fault.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// A queued sync has to be gone this long after its limit, if the outage is the only fault.
const EXPIRY_TIME: Duration = Duration::from_secs(5);
/// The other faults go on for at least this long after the outage, so that they hit the agent's return.
const RETURN_TIME: Duration = Duration::from_secs(30);

/// The part of a cluster that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageKind {
    /// The agent cannot connect. The application controller goes on, and starts syncs of its own.
    Link,
    /// The agent, the application controller and the cluster's users stop.
    Power,
    /// The application controller stops, and the agent goes on.
    Controller,
}

#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub kind: OutageKind,
    /// Index of the agent whose cluster has the outage.
    pub(crate) agent: usize,
    /// The start, after the beginning of the run.
    after: Duration,
    pub lasts: Duration,
    /// The principal's `--queue-syncs-for`.
    pub queue_syncs_for: Duration,
    /// The run has no other faults. Only then is it checked that the control plane answers in time.
    pub is_only_fault: bool,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, agent, after, lasts, queue_syncs_for, .. } = self;
        write!(f, "outage {kind:?}({agent}) at {after:?} for {lasts:?}, syncs queued for {queue_syncs_for:?}")
    }
}

/// A consequence of an outage that the checker has seen. Tests use these to make sure that each one is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum Effect {
    UnknownInTime,
    StallReported,
    SyncFailed,
    QueuedSyncStarted,
    QueuedSyncExpired,
    /// The agent has failed a sync, because it would undo a newer one of the cluster.
    LateSyncRefused,
}

/// Draws an outage, and reduces the plan's other faults to suit it. A plan stays as it is if the drawn agent is of an earlier
/// release, because that reports no stalls and runs late syncs.
pub(super) fn add_to(plan: &mut Plan) {
    let mut rng = plan.rng("outage");
    let agent = rng.usize(0..plan.agents.len());
    if !plan.agents[agent].compares() {
        return;
    }

    let kind = match rng.u8(0..3) {
        0 => OutageKind::Link,
        1 => OutageKind::Power,
        _ => OutageKind::Controller,
    };
    let lasts = Duration::from_secs(rng.u64(120..300));
    let queue_syncs_for = if rng.bool() { Duration::from_secs(rng.u64(20..400)) } else { Duration::ZERO };
    let is_only_fault = rng.u8(0..3) == 0;
    let after = if is_only_fault { 2 * WARM_UP } else { plan.acting.mul_f64(0.1 + 0.5 * rng.f64()) };
    plan.outage = Some(Outage { kind, agent, after, lasts, queue_syncs_for, is_only_fault });

    plan.api = plan.api.min(MAX_API_FAULTS);
    if is_only_fault {
        plan.acting = WARM_UP;
        plan.api = 0.0;
        plan.wire = None;
        plan.crashes = None;
    }
}

pub(super) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    let Some(outage) = world.plan.outage else { return };
    if outage.is_only_fault {
        for wire in &world.wires {
            wire.end_trouble();
        }
    }
    let world = Arc::clone(world);
    tasks.spawn(async move {
        if let Err(error) = go_through(&world, outage).await {
            world.ledger.lock().violation(format!("the simulation cannot make its outage: {error}"));
        }
    });
}

async fn go_through(world: &Arc<World>, outage: Outage) -> kube::Result<()> {
    let mut rng = world.plan.rng("sync in the outage");
    create_application(world, outage.agent).await?;
    sleep(outage.after).await;

    let end = Instant::now() + outage.lasts;
    begin(world, outage, end);
    sleep(Duration::from_millis(rng.u64(0..20_000))).await;
    let refresh = rng.bool().then_some("normal");
    request_sync(world, outage.agent, refresh).await?;
    if outage.is_only_fault {
        check_answers(world, outage, end).await?;
    }
    sleep_until(end).await;

    finish(world, outage);
    sleep(RETURN_TIME).await;
    Ok(())
}

fn begin(world: &World, outage: Outage, end: Instant) {
    world.journal.note("world", format_args!("begin: {outage}"));
    *world.is_in_outage.lock() = true;
    let wire = &world.wires[outage.agent];
    match outage.kind {
        OutageKind::Link => wire.cut(),
        OutageKind::Power => sides::switch_off_agent(world, outage.agent),
        OutageKind::Controller => wire.reachability.lock().controller_stops_until(end),
    }
}

fn finish(world: &Arc<World>, outage: Outage) {
    world.journal.note("world", format_args!("end: {outage}"));
    *world.is_in_outage.lock() = false;
    match outage.kind {
        OutageKind::Link => world.wires[outage.agent].mend(),
        OutageKind::Power => sides::start_agent(world, outage.agent),
        OutageKind::Controller => {}
    }
}

/// Creates the Application on the side that owns those of the agent.
async fn create_application(world: &World, agent: usize) -> kube::Result<()> {
    let plan = &world.plan.agents[agent];
    let (place, site, namespace) = match plan.mode {
        Mode::Managed => (Place::Control, &world.control, plan.name.as_str()),
        Mode::Autonomous => (Place::Cluster(agent), &world.clusters[agent], NAMESPACE),
    };
    let mut object = Object::new(APPLICATION, &api_resource(Kind::Application));
    object.data = json!({"spec": {
        "project": APPLICATION,
        "source": {"repoURL": "https://git.example/app.git", "targetRevision": "main"},
        "destination": {"name": UNKNOWN_CLUSTER, "namespace": APPLICATION},
    }});
    let written = site.api(Kind::Application, namespace).create(&PostParams::default(), &object).await?;
    world.declare(place, &written.key(Kind::Application), &written, site.slot.generation());
    Ok(())
}

/// Requests the sync at the control plane, together with a `refresh` of this type if one is given.
async fn request_sync(world: &World, agent: usize, refresh: Option<&str>) -> kube::Result<()> {
    let mut patch = json!({"operation": {"sync": {"revision": SYNC}}});
    if let Some(refresh) = refresh {
        patch["metadata"] = json!({"annotations": {annotation::REFRESH: refresh}});
    }
    let api = world.control.api(Kind::Application, world.plan.agents[agent].name.as_str());
    let written = match api.patch(APPLICATION, &PatchParams::default(), &Patch::Merge(patch)).await {
        // The outage has begun before an autonomous agent could report the Application.
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
        written => written?,
    };
    world.journal.note("people", format_args!("start {SYNC} on {APPLICATION}"));
    world.operations.lock().request(SYNC.to_owned(), agent, APPLICATION.to_owned(), written.origin_uid().0);
    Ok(())
}

/// Checks that the Application becomes `Unknown` in time, and that the sync that was just requested is gone from both sides
/// after its limit. The second check is left out if the outage has come to its `end` by then.
async fn check_answers(world: &World, outage: Outage, end: Instant) -> kube::Result<()> {
    let expired = Instant::now() + outage.queue_syncs_for + EXPIRY_TIME;
    let control = world.control.api(Kind::Application, world.plan.agents[outage.agent].name.as_str());
    let cluster = world.clusters[outage.agent].api(Kind::Application, NAMESPACE);

    sleep(ANSWER_TIME).await;
    let shown = control.get(APPLICATION).await?;
    let status = shown.at(&["status", "sync", "status"]);
    if status.is_some_and(|status| status == "Unknown") {
        world.ledger.lock().effects.insert(Effect::UnknownInTime);
    } else {
        let violation =
            format!("{APPLICATION} is shown as {status:?} after its sync has waited {ANSWER_TIME:?}");
        world.ledger.lock().violation(violation);
    }

    if expired >= end {
        return Ok(());
    }
    sleep_until(expired).await;
    for (side, api) in [("control plane", control), ("cluster", cluster)] {
        let application = api.get(APPLICATION).await?;
        if application.at(&["operation", "sync", "revision"]).is_some_and(|id| id == SYNC) {
            world.ledger.lock().violation(format!("{SYNC} still waits at the {side} after its limit"));
        }
    }
    Ok(())
}
