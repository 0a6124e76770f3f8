//! An agent's statements about its cluster, which the control plane shows on the cluster Secret.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::selector::is_label_text;

/// ConfigMap in the agent's namespace.
pub const CONFIG_MAP: &str = "tiphys-cluster-facts";
/// Facts are annotations with this prefix, so that a cluster cannot set a label that routes Applications to it.
pub const PREFIX: &str = "facts.tiphys.io/";
/// For people.
pub const LIMITS: &str = "at most 64 keys, each like the name of a label, with values of at most 1024 bytes";
const MAX_FACTS: usize = 64;
const MAX_VALUE: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterFacts {
    /// As [`plain_version`] returns it.
    pub kubernetes_version: Option<String>,
    /// `None` without the ConfigMap. The control plane then keeps the facts that it has, because templates depend on them.
    pub facts: Option<BTreeMap<String, String>>,
}

impl ClusterFacts {
    /// Returns the keys of the facts that exceed the [`LIMITS`].
    pub fn drop_invalid(&mut self) -> Vec<String> {
        self.kubernetes_version = self.kubernetes_version.as_deref().and_then(plain_version);
        let mut valid = 0;
        let is_invalid = |key: &String, value: &mut String| {
            let is_valid = is_label_text(key) && value.len() <= MAX_VALUE && valid < MAX_FACTS;
            valid += usize::from(is_valid);
            !is_valid
        };
        let Some(facts) = &mut self.facts else { return Vec::new() };
        facts.extract_if(.., is_invalid).map(|(key, _)| key).collect()
    }
}

/// The form in which Argo CD shows the version of a cluster: `v1.33.2` for `v1.33.2-eks-1234`.
pub fn plain_version(text: &str) -> Option<String> {
    let numbers = text.strip_prefix('v').unwrap_or(text).split(['-', '+']).next()?.split('.');
    let numbers: Vec<u16> = numbers.map(|number| number.parse().ok()).collect::<Option<_>>()?;
    let [major, minor, patch] = numbers[..] else { return None };
    Some(format!("v{major}.{minor}.{patch}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_loses_suffix_of_distribution() {
        for text in ["v1.33.2", "v1.33.2-eks-1234", "v1.33.2+k3s1", "1.33.2-gke.100"] {
            assert_eq!(plain_version(text).as_deref(), Some("v1.33.2"));
        }
        assert_eq!(["", "v1", "v1.2.x"].map(plain_version), [None, None, None]);
    }

    #[test]
    fn facts_beyond_limits_are_dropped() {
        let odd =
            [("a/b", "1".to_owned()), ("big", "x".repeat(1025))].map(|(key, value)| (key.to_owned(), value));
        let many = (0..65).map(|number| (format!("key-{number:02}"), String::new()));
        let mut facts = ClusterFacts { kubernetes_version: None, facts: Some(many.chain(odd).collect()) };
        assert_eq!(facts.drop_invalid(), ["a/b", "big", "key-64"]);
    }
}
