//! Mistakes of operators, each corrected before the faults stop.

mod crds;
mod draw;
mod kind;
mod manifests;
mod mass_deletion;
mod memories;
mod names;
pub(super) mod repair;
mod restore;
mod strangers;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_admin::pause_log;
use tiphys_model::{AgentName, Kind, Mode};
use tiphys_rules::pause::{Command, Record};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub(crate) use self::draw::draw;
pub use self::kind::MistakeKind;
use super::operations::Excuse;
use super::sides;
use super::world::{NAMESPACE, OTHER_NAMESPACE, Place, World};

/// Mistakes that are made in a run, and how Applications are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mistakes {
    /// No mistakes; everything is deleted as with `kubectl delete`.
    None,
    /// No mistakes; Applications are deleted in all ways that Argo CD offers.
    Deletions,
    /// Wrong options of the principal, or a wrong `--destination-based-mapping` of an agent.
    Options,
    /// An agent runs in the wrong mode.
    Mode,
    /// An agent uses the certificate of another agent.
    Certificate,
    /// An API server is restored from an older backup, and the principal or agent next to it is restarted.
    Restore,
    /// An API server is restored from an older backup while the principal or agent next to it keeps running.
    RestoreRunning,
    /// A new, empty control plane replaces the old one, and the Applications are applied again later.
    Rebuild,
    /// The principal loses a ConfigMap in which it remembers something, or the permission to use it.
    Memories,
    /// The CRD of Applications or AppProjects is deleted at the control plane, with all its resources.
    Crds,
    /// An agent runs twice or in another namespace, another cluster has its certificate, or the principal uses another
    /// control plane.
    Identity,
    /// Resources at the control plane have the names of the clusters' own ones.
    Names,
    /// All Applications at the control plane are deleted within seconds, while the principal restarts and other mistakes
    /// happen. The operator confirms none of these deletions before the faults stop.
    MassDeletion,
    /// No mistake: the fleet is paused for a while.
    Pause,
    /// No mistake: two principals serve the control plane at once.
    Principals,
    /// The seed decides, except for pauses and a second principal. Most runs that draw no mistake get a long outage.
    Any,
}

impl Mistakes {
    /// Returns the kind for a seed. Even seeds draw up to three mistakes of any kind, and odd ones take the kinds in turn.
    /// About a fifth of all seeds then have several mistakes.
    pub fn of_seed(seed: u64) -> Self {
        let all = Self::value_variants();
        if seed.is_multiple_of(2) { Self::Any } else { all[(seed / 2 % all.len() as u64) as usize] }
    }
}

/// A mistake, its start after the beginning of the run, and its duration.
#[derive(Clone, Debug)]
pub(crate) struct Planned {
    pub(crate) mistake: Mistake,
    pub(crate) after: Duration,
    pub(crate) lasts: Duration,
}

#[derive(Clone, Debug)]
pub(crate) enum Mistake {
    /// The principal's `--allowed-namespaces` is empty.
    NoNamespaces,
    /// The principal's `--allowed-namespaces` has a typo in this agent's namespace.
    WrongNamespace(usize),
    /// The principal has a `--label-selector`.
    Selector,
    /// The principal has `--destination-based-mapping`, but the agents do not.
    PrincipalMapping,
    /// This agent has `--destination-based-mapping`, but the principal does not.
    AgentMapping(usize),
    /// This agent runs in the other mode.
    Mode(usize),
    /// This agent connects with the certificate of another name.
    Certificate(usize, AgentName),
    /// An API server is restored from a backup taken when this mistake begins.
    Restore {
        place: Place,
        /// Also restart the principal or agent next to the server.
        restart: bool,
        /// Continue above the old resource versions, as `etcdutl snapshot restore --bump-revision` does.
        bump: bool,
    },
    /// A new, empty control plane replaces the old one.
    Rebuild,
    /// This ConfigMap of the principal is deleted.
    LostMemory {
        config_map: &'static str,
        /// While the principal is down.
        restart: bool,
    },
    /// The principal may not use this ConfigMap.
    LostPermission(&'static str),
    /// The CRD of this kind is deleted at the control plane.
    Crd(Kind),
    /// This agent runs twice.
    SecondReplica(usize),
    /// This agent runs in another namespace.
    Namespace(usize),
    /// Another cluster connects with the certificate of this agent.
    OtherCluster(usize),
    /// The principal uses the API server of another control plane, which has originals for the same agents.
    OtherControlPlane,
    /// Resources at the control plane have the names of the clusters' own ones.
    Names,
    MassDeletion,
    Pause,
}

impl Mistake {
    /// True if the principal may lose entries of its registry of agents.
    pub(crate) fn loses_registry(&self) -> bool {
        match self {
            Self::Restore { place, .. } => *place == Place::Control,
            Self::LostMemory { config_map, .. } | Self::LostPermission(config_map) => {
                *config_map == memories::REGISTRY
            }
            Self::Rebuild => true,
            _ => false,
        }
    }

    pub(crate) fn wrong_mode(&self) -> Option<usize> {
        match self {
            Self::Mode(index) => Some(*index),
            _ => None,
        }
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:?} for {:?}", self.mistake, self.after, self.lasts)
    }
}

pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    for (number, planned) in world.plan.mistakes.iter().cloned().enumerate() {
        let rng = world.plan.rng(&format!("mistake {number}"));
        tasks.spawn(make(Arc::clone(world), planned, rng));
    }
}

async fn make(world: Arc<World>, planned: Planned, mut rng: Rng) {
    let Planned { mistake, after, lasts } = planned;
    match mistake {
        Mistake::MassDeletion => mass_deletion::prepare(&world, &mut rng).await,
        Mistake::OtherControlPlane | Mistake::Namespace(_) => strangers::prepare(&world).await,
        _ => {}
    }
    sleep(after).await;
    match mistake {
        Mistake::Restore { place, restart, bump } => {
            let backup = restore::take(&world, place);
            sleep(lasts).await;
            restore::restore(&world, backup, restart, bump, &mut rng).await;
        }
        Mistake::Rebuild => restore::rebuild(&world, lasts, &mut rng).await,
        Mistake::LostMemory { config_map, restart } => {
            memories::lose(&world, config_map, restart, &mut rng).await;
        }
        Mistake::LostPermission(config_map) => memories::forbid(&world, config_map, lasts, &mut rng).await,
        Mistake::Crd(kind) => crds::delete(&world, kind, lasts, &mut rng).await,
        Mistake::SecondReplica(agent) => strangers::run_twice(&world, agent, lasts, &mut rng).await,
        Mistake::OtherCluster(agent) => strangers::run_elsewhere(&world, agent, lasts, &mut rng).await,
        Mistake::OtherControlPlane => strangers::change_control_plane(&world, lasts, &mut rng).await,
        Mistake::Names => names::take(&world, lasts, &mut rng).await,
        Mistake::MassDeletion => mass_deletion::delete_all(&world, lasts, &mut rng).await,
        Mistake::Pause => {
            command(&world, Command::Pause).await;
            sleep(lasts).await;
            command(&world, Command::Running).await;
        }
        mistake => {
            let needs_identity = matches!(mistake, Mistake::Namespace(_) | Mistake::Certificate(..));
            if needs_identity && !strangers::wait_until_known(&world, &mistake, lasts).await {
                return;
            }
            world.journal.note("people", format_args!("mistake: {mistake:?}"));
            let began = Instant::now();
            apply(&world, &mistake, true, &mut rng);
            sleep(lasts).await;
            world.journal.note("people", format_args!("correct: {mistake:?}"));
            apply(&world, &mistake, false, &mut rng);
            excuse_operations(&world, &mistake, began);
        }
    }
}

/// Excuses the operations that a wrong option may have lost since it `began`. Most wrong options only delay them.
fn excuse_operations(world: &World, mistake: &Mistake, began: Instant) {
    for (index, agent) in world.plan.agents.iter().enumerate() {
        let excuse = match mistake {
            Mistake::PrincipalMapping => Excuse::InvalidDestination,
            Mistake::AgentMapping(wrong) if *wrong == index && !agent.knows_endings() => {
                Excuse::UnservedNamespace
            }
            Mistake::Mode(wrong) if *wrong == index => Excuse::WrongMode,
            Mistake::Certificate(wrong, name) if *wrong == index || *name == agent.name => {
                Excuse::WrongCluster
            }
            _ => continue,
        };
        world.operations.lock().excuse_agent(index, began, excuse);
    }
}

/// Pauses or resumes the fleet.
async fn command(world: &World, command: Command) {
    let maps: Api<ConfigMap> = Api::namespaced(world.control.client.clone(), NAMESPACE);
    let record = Record { updated_by: "people".to_owned(), ..Record::new(command, world.now()) };
    while let Err(error) = pause_log::append(&maps, record.clone(), pause_log::Position::End).await {
        world.journal.note("people", format_args!("cannot command the fleet: {error}"));
        sleep(Duration::from_secs(1)).await;
    }
    world.journal.note("people", format_args!("fleet: {}", command.as_str()));
}

/// Makes or corrects a mistake in the options, and restarts the process that reads them.
fn apply(world: &Arc<World>, mistake: &Mistake, wrong: bool, rng: &mut Rng) {
    let mut settings = world.settings.lock();
    let agent = match mistake {
        Mistake::NoNamespaces => {
            settings.no_namespaces = wrong;
            None
        }
        Mistake::WrongNamespace(agent) => {
            settings.wrong_namespace = wrong.then_some(*agent);
            None
        }
        Mistake::Selector => {
            settings.label_selector = wrong.then(|| "tier=gold".to_owned());
            None
        }
        Mistake::PrincipalMapping => {
            settings.destination_based_mapping = wrong;
            None
        }
        Mistake::AgentMapping(agent)
        | Mistake::Mode(agent)
        | Mistake::Certificate(agent, _)
        | Mistake::Namespace(agent) => Some(*agent),
        // These are no options, see `make`.
        Mistake::Restore { .. }
        | Mistake::Rebuild
        | Mistake::LostMemory { .. }
        | Mistake::LostPermission(_)
        | Mistake::Crd(_)
        | Mistake::SecondReplica(_)
        | Mistake::OtherCluster(_)
        | Mistake::OtherControlPlane
        | Mistake::Names
        | Mistake::MassDeletion
        | Mistake::Pause => return,
    };
    if let Some(index) = agent
        && let (Some(settings), Some(plan)) = (settings.agents.get_mut(index), world.plan.agents.get(index))
    {
        match mistake {
            Mistake::AgentMapping(_) => settings.destination_based_mapping = wrong,
            Mistake::Mode(_) => settings.mode = if wrong { other(plan.mode) } else { plan.mode },
            Mistake::Certificate(_, name) => {
                settings.certificate = if wrong { name.clone() } else { plan.name.clone() };
            }
            Mistake::Namespace(_) => {
                settings.namespace = if wrong { OTHER_NAMESPACE } else { NAMESPACE }.to_owned();
            }
            _ => {}
        }
    }
    drop(settings);
    match agent {
        None => sides::crash_principal(world, rng),
        Some(index) => sides::crash_agent(world, index, rng),
    }
}

fn other(mode: Mode) -> Mode {
    match mode {
        Mode::Managed => Mode::Autonomous,
        Mode::Autonomous => Mode::Managed,
    }
}
