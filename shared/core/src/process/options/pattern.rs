//! Name patterns, in the notations that Argo CD uses for namespaces.

use std::fmt;

use regex::Regex;

use super::Problem;
use super::value::{self, InvalidValue};
use crate::model::agent::is_dns_label;

/// The glob that matches everything.
const ANY: &str = "*";

/// A name, a glob (`*`, `?`, `[a-z]`, `[!a-z]`, `{a,b}`), or a regular expression between slashes.
#[derive(Debug, Clone)]
pub struct NamePattern {
    text: String,
    /// `None` for a plain name, and for `*`, which Argo CD's AppProjects have most often.
    regex: Option<Regex>,
}

impl NamePattern {
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        let regex = if let Some(inner) = text.strip_prefix('/').and_then(|rest| rest.strip_suffix('/')) {
            Some(value::regex(inner)?)
        } else if text == ANY {
            None
        } else if has_glob(text) {
            let invalid = || {
                InvalidValue::new(
                    format!("{text:?} is not a glob"),
                    "close every [ and {; * is any text, ? one character, [a-z] a range",
                )
            };
            Some(glob_to_regex(text, false).ok_or_else(invalid)?)
        } else if is_name(text) {
            None
        } else {
            return Err(InvalidValue::new(
                format!("{text:?} is neither a name nor a pattern"),
                "write a name (a-z, 0-9, -), a glob such as team-*, or /regular expression/",
            ));
        };
        Ok(Self { text: text.to_owned(), regex })
    }

    pub fn matches(&self, name: &str) -> bool {
        self.regex.as_ref().map_or(self.text == name || self.text == ANY, |regex| regex.is_match(name))
    }
}

/// Matches as Argo CD's globs do. An invalid pattern matches nothing.
pub fn glob_matches(pattern: &str, text: &str) -> bool {
    match pattern {
        ANY => true,
        _ if !has_glob(pattern) => pattern == text,
        _ => glob_to_regex(pattern, false).is_some_and(|regex| regex.is_match(text)),
    }
}

/// Returns a test for URLs, by a glob of an AppProject's `sourceRepos`: only `**`, and `*` alone, match a slash.
pub fn url_glob(pattern: String) -> impl Fn(&str) -> bool {
    let regex = (pattern != ANY && has_glob(&pattern)).then(|| glob_to_regex(&pattern, true)).flatten();
    move |url| regex.as_ref().map_or(pattern == ANY || pattern == url, |regex| regex.is_match(url))
}

fn has_glob(text: &str) -> bool {
    text.contains(['*', '?', '[', '{', '\\'])
}

impl PartialEq for NamePattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for NamePattern {}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Checks that `text` is a valid namespace name (a DNS-1123 label).
pub fn check_namespace_name(option: &str, text: &str) -> Result<(), Problem> {
    if text.len() <= 63 && is_dns_label(text) {
        return Ok(());
    }
    Err(Problem::new(
        format!("{option}: {text:?} is not the name of a namespace"),
        "use 1 to 63 characters of a-z, 0-9 and -, without a - at the start or end",
    ))
}

fn is_name(text: &str) -> bool {
    (1..=253).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Converts a glob to an anchored regular expression. `None` if a bracket is not closed.
fn glob_to_regex(text: &str, stops_at_slash: bool) -> Option<Regex> {
    let literal = |c: char| regex::escape(c.encode_utf8(&mut [0; 4]));
    let mut pattern = String::from("^(?s:");
    let mut chars = text.chars().peekable();
    let mut braces = 0usize;
    while let Some(c) = chars.next() {
        match c {
            '*' if stops_at_slash && chars.next_if_eq(&'*').is_none() => pattern.push_str("[^/]*"),
            '?' if stops_at_slash => pattern.push_str("[^/]"),
            '*' => pattern.push_str(".*"),
            '?' => pattern.push('.'),
            '{' => {
                braces += 1;
                pattern.push_str("(?:");
            }
            '}' if braces > 0 => {
                braces -= 1;
                pattern.push(')');
            }
            ',' if braces > 0 => pattern.push('|'),
            '[' => {
                pattern.push('[');
                if chars.next_if(|c| matches!(c, '!' | '^')).is_some() {
                    pattern.push('^');
                }
                let mut members = 0;
                loop {
                    match chars.next()? {
                        ']' if members > 0 => break,
                        '-' => pattern.push('-'),
                        other => pattern.push_str(&literal(other)),
                    }
                    members += 1;
                }
                pattern.push(']');
            }
            '\\' => pattern.push_str(&literal(chars.next()?)),
            other => pattern.push_str(&literal(other)),
        }
    }
    pattern.push_str(")$");
    if braces == 0 { Regex::new(&pattern).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn globs_expressions_and_names_match() {
        for (pattern, yes, no) in [
            ("argocd", "argocd", "argocd-2"),
            ("*", "anything", "\u{0}never"),
            ("team-*", "team-a", "my-team-a"),
            ("team-?", "team-a", "team-ab"),
            ("t[ab]", "ta", "tc"),
            ("t[!ab]", "tc", "ta"),
            ("t[0-9]", "t5", "tx"),
            ("{dev,prod}-*", "prod-1", "test-1"),
            ("/^team-[0-9]+$/", "team-12", "team-x"),
            ("/eam/", "team", "tea"),
            ("a.b*", "a.bc", "axbc"),
        ] {
            let parsed = NamePattern::new(pattern).unwrap();
            assert!(parsed.matches(yes), "{pattern} against {yes}");
            assert!(pattern == "*" || !parsed.matches(no), "{pattern} against {no}");
        }
        for bad in ["", "[a", "{a", "/(/", "A", "a b", "-a", "a\\"] {
            assert!(NamePattern::new(bad).is_err(), "{bad:?} was accepted");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_pattern_never_panics(text in "[-a-zA-Z*?!^,./{}()\\[\\]\\\\]{0,20}", name in "[a-z-]{0,9}") {
            if let Ok(pattern) = NamePattern::new(&text) {
                let _ = pattern.matches(&name);
            }
        }

        #[test]
        fn plain_name_matches_only_itself(name in "[a-z][a-z0-9]{0,9}", other in "[a-z][a-z0-9]{0,9}") {
            prop_assert_eq!(NamePattern::new(&name).unwrap().matches(&other), name == other);
        }
    }
}
