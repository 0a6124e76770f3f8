//! An agent's statements about its cluster, which the control plane shows: the versions of Kubernetes and Argo CD, the problems
//! of that Argo CD, and *facts*. These are free key/value pairs, such as a region, that users write into a ConfigMap on the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::argocd_installation::ArgoCdInstallation;
use super::argocd_problem::{ArgoCdProblem, MAX_PROBLEMS};
use super::selector::is_label_text;
use super::versions::sanitized;

/// The name of the ConfigMap, in the agent's namespace, whose entries the agent reports as facts about its cluster.
pub const CONFIG_MAP: &str = "tiphys-cluster-facts";
/// Each entry of the ConfigMap `tiphys-cluster-facts` becomes an annotation of the cluster Secret with this prefix. They are
/// not labels, because a cluster could then set a label that routes Applications to it.
pub const PREFIX: &str = "facts.tiphys.io/";
/// The limits on facts in words, for the warning about facts that are left out.
pub const LIMITS: &str = "at most 64 keys, each like the name of a label, with values of at most 1024 bytes";
const MAX_FACTS: usize = 64;
const MAX_VALUE_BYTES: usize = 1024;
/// The most bytes of all API versions together, which is enough for about 10,000 kinds.
const MAX_API_BYTES: usize = 512 << 10;

/// An agent's report of its cluster's versions, and of the key/value pairs with which users describe the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterFacts {
    /// The cluster's Kubernetes version, in the form of [`plain_version`], or `None` if it is unknown.
    pub kubernetes_version: Option<String>,
    /// The version of the cluster's Argo CD. It is empty if the image of the application controller names none, and `None` if the
    /// agent has not seen that controller run. The control plane then keeps the version that it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub argocd_version: Option<String>,
    /// The APIs that the cluster's Argo CD has found, as `GROUP/VERSION` and `GROUP/VERSION/KIND`. It is empty if they are unknown.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub api_versions: BTreeSet<String>,
    /// The present problems of the cluster's Argo CD. Principals of earlier releases ignore this field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub argocd_problems: Vec<ArgoCdProblem>,
    /// The image and settings of a managed cluster's Argo CD, or `None` if the agent cannot read them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub argocd: Option<ArgoCdInstallation>,
    /// The entries of the ConfigMap [`CONFIG_MAP`], or `None` if that does not exist. The control plane then keeps the
    /// facts that it has, because templates depend on them.
    pub facts: Option<BTreeMap<String, String>>,
}

impl ClusterFacts {
    /// Shortens the versions, clears that of Kubernetes if it is invalid, and removes the facts that exceed the [`LIMITS`]. Of too
    /// many facts, those whose keys sort first stay. Problems are limited, too. Returns the keys of the removed facts.
    pub fn drop_invalid(&mut self) -> Vec<String> {
        self.kubernetes_version = self.kubernetes_version.as_deref().and_then(plain_version);
        self.argocd_version = self.argocd_version.as_deref().map(sanitized);
        self.drop_invalid_api_versions();
        self.argocd = self.argocd.take().map(ArgoCdInstallation::bounded);
        self.drop_invalid_problems();
        let Some(facts) = &mut self.facts else { return Vec::new() };
        let mut kept = 0;
        let mut dropped = Vec::new();
        facts.retain(|key, value| {
            let is_kept = is_label_text(key) && value.len() <= MAX_VALUE_BYTES && kept < MAX_FACTS;
            if is_kept {
                kept += 1;
            } else {
                dropped.push(key.clone());
            }
            is_kept
        });
        dropped
    }

    /// Removes the differences and their keys, too, because commands are printed for them, and only the principal finds them.
    fn drop_invalid_problems(&mut self) {
        let problems = std::mem::take(&mut self.argocd_problems).into_iter();
        self.argocd_problems = problems
            .filter(|problem| !problem.is_difference())
            .filter_map(|problem| ArgoCdProblem { keys: Vec::new(), ..problem }.sanitized())
            .take(MAX_PROBLEMS)
            .collect();
    }

    /// Removes the texts that are no API versions, because they become arguments of Helm. A list that is too long counts as unknown.
    fn drop_invalid_api_versions(&mut self) {
        self.api_versions.retain(|version| {
            version.starts_with(|first: char| first.is_ascii_alphanumeric())
                && version.chars().all(|letter| letter.is_ascii_alphanumeric() || "./-".contains(letter))
        });
        // In JSON, each has two quotes and a comma.
        if self.api_versions.iter().map(|version| version.len() + 3).sum::<usize>() > MAX_API_BYTES {
            self.api_versions.clear();
        }
    }
}

/// Shortens a Kubernetes version to the form that Argo CD shows: `v1.33.2` for `v1.33.2-eks-1234`. Returns `None` if
/// the text does not have three numbers.
pub fn plain_version(text: &str) -> Option<String> {
    let without_suffix = text.strip_prefix('v').unwrap_or(text).split(['-', '+']).next()?;
    let numbers: Vec<u16> =
        without_suffix.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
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
    fn problems_beyond_limits_are_dropped() {
        let valid = serde_json::json!({"reason": "Later", "namespace": "argocd", "name": "map", "later": 1});
        let mut problems = vec![valid; MAX_PROBLEMS + 1];
        problems.insert(0, serde_json::json!({"reason": "Nameless"}));
        problems
            .insert(0, serde_json::json!({"reason": "SettingsDiffer", "namespace": "argocd", "name": "map"}));
        let mut facts: ClusterFacts =
            serde_json::from_value(serde_json::json!({"argocdProblems": problems})).unwrap();
        facts.drop_invalid();
        let reasons: Vec<&str> =
            facts.argocd_problems.iter().map(|problem| problem.reason.as_str()).collect();
        assert_eq!(reasons, ["Later"; MAX_PROBLEMS]);
    }

    #[test]
    fn facts_beyond_limits_are_dropped() {
        let odd =
            [("a/b", "1".to_owned()), ("big", "x".repeat(1025))].map(|(key, value)| (key.to_owned(), value));
        let many = (0..65).map(|number| (format!("key-{number:02}"), String::new()));
        let mut facts = ClusterFacts { facts: Some(many.chain(odd).collect()), ..ClusterFacts::default() };
        assert_eq!(facts.drop_invalid(), ["a/b", "big", "key-64"]);
    }
}
