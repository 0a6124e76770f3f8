//! Label selectors in the notation of Kubernetes.
//!
//! kube's own `Selector` is no replacement, because it cannot be parsed from text, and lacks the operators `<` and `>`.

use std::collections::{BTreeMap, BTreeSet};

use super::AgentName;
use super::agent::is_dns_label;
use super::argocd::label;

/// A parsed label selector: a list of requirements, all of which the labels must meet. An empty one selects everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(Vec<Requirement>);

/// One of the comma-separated parts of a selector, such as `env in (dev,test)`.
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
    /// The label has none of these values. A missing label meets this condition, too.
    NotIn(Vec<String>),
    Above(i64),
    Below(i64),
}

/// A mistake in the text of a selector.
#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("a requirement is empty")]
    EmptyRequirement,
    #[error("{0:?} lacks a )")]
    UnclosedList(String),
    #[error("{0:?} lacks an operator")]
    MissingOperator(String),
    #[error("operator {0:?} is neither in nor notin")]
    UnknownOperator(String),
    #[error("{0:?} is not an integer")]
    InvalidNumber(String),
    #[error("{0:?} is not a label value")]
    InvalidValue(String),
    #[error("{0:?} is not a label key")]
    InvalidKey(String),
}

impl Selector {
    /// Parses a selector such as `app=web,env in (dev,test),!legacy`. A blank text selects everything.
    ///
    /// # Errors
    /// Returns the first mistake in the text.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let mut requirements = Vec::new();
        for part in split_requirements(text) {
            requirements.push(parse_requirement(part.trim())?);
        }
        Ok(Self(requirements))
    }

    /// Returns false if no object can match both selectors, because their requirements for some label contradict each
    /// other. It does not find every contradiction, so true only means that an overlap is not ruled out.
    pub fn may_overlap(&self, other: &Self) -> bool {
        for ours in &self.0 {
            if other.0.iter().any(|theirs| ours.excludes(theirs) || theirs.excludes(ours)) {
                return false;
            }
        }
        true
    }

    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|requirement| requirement.is_met_by(labels))
    }
}

impl Requirement {
    fn is_met_by(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = labels.get(&self.key);
        let number = || value.and_then(|value| value.parse::<i64>().ok());
        match &self.condition {
            Condition::Exists => value.is_some(),
            Condition::IsMissing => value.is_none(),
            Condition::In(values) => value.is_some_and(|value| values.contains(value)),
            Condition::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            Condition::Above(limit) => number().is_some_and(|number| number > *limit),
            Condition::Below(limit) => number().is_some_and(|number| number < *limit),
        }
    }

    /// Returns true if labels that meet this requirement cannot meet `other`. Each contradiction is only recognised in
    /// one direction, so callers ask both ways.
    fn excludes(&self, other: &Self) -> bool {
        if self.key != other.key {
            return false;
        }
        match (&self.condition, &other.condition) {
            (Condition::In(ours), Condition::In(theirs)) => ours.iter().all(|value| !theirs.contains(value)),
            (Condition::In(ours), Condition::NotIn(theirs)) => {
                ours.iter().all(|value| theirs.contains(value))
            }
            (Condition::In(_) | Condition::Exists, Condition::IsMissing) => true,
            _ => false,
        }
    }
}

/// Returns the text of a selector for exactly these agents, or `None` if there are none. The names are sorted, so the
/// same agents always give the same text.
pub fn of_agents(names: &[AgentName]) -> Option<String> {
    let names: BTreeSet<&str> = names.iter().map(AgentName::as_str).collect();
    match Vec::from_iter(names).as_slice() {
        [] => None,
        [name] => Some(format!("{}={name}", label::AGENT_NAME)),
        names => Some(format!("{} in ({})", label::AGENT_NAME, names.join(","))),
    }
}

/// Shortens a selector of agents for display: a requirement that [`of_agents`] has written is replaced by the bare names.
pub fn describe_agents(selector: &str) -> String {
    let parts: Vec<&str> = split_requirements(selector)
        .into_iter()
        .map(|requirement| agent_names_in(requirement).unwrap_or(requirement))
        .collect();
    parts.join(",")
}

/// Returns the comma-separated names in a requirement that has one of the two forms which [`of_agents`] writes.
fn agent_names_in(requirement: &str) -> Option<&str> {
    let condition = requirement.strip_prefix(label::AGENT_NAME)?;
    if condition.starts_with("==") {
        return None;
    }
    match condition.strip_prefix('=') {
        Some(name) => Some(name),
        None => condition.strip_prefix(" in (")?.strip_suffix(')'),
    }
}

/// Splits a selector into its requirements, at the commas outside parentheses.
fn split_requirements(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut depth = 0i32;
    let mut start = 0;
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

/// Parses one requirement: `!key`, `key in (…)`, `key notin (…)`, a comparison such as `key=value`, or a bare `key`.
fn parse_requirement(requirement: &str) -> Result<Requirement, SyntaxError> {
    if requirement.is_empty() {
        return Err(SyntaxError::EmptyRequirement);
    }
    let (key, condition) = if let Some(key) = requirement.strip_prefix('!') {
        (key, Condition::IsMissing)
    } else if let Some((head, list)) = requirement.split_once('(') {
        let list = list.strip_suffix(')').ok_or_else(|| SyntaxError::UnclosedList(requirement.to_owned()))?;
        let Some((key, operator)) = head.trim().rsplit_once(char::is_whitespace) else {
            return Err(SyntaxError::MissingOperator(requirement.to_owned()));
        };
        (key, parse_set_condition(operator, list)?)
    } else {
        parse_comparison(requirement)?
    };
    let key = key.trim();
    if !is_label_key(key) {
        return Err(SyntaxError::InvalidKey(key.to_owned()));
    }
    Ok(Requirement { key: key.to_owned(), condition })
}

/// Parses the operator `in` or `notin` with its comma-separated values.
fn parse_set_condition(operator: &str, list: &str) -> Result<Condition, SyntaxError> {
    let values = list.split(',').map(parse_value).collect::<Result<_, _>>()?;
    match operator {
        "in" => Ok(Condition::In(values)),
        "notin" => Ok(Condition::NotIn(values)),
        _ => Err(SyntaxError::UnknownOperator(operator.to_owned())),
    }
}

/// Splits a requirement such as `key!=value` into key and condition. Without an operator, the key only has to exist.
fn parse_comparison(requirement: &str) -> Result<(&str, Condition), SyntaxError> {
    // The longer operators come first, because they contain `=`.
    for operator in ["==", "!=", "=", ">", "<"] {
        let Some((key, value)) = requirement.split_once(operator) else { continue };
        let condition = match operator {
            ">" => Condition::Above(parse_number(value)?),
            "<" => Condition::Below(parse_number(value)?),
            "!=" => Condition::NotIn(vec![parse_value(value)?]),
            _ => Condition::In(vec![parse_value(value)?]),
        };
        return Ok((key, condition));
    }
    Ok((requirement, Condition::Exists))
}

fn parse_number(text: &str) -> Result<i64, SyntaxError> {
    let text = text.trim();
    text.parse().map_err(|_| SyntaxError::InvalidNumber(text.to_owned()))
}

fn parse_value(text: &str) -> Result<String, SyntaxError> {
    let value = text.trim();
    if !value.is_empty() && !is_label_text(value) {
        return Err(SyntaxError::InvalidValue(value.to_owned()));
    }
    Ok(value.to_owned())
}

/// Returns true if Kubernetes accepts this key and value as a label.
pub fn is_label(key: &str, value: &str) -> bool {
    is_label_key(key) && (value.is_empty() || is_label_text(value))
}

/// Returns true for a valid key of a label: a name, which may follow a DNS name and a slash.
fn is_label_key(key: &str) -> bool {
    match key.rsplit_once('/') {
        Some((prefix, name)) => {
            prefix.len() <= 253 && prefix.split('.').all(is_dns_label) && is_label_text(name)
        }
        None => is_label_text(key),
    }
}

/// Returns true if `text` can be the name or the value of a label: 1 to 63 letters, digits, `-`, `_` and `.`, with a letter
/// or digit at both ends. An empty text gives false, although Kubernetes allows it as a value.
pub fn is_label_text(text: &str) -> bool {
    text.len() <= 63
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.ends_with(|c: char| c.is_ascii_alphanumeric())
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
