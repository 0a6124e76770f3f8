//! Name patterns, in the notations that Argo CD uses for namespaces.

use std::fmt;
use std::iter::Peekable;
use std::str::Chars;

use regex::Regex;

use super::Problem;
use super::value::{self, InvalidValue};
use crate::model::agent::is_dns_label;

/// The glob that matches everything.
const ANY: &str = "*";

/// A name, a glob (`*`, `?`, `[a-z]`, `[!a-z]`, `{a,b}`), or a regular expression between slashes. A name or glob must match
/// a whole text, but a regular expression matches any part of it unless it is anchored.
#[derive(Debug, Clone)]
pub struct NamePattern {
    text: String,
    /// The compiled pattern. A plain name needs none, and neither does `*`, the most common pattern in AppProjects.
    regex: Option<Regex>,
}

impl NamePattern {
    /// Parses a name, a glob, or a regular expression between slashes, and compiles it if it needs that.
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
            Some(glob_to_regex(text, Wildcards::MatchSlashes).ok_or_else(invalid)?)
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

    /// Parses a pattern for the keys of annotations and labels. Unlike a name, a plain key may have upper case, underscores
    /// and a prefix that ends with a slash.
    pub fn for_keys(text: &str) -> Result<Self, InvalidValue> {
        let is_key = text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.ends_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        if is_key { Ok(Self { text: text.to_owned(), regex: None }) } else { Self::new(text) }
    }

    pub fn matches(&self, name: &str) -> bool {
        match &self.regex {
            Some(regex) => regex.is_match(name),
            None => self.text == name || self.text == ANY,
        }
    }
}

/// Returns true if all of `text` matches a glob, by the rules of Argo CD, in which `*` also matches slashes. An invalid
/// pattern matches nothing.
pub fn glob_matches(pattern: &str, text: &str) -> bool {
    if pattern == ANY {
        return true;
    }
    if !has_glob(pattern) {
        return pattern == text;
    }
    glob_to_regex(pattern, Wildcards::MatchSlashes).is_some_and(|regex| regex.is_match(text))
}

/// Compiles a glob of an AppProject's `sourceRepos` into a function that tests URLs. In these globs `*` does not match a
/// slash, unless it is the whole pattern, and `**` does.
pub fn url_glob(pattern: String) -> impl Fn(&str) -> bool {
    let needs_regex = pattern != ANY && has_glob(&pattern);
    let regex = if needs_regex { glob_to_regex(&pattern, Wildcards::StopAtSlashes) } else { None };
    move |url| match &regex {
        Some(regex) => regex.is_match(url),
        None => pattern == ANY || pattern == url,
    }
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

/// Whether `*` and `?` in a glob can match a slash. `**` always can.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wildcards {
    MatchSlashes,
    StopAtSlashes,
}

/// Converts a glob to a regular expression that must match a whole text. Returns `None` if the glob is invalid, for
/// example because a bracket is not closed.
fn glob_to_regex(text: &str, wildcards: Wildcards) -> Option<Regex> {
    let stops_at_slash = wildcards == Wildcards::StopAtSlashes;
    let mut pattern = String::from("^(?s:");
    let mut chars = text.chars().peekable();
    let mut braces = 0usize;
    while let Some(c) = chars.next() {
        match c {
            // The guard consumes the second star of `**`, which then takes the arm for any text below.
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
            '[' => pattern.push_str(&character_class(&mut chars)?),
            '\\' => pattern.push_str(&literal(chars.next()?)),
            other => pattern.push_str(&literal(other)),
        }
    }
    pattern.push_str(")$");
    if braces == 0 { Regex::new(&pattern).ok() } else { None }
}

/// Converts a class such as `[a-z]` or `[!0-9]` to that of a regular expression. `chars` begins after the opening bracket,
/// and is consumed up to the closing one. Returns `None` if that is missing.
fn character_class(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut class = String::from("[");
    if chars.next_if(|c| matches!(c, '!' | '^')).is_some() {
        class.push('^');
    }
    let mut is_first = true;
    loop {
        match chars.next()? {
            // As the first member, a closing bracket stands for itself.
            ']' if !is_first => break,
            '-' => class.push('-'),
            other => class.push_str(&literal(other)),
        }
        is_first = false;
    }
    class.push(']');
    Some(class)
}

/// Returns the regular expression that matches exactly this character.
fn literal(c: char) -> String {
    regex::escape(c.encode_utf8(&mut [0; 4]))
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
