//! Name patterns, in the notations that Argo CD uses for namespaces.

mod glob;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use regex::Regex;

use self::glob::Wildcards;
use super::value::{self, InvalidValue};

/// The glob that matches everything.
const ANY: &str = "*";
/// The most entries of [`COMPILED`]. It is emptied when it is full.
const MAX_COMPILED: usize = 1024;

/// The regular expressions that [`name_matches`] has compiled, by their text. The value is `None` for an invalid one.
static COMPILED: Mutex<BTreeMap<String, Option<Arc<Regex>>>> = Mutex::new(BTreeMap::new());

/// A name, a glob (`*`, `?`, `[a-z]`, `[!a-z]`, `{a,b}`), or a regular expression between slashes. A name or glob must match
/// a whole text, but a regular expression matches any part of it unless it is anchored.
#[derive(Debug, Clone)]
pub struct NamePattern {
    text: String,
    /// The compiled regular expression, or `None` for a name or a glob.
    regex: Option<Regex>,
}

impl NamePattern {
    /// Parses a name, a glob, or a regular expression between slashes.
    pub fn new(text: &str) -> Result<Self, InvalidValue> {
        if let Some(expression) = between_slashes(text) {
            return Ok(Self { text: text.to_owned(), regex: Some(value::regex(expression)?) });
        }
        if !glob::is_valid(text) {
            return Err(InvalidValue::new(
                format!("{text:?} is not a glob"),
                "close every [ and {; * is any text, ? one character, [a-z] a range",
            ));
        }
        if !is_name_or_glob(text) {
            return Err(InvalidValue::new(
                format!("{text:?} is neither a name nor a pattern"),
                "write a name (a-z, 0-9, -), a glob such as team-*, or /regular expression/",
            ));
        }
        Ok(Self { text: text.to_owned(), regex: None })
    }

    /// Parses a pattern for the keys of annotations and labels. Unlike a name, a plain key may have upper case, underscores
    /// and a prefix that ends with a slash.
    pub fn for_keys(text: &str) -> Result<Self, InvalidValue> {
        let is_key = text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.ends_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        if is_key { Ok(Self { text: text.to_owned(), regex: None }) } else { Self::new(text) }
    }

    /// Returns true for a regular expression that lacks `^` or `$`, and so matches parts of longer names.
    pub fn is_unanchored(&self) -> bool {
        between_slashes(&self.text)
            .is_some_and(|expression| !expression.starts_with('^') || !expression.ends_with('$'))
    }

    pub fn matches(&self, name: &str) -> bool {
        match &self.regex {
            Some(regex) => regex.is_match(name),
            None => glob_matches(&self.text, name),
        }
    }
}

/// Returns true if `pattern` is a valid [`NamePattern`] that matches `name`. This is for patterns in Kubernetes objects, which
/// are read anew for each comparison: a regular expression is compiled only the first time.
pub fn name_matches(pattern: &str, name: &str) -> bool {
    match between_slashes(pattern) {
        Some(expression) => compiled(expression).is_some_and(|regex| regex.is_match(name)),
        None => glob_matches(pattern, name) && is_name_or_glob(pattern),
    }
}

/// Returns a regular expression from [`COMPILED`], and compiles it if it is missing there. Returns `None` if it is invalid.
fn compiled(expression: &str) -> Option<Arc<Regex>> {
    let mut known = COMPILED.lock();
    if let Some(regex) = known.get(expression) {
        return regex.clone();
    }
    if known.len() >= MAX_COMPILED {
        known.clear();
    }
    let regex = Regex::new(expression).ok().map(Arc::new);
    known.insert(expression.to_owned(), regex.clone());
    regex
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
    glob::matches(pattern, text, Wildcards::MatchSlashes)
}

/// Turns a glob of an AppProject's `sourceRepos` into a function that tests URLs. In these globs `*` does not match a
/// slash, unless it is the whole pattern, and `**` does. An invalid glob matches only its own text.
pub fn url_glob(pattern: String) -> impl Fn(&str) -> bool {
    let is_glob = pattern != ANY && has_glob(&pattern) && glob::is_valid(&pattern);
    move |url| {
        if is_glob {
            glob::matches(&pattern, url, Wildcards::StopAtSlashes)
        } else {
            pattern == ANY || pattern == url
        }
    }
}

fn between_slashes(text: &str) -> Option<&str> {
    text.strip_prefix('/')?.strip_suffix('/')
}

fn is_name_or_glob(text: &str) -> bool {
    has_glob(text) || is_name(text)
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

fn is_name(text: &str) -> bool {
    (1..=253).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.')
        && !text.starts_with('-')
        && !text.ends_with('-')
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
            assert!(name_matches(pattern, yes), "{pattern} against {yes}");
            assert_eq!(name_matches(pattern, no), parsed.matches(no), "{pattern} against {no}");
        }
        for bad in ["", "[a", "{a", "/(/", "A", "a b", "-a", "a\\"] {
            assert!(NamePattern::new(bad).is_err(), "{bad:?} was accepted");
            assert!(!name_matches(bad, bad), "{bad:?} matches itself");
        }
    }

    #[test]
    fn regular_expression_is_compiled_once() {
        let first = compiled("^team-[0-9]+$").unwrap();
        assert!(name_matches("/^team-[0-9]+$/", "team-12"));
        assert!(Arc::ptr_eq(&first, &compiled("^team-[0-9]+$").unwrap()));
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
