//! Reads and validates the spec of a `ProgressiveRollout`.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use tiphys_model::agent::is_dns_label;
use tiphys_model::argocd::project_of;
use tiphys_model::selector::Selector;
use tiphys_model::text::joined;
use tiphys_model::{AgentName, Object, value};

use crate::pause::percentile;
use crate::readiness::evidence::DEFAULT_HEALTH_TIMEOUT;
use crate::readiness::line;
use crate::sync::rollout_mark::is_rollout_name;

pub type Labels = BTreeMap<String, String>;

/// The percentage of a wave's clusters that must vote yes, if the spec names none.
const DEFAULT_QUORUM: i64 = 60;

/// A `ProgressiveRollout` as it was read. It exists even if the spec is invalid, and then has the mistake in place of a policy.
#[derive(Clone, Debug)]
pub struct Rollout {
    pub created: Timestamp,
    /// Selects the rollout's Applications. It is read even if another field has a mistake, so that new Applications still wait
    /// for their entries. `None` selects nothing: the selector itself or the rollout's name is invalid.
    pub applications: Option<Selector>,
    /// The AppProjects to which the selector is confined, or `None` for all. The set is empty if the field has a mistake.
    projects: Option<BTreeSet<String>>,
    /// The validated spec, or a message with its first mistake and the remedy.
    pub policy: Result<Policy, String>,
}

/// The valid spec of a rollout, with its defaults filled in.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The waves in their order. The list is never empty.
    pub waves: Vec<Wave>,
    /// Limits the clusters that have been given a change and are not healthy with it. As many no votes reject the change.
    max_parallel: MaxParallel,
    /// How long a cluster may be unhealthy with a change before it votes no. `None` means no limit.
    pub health_timeout: Option<SignedDuration>,
    /// How long a wave may take to pass before the change is rejected. Time in which it has no cluster to ask, as when all are
    /// paused, does not count. `None` means no limit.
    pub deadline: Option<SignedDuration>,
    /// True for `onReject: rollback`: the clusters that have a rejected change return to their accepted specs.
    pub rolls_back: bool,
    /// True for `children: follow`: an app of apps is accepted although its children follow their branches outside the rollout.
    pub lets_children_follow: bool,
}

#[derive(Clone, Copy, Debug)]
enum MaxParallel {
    Unlimited,
    Clusters(usize),
    /// A percentage of all clusters of the rollout.
    Percent(u32),
}

/// A group of clusters that get a change together, and vote on it.
#[derive(Clone, Debug)]
pub struct Wave {
    pub name: String,
    /// Selects clusters by the labels of their Secrets. `None` selects all. A cluster belongs to the first wave that takes it.
    pub agents: Option<Selector>,
    /// The wave takes only clusters whose [`percentile`], a fixed number from 0 to 99 hashed from the agent's name, is below this
    /// number. So it is an approximate share of the fleet, which includes the clusters that earlier waves have taken.
    percent: u32,
    /// The percentage of the wave's clusters that must vote yes, rounded up. Clusters that are disconnected or paused, and have
    /// not been given the change, are not counted.
    pub quorum: usize,
    /// How long a cluster must have run a change, since it was first healthy with it, before it votes yes.
    pub soak: SignedDuration,
    /// The names for each of which a user must vote yes before the wave passes.
    pub approvers: BTreeSet<String>,
}

/// The spec of a rollout as users write it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct WrittenSpec {
    applications: LabelSelector,
    projects: Option<BTreeSet<String>>,
    waves: Vec<WrittenWave>,
    quorum: Option<i64>,
    soak: Option<String>,
    max_parallel: Option<Value>,
    health_timeout: Option<String>,
    deadline: Option<String>,
    on_reject: Option<OnReject>,
    children: Option<Children>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenWave {
    name: String,
    agents: Option<LabelSelector>,
    percent: Option<i64>,
    quorum: Option<i64>,
    soak: Option<String>,
    approvers: Option<BTreeSet<String>>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum OnReject {
    Keep,
    Rollback,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Children {
    Follow,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct LabelSelector {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<Expression>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expression {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: Vec<String>,
}

#[derive(Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

/// A mistake in the spec of a rollout. Its text names the field and the remedy.
#[derive(Debug, thiserror::Error)]
enum Mistake {
    /// The field is missing or unknown, or has a value that cannot be parsed.
    #[error("{field}: {message}")]
    Unreadable { field: String, message: String },
    #[error("spec.waves is empty: list at least one wave")]
    NoWaves,
    #[error("spec.projects is empty: list at least one AppProject, or remove the field to allow all")]
    NoProjects,
    #[error("spec.waves[{index}].{mistake}")]
    InWave { index: usize, mistake: Box<Self> },
    #[error("two waves have the name {0}: rename one")]
    RepeatedWave(String),
    #[error("wave {earlier} takes all clusters, so none is left for wave {later}: give it agents or percent")]
    NoClustersLeft { earlier: String, later: String },
    #[error("percentages include the earlier waves: give wave {later} more than the {percent} of {earlier}")]
    PercentTooLow { earlier: String, later: String, percent: u32 },
    #[error("spec.deadline ends before the soak time of wave {0}: make it longer")]
    DeadlineTooShort(String),
    #[error("spec.maxParallel is below 1: remove it for no limit")]
    MaxParallel,
    #[error("spec.maxParallel is {0}: write a number of clusters, or a percentage from 1% to 100%")]
    MaxParallelForm(Value),
    #[error("{field}: {name:?} is no name: write up to 63 of a-z, 0-9 and -")]
    Name { field: &'static str, name: String },
    #[error("{field} is {number}: write a percentage from 1 to 100")]
    Percentage { field: &'static str, number: i64 },
}

impl Mistake {
    fn unreadable(field: &str, message: impl ToString) -> Self {
        Self::Unreadable { field: field.to_owned(), message: message.to_string() }
    }
}

impl Rollout {
    /// Reads the spec of the rollout with this name. A mistake does not fail, but is kept in [`Self::policy`].
    pub fn new(name: &str, created: Timestamp, spec: &Value) -> Self {
        if !is_rollout_name(name) {
            let mistake = "its name has more than 63 characters: give it a shorter one".to_owned();
            return Self { created, applications: None, projects: None, policy: Err(mistake) };
        }
        let selector = LabelSelector::deserialize(&spec["applications"]).ok();
        let applications = selector.and_then(|selector| selector.parse("spec.applications").ok());
        let policy = WrittenSpec::read(spec).and_then(WrittenSpec::check);
        let projects = Option::deserialize(&spec["projects"]).unwrap_or_else(|_| Some(BTreeSet::new()));
        Self { created, applications, projects, policy: policy.map_err(|mistake| line(&mistake.to_string())) }
    }

    pub fn selects(&self, application: &Object) -> bool {
        let none = Labels::new();
        let labels = application.metadata.labels.as_ref().unwrap_or(&none);
        self.applications.as_ref().is_some_and(|selector| selector.matches(labels))
            && self.projects.as_ref().is_none_or(|projects| projects.contains(project_of(application)))
    }

    /// Says that the `selected` Applications are in several AppProjects, in words that can follow the rollout's name. Returns `None`
    /// if they are not, or if the spec names its projects.
    pub fn projects_warning<'a>(&self, selected: impl Iterator<Item = &'a Object>) -> Option<String> {
        if self.projects.is_some() {
            return None;
        }
        let projects: BTreeSet<&str> = selected.map(project_of).collect();
        (projects.len() > 1)
            .then(|| format!("selects Applications of several AppProjects ({})", line(&joined(projects, ""))))
    }
}

impl WrittenSpec {
    fn read(spec: &Value) -> Result<Self, Mistake> {
        serde_path_to_error::deserialize(spec).map_err(|error| match error.path().to_string().as_str() {
            "." => Mistake::unreadable("spec", error.inner()),
            path => Mistake::unreadable(&format!("spec.{path}"), error.inner()),
        })
    }

    /// Validates the spec and fills in its defaults. Stops at the first mistake.
    fn check(self) -> Result<Policy, Mistake> {
        self.applications.parse("spec.applications")?;
        if self.projects.is_some_and(|projects| projects.is_empty()) {
            return Err(Mistake::NoProjects);
        }
        if self.waves.is_empty() {
            return Err(Mistake::NoWaves);
        }
        let quorum = percent("spec.quorum", self.quorum.unwrap_or(DEFAULT_QUORUM))?;
        let soak = duration("spec.soak", self.soak.as_deref())?.unwrap_or_default();

        let mut waves: Vec<Wave> = Vec::new();
        for (index, written) in self.waves.into_iter().enumerate() {
            let in_wave = |mistake| Mistake::InWave { index, mistake: Box::new(mistake) };
            let wave = written.check(quorum, soak).map_err(in_wave)?;
            check_follows(&wave, &waves)?;
            waves.push(wave);
        }

        let deadline = duration("spec.deadline", self.deadline.as_deref())?;
        let deadline = deadline.filter(|deadline| !deadline.is_zero());
        if let Some(deadline) = deadline
            && let Some(wave) = waves.iter().find(|wave| deadline <= wave.soak)
        {
            return Err(Mistake::DeadlineTooShort(wave.name.clone()));
        }
        let health_timeout = duration("spec.healthTimeout", self.health_timeout.as_deref())?;
        let health_timeout = health_timeout.unwrap_or(DEFAULT_HEALTH_TIMEOUT);
        Ok(Policy {
            waves,
            max_parallel: MaxParallel::read(self.max_parallel)?,
            health_timeout: health_timeout.is_positive().then_some(health_timeout),
            deadline,
            rolls_back: self.on_reject == Some(OnReject::Rollback),
            lets_children_follow: self.children.is_some(),
        })
    }
}

impl MaxParallel {
    fn read(written: Option<Value>) -> Result<Self, Mistake> {
        let Some(written) = written else { return Ok(Self::Unlimited) };
        if let Some(number) = written.as_i64() {
            let clusters = usize::try_from(number).ok().filter(|clusters| *clusters > 0);
            return clusters.map(Self::Clusters).ok_or(Mistake::MaxParallel);
        }
        let percent = written.as_str().and_then(|text| text.strip_suffix('%')?.parse().ok());
        match percent {
            Some(percent @ 1..=100) => Ok(Self::Percent(percent)),
            Some(_) | None => Err(Mistake::MaxParallelForm(written)),
        }
    }
}

/// Checks that a wave can come after the `earlier` ones: it has a name of its own, and they leave clusters for it.
fn check_follows(wave: &Wave, earlier: &[Wave]) -> Result<(), Mistake> {
    if earlier.iter().any(|other| other.name == wave.name) {
        return Err(Mistake::RepeatedWave(wave.name.clone()));
    }
    let Some(covering) = earlier.iter().find(|other| other.agents.is_none() && other.percent >= wave.percent)
    else {
        return Ok(());
    };
    let earlier = covering.name.clone();
    let later = wave.name.clone();
    Err(match covering.percent {
        100 => Mistake::NoClustersLeft { earlier, later },
        percent => Mistake::PercentTooLow { earlier, later, percent },
    })
}

impl WrittenWave {
    /// Validates the wave. `quorum` and `soak` are those of the rollout, which apply unless the wave has its own.
    fn check(self, quorum: u32, soak: SignedDuration) -> Result<Wave, Mistake> {
        let approvers = self.approvers.unwrap_or_default();
        for approver in &approvers {
            check_name("approvers", approver)?;
        }
        check_name("name", &self.name)?;
        let agents = match self.agents {
            Some(selector) if !selector.is_empty() => Some(selector.parse("agents")?),
            Some(_) | None => None,
        };
        Ok(Wave {
            name: self.name,
            agents,
            percent: percent("percent", self.percent.unwrap_or(100))?,
            quorum: percent("quorum", self.quorum.unwrap_or_else(|| quorum.into()))? as usize,
            soak: duration("soak", self.soak.as_deref())?.unwrap_or(soak),
            approvers,
        })
    }
}

fn check_name(field: &'static str, name: &str) -> Result<(), Mistake> {
    if name.len() > 63 || !is_dns_label(name) {
        return Err(Mistake::Name { field, name: name.to_owned() });
    }
    Ok(())
}

impl LabelSelector {
    fn is_empty(&self) -> bool {
        self.match_labels.as_ref().is_none_or(Labels::is_empty)
            && self.match_expressions.as_ref().is_none_or(Vec::is_empty)
    }

    /// Writes the selector in the syntax of `kubectl --selector`, and parses that. `field` names the selector in errors.
    fn parse(&self, field: &str) -> Result<Selector, Mistake> {
        let mut requirements = Vec::new();
        for (key, value) in self.match_labels.iter().flatten() {
            requirements.push(format!("{key}={value}"));
        }
        for Expression { key, operator, values } in self.match_expressions.iter().flatten() {
            requirements.push(match operator {
                Operator::In | Operator::NotIn if values.is_empty() => {
                    return Err(Mistake::unreadable(field, format!("{key} has no values")));
                }
                Operator::In => format!("{key} in ({})", values.join(",")),
                Operator::NotIn => format!("{key} notin ({})", values.join(",")),
                Operator::Exists => key.clone(),
                Operator::DoesNotExist => format!("!{key}"),
            });
        }
        Selector::parse(&requirements.join(",")).map_err(|error| Mistake::unreadable(field, error))
    }
}

impl Policy {
    /// Returns `maxParallel` for a rollout with this many clusters. A percentage is rounded down, but never to zero.
    pub fn max_parallel(&self, clusters: usize) -> usize {
        match self.max_parallel {
            MaxParallel::Unlimited => usize::MAX,
            MaxParallel::Clusters(limit) => limit,
            MaxParallel::Percent(percent) => (clusters * percent as usize / 100).max(1),
        }
    }

    /// Returns the index of the first wave whose selector and percentage both take a cluster. Returns `None` if no wave does;
    /// that cluster gets a change as a latecomer, after all waves have accepted it.
    pub fn wave_of(&self, agent: &AgentName, labels: &Labels) -> Option<usize> {
        self.waves.iter().position(|wave| {
            wave.agents.as_ref().is_none_or(|selector| selector.matches(labels))
                && (wave.percent == 100 || percentile(agent.as_str()) < wave.percent)
        })
    }
}

fn percent(field: &'static str, number: i64) -> Result<u32, Mistake> {
    let valid = u32::try_from(number).ok().filter(|number| (1..=100).contains(number));
    valid.ok_or(Mistake::Percentage { field, number })
}

/// Parses the duration in a `field` of the spec, if the spec has one.
fn duration(field: &str, text: Option<&str>) -> Result<Option<SignedDuration>, Mistake> {
    let Some(text) = text else { return Ok(None) };
    let parsed = value::duration(text).map_err(|error| Mistake::unreadable(field, error))?;
    Ok(Some(parsed.try_into().unwrap_or(SignedDuration::MAX)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(field: &str, value: Value) -> Rollout {
        let canary = json!({"name": "canary", "agents": {"matchLabels": {"ring": "canary"}}});
        let mut spec =
            json!({"applications": {"matchLabels": {"app": "shop"}}, "waves": [canary, {"name": "rest"}]});
        spec[field] = value;
        Rollout::new("shop", Timestamp::UNIX_EPOCH, &spec)
    }

    fn shop() -> Object {
        serde_json::from_value(json!({"metadata": {"labels": {"app": "shop"}}})).unwrap()
    }

    #[test]
    fn max_parallel_as_a_percentage_is_at_least_one() {
        for (written, clusters, limit) in [(json!("10%"), 259, 25), (json!("10%"), 3, 1), (json!(7), 3, 7)] {
            assert_eq!(read("maxParallel", written).policy.unwrap().max_parallel(clusters), limit);
        }
    }

    #[test]
    fn duration_may_begin_with_days() {
        for (written, hours) in [("1d", 24), ("2d12h", 60), ("3h", 3)] {
            let policy = read("soak", json!(written)).policy.unwrap();
            assert_eq!(policy.waves[0].soak, SignedDuration::from_hours(hours));
        }
    }

    #[test]
    fn mistake_is_named_and_leaves_the_selector() {
        for (field, value, cause) in [
            ("quorom", json!(50), "unknown field `quorom`"),
            ("quorum", json!(101), "spec.quorum is 101"),
            ("quorum", json!(0), "spec.quorum is 0"),
            ("soak", json!("10 min"), "spec.soak: \"10 min\" is not a duration"),
            ("maxParallel", json!(0), "spec.maxParallel is below 1"),
            ("maxParallel", json!("0%"), "spec.maxParallel is \"0%\": write a number"),
            ("maxParallel", json!("ten"), "spec.maxParallel is \"ten\": write a number"),
            ("healthTimeout", json!("1day"), "spec.healthTimeout: "),
            ("onReject", json!("revert"), "unknown variant `revert`"),
            ("waves", json!([]), "spec.waves is empty"),
            ("waves", json!([{"name": "a", "approver": ["qa"]}]), "unknown field `approver`"),
            ("waves", json!([{"name": "a", "approvers": ["q/a"]}]), "spec.waves[0].approvers: \"q/a\""),
            ("waves", json!([{"name": "a", "agents": {"ring": "a"}}]), "unknown field `ring`"),
            ("waves", json!([{"name": "a"}, {"name": "b"}]), "wave a takes all clusters"),
            ("waves", json!([{"name": "a", "percent": 5}, {"name": "a"}]), "two waves have the name a"),
        ] {
            let rollout = read(field, value);
            let mistake = rollout.policy.as_ref().unwrap_err();
            assert!(mistake.contains(cause), "{mistake}");
            assert!(rollout.selects(&shop()));
        }
    }

    #[test]
    fn selector_without_match_labels_selects_nothing() {
        let rollout = read("applications", json!({"app": "shop"}));
        assert!(rollout.policy.is_err() && !rollout.selects(&shop()));
    }

    #[test]
    fn first_matching_wave_has_the_cluster() {
        let not_canary =
            json!({"matchExpressions": [{"key": "ring", "operator": "NotIn", "values": ["canary"]}]});
        let waves = json!([{"name": "half", "agents": not_canary, "percent": 50}, {"name": "all", "agents": not_canary}]);
        let policy = read("waves", waves).policy.unwrap();
        let wave = |n: u32, ring: &str| {
            policy.wave_of(
                &AgentName::new(format!("edge-{n}")).unwrap(),
                &[("ring".to_owned(), ring.to_owned())].into(),
            )
        };
        let in_first = (0..1000).filter(|n| wave(*n, "prod") == Some(0)).count();
        assert!((450..550).contains(&in_first), "{in_first}");
        assert_eq!(wave(1, "canary"), None);
    }
}
