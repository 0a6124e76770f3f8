//! Draws the mistakes of a run.

use std::time::Duration;

use fastrand::Rng;
use tiphys_model::{AgentName, Kind, Mode};

use super::super::plan::{self, AgentPlan};
use super::super::world::Place;
use super::memories::CONFIG_MAPS;
use super::{Mistake, Mistakes, Planned};

/// Kinds of mistakes that [`Mistakes::Any`] combines.
const KINDS: [Mistakes; 11] = [
    Mistakes::Options,
    Mistakes::Mode,
    Mistakes::Certificate,
    Mistakes::Restore,
    Mistakes::RestoreRunning,
    Mistakes::Rebuild,
    Mistakes::Memories,
    Mistakes::Crds,
    Mistakes::Identity,
    Mistakes::Names,
    Mistakes::MassDeletion,
];

/// Draws the mistakes of a run that lasts `acting`.
pub(crate) fn draw(
    rng: &mut Rng,
    mistakes: Mistakes,
    agents: &[AgentPlan],
    acting: Duration,
) -> Vec<Planned> {
    let mut planned = Vec::new();
    let count = match mistakes {
        Mistakes::None | Mistakes::Deletions | Mistakes::Principals => 0,
        Mistakes::Any => rng.usize(0..=3),
        Mistakes::MassDeletion => {
            let after = acting.mul_f64(0.2 + 0.1 * rng.f64());
            let lasts = (acting - after).mul_f64(0.5 + 0.4 * rng.f64());
            planned.push(Planned { mistake: draw_one(rng, mistakes, agents), after, lasts });
            rng.usize(0..=2)
        }
        _ => 1,
    };
    // These happen while the deletions wait.
    let mistakes = if mistakes == Mistakes::MassDeletion { Mistakes::Any } else { mistakes };
    for _ in 0..count {
        let after = acting.mul_f64(0.1 + 0.4 * rng.f64());
        let lasts = (acting - after).mul_f64(0.2 + 0.6 * rng.f64());
        planned.push(Planned { mistake: draw_one(rng, mistakes, agents), after, lasts });
    }
    planned
}

fn draw_one(rng: &mut Rng, mistakes: Mistakes, agents: &[AgentPlan]) -> Mistake {
    let kind = if mistakes == Mistakes::Any { KINDS[rng.usize(0..KINDS.len())] } else { mistakes };
    let agent = rng.usize(0..agents.len());
    let is_any_managed = agents.iter().any(|agent| agent.mode == Mode::Managed);
    match kind {
        Mistakes::Mode => Mistake::Mode(agent),
        Mistakes::Certificate => {
            // Agents of earlier releases do not report whose copies they have, so people would have to clean up by
            // hand.
            let Some(own) = agents.get(agent).filter(|agent| agent.knows_endings()).map(|agent| &agent.name)
            else {
                return Mistake::NoNamespaces;
            };
            let others: Vec<AgentName> = plan::names().filter(|name| name != own).collect();
            match rng.choice(others) {
                Some(name) => Mistake::Certificate(agent, name),
                None => Mistake::NoNamespaces,
            }
        }
        Mistakes::Restore | Mistakes::RestoreRunning => {
            let place = if rng.bool() { Place::Control } else { Place::Cluster(agent) };
            let restart = kind == Mistakes::Restore;
            // Under a running principal, repeated resource versions lose users' edits, as backup.md explains.
            let bump = rng.bool() || place == Place::Control && !restart;
            Mistake::Restore { place, restart, bump }
        }
        Mistakes::Rebuild => Mistake::Rebuild,
        Mistakes::Pause => Mistake::Pause,
        Mistakes::Crds => Mistake::Crd(if rng.u8(0..3) == 0 { Kind::AppProject } else { Kind::Application }),
        Mistakes::Identity => draw_identity(rng, agent, agents),
        Mistakes::Names if is_any_managed => Mistake::Names,
        Mistakes::MassDeletion if is_any_managed => Mistake::MassDeletion,
        Mistakes::Memories | Mistakes::Names | Mistakes::MassDeletion => {
            let config_map = CONFIG_MAPS[rng.usize(0..CONFIG_MAPS.len())];
            match rng.u8(0..3) {
                0 => Mistake::LostPermission(config_map),
                draw => Mistake::LostMemory { config_map, restart: draw == 1 },
            }
        }
        Mistakes::None | Mistakes::Deletions | Mistakes::Principals | Mistakes::Options | Mistakes::Any => {
            match rng.u8(0..5) {
                0 => Mistake::NoNamespaces,
                1 => Mistake::WrongNamespace(agent),
                2 => Mistake::Selector,
                3 => Mistake::PrincipalMapping,
                _ => Mistake::AgentMapping(agent),
            }
        }
    }
}

fn draw_identity(rng: &mut Rng, agent: usize, agents: &[AgentPlan]) -> Mistake {
    // Agents of earlier releases do not tell who they are, and whose copies their cluster has.
    if !agents.get(agent).is_some_and(AgentPlan::knows_endings) {
        return Mistake::NoNamespaces;
    }
    match rng.u8(0..4) {
        0 => Mistake::SecondReplica(agent),
        1 => Mistake::OtherCluster(agent),
        2 if agents.iter().all(AgentPlan::knows_endings) => Mistake::OtherControlPlane,
        _ => Mistake::Namespace(agent),
    }
}
