//! Finds the value that a component of Argo CD uses for a setting, from its flags, its environment and the ConfigMaps.

use k8s_openapi::api::core::v1::{ConfigMap, ConfigMapKeySelector, Container, EnvVar};

use super::form::Form;
use super::table::APPLICATION_NAMESPACES;
use super::{Place, Reader, Setting};

/// The objects of one installation of Argo CD that hold its settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sources<'a> {
    pub cm: Option<&'a ConfigMap>,
    pub params: Option<&'a ConfigMap>,
    /// Without a container, the ConfigMaps are taken to be in effect.
    pub controller: Option<&'a Container>,
    pub repo_server: Option<&'a Container>,
}

/// The value that a component has for a setting.
pub(super) enum Effective {
    Unset,
    Value(String),
    /// The value comes from a Secret, or from another object that is not among the [`Sources`].
    Unreadable,
}

impl<'a> Sources<'a> {
    pub(super) const fn config_map(&self, place: Place) -> Option<&'a ConfigMap> {
        match place {
            Place::Cm => self.cm,
            Place::Params => self.params,
            Place::Env => None,
        }
    }

    /// Returns the value of a setting that its reader gets through `variable`.
    pub(super) fn effective(&self, setting: &Setting, variable: &str) -> Effective {
        let configured = self.entry(setting.place, setting.key);
        let container = match setting.reader {
            Reader::Controller | Reader::Both => self.controller,
            Reader::RepoServer => self.repo_server,
            Reader::Neither => None,
        };
        let Some(container) = container else { return configured };

        let used = if let Some(value) = flag_value(container, setting) {
            literal(&value)
        } else if let Some(env) = &container.env {
            // Of several entries with one name, the last counts.
            env.iter()
                .rfind(|entry| entry.name == variable)
                .map_or(Effective::Unset, |entry| self.resolve(entry))
        } else {
            return configured;
        };
        if setting.key != APPLICATION_NAMESPACES {
            return used;
        }
        // A control plane may hide the agents' namespaces from its own controller. The clusters need them all the same.
        match (configured, used) {
            (Effective::Value(all), Effective::Value(own)) => {
                Effective::Value(setting.form.normalise(&format!("{all},{own}"), ""))
            }
            (configured, Effective::Unset) => configured,
            (_, used) => used,
        }
    }

    /// Returns the variable through which the controller or the repo-server reads a key of `argocd-cmd-params-cm`.
    pub(super) fn variable_of_parameter(&self, key: &str) -> Option<&'a str> {
        let containers = [self.controller, self.repo_server].into_iter().flatten();
        let mut entries = containers.flat_map(|container| container.env.iter().flatten());
        let is_key =
            |selector: &ConfigMapKeySelector| selector.name == Place::Params.name() && selector.key == key;
        entries.find(|entry| selector_of(entry).is_some_and(is_key)).map(|entry| entry.name.as_str())
    }

    fn entry(&self, place: Place, key: &str) -> Effective {
        let value = self.config_map(place).and_then(|map| map.data.as_ref()?.get(key));
        value.cloned().map_or(Effective::Unset, Effective::Value)
    }

    fn resolve(&self, entry: &EnvVar) -> Effective {
        if entry.value_from.is_none() {
            return literal(entry.value.as_deref().unwrap_or_default());
        }
        let Some(selector) = selector_of(entry) else { return Effective::Unreadable };
        let place = [Place::Cm, Place::Params].into_iter().find(|place| place.name() == selector.name);
        place.map_or(Effective::Unreadable, |place| self.entry(place, &selector.key))
    }
}

fn selector_of(entry: &EnvVar) -> Option<&ConfigMapKeySelector> {
    entry.value_from.as_ref()?.config_map_key_ref.as_ref()
}

/// Returns a value that is written in a container. The kubelet or a shell replaces references to variables in it.
fn literal(value: &str) -> Effective {
    if value.starts_with('$') || value.contains("$(") {
        return Effective::Unreadable;
    }
    Effective::Value(value.to_owned())
}

/// Returns the value of a setting's flag, in the spelling of its variable.
fn flag_value(container: &Container, setting: &Setting) -> Option<String> {
    let flag = setting.flag?;
    let mut words = command_line(container).into_iter();
    let mut values = Vec::new();
    while let Some(word) = words.next() {
        let Some(rest) = word.strip_prefix("--").and_then(|word| word.strip_prefix(flag)) else { continue };
        if let Some(value) = rest.strip_prefix('=') {
            values.push(value);
        } else if rest.is_empty() {
            values.extend(if setting.form == Form::Bool { Some("true") } else { words.next() });
        }
    }

    let last = *values.last()?;
    Some(match setting.form {
        Form::List(separator) => values.join(&separator.to_string()),
        // Some flags take seconds where their variable takes a duration.
        Form::Duration if last.parse::<u64>().is_ok() => format!("{last}s"),
        // Unlike variables, flags may abbreviate.
        Form::Bool if matches!(last, "1" | "t" | "T") => "true".to_owned(),
        Form::Bool if matches!(last, "0" | "f" | "F") => "false".to_owned(),
        _ => last.to_owned(),
    })
}

/// Returns the words of a container's command and arguments, including those of a script for `sh -c`.
fn command_line(container: &Container) -> Vec<&str> {
    let mut words = Vec::new();
    for argument in container.command.iter().chain(&container.args).flatten() {
        if argument.contains(" --") {
            words.extend(argument.split_whitespace().map(|word| word.trim_matches(['"', '\''])));
        } else {
            words.push(argument.as_str());
        }
    }
    words
}
