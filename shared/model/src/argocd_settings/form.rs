//! Reduces the spellings of a value that mean the same to Argo CD to one.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::value;

/// How Argo CD parses a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Text,
    Yaml,
    /// The rules of exclusions or inclusions: a list in YAML, in any order.
    Rules,
    /// `true` or `false`, in any case.
    Bool,
    /// A switch for which Argo CD looks for exactly this word, and takes any other as its opposite.
    Word(&'static str),
    Number,
    Duration,
    /// A duration for which Argo CD takes zero as the default.
    PositiveDuration,
    /// Items with this separator, in any order.
    List(char),
    /// Items separated by commas. Unlike in all other forms, an empty value does not mean the default.
    ListOrNone,
}

impl Form {
    /// Returns the one spelling of `value`, or of `default` if Argo CD would ignore the value.
    pub(super) fn normalise(self, value: &str, default: &str) -> String {
        self.parse(value).or_else(|| self.parse(default)).unwrap_or_default()
    }

    /// Returns true if Argo CD treats a key with this value like one that is not set.
    pub(super) fn is_unset(self, value: &str) -> bool {
        self != Self::ListOrNone && value.trim().is_empty()
    }

    fn parse(self, value: &str) -> Option<String> {
        if self.is_unset(value) {
            return None;
        }
        let word = value.trim();
        match self {
            Self::Text => Some(without_blanks(value)),
            Self::Yaml => yaml(value, |_| {}),
            Self::Rules => yaml(value, simplify_rules),
            Self::Bool => word.to_ascii_lowercase().parse::<bool>().ok().map(|is_on| is_on.to_string()),
            Self::Word(expected) => Some((value == expected).to_string()),
            Self::Number => word.parse::<i64>().ok().map(|number| number.to_string()),
            Self::Duration => duration(word),
            Self::PositiveDuration => duration(word).filter(|nanos| nanos != "0"),
            Self::List(separator) => Some(list(word, separator)),
            Self::ListOrNone => Some(list(word, ',')),
        }
    }
}

/// Removes empty lines, and white space around the text and at the ends of its lines.
fn without_blanks(text: &str) -> String {
    let lines: Vec<&str> = text.trim().lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    lines.join("\n")
}

/// Returns a list or a map as JSON, after `simplify` has seen it, or `None` if it is empty. Anything else counts as text.
fn yaml(text: &str, simplify: fn(&mut Value)) -> Option<String> {
    match serde_saphyr::from_str(text) {
        Ok(Value::Null) => None,
        Ok(Value::Array(items)) if items.is_empty() => None,
        Ok(Value::Object(fields)) if fields.is_empty() => None,
        Ok(mut value @ (Value::Array(_) | Value::Object(_))) => {
            value.sort_all_objects();
            simplify(&mut value);
            Some(value.to_string())
        }
        Ok(_) | Err(_) => Some(without_blanks(text)),
    }
}

/// Sorts rules, and drops their lists of `clusters` that match all. The principal drops these from the rules that it sends.
fn simplify_rules(rules: &mut Value) {
    let Some(rules) = rules.as_array_mut() else { return };
    let matches_all = |clusters: &Vec<Value>| clusters.is_empty() || clusters.contains(&Value::from("*"));
    for rule in rules.iter_mut().filter_map(Value::as_object_mut) {
        rule.retain(|field, value| field != "clusters" || !value.as_array().is_some_and(matches_all));
    }
    rules.sort_by_cached_key(Value::to_string);
}

/// Returns a duration in nanoseconds, or `None` if Argo CD ignores it. It needs a unit, unless it is zero.
fn duration(text: &str) -> Option<String> {
    if let Ok(number) = text.parse::<u64>() {
        return (number == 0).then(|| "0".to_owned());
    }
    Some(value::duration(text).ok()?.as_nanos().to_string())
}

fn list(text: &str, separator: char) -> String {
    let items: BTreeSet<&str> =
        text.split(separator).map(str::trim).filter(|item| !item.is_empty()).collect();
    Vec::from_iter(items).join(&separator.to_string())
}
