//! The settings of one installation of Argo CD that decide what it deploys, and their comparison with another's.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::form::Form;
use super::sources::{Effective, Sources};
use super::table::{APPLICATION_NAMESPACES, LABEL_KEY, TRACKING_METHOD};
use super::{Place, Reader, Setting, TABLE, is_sent};
use crate::argocd::annotation;
use crate::rendering::Rendering;

/// Begins a value that is replaced by its digest.
const DIGEST_PREFIX: &str = "digest:";
/// A report has digests for values of more bytes than this. A digest itself is shorter.
const MAX_VALUE_BYTES: usize = 64;
/// The limit of a report's keys and values in one place. It is enough for a thousand health checks.
const MAX_PLACE_BYTES: usize = 128 * 1024;
/// The limit of the number of a report's keys in one place.
const MAX_KEYS: usize = 2000;
/// Kubernetes' limit for a key of a ConfigMap.
const MAX_KEY_BYTES: usize = 253;

/// The effective values of all keys that are sent, fixed at installation, or unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Configuration {
    cm: Section,
    params: Section,
    env: Section,
    /// The variables through which the components read unknown parameters, by key. A report has none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    variables: BTreeMap<String, String>,
}

/// The settings of one [`Place`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Section {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    values: BTreeMap<String, String>,
    /// Keys whose value comes from a Secret or another ConfigMap. They are neither copied nor compared.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unreadable: BTreeSet<String>,
    /// True if the ConfigMap's owner has said that it keeps its own values.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kept: bool,
}

/// The choices for a cluster that decide which settings matter there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    pub rendering: Rendering,
    /// True with destination-based mapping, where Applications keep their namespaces on the cluster.
    pub by_destination: bool,
}

/// An item of the lists `argocd.cm`, `argocd.params` and `argocd.env` of the agent's chart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Entry {
    pub name: String,
    pub value: String,
    /// The variable for a parameter that the table lacks, and for which the chart therefore has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variable: Option<String>,
}

impl Scope {
    /// Returns true if a key has an effect on such a cluster. An unknown key is assumed to have one.
    fn includes(self, place: Place, key: &str) -> bool {
        let is_for_rendering = match Setting::find(place, key) {
            Some(setting) if !setting.is_compared() => return false,
            Some(setting) if setting.key == APPLICATION_NAMESPACES => return self.by_destination,
            Some(setting) => setting.reader == Reader::RepoServer,
            None => place == Place::Params && key.starts_with("reposerver."),
        };
        !is_for_rendering || self.rendering == Rendering::Cluster
    }
}

impl Configuration {
    /// Reads an installation's settings. A flag wins over a variable, and a key that Argo CD reads through a variable counts
    /// only if the container refers to it.
    pub fn read(sources: Sources<'_>) -> Self {
        let mut configuration = Self::default();
        for place in Place::ALL {
            *configuration.section_mut(place) = Section::read(place, &sources);
        }
        for key in configuration.params.values.keys() {
            if Setting::find(Place::Params, key).is_none()
                && let Some(variable) = sources.variable_of_parameter(key)
            {
                configuration.variables.insert(key.clone(), variable.to_owned());
            }
        }
        configuration
    }

    /// Gives access to the values of `argocd-cm`, for those that differ from cluster to cluster.
    pub const fn cm_mut(&mut self) -> &mut BTreeMap<String, String> {
        &mut self.cm.values
    }

    /// Returns the value of a key as it is written, or `None` if it is not set. In a report, it may be a digest.
    pub fn value(&self, place: Place, key: &str) -> Option<&str> {
        self.section(place).values.get(key).map(String::as_str)
    }

    /// Returns the keys that are set, and that the table lacks.
    pub fn unknown_keys(&self) -> Vec<&str> {
        let mut unknown = Vec::new();
        for place in Place::ALL {
            let keys = self.section(place).values.keys().map(String::as_str);
            unknown.extend(keys.filter(|key| Setting::find(place, key).is_none()));
        }
        unknown
    }

    /// Returns what an agent sends. It has digests for long values, and for those of unknown keys, which may be confidential.
    pub fn to_report(&self) -> Self {
        let mut report = Self { variables: BTreeMap::new(), ..self.clone() };
        for place in Place::ALL {
            for (key, value) in &mut report.section_mut(place).values {
                let setting = Setting::find(place, key);
                if (setting.is_none() || value.len() > MAX_VALUE_BYTES) && !is_digest(value) {
                    *value = digest(&normalised(setting, Some(value)));
                }
            }
        }
        report
    }

    /// Limits the size of a report from an agent, and drops the keys that a ConfigMap could not have. The others are safe to print.
    pub fn bounded(mut self) -> Self {
        self.variables.clear();
        for place in Place::ALL {
            self.section_mut(place).bound(place);
        }
        self
    }

    /// Returns the keys for which a `cluster` behaves otherwise than this control plane, whichever of them sets the key. Places
    /// without such keys are left out, and so are those that the cluster keeps.
    pub fn differences(&self, cluster: &Self, scope: Scope) -> BTreeMap<Place, Vec<String>> {
        let mut differences = BTreeMap::new();
        for place in Place::ALL {
            let (ours, theirs) = (self.section(place), cluster.section(place));
            if theirs.kept {
                continue;
            }
            let mut keys: BTreeSet<&String> = ours.values.keys().chain(theirs.values.keys()).collect();
            keys.retain(|key| {
                let is_readable = !ours.unreadable.contains(*key) && !theirs.unreadable.contains(*key);
                let is_used = self.uses(place, key) || cluster.uses(place, key);
                is_readable
                    && is_used
                    && scope.includes(place, key)
                    && !are_equal(
                        Setting::find(place, key),
                        self.value(place, key),
                        cluster.value(place, key),
                    )
            });
            if !keys.is_empty() {
                differences.insert(place, keys.into_iter().cloned().collect());
            }
        }
        differences
    }

    /// Returns the entries that the agent's chart needs, so that the cluster has no [differences](Self::differences) from this
    /// control plane. Places without entries are left out.
    pub fn to_install(&self, scope: Scope, are_settings_sent: bool) -> BTreeMap<Place, Vec<Entry>> {
        let mut lists: BTreeMap<Place, Vec<Entry>> = BTreeMap::new();
        for (place, keys) in self.differences(&Self::default(), scope) {
            for name in keys {
                let will_arrive = are_settings_sent && place == Place::Cm && is_sent(&name);
                let Some(value) = self.value(place, &name).filter(|_| !will_arrive) else { continue };
                let variable = self.variables.get(&name).filter(|_| place == Place::Params).cloned();
                lists.entry(place).or_default().push(Entry { value: value.to_owned(), name, variable });
            }
        }
        lists
    }

    /// Returns false for a key that another setting makes pointless. Argo CD's Helm chart always sets the label for tracking, but
    /// tracking by annotation does not use it.
    fn uses(&self, place: Place, key: &str) -> bool {
        let is_label_key = place == Place::Cm && key == LABEL_KEY;
        !is_label_key || self.value(Place::Cm, TRACKING_METHOD).is_some_and(|method| method != "annotation")
    }

    const fn section(&self, place: Place) -> &Section {
        match place {
            Place::Cm => &self.cm,
            Place::Params => &self.params,
            Place::Env => &self.env,
        }
    }

    /// Makes comparisons include the ConfigMaps that have opted out of the control plane's settings.
    pub fn compare_kept_settings(&mut self) {
        self.cm.kept = false;
        self.params.kept = false;
    }

    const fn section_mut(&mut self, place: Place) -> &mut Section {
        match place {
            Place::Cm => &mut self.cm,
            Place::Params => &mut self.params,
            Place::Env => &mut self.env,
        }
    }
}

impl Section {
    fn read(place: Place, sources: &Sources<'_>) -> Self {
        let mut section = Self::default();
        if let Some(map) = sources.config_map(place) {
            let policy =
                map.metadata.annotations.as_ref().and_then(|all| all.get(annotation::ADOPTION_POLICY));
            section.kept = policy.is_some_and(|policy| policy.eq_ignore_ascii_case("never"));
            for (key, value) in map.data.iter().flatten() {
                let setting = Setting::find(place, key);
                let is_read_directly =
                    setting.is_none_or(|setting| setting.is_compared() && setting.variable.is_none());
                if is_read_directly && !setting.map_or(Form::Text, |setting| setting.form).is_unset(value) {
                    section.values.insert(key.clone(), value.clone());
                }
            }
        }

        for setting in TABLE.iter().filter(|setting| setting.place == place && setting.is_compared()) {
            let Some(variable) = setting.variable else { continue };
            match sources.effective(setting, variable) {
                Effective::Value(value) if !setting.form.is_unset(&value) => {
                    section.values.insert(setting.key.to_owned(), value);
                }
                Effective::Unreadable => {
                    section.unreadable.insert(setting.key.to_owned());
                }
                Effective::Value(_) | Effective::Unset => {}
            }
        }
        section
    }

    fn bound(&mut self, place: Place) {
        // Only the few keys with a variable can be unreadable.
        self.unreadable.retain(|key| super::variable(place, key).is_some());
        let mut bytes = 0;
        let reported = std::mem::take(&mut self.values).into_iter();
        for (key, mut value) in reported.filter(|(key, _)| is_config_map_key(key)).take(MAX_KEYS) {
            if value.len() > MAX_VALUE_BYTES {
                // It is not parsed, because an agent could send YAML of any size.
                value = digest(&Form::Text.normalise(&value, ""));
            }
            bytes += key.len() + value.len();
            if bytes > MAX_PLACE_BYTES {
                break;
            }
            self.values.insert(key, value);
        }
    }
}

fn is_config_map_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    (1..=MAX_KEY_BYTES).contains(&key.len()) && key.bytes().all(is_allowed)
}

/// Returns the one spelling of a value, or of the default. `setting` is `None` for an unknown key.
fn normalised(setting: Option<&Setting>, value: Option<&str>) -> String {
    let (form, default) = setting.map_or((Form::Text, ""), |setting| (setting.form, setting.default));
    form.normalise(value.unwrap_or(default), default)
}

/// Returns true if two values of a key mean the same. Each may be missing, or a digest.
fn are_equal(setting: Option<&Setting>, one: Option<&str>, other: Option<&str>) -> bool {
    let is_digest_of = |reported: &str, value: Option<&str>| {
        // An agent whose table lacks the key has taken the value as text.
        let text = value.or_else(|| Some(setting?.default));
        reported == digest(&normalised(setting, value)) || reported == digest(&normalised(None, text))
    };
    match (one, other) {
        _ if one == other => true,
        (Some(reported), value) | (value, Some(reported)) if is_digest(reported) => {
            is_digest_of(reported, value)
        }
        _ => normalised(setting, one) == normalised(setting, other),
    }
}

fn is_digest(value: &str) -> bool {
    value.starts_with(DIGEST_PREFIX)
}

/// Returns the first 128 bits of a text's SHA-256. Agents and principals of different releases compare these.
fn digest(text: &str) -> String {
    let hash = Sha256::digest(text);
    let number = hash.iter().take(16).fold(0, |number, byte| number << 8 | u128::from(*byte));
    format!("{DIGEST_PREFIX}{number:032x}")
}
