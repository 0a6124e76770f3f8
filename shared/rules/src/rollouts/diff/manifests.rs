//! Compares renderings of an Application. They take time in proportion to the manifests, so call them off the runtime.
//!
//! Some fields differ after any commit: those with a random value or the time, and those with the ID of the commit. They are
//! called *volatile*. A difference in such a field proves no change, and it can hide one.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::fields::{self, Leaves};
use super::{Effect, Resource};
use crate::rollouts::comparison::ComparisonResult;

/// The most lines that are shown of all resources of an Application.
const MAX_LINES: usize = 1000;
/// Argo CD gives templates the ID of the commit whole, and cut to these lengths.
const SHORT_COMMITS: [usize; 2] = [8, 7];

/// The manifests of all sources of an Application. They include the values of Secrets, so this type cannot be printed.
#[derive(Default)]
pub struct Rendering {
    /// The JSON text of each resource, which takes far less memory than its parsed form.
    manifests: BTreeMap<Name, Vec<u8>>,
    /// The exact revision of each source.
    revisions: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    /// The kind with its group, such as `Deployment.apps`.
    kind: String,
    /// The name, after the namespace if the manifest has one.
    name: String,
    /// The number of earlier manifests with this name. Hooks can share a `generateName`, and a source can override another.
    repetition: usize,
}

impl Name {
    fn of(manifest: &Value) -> Self {
        let kind = manifest["kind"].as_str().unwrap_or_default();
        let kind = match manifest["apiVersion"].as_str().and_then(|version| version.split_once('/')) {
            Some((group, _)) => format!("{kind}.{group}"),
            None => kind.to_owned(),
        };
        let metadata = &manifest["metadata"];
        let name =
            metadata["name"].as_str().or_else(|| metadata["generateName"].as_str()).unwrap_or_default();
        let name = match metadata["namespace"].as_str() {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name.to_owned(),
        };
        Self { kind, name, repetition: 0 }
    }
}

impl Rendering {
    /// Adds the manifests of the next source, each of which is one object in JSON.
    ///
    /// # Errors
    /// If a manifest is not JSON, or is nested too deeply.
    pub fn add_source(&mut self, revision: &str, manifests: &[impl AsRef<[u8]>]) -> serde_json::Result<()> {
        for manifest in manifests {
            let text = manifest.as_ref();
            let mut name = Name::of(&serde_json::from_slice::<Value>(text)?);
            while self.manifests.contains_key(&name) {
                name.repetition += 1;
            }
            self.manifests.insert(name, text.to_vec());
        }
        self.revisions.push(revision.to_owned());
        Ok(())
    }

    /// Returns the leaves of a resource. A missing resource has none.
    fn leaves(&self, name: &Name) -> Leaves {
        // Parsing cannot fail, because `add_source` has parsed the same text.
        let manifest: Option<Value> =
            self.manifests.get(name).and_then(|text| serde_json::from_slice(text).ok());
        manifest.as_ref().map(fields::leaves).unwrap_or_default()
    }

    /// Replaces the commits of this rendering in a text with those of `next`.
    fn with_commits_of(&self, next: &Self, text: &str) -> String {
        let is_commit =
            |revision: &str| revision.len() >= 40 && revision.bytes().all(|it| it.is_ascii_hexdigit());
        let mut text = text.to_owned();
        for (old, new) in self.revisions.iter().zip(&next.revisions) {
            if is_commit(old) && is_commit(new) {
                text = text.replace(old.as_str(), new);
                for length in SHORT_COMMITS {
                    text = text.replace(&old[..length], &new[..length]);
                }
            }
        }
        text
    }
}

/// The result of comparing the renderings of two specs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The answer is unknown if only volatile fields differ.
    pub answer: ComparisonResult,
    pub resources: Vec<Resource>,
}

impl Comparison {
    pub const SAME: Self = Self { answer: ComparisonResult::Same, resources: Vec::new() };

    /// Compares two renderings. `repeated` is a second rendering of the old spec, which reveals the random values.
    pub fn of(old: &Rendering, new: &Rendering, repeated: &Rendering) -> Self {
        let has_volatile_name = |name: &Name| {
            !repeated.manifests.contains_key(name) || old.with_commits_of(new, &name.name) != name.name
        };
        let renamed_kinds: BTreeSet<&str> = old
            .manifests
            .keys()
            .filter(|name| has_volatile_name(name))
            .map(|name| name.kind.as_str())
            .collect();
        let names: BTreeSet<&Name> = old.manifests.keys().chain(new.manifests.keys()).collect();

        let mut resources = Vec::new();
        let mut is_proven = false;
        let mut room = MAX_LINES;
        for name in names {
            let effect = match (old.manifests.get(name), new.manifests.get(name)) {
                (Some(before), Some(after)) if before == after => continue,
                (Some(_), Some(_)) => Effect::Changed,
                (Some(_), None) => Effect::Removed,
                (None, _) => Effect::Added,
            };
            let before = old.leaves(name);
            let after = new.leaves(name);
            let again = repeated.leaves(name);
            let is_volatile = |path: &str| {
                let texts = text_at(&before, path).zip(text_at(&after, path));
                before.get(path) != again.get(path)
                    || texts.is_some_and(|(from, to)| old.with_commits_of(new, from) == to)
            };
            let fields = match effect {
                Effect::Added => fields::differing(&before, &after, |_| false),
                Effect::Changed => fields::differing(&before, &after, is_volatile),
                Effect::Removed => Vec::new(),
            };
            is_proven |= match effect {
                Effect::Added => !renamed_kinds.contains(name.kind.as_str()),
                Effect::Changed => fields.iter().any(|field| !field.is_volatile),
                Effect::Removed => !has_volatile_name(name),
            };

            let resource = Resource::new(format!("{} {}", name.kind, name.name), effect, fields, room);
            room -= resource.fields.iter().map(|field| field.lines.len()).sum::<usize>();
            resources.push(resource);
        }

        if resources.is_empty() {
            return Self::SAME;
        }
        Self {
            answer: if is_proven { ComparisonResult::Different } else { ComparisonResult::Unknown },
            resources,
        }
    }
}

fn text_at<'a>(leaves: &'a Leaves, path: &str) -> Option<&'a str> {
    leaves.get(path)?.value.as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Renders a ConfigMap for each word `NAME=VALUE`, at the commit that consists of this digit.
    fn rendering(digit: &str, words: &str) -> Rendering {
        let manifest = |(name, value): (&str, &str)| {
            json!({"kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value}}).to_string()
        };
        let manifests: Vec<_> =
            words.split(' ').filter_map(|word| word.split_once('=')).map(manifest).collect();
        let mut rendering = Rendering::default();
        rendering.add_source(&digit.repeat(40), &manifests).unwrap();
        rendering
    }

    fn compare(old: &str, new: &str, repeated: &str) -> Comparison {
        Comparison::of(&rendering("1", old), &rendering("2", new), &rendering("1", repeated))
    }

    #[test]
    fn only_a_stable_difference_proves_a_change() {
        let cases = [
            ("a=x b=y", "b=y a=x", "a=x b=y", ComparisonResult::Same),
            ("a=x", "a=y", "a=x", ComparisonResult::Different),
            ("a=x", "a=x b=y", "a=x", ComparisonResult::Different),
            ("a=x b=y", "a=x", "a=x b=y", ComparisonResult::Different),
            ("a=x a=y", "a=y a=x", "a=x a=y", ComparisonResult::Different),
            // These have a random value or name.
            ("a=r1 b=x", "a=r2 b=x", "a=r3 b=x", ComparisonResult::Unknown),
            ("a=r1 b=x", "a=r2 b=y", "a=r3 b=x", ComparisonResult::Different),
            ("r1=x", "r2=x", "r3=x", ComparisonResult::Unknown),
            // These contain the commit.
            ("a=web:1111111", "a=web:2222222", "a=web:1111111", ComparisonResult::Unknown),
            ("a=web:1111111", "a=api:2222222", "a=web:1111111", ComparisonResult::Different),
            ("job-11111111=x", "job-22222222=x", "job-11111111=x", ComparisonResult::Unknown),
        ];
        for (old, new, repeated, expected) in cases {
            assert_eq!(compare(old, new, repeated).answer, expected, "{old} → {new}");
        }
    }

    #[test]
    fn long_difference_is_cut_but_names_all_resources() {
        let words =
            |value: &str| (0..MAX_LINES).map(|it| format!("a{it}={value}")).collect::<Vec<_>>().join(" ");
        let resources = compare(&words("x"), &words("y"), &words("x")).resources;
        assert_eq!(resources.len(), MAX_LINES);
        assert_eq!(resources[0].name, "ConfigMap a0");
        assert_eq!(resources[0].fields[0].lines, ["- x", "+ y"]);
        assert_eq!(resources.iter().map(|resource| resource.omitted_lines).sum::<usize>(), MAX_LINES);
    }
}
