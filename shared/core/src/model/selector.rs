//! Label selectors in the notation of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};

use super::AgentName;
use super::argocd::label;

use super::agent::is_dns_label;

/// Requirements that labels must all meet. Without any, it selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(Vec<Requirement>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Condition {
    Exists,
    IsMissing,
    In(Vec<String>),
    /// Also met if the label is missing.
    NotIn(Vec<String>),
    Above(i64),
    Below(i64),
}

impl Selector {
    /// # Errors
    /// The mistake, for people.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        split_requirements(text)
            .into_iter()
            .map(|part| parse_requirement(part.trim()))
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// False if their requirements for one label exclude each other.
    pub fn may_overlap(&self, other: &Self) -> bool {
        let excludes = |one: &Requirement, other: &Requirement| {
            one.key == other.key
                && match (&one.condition, &other.condition) {
                    (Condition::In(these), Condition::In(those)) => {
                        these.iter().all(|it| !those.contains(it))
                    }
                    (Condition::In(these), Condition::NotIn(those)) => {
                        these.iter().all(|it| those.contains(it))
                    }
                    (Condition::In(_) | Condition::Exists, Condition::IsMissing) => true,
                    _ => false,
                }
        };
        !self.0.iter().any(|one| other.0.iter().any(|other| excludes(one, other) || excludes(other, one)))
    }

    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|Requirement { key, condition }| {
            let value = labels.get(key);
            let number = || value.and_then(|value| value.parse::<i64>().ok());
            match condition {
                Condition::Exists => value.is_some(),
                Condition::IsMissing => value.is_none(),
                Condition::In(values) => value.is_some_and(|value| values.contains(value)),
                Condition::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
                Condition::Above(limit) => number().is_some_and(|number| number > *limit),
                Condition::Below(limit) => number().is_some_and(|number| number < *limit),
            }
        })
    }
}

/// The selector for the agents with these names; `None` without names. Their order does not matter.
pub fn of_agents(names: &[AgentName]) -> Option<String> {
    let names: BTreeSet<&str> = names.iter().map(AgentName::as_str).collect();
    match Vec::from_iter(names).as_slice() {
        [] => None,
        [name] => Some(format!("{}={name}", label::AGENT_NAME)),
        names => Some(format!("{} in ({})", label::AGENT_NAME, names.join(","))),
    }
}

/// A selector of agents for people: names stand without their label.
pub fn describe_agents(selector: &str) -> String {
    fn plain(requirement: &str) -> &str {
        let names = requirement.strip_prefix(label::AGENT_NAME).and_then(|rest| {
            rest.strip_prefix('=')
                .filter(|name| !name.starts_with('='))
                .or_else(|| rest.strip_prefix(" in (")?.strip_suffix(')'))
        });
        names.unwrap_or(requirement)
    }
    split_requirements(selector).into_iter().map(plain).collect::<Vec<_>>().join(",")
}

/// Splits at the commas outside parentheses.
fn split_requirements(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let (mut depth, mut start) = (0i32, 0);
    for (index, c) in text.char_indices() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth <= 0 => {
                parts.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn parse_requirement(requirement: &str) -> Result<Requirement, String> {
    if requirement.is_empty() {
        return Err("a requirement is empty".to_owned());
    }
    let (key, condition) = if let Some(key) = requirement.strip_prefix('!') {
        (key, Condition::IsMissing)
    } else if let Some((head, values)) = requirement.split_once('(') {
        let values = values.strip_suffix(')').ok_or_else(|| format!("{requirement:?} lacks a )"))?;
        let (key, operator) = head
            .trim()
            .rsplit_once(char::is_whitespace)
            .ok_or_else(|| format!("{requirement:?} lacks an operator"))?;
        let values = values.split(',').map(parse_value).collect::<Result<_, _>>()?;
        match operator {
            "in" => (key, Condition::In(values)),
            "notin" => (key, Condition::NotIn(values)),
            _ => return Err(format!("operator {operator:?} is neither in nor notin")),
        }
    } else {
        let parts = ["==", "!=", "=", ">", "<"]
            .into_iter()
            .find_map(|operator| requirement.split_once(operator).map(|(key, value)| (key, operator, value)));
        match parts {
            None => (requirement, Condition::Exists),
            Some((key, ">", value)) => (key, Condition::Above(parse_number(value)?)),
            Some((key, "<", value)) => (key, Condition::Below(parse_number(value)?)),
            Some((key, "!=", value)) => (key, Condition::NotIn(vec![parse_value(value)?])),
            Some((key, _, value)) => (key, Condition::In(vec![parse_value(value)?])),
        }
    };
    check_key(key.trim())?;
    Ok(Requirement { key: key.trim().to_owned(), condition })
}

fn parse_number(text: &str) -> Result<i64, String> {
    let text = text.trim();
    text.parse().map_err(|_| format!("{text:?} is not an integer"))
}

fn parse_value(text: &str) -> Result<String, String> {
    let value = text.trim();
    let is_value = value.is_empty() || is_label_text(value);
    if is_value { Ok(value.to_owned()) } else { Err(format!("{value:?} is not a label value")) }
}

fn check_key(key: &str) -> Result<(), String> {
    let is_key = match key.rsplit_once('/') {
        Some((prefix, name)) => {
            prefix.len() <= 253 && prefix.split('.').all(is_dns_label) && is_label_text(name)
        }
        None => is_label_text(key),
    };
    if is_key { Ok(()) } else { Err(format!("{key:?} is not a label key")) }
}

pub(super) fn is_label_text(text: &str) -> bool {
    let edge = |b: Option<u8>| b.is_some_and(|b| b.is_ascii_alphanumeric());
    text.len() <= 63
        && edge(text.bytes().next())
        && edge(text.bytes().last())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_match_as_in_kubernetes() {
        let labels =
            [("env", "prod"), ("zone", "3")].map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let matches = |text: &str| Selector::parse(text).unwrap().matches(&labels);
        for yes in [
            "",
            "env",
            "env=prod",
            "env in (dev, prod)",
            "!tier",
            "tier!=a",
            "tier notin (a)",
            "zone>2,zone<4",
        ] {
            assert!(matches(yes), "{yes}");
        }
        for no in
            ["tier", "env=dev", "env!=prod", "!env", "env notin (prod)", "env=prod,tier", "zone>3", "env>1"]
        {
            assert!(!matches(no), "{no}");
        }
    }
}
