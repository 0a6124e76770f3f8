//! Starts and crashes the principal and the agents. They restart with empty memory.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use tiphys_agent::Agent;
use tiphys_core::process::tasks::Tasks;
use tiphys_model::Mode;
use tiphys_model::pattern::NamePattern;
use tiphys_principal::{ControlPlane, ControlPlaneConfig};
use tiphys_sync::reconciler::NamespaceCreation;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::api;
use super::outage::OutageKind;
use super::reachability::{CONTROLLER_TIMEOUT, GRACE_PERIOD};
use super::site::Site;
use super::wire::SimulatedLink;
use super::world::{AgentSettings, Incarnation, NAMESPACE, World};

/// Names of the principals in the journal.
const NAMES: [&str; 2] = ["principal", "second principal"];

pub(crate) fn start(world: &Arc<World>) {
    for index in 0..world.principals.len() {
        start_principal(world, index);
    }
    for index in 0..world.agents.len() {
        start_agent(world, index);
    }
}

pub(crate) fn stop(world: &World) {
    for slot in world.principals.iter().map(|principal| &principal.process).chain(&world.agents) {
        if let Some(incarnation) = slot.lock().take() {
            incarnation.dead.cancel();
            incarnation.cancel.cancel();
        }
    }
    for principal in &world.principals {
        principal.running.lock().take();
    }
}

fn incarnation() -> Incarnation {
    Incarnation {
        dead: CancellationToken::new(),
        cancel: CancellationToken::new(),
        tasks: Tasks::default(),
        handle: None,
    }
}

fn start_principal(world: &Arc<World>, index: usize) {
    let Some(principal) = world.principals.get(index) else { return };
    let new = incarnation();
    let (dead, cancel, tasks) = (new.dead.clone(), new.cancel.clone(), new.tasks.clone());
    *principal.process.lock() = Some(new);
    world.journal.note(NAMES[index], format_args!("starts"));
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let own = cancel.clone();
        tokio::select! {
            biased;
            () = own.cancelled() => {}
            () = lead(&world, index, &dead, cancel, tasks) => {}
        }
    });
}

/// Retries until the control plane starts. A real principal would exit and be restarted.
async fn lead(
    world: &World,
    index: usize,
    dead: &CancellationToken,
    cancel: CancellationToken,
    tasks: Tasks,
) {
    loop {
        let other = world.other_control.lock().clone();
        let client = api::client(other.as_deref().unwrap_or(&world.control), dead);
        let config = ControlPlaneConfig {
            sync: principal_options(world),
            max_message_size: super::world::LARGEST,
            ..ControlPlaneConfig::new(client, NAMESPACE)
        };
        match ControlPlane::start(config, tasks.clone(), cancel.clone()).await {
            Ok(Some(control_plane)) => {
                if !dead.is_cancelled() {
                    world.journal.note(NAMES[index], format_args!("is ready"));
                    world.ledger.lock().history.principal_is_ready();
                    for other in &world.principals {
                        let other = other.running.lock().clone();
                        for (agent, mode, session) in other.iter().flat_map(|other| other.sessions()) {
                            control_plane.hand_over(&agent, mode, session);
                        }
                    }
                    *world.principals[index].running.lock() = Some(control_plane);
                }
                return;
            }
            Ok(None) => return,
            Err(error) => {
                world.journal.note(NAMES[index], format_args!("cannot start: {error}"));
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// The principal's current options.
fn principal_options(world: &World) -> tiphys_principal::SyncSettings {
    let settings = world.settings.lock();
    let names = world.plan.agents.iter().enumerate().map(|(index, agent)| {
        let mistyped = settings.wrong_namespace == Some(index);
        NamePattern::new(&if mistyped { format!("{}x", agent.name) } else { agent.name.to_string() })
    });
    tiphys_principal::SyncSettings {
        allowed_namespaces: if settings.no_namespaces {
            Vec::new()
        } else {
            names.filter_map(Result::ok).collect()
        },
        destination_based_mapping: settings.destination_based_mapping,
        ignore_destinations: false,
        namespace_creation: Some(NamespaceCreation::default()),
        label_selector: settings.label_selector.clone(),
        resync_interval: Some(world.plan.resync_interval),
        // The simulated principals do not tell each other when a session ends.
        disconnect_grace_period: (world.plan.principals == 1).then_some(GRACE_PERIOD),
        queue_syncs_for: world.plan.queue_syncs_for(),
        deletion_limit: world.plan.deletion_limit,
        ..tiphys_principal::SyncSettings::default()
    }
}

/// Stops a principal without cleanup, and restarts it within 15 seconds.
pub(crate) fn crash_principal(world: &Arc<World>, rng: &mut Rng) {
    let index = if world.principals.len() > 1 { rng.usize(0..world.principals.len()) } else { 0 };
    let principal = &world.principals[index];
    let Some(old) = principal.process.lock().take() else { return };
    world.journal.note(NAMES[index], format_args!("crashes"));
    let failing_for = world.control.trouble.record_failing_for();
    world.ledger.lock().history.principal_crashed(failing_for);
    old.dead.cancel();
    principal.running.lock().take();
    for wire in &world.wires {
        wire.principal_gone(index);
    }
    old.cancel.cancel();
    let downtime = Duration::from_millis(rng.u64(0..15_000));
    let world = Arc::clone(world);
    tokio::spawn(async move {
        sleep(downtime).await;
        start_principal(&world, index);
    });
}

/// Starts an agent, unless its cluster has no power.
pub(crate) fn start_agent(world: &Arc<World>, index: usize) {
    if world.outage_of(index) == Some(OutageKind::Power) {
        return;
    }
    let (Some(site), Some(slot)) = (world.clusters.get(index), world.agents.get(index)) else { return };
    let Some(settings) = world.settings.lock().agents.get(index).cloned() else { return };
    *slot.lock() = run_agent(world, index, settings, site, "");
}

/// Runs a process with the certificate of an agent, on its own or another cluster. `suffix` tells it from the agent in
/// the journal.
pub(crate) fn run_agent(
    world: &Arc<World>,
    index: usize,
    settings: AgentSettings,
    site: &Site,
    suffix: &str,
) -> Option<Incarnation> {
    let (plan, wire) = (world.plan.agents.get(index)?, world.wires.get(index)?);
    let mut new = incarnation();
    let mut config =
        tiphys_agent::Config::new(settings.mode, api::client(site, &new.dead), settings.namespace);
    // A real autonomous agent refuses to start with this option, so for such an agent the mistake is only a restart.
    config.sync.destination_based_mapping =
        settings.destination_based_mapping && settings.mode == Mode::Managed;
    config.sync.policy.mismatch = plan.mismatch;
    config.sync.resync_interval = Some(world.plan.resync_interval);
    let has_stall = world.plan.outage.is_some_and(|outage| outage.kind == OutageKind::Controller);
    config.controller_timeout = has_stall.then_some(CONTROLLER_TIMEOUT);
    let link = SimulatedLink {
        wire: Arc::clone(wire),
        certificate: settings.certificate,
        principals: world.principals.iter().map(|principal| Arc::clone(&principal.running)).collect(),
        dead: new.dead.clone(),
    };
    let agent = Agent::new(config, link);
    new.handle = Some(agent.handle());
    let name = format!("{}{suffix}", plan.name);
    world.journal.note(&name, format_args!("starts"));
    let (dead, cancel, journal) = (new.dead.clone(), new.cancel.clone(), Arc::clone(&world.journal));
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = dead.cancelled() => {}
            ended = agent.run(cancel) => {
                journal.note(&name, format_args!("ended: {ended:?}"));
            }
        }
    });
    Some(new)
}

/// Restarts agents that compare their resources only at start-up.
pub(crate) fn restart_agents_that_do_not_compare(world: &Arc<World>) {
    let mut rng = Rng::with_seed(world.plan.seed);
    for (index, _) in world.plan.agents.iter().enumerate().filter(|(_, agent)| !agent.compares()) {
        crash_agent(world, index, &mut rng);
    }
}

/// Stops an agent without cleanup, and restarts it within 15 seconds.
pub(crate) fn crash_agent(world: &Arc<World>, index: usize, rng: &mut Rng) {
    let Some(old) = world.agents.get(index).and_then(|slot| slot.lock().take()) else { return };
    kill_agent(world, index, &old, "");
    let downtime = Duration::from_millis(rng.u64(0..15_000));
    let world = Arc::clone(world);
    tokio::spawn(async move {
        sleep(downtime).await;
        start_agent(&world, index);
    });
}

/// Stops an agent without cleanup, and does not restart it.
pub(crate) fn switch_off_agent(world: &World, index: usize) {
    let Some(old) = world.agents.get(index).and_then(|slot| slot.lock().take()) else { return };
    kill_agent(world, index, &old, "");
}

/// Stops a process that [`run_agent`] started. Connections of the other processes with the same certificate break, too.
pub(crate) fn kill_agent(world: &World, index: usize, process: &Incarnation, suffix: &str) {
    if let (Some(plan), Some(wire)) = (world.plan.agents.get(index), world.wires.get(index)) {
        world.journal.note(&format!("{}{suffix}", plan.name), format_args!("crashes"));
        process.dead.cancel();
        wire.agent_gone();
    }
    process.cancel.cancel();
}
