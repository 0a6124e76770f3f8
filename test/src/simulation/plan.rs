//! Plan of a run, drawn from its seed.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use tiphys_model::argocd::label;
use tiphys_model::{AgentName, Mode};
use tiphys_rules::sync::ownership::MismatchPolicy;
use tiphys_sync::session::features::{Feature, Features};

use super::mistakes::{self, Mistake, Mistakes, Planned};
use super::outage::{self, Outage};
use super::world::Place;

/// Modes of the agents in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Selection {
    /// All agents in managed mode.
    Managed,
    /// All agents in autonomous mode.
    Autonomous,
    /// One agent in each mode.
    Mixed,
    /// The seed decides.
    Any,
}

/// Names of agents. One is a prefix of another, to detect wrong prefix matches.
const NAMES: [&str; 3] = ["edge", "edge-two", "far"];

/// All possible agent names; a run uses the first ones.
pub(crate) fn names() -> impl Iterator<Item = AgentName> {
    NAMES.into_iter().filter_map(|name| AgentName::new(name).ok())
}

#[derive(Clone, Debug)]
pub(crate) struct AgentPlan {
    pub(crate) name: AgentName,
    pub(crate) mode: Mode,
    /// Features common to both sides; `None` if one side is argocd-agent.
    pub(crate) features: Option<Features>,
    pub(crate) mismatch: MismatchPolicy,
    /// Name of the agent's cluster in Argo CD at the control plane.
    pub(crate) cluster: Option<String>,
}

impl AgentPlan {
    /// True if both sides regularly compare all their resources. Otherwise they use argocd-agent's protocol, which
    /// compares only the content, and only at start-up.
    pub(crate) fn compares(&self) -> bool {
        self.features.as_ref().is_some_and(|features| features.has(Feature::Resync))
    }

    /// True if the agent learns how an Application was deleted, and reports whose copies its cluster has.
    pub(crate) fn knows_endings(&self) -> bool {
        self.features.as_ref().is_some_and(|features| features.has(Feature::OriginalFinalizers))
    }

    /// Secret with the name of the agent's cluster, for Argo CD at the control plane.
    pub(crate) fn cluster_secret(&self) -> Option<Secret> {
        let cluster = self.cluster.as_ref()?;
        let labels = [(label::SECRET_TYPE, "cluster"), (label::AGENT_NAME, self.name.as_str())];
        let mut secret = Secret::default();
        secret.metadata.name = Some(format!("cluster-{}", self.name));
        secret.metadata.labels = Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        secret.data = Some([("name".to_owned(), ByteString(cluster.clone().into_bytes()))].into());
        Some(secret)
    }

    /// The name of the agent's cluster at the control plane. Without a cluster Secret, it is the agent's name.
    pub(crate) fn cluster_name(&self) -> &str {
        self.cluster.as_deref().unwrap_or_else(|| self.name.as_str())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) agents: Vec<AgentPlan>,
    /// Duration of the acting phase, with active users and faults.
    pub(crate) acting: Duration,
    /// Mean delay between two actions of a user.
    pub(crate) pace: Duration,
    /// Share of API calls that fail, from 0 to 1.
    pub(crate) api: f64,
    /// Mean time between two connection faults; `None` for no such faults.
    pub(crate) wire: Option<Duration>,
    /// Mean time between two crashes; `None` for no crashes.
    pub(crate) crashes: Option<Duration>,
    pub(crate) resync_interval: Duration,
    /// Users delete Applications in all ways that Argo CD offers; Applications have hooks and finalizers of other
    /// controllers.
    pub(crate) argo_cd_deletions: bool,
    pub(crate) mistakes: Vec<Planned>,
    pub(crate) outage: Option<Outage>,
    pub(crate) deletion_limit: Option<usize>,
    /// Number of principals that serve the control plane at once.
    pub(crate) principals: usize,
}

impl Plan {
    pub(crate) fn draw(seed: u64, selection: Selection, mistakes: Mistakes) -> Self {
        let mut rng = Rng::with_seed(seed);
        let selection = match selection {
            Selection::Any => match rng.u8(0..3) {
                0 => Selection::Managed,
                1 => Selection::Autonomous,
                _ => Selection::Mixed,
            },
            selection => selection,
        };
        let modes = match selection {
            Selection::Managed => vec![Mode::Managed; rng.usize(1..=2)],
            Selection::Autonomous => vec![Mode::Autonomous; rng.usize(1..=2)],
            Selection::Mixed | Selection::Any => vec![Mode::Managed, Mode::Autonomous],
        };
        let agents = names()
            .zip(modes)
            .map(|(name, mode)| AgentPlan {
                mode,
                features: match rng.u8(0..10) {
                    0 => None,
                    1 => Some(Features::parse("refusals")),
                    _ => Some(Features::offered(false).without(Feature::Pings)),
                },
                mismatch: if rng.bool() { MismatchPolicy::Recreate } else { MismatchPolicy::Upsert },
                cluster: rng.bool().then(|| format!("cluster-of-{name}")),
                name,
            })
            .collect();
        let sometimes = |rng: &mut Rng, from: u64, to: u64| {
            (rng.u8(0..4) > 0).then(|| Duration::from_secs(rng.u64(from..to)))
        };
        let mut plan = Self {
            seed,
            agents,
            acting: Duration::from_secs(rng.u64(20..240)),
            pace: Duration::from_millis(rng.u64(200..8_000)),
            api: match rng.u8(0..4) {
                0 => 0.0,
                1 => 0.02,
                2 => 0.1,
                _ => 0.3,
            },
            wire: sometimes(&mut rng, 3, 60),
            crashes: sometimes(&mut rng, 8, 120),
            resync_interval: Duration::from_secs(10),
            argo_cd_deletions: false,
            mistakes: Vec::new(),
            outage: None,
            deletion_limit: None,
            principals: if mistakes == Mistakes::Principals { 2 } else { 1 },
        };
        let may_have_outage = mistakes == Mistakes::Any;
        // Mistakes have their own generator, so the other draws of a seed do not depend on them.
        let mut rng = plan.rng("mistakes");
        let mistakes = match mistakes {
            Mistakes::Any if rng.u8(0..4) == 0 => Mistakes::None,
            mistakes => mistakes,
        };
        plan.argo_cd_deletions = mistakes != Mistakes::None;
        if plan.argo_cd_deletions && rng.u8(0..3) == 0 {
            plan.deletion_limit = Some(rng.usize(1..6));
        }
        if plan.principals > 1 {
            for agent in plan.agents.iter_mut().filter(|agent| agent.knows_endings()) {
                agent.features = Some(Features::offered(false));
            }
        }
        // Some agents are of a release that sends every status, and compares its times.
        let mut releases = plan.rng("releases");
        for agent in &mut plan.agents {
            if releases.u8(0..4) == 0 {
                agent.features =
                    agent.features.take().map(|features| features.without(Feature::QuietStatuses));
            }
        }
        plan.mistakes = mistakes::draw(&mut rng, mistakes, &plan.agents, plan.acting);
        if plan.makes(|mistake| matches!(mistake, Mistake::MassDeletion)) {
            plan.deletion_limit.get_or_insert_with(|| rng.usize(1..6));
        }
        if may_have_outage && plan.mistakes.is_empty() {
            outage::add_to(&mut plan);
        }
        plan
    }

    /// The principal's `--queue-syncs-for`.
    pub(crate) fn queue_syncs_for(&self) -> Duration {
        self.outage.map_or(Duration::ZERO, |outage| outage.queue_syncs_for)
    }

    /// True if an API server loses its current state.
    pub(crate) fn restores(&self) -> bool {
        self.makes(|mistake| matches!(mistake, Mistake::Restore { .. } | Mistake::Rebuild))
    }

    /// True if an agent connects with the certificate of another.
    pub(crate) fn has_impostor(&self) -> bool {
        self.makes(|mistake| matches!(mistake, Mistake::Certificate(..)))
    }

    /// True if nothing may tell a stranger from the right cluster or control plane, because of a second mistake. Resources
    /// can then reach the stranger, or come from it.
    pub(crate) fn may_admit_strangers(&self) -> bool {
        let has_other_cluster = self.makes(|mistake| matches!(mistake, Mistake::OtherCluster(_)));
        let has_other_control_plane = self.makes(|mistake| matches!(mistake, Mistake::OtherControlPlane));
        // The control plane recognises a cluster by its registry of agents, which has only the names that have connected.
        let forgets_clusters =
            self.makes(Mistake::loses_registry) || self.has_impostor() || has_other_control_plane;
        // A cluster recognises its control plane by its copies.
        let forgets_control_plane =
            self.makes(|mistake| matches!(mistake, Mistake::Restore { place: Place::Cluster(_), .. }));
        (has_other_cluster && forgets_clusters) || (has_other_control_plane && forgets_control_plane)
    }

    pub(crate) fn makes(&self, is_meant: impl Fn(&Mistake) -> bool) -> bool {
        self.mistakes.iter().any(|planned| is_meant(&planned.mistake))
    }

    /// Returns a separate generator for each purpose, so that draws for one purpose do not affect the others.
    pub(crate) fn rng(&self, purpose: &str) -> Rng {
        let mut number = self.seed;
        for byte in purpose.bytes() {
            number = number.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(byte);
        }
        Rng::with_seed(number)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for agent in &self.agents {
            let features = agent.features.as_ref().map_or_else(|| "none".to_owned(), Features::to_metadata);
            write!(f, "{} {} [{features}] {:?}, ", agent.name, agent.mode, agent.mismatch)?;
        }
        write!(
            f,
            "acting {:?} pace {:?} api {} wire {:?} crashes {:?}",
            self.acting, self.pace, self.api, self.wire, self.crashes
        )?;
        if let Some(limit) = self.deletion_limit {
            write!(f, " deletion limit {limit}")?;
        }
        for planned in &self.mistakes {
            write!(f, ", {planned}")?;
        }
        if let Some(outage) = &self.outage {
            write!(f, ", {outage}")?;
        }
        Ok(())
    }
}

/// Returns a random delay with an exponential distribution, limited to eight times the mean.
pub(crate) fn random_delay(rng: &mut Rng, mean: Duration) -> Duration {
    let share = -(1.0 - rng.f64()).ln();
    mean.mul_f64(share.min(8.0))
}
