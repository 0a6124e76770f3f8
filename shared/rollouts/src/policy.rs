//! The spec of a `ProgressiveRollout`, checked.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;
use tiphys_core::model::agent::is_dns_label;
use tiphys_core::model::selector::Selector;
use tiphys_core::model::{AgentName, Object};
use tiphys_core::value;
use tiphys_sync::pause::percentile;
use tiphys_sync::protocol::rollout_mark::is_rollout_name;

use crate::status::line;

pub type Labels = BTreeMap<String, String>;

const DEFAULT_QUORUM: i64 = 60;

#[derive(Clone, Debug)]
pub struct Rollout {
    pub created: Timestamp,
    /// Known also if another field has a mistake, so that new Applications still wait for their entries.
    pub applications: Option<Selector>,
    /// The error is the first mistake, with its remedy.
    pub policy: Result<Policy, String>,
}

#[derive(Clone, Debug)]
pub struct Policy {
    /// Never empty.
    pub waves: Vec<Wave>,
    pub max_parallel: Option<usize>,
    pub deadline: Option<SignedDuration>,
    pub rolls_back: bool,
    pub lets_children_follow: bool,
}

#[derive(Clone, Debug)]
pub struct Wave {
    pub name: String,
    pub agents: Option<Selector>,
    percent: u32,
    pub quorum: usize,
    pub soak: SignedDuration,
    pub approvers: BTreeSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Written {
    applications: LabelSelector,
    waves: Vec<WrittenWave>,
    quorum: Option<i64>,
    soak: Option<String>,
    max_parallel: Option<i64>,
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

impl Rollout {
    pub fn new(name: &str, created: Timestamp, spec: &Value) -> Self {
        if !is_rollout_name(name) {
            let mistake = "its name has more than 63 characters: give it a shorter one".to_owned();
            return Self { created, applications: None, policy: Err(mistake) };
        }
        let applications =
            LabelSelector::deserialize(&spec["applications"]).ok().and_then(|it| it.parse().ok());
        let written =
            serde_path_to_error::deserialize(spec).map_err(|error| match error.path().to_string().as_str() {
                "." => format!("spec: {}", error.inner()),
                path => format!("spec.{path}: {}", error.inner()),
            });
        let policy = written.and_then(Written::check).map_err(|mistake| line(&mistake));
        Self { created, applications, policy }
    }

    pub fn selects(&self, application: &Object) -> bool {
        let none = Labels::new();
        let labels = application.metadata.labels.as_ref().unwrap_or(&none);
        self.applications.as_ref().is_some_and(|selector| selector.matches(labels))
    }
}

impl Written {
    fn check(self) -> Result<Policy, String> {
        self.applications.parse().map_err(|error| format!("spec.applications: {error}"))?;
        if self.waves.is_empty() {
            return Err("spec.waves is empty: list at least one wave".to_owned());
        }
        let quorum = percent("spec.quorum", self.quorum.unwrap_or(DEFAULT_QUORUM))?;
        let soak = duration("spec.soak", self.soak.as_deref())?.unwrap_or_default();
        let mut waves: Vec<Wave> = Vec::new();
        for (index, written) in self.waves.into_iter().enumerate() {
            let wave = written.check(quorum, soak).map_err(|error| format!("spec.waves[{index}].{error}"))?;
            if waves.iter().any(|earlier| earlier.name == wave.name) {
                return Err(format!("two waves have the name {}: rename one", wave.name));
            }
            if let Some(all) = waves.iter().find(|it| it.agents.is_none() && it.percent >= wave.percent) {
                let (earlier, later) = (&all.name, &wave.name);
                return Err(match all.percent {
                    100 => format!(
                        "wave {earlier} takes all clusters, so none is left for wave {later}: give it agents or percent"
                    ),
                    percent => format!(
                        "percentages include the earlier waves: give wave {later} more than the {percent} of {earlier}"
                    ),
                });
            }
            waves.push(wave);
        }
        let deadline = duration("spec.deadline", self.deadline.as_deref())?.filter(|it| !it.is_zero());
        if let Some(wave) = waves.iter().find(|wave| deadline.is_some_and(|deadline| deadline <= wave.soak)) {
            return Err(format!(
                "spec.deadline ends before the soak time of wave {}: make it longer",
                wave.name
            ));
        }
        let max_parallel = self.max_parallel.map(|number| {
            let number = usize::try_from(number).ok().filter(|number| *number > 0);
            number.ok_or("spec.maxParallel is below 1: remove it for no limit")
        });
        Ok(Policy {
            waves,
            max_parallel: max_parallel.transpose()?,
            deadline,
            rolls_back: self.on_reject == Some(OnReject::Rollback),
            lets_children_follow: self.children.is_some(),
        })
    }
}

impl WrittenWave {
    fn check(self, quorum: u32, soak: SignedDuration) -> Result<Wave, String> {
        let approvers = self.approvers.unwrap_or_default();
        let names = approvers.iter().map(|name| ("approvers", name)).chain([("name", &self.name)]);
        if let Some((field, name)) = names.into_iter().find(|(_, it)| it.len() > 63 || !is_dns_label(it)) {
            return Err(format!("{field}: {name:?} is no name: write up to 63 of a-z, 0-9 and -"));
        }
        Ok(Wave {
            name: self.name,
            agents: self
                .agents
                .filter(|it| {
                    it.match_labels.iter().flatten().count() + it.match_expressions.iter().flatten().count()
                        > 0
                })
                .map(|it| it.parse())
                .transpose()
                .map_err(|error| format!("agents: {error}"))?,
            percent: percent("percent", self.percent.unwrap_or(100))?,
            quorum: percent("quorum", self.quorum.unwrap_or_else(|| quorum.into()))? as usize,
            soak: duration("soak", self.soak.as_deref())?.unwrap_or(soak),
            approvers,
        })
    }
}

impl LabelSelector {
    fn parse(&self) -> Result<Selector, String> {
        let labels = self.match_labels.iter().flatten().map(|(key, value)| Ok(format!("{key}={value}")));
        let expressions =
            self.match_expressions.iter().flatten().map(|Expression { key, operator, values }| {
                match (operator, values.join(",")) {
                    (Operator::In | Operator::NotIn, _) if values.is_empty() => {
                        Err(format!("{key} has no values"))
                    }
                    (Operator::In, values) => Ok(format!("{key} in ({values})")),
                    (Operator::NotIn, values) => Ok(format!("{key} notin ({values})")),
                    (Operator::Exists, _) => Ok(key.clone()),
                    (Operator::DoesNotExist, _) => Ok(format!("!{key}")),
                }
            });
        Selector::parse(&labels.chain(expressions).collect::<Result<Vec<_>, _>>()?.join(","))
    }
}

impl Policy {
    /// The index of the first wave that selects a cluster. A cluster in none gets a change when all have accepted it.
    pub fn wave_of(&self, agent: &AgentName, labels: &Labels) -> Option<usize> {
        self.waves.iter().position(|wave| {
            wave.agents.as_ref().is_none_or(|selector| selector.matches(labels))
                && (wave.percent == 100 || percentile(agent.as_str()) < wave.percent)
        })
    }
}

fn percent(field: &str, number: i64) -> Result<u32, String> {
    let valid = u32::try_from(number).ok().filter(|number| (1..=100).contains(number));
    valid.ok_or_else(|| format!("{field} is {number}: write a percentage from 1 to 100"))
}

fn duration(field: &str, text: Option<&str>) -> Result<Option<SignedDuration>, String> {
    let parsed = text.map(value::duration).transpose().map_err(|error| format!("{field}: {error}"))?;
    Ok(parsed.map(|duration| duration.try_into().unwrap_or(SignedDuration::MAX)))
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
    fn mistake_is_named_and_leaves_the_selector() {
        for (field, value, cause) in [
            ("quorom", json!(50), "unknown field `quorom`"),
            ("quorum", json!(101), "spec.quorum is 101"),
            ("quorum", json!(0), "spec.quorum is 0"),
            ("soak", json!("10 min"), "spec.soak: \"10 min\" is not a duration"),
            ("maxParallel", json!(0), "spec.maxParallel is below 1"),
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
