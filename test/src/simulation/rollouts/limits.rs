//! Checks each commit that a cluster is given against the quorum of the earlier waves, and against `maxParallel`.
//!
//! The check reads the same facts as the planner: the agents' sessions, and the records and statuses at the control plane. It does
//! not know about changes, polls or latecomers. The planner's view is a little older than its write, so a cluster whose facts
//! change within [`LAG`] of that write counts in the planner's favour.

use std::sync::Arc;
use std::time::Duration;

use kube::api::ListParams;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::rollouts::record::{At, Entry};
use tokio::time::{Instant, sleep};

use super::{AGENTS, CHECK_INTERVAL, Scene};
use crate::rollouts::{self, NAME};

/// The longest time from a snapshot of the planner until the last write of its plan.
const LAG: Duration = Duration::from_secs(2);

/// The limits in the rollout's spec.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// A percentage of each wave.
    pub(super) quorum: usize,
    pub(super) max_parallel: usize,
}

/// The facts about one cluster at the control plane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Facts {
    is_connected: bool,
    /// This is `None` without an entry.
    at: Option<At>,
    /// The commit to which the entry pins the cluster.
    given: Option<u32>,
    /// Whether the cluster has deployed that commit by itself, while it followed the branch, and was then pinned to it.
    is_ahead: bool,
    /// The commit at which the status is Synced and Healthy.
    healthy_at: Option<u32>,
}

/// The facts about all clusters, which hold until the next sample.
pub(super) struct Sample {
    /// The time since the first sample.
    time: Duration,
    clusters: [Facts; AGENTS.len()],
}

/// The condition of one cluster around the time at which a commit is given to a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Healthy,
    /// The cluster has the commit, and is not healthy with it.
    Unhealthy,
    /// The cluster could have the commit, but has an older one.
    Behind,
    /// The cluster is offline, is a scout, or has a commit that is newer, or may be so for all that the planner knows.
    Unasked,
}

/// Adds a sample to the history whenever a fact changes. Returns only after an error.
pub(super) async fn take_samples(scene: Arc<Scene>) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut clusters = [Facts::default(); AGENTS.len()];
    let mut noted = clusters;
    let mut seen = None;
    loop {
        let state = scene.world.control.slot.state();
        if seen.replace(state) != Some(state) {
            clusters = read_stored(&scene).await?;
        }
        let principal = scene.world.principals[0].running.lock().clone();
        let sessions = principal.map(|principal| principal.sessions()).unwrap_or_default();
        for (facts, (agent, _)) in clusters.iter_mut().zip(AGENTS) {
            facts.is_connected = sessions.iter().any(|(name, ..)| name.as_str() == agent);
        }
        for ((facts, noted), (agent, _)) in clusters.iter().zip(&mut noted).zip(AGENTS) {
            if std::mem::replace(noted, *facts) != *facts {
                scene.world.journal.note("checker", format_args!("{agent} has {facts:?}"));
            }
        }
        add(&mut scene.history.lock().samples, Sample { time: began.elapsed(), clusters });
        sleep(CHECK_INTERVAL).await;
    }
}

fn add(samples: &mut Vec<Sample>, sample: Sample) {
    if samples.last().is_none_or(|last| last.clusters != sample.clusters) {
        samples.push(sample);
    }
}

/// Reads the facts that the control plane's API server has.
async fn read_stored(scene: &Scene) -> anyhow::Result<[Facts; AGENTS.len()]> {
    let records = scene.records().list(&ListParams::default()).await?;
    let applications = scene.world.control.everywhere(Kind::Application).list(&ListParams::default()).await?;
    let mut clusters = [Facts::default(); AGENTS.len()];
    for (facts, (agent, _)) in clusters.iter_mut().zip(AGENTS) {
        if let Some(record) = records.iter().find(|it| it.name().strip_prefix("agent.") == Some(agent)) {
            let entry = Entry::deserialize(&record.data["spec"]["applications"][format!("{agent}/{NAME}")])?;
            facts.at = Some(entry.at);
            facts.given = rollouts::pin(&json!(entry.pinned()));
            facts.is_ahead = entry.is_trial_reported;
        }
        let application = applications.iter().find(|it| it.namespace() == agent);
        let status = application.and_then(|application| application.parse_status(&[]));
        facts.healthy_at = status.as_ref().and_then(healthy_at);
    }
    Ok(clusters)
}

fn healthy_at(status: &Value) -> Option<u32> {
    let commit = rollouts::number_of(status["sync"]["revision"].as_str()?)?;
    (status["sync"]["status"] == "Synced" && status["health"]["status"] == "Healthy").then_some(commit)
}

impl Limits {
    /// Describes each time that a cluster was given a commit against these limits.
    pub(super) fn violations(self, samples: &[Sample]) -> Vec<String> {
        let mut violations = Vec::new();
        for (before, now) in samples.iter().zip(samples.iter().skip(1)) {
            for (index, (agent, wave)) in AGENTS.into_iter().enumerate() {
                let Some(commit) = admitted(before.clusters[index], now.clusters[index]) else { continue };
                let conditions = std::array::from_fn(|cluster| condition(samples, now, cluster, commit));
                if let Some(excess) = self.excess(&conditions, wave) {
                    violations.push(format!(
                        "after {:.1?}, {agent} is given commit {commit} while {excess}",
                        now.time
                    ));
                }
            }
        }
        violations
    }

    /// Returns the limit that is exceeded, if the clusters are in these conditions after one of `wave` has been given a commit.
    fn excess(self, conditions: &[Condition; AGENTS.len()], wave: usize) -> Option<String> {
        for earlier in 0..wave {
            let members = conditions.iter().zip(AGENTS).filter(|(_, (_, wave))| *wave == earlier);
            let asked = members.clone().filter(|(it, _)| **it != Condition::Unasked).count();
            let healthy = members.filter(|(it, _)| **it == Condition::Healthy).count();
            if 100 * healthy < self.quorum * asked {
                return Some(format!(
                    "wave {earlier} has {healthy} of {asked} healthy, and needs {} %",
                    self.quorum
                ));
            }
        }
        let unhealthy = conditions.iter().filter(|it| **it == Condition::Unhealthy).count();
        (unhealthy > self.max_parallel)
            .then(|| format!("{unhealthy} are not healthy with it, and maxParallel is {}", self.max_parallel))
    }
}

/// Returns the newer commit that the planner has given to a cluster. A scout takes commits by itself.
fn admitted(before: Facts, now: Facts) -> Option<u32> {
    let is_scout = before.at == Some(At::Scout) || now.at == Some(At::Scout);
    let commit = now.given?;
    (commit > before.given? && !is_scout).then_some(commit)
}

/// Returns the condition of a cluster at `now`, which is one of the samples.
fn condition(samples: &[Sample], now: &Sample, cluster: usize, commit: u32) -> Condition {
    let until = |end: Duration| {
        let begin = now.time.saturating_sub(LAG);
        let first = samples.iter().rposition(|sample| sample.time <= begin).unwrap_or_default();
        samples[first..]
            .iter()
            .take_while(move |sample| sample.time <= end)
            .map(move |it| it.clusters[cluster])
    };
    if until(now.time).any(|it| it.is_connected && it.healthy_at == Some(commit)) {
        return Condition::Healthy;
    }
    // The same plan can make the cluster a scout, or give it a newer commit, with a later write.
    let may_have_newer = |it: Facts| it.given > Some(commit) || (it.is_ahead && it.given != Some(commit));
    let is_asked = |it: Facts| it.is_connected && it.at == Some(At::Pinned) && !may_have_newer(it);
    if !until(now.time + LAG).all(is_asked) {
        return Condition::Unasked;
    }
    if now.clusters[cluster].given == Some(commit) { Condition::Unhealthy } else { Condition::Behind }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a letter for each cluster. It has commit 1 and is healthy (`H`) or not (`U`), or it has commit 0 and is online (`o`),
    /// offline (`-`), or was ahead of its pin (`a`).
    fn sample(seconds: u64, letters: &str) -> Sample {
        let facts = |letter: u8| {
            let given = Some(u32::from(letter.is_ascii_uppercase()));
            let healthy_at = if letter == b'U' { None } else { given };
            Facts {
                is_connected: letter != b'-',
                at: Some(At::Pinned),
                given,
                is_ahead: letter == b'a',
                healthy_at,
            }
        };
        let clusters = std::array::from_fn(|index| facts(letters.as_bytes()[index]));
        Sample { time: Duration::from_secs(seconds), clusters }
    }

    #[test]
    fn commit_given_against_a_limit_is_a_violation() {
        let limits = Limits { quorum: 100, max_parallel: 1 };
        let cases = [
            ("HHooo", "HHUoo", None),
            ("HHHHo", "HHHHU", None),
            ("HH--o", "HH--U", None),
            ("Haooo", "HaUoo", None),
            ("Hoooo", "HoUoo", Some("wave 0 has 1 of 2")),
            ("HUooo", "HUUoo", Some("wave 0 has 1 of 2")),
            ("HHHoo", "HHHoU", Some("wave 1 has 1 of 2")),
            ("HHooH", "HHUUH", Some("maxParallel is 1")),
            ("HHUoH", "HHUUH", Some("maxParallel is 1")),
        ];
        for (before, after, expected) in cases {
            let found = limits.violations(&[sample(0, before), sample(10, after)]);
            assert_eq!(found.is_empty(), expected.is_none(), "{before} → {after}: {found:?}");
            assert!(found.iter().all(|it| it.contains(expected.unwrap())), "{before} → {after}: {found:?}");
        }
    }

    #[test]
    fn crash_counts_only_once_the_planner_can_know_it() {
        let limits = Limits { quorum: 100, max_parallel: 5 };
        let given_at =
            |seconds| limits.violations(&[sample(0, "HHooo"), sample(10, "HUooo"), sample(seconds, "HUUoo")]);
        assert!(given_at(11).is_empty());
        assert_eq!(given_at(13).len(), 1);
    }
}
