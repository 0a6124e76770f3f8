//! The allow-list. Its rules are like those of a Kubernetes Role, with globs, namespaces and names.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use tiphys_model::api_request::{ApiRequest, ResourcePath, Target};

/// The most rules in an allow-list, because each request may be compared with all of them. A longer list is invalid as a whole.
const MAX_RULES: usize = 1000;

/// A list of rules that allows each request which matches at least one of them. An empty list allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AllowList {
    rules: Vec<Rule>,
}

/// One rule of the allow-list. Each text is a glob, in which `*` matches any text. `verbs` is required, and so is exactly one of
/// `resources` and `nonResourceURLs`. Any other field matches everything if it is omitted.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Rule {
    verbs: Vec<String>,
    #[serde(default, deserialize_with = "filled")]
    api_groups: Option<Vec<String>>,
    /// `pods` matches only the objects, `pods/log` one subresource, `pods/*` all subresources.
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default, deserialize_with = "filled")]
    namespaces: Option<Vec<String>>,
    #[serde(default, deserialize_with = "filled")]
    names: Option<Vec<String>>,
    #[serde(default, rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Invalid {
    /// The text is not valid YAML, or has unknown or malformed fields.
    #[error("{0}")]
    Form(String),
    #[error("rule {0} names neither resources nor nonResourceURLs")]
    Nothing(usize),
    #[error("rule {0} names both resources and nonResourceURLs: split it into two rules")]
    Both(usize),
    #[error("{0} rules exceed the limit of {MAX_RULES}")]
    TooMany(usize),
}

impl AllowList {
    /// Parses a list in YAML or JSON.
    ///
    /// # Errors
    /// Fails if the text is malformed, has too many rules, or has an invalid rule, whose number is then in the error.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let list: Self = serde_saphyr::from_str(text).map_err(|error| Invalid::Form(error.to_string()))?;
        if list.rules.len() > MAX_RULES {
            return Err(Invalid::TooMany(list.rules.len()));
        }
        for (index, rule) in list.rules.iter().enumerate() {
            match (rule.resources.is_empty(), rule.non_resource_urls.is_empty()) {
                (true, true) => return Err(Invalid::Nothing(index + 1)),
                (false, false) => return Err(Invalid::Both(index + 1)),
                _ => {}
            }
        }
        Ok(list)
    }

    /// Returns the verbs and resources that have upper-case letters. They match nothing, because Kubernetes uses lower case.
    pub fn upper_case_words(&self) -> Vec<&str> {
        let words = self.rules.iter().flat_map(|rule| rule.verbs.iter().chain(&rule.resources));
        words.map(String::as_str).filter(|text| text.contains(char::is_uppercase)).collect()
    }

    pub fn allows(&self, request: &ApiRequest) -> bool {
        self.rules.iter().any(|rule| rule.allows(request))
    }
}

impl Rule {
    fn allows(&self, request: &ApiRequest) -> bool {
        if !any(&self.verbs, request.verb) {
            return false;
        }
        match &request.target {
            Target::Other { path } => any(&self.non_resource_urls, path),
            Target::Resource(path) => self.covers(path),
        }
    }

    /// Returns true if the rule's resources, API groups, namespaces and names all match `path`.
    fn covers(&self, path: &ResourcePath) -> bool {
        let resource = if path.subresource.is_empty() {
            path.resource.clone()
        } else {
            format!("{}/{}", path.resource, path.subresource)
        };
        // A request for all namespaces or all names needs a rule for `*`.
        let within = |globs: &Option<Vec<String>>, text: &str| match globs {
            None => true,
            Some(globs) if text.is_empty() => globs.iter().any(|glob| glob == "*"),
            Some(globs) => any(globs, text),
        };
        self.resources.iter().any(|glob| matches_resource(glob, &resource))
            && self.api_groups.as_ref().is_none_or(|globs| any(globs, &path.group))
            && within(&self.namespaces, &path.namespace)
            && within(&self.names, &path.name)
    }
}

/// Deserialises a list of globs, and refuses `null`. YAML gives that for a field whose items are all commented out, and it would
/// match everything.
fn filled<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Vec<String>>, D::Error> {
    let globs: Option<Vec<String>> = Deserialize::deserialize(field)?;
    let empty = "a field is empty: leave it out to name everything, or write [] to name nothing";
    globs.map(Some).ok_or_else(|| D::Error::custom(empty))
}

fn any(globs: &[String], text: &str) -> bool {
    globs.iter().any(|glob| matches(glob, text))
}

/// Matches `RESOURCE` or `RESOURCE/SUBRESOURCE` against a glob. `*` alone matches everything. Any other glob needs a slash exactly
/// if the text has one, and each side is matched separately.
fn matches_resource(glob: &str, text: &str) -> bool {
    match (glob.split_once('/'), text.split_once('/')) {
        _ if glob == "*" => true,
        (None, None) => matches(glob, text),
        (Some((resource, part)), Some((of, subresource))) => {
            matches(resource, of) && matches(part, subresource)
        }
        _ => false,
    }
}

/// Returns true if `text` matches `glob`, in which each `*` stands for any text.
fn matches(glob: &str, text: &str) -> bool {
    let Some((first, others)) = glob.split_once('*') else { return glob == text };
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    for part in middle.split('*') {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn star_matches_any_text() {
        for (glob, text, expected) in [
            ("*", "", true),
            ("*", "anything", true),
            ("a", "a", true),
            ("a", "ab", false),
            ("a*", "ab", true),
            ("*b", "ab", true),
            ("a*c", "ac", true),
            ("a*c", "abcd", false),
            ("a*b*c", "a-b-b-c", true),
            ("ab*b", "ab", false),
            ("", "", true),
            ("", "a", false),
        ] {
            assert_eq!(matches(glob, text), expected, "{glob:?} {text:?}");
        }
    }

    #[test]
    fn upper_case_words_are_found() {
        let list = AllowList::parse("rules: [{verbs: [Get, list], resources: [Pod, pods/log]}]").unwrap();
        assert_eq!(list.upper_case_words(), ["Get", "Pod"]);
    }

    #[test]
    fn empty_field_is_refused() {
        let rule = |field: &str| format!("rules:\n- verbs: [get]\n  resources: [pods]\n  {field}\n");
        for field in ["namespaces:", "namespaces: null", "names:\n  # - web", "apiGroups: ~"] {
            let error = AllowList::parse(&rule(field)).unwrap_err().to_string();
            assert!(error.contains("a field is empty"), "{field}: {error}");
        }
        AllowList::parse(&rule("namespaces: []")).unwrap();
    }

    proptest! {
        #[test]
        fn glob_matches_like_its_regular_expression(glob in "[ab*]{0,6}", text in "[ab]{0,8}") {
            let pattern = regex::Regex::new(&format!("^{}$", glob.replace('*', ".*"))).unwrap();
            prop_assert_eq!(matches(&glob, &text), pattern.is_match(&text));
        }
    }
}
