//! The user's local list of principals and agents: `ctl.conf`, in argocd-agentctl's format.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tiphys_model::{AgentName, text};

use super::installation::Part;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::{file, output};

/// The content of `ctl.conf`: the principals and agents that the user has named, and the default principal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct LocalConfig {
    pub(crate) contexts: Contexts,
    pub(crate) default_principal: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct Contexts {
    pub(crate) principals: BTreeMap<String, Component>,
    pub(crate) agents: BTreeMap<String, Component>,
}

/// Kubeconfig context and namespace of a principal or agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct Component {
    pub(crate) kube_context: String,
    pub(crate) namespace: String,
}

/// Returns `path` below the user's home directory, or `None` if the user has none.
pub(crate) fn in_home(path: &str) -> Option<PathBuf> {
    let home = std::env::home_dir().filter(|home| !home.as_os_str().is_empty())?;
    Some(home.join(path))
}

/// Returns the path of `ctl.conf` that applies without `--config`.
pub(crate) fn default_path() -> Result<PathBuf, Failure> {
    in_home(".config/argocd-agent/ctl.conf")
        .or_fail("there is no home directory for the local configuration")
        .remedy("name a file with --config")
}

/// A reason why a local configuration is invalid: an entry has no name or an empty field, or the default principal has no
/// entry. Control characters and invalid namespaces are refused only when the file is written.
#[derive(Debug)]
enum InvalidEntry {
    NoName { part: Part },
    EmptyField { part: Part, name: String, field: &'static str },
    UnknownDefault { name: String },
    ControlCharacters { part: Part, field: &'static str, text: String },
    Namespace { part: Part, name: String, namespace: String },
}

impl fmt::Display for InvalidEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoName { part } => write!(f, "an entry of {}s has no name", part.name()),
            Self::EmptyField { part, name, field } => write!(f, "{} {name} has no {field}", part.name()),
            Self::UnknownDefault { name } => {
                write!(f, "default-principal names {name}, which is not among the principals")
            }
            Self::ControlCharacters { part, field, text } => {
                write!(f, "{text:?} cannot be the {field} of a {}: it has control characters", part.name())
            }
            Self::Namespace { part, name, namespace } => {
                write!(f, "{namespace:?} is not the name of a namespace ({} {name})", part.name())
            }
        }
    }
}

impl LocalConfig {
    /// Reads and validates a `ctl.conf`. A missing or blank file counts as an empty configuration.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        match file::read(path)? {
            Some(text) => Self::parse(path, &text),
            None => Ok(Self::default()),
        }
    }

    /// Reads a file that the user named, which must exist.
    pub(crate) fn read_existing(path: &Path) -> Result<Self, Failure> {
        let failed = format!("cannot read {}", path.display());
        let bytes = std::fs::read(path).or_fail(&failed);
        let bytes = bytes.remedy("check --config, or create the file with `config create`")?;
        let text = text::from_file_bytes(bytes).or_fail(&failed)?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, Failure> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let wrong = |what: String| {
            Failure::new(format!("{}: {what}", path.display()))
                .remedy("correct the file in an editor, or choose another one with --config")
        };
        let config: Self =
            serde_saphyr::from_str(text).map_err(|error| wrong(format!("not a configuration: {error}")))?;
        config.check().map_err(|invalid| wrong(invalid.to_string()))?;
        Ok(config)
    }

    /// Returns all entries with their kinds and names, the principals first.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (Part, &String, &Component)> {
        let principals = self.contexts.principals.iter().map(|(name, entry)| (Part::Principal, name, entry));
        principals.chain(self.contexts.agents.iter().map(|(name, entry)| (Part::Agent, name, entry)))
    }

    /// Returns the entries of the principals or those of the agents, by name.
    pub(crate) fn entries_mut(&mut self, part: Part) -> &mut BTreeMap<String, Component> {
        match part {
            Part::Principal => &mut self.contexts.principals,
            Part::Agent => &mut self.contexts.agents,
        }
    }

    /// Returns the entry of a principal or an agent. If it does not exist, the error lists those that do.
    pub(crate) fn entry(&self, part: Part, name: &str) -> Result<Component, Failure> {
        let entries = match part {
            Part::Principal => &self.contexts.principals,
            Part::Agent => &self.contexts.agents,
        };
        if let Some(entry) = entries.get(name) {
            return Ok(entry.clone());
        }
        let known = output::joined(entries.keys(), "none");
        let kind = part.name();
        Err(Failure::usage(format!("the local configuration has no {kind} {name:?}; it has {known}"))
            .remedy(format!("add it with `config add {kind}`, or choose an existing one")))
    }

    /// Fails for an entry that no command could use, and for a default principal that has no entry.
    fn check(&self) -> Result<(), InvalidEntry> {
        for (part, name, entry) in self.entries() {
            if name.trim().is_empty() {
                return Err(InvalidEntry::NoName { part });
            }
            for (field, value) in [("kube-context", &entry.kube_context), ("namespace", &entry.namespace)] {
                if value.trim().is_empty() {
                    return Err(InvalidEntry::EmptyField { part, name: name.clone(), field });
                }
            }
        }
        let default = &self.default_principal;
        if !default.is_empty() && !self.contexts.principals.contains_key(default) {
            return Err(InvalidEntry::UnknownDefault { name: default.clone() });
        }
        Ok(())
    }

    /// Fails for control characters and invalid namespaces. Files that are read may have them, but commands do not write them.
    fn check_names(&self) -> Result<(), InvalidEntry> {
        for (part, name, entry) in self.entries() {
            for (field, text) in [("name", name), ("context", &entry.kube_context)] {
                if *text != output::visible(text) {
                    return Err(InvalidEntry::ControlCharacters { part, field, text: text.clone() });
                }
            }
            if AgentName::new(&entry.namespace).is_err() {
                return Err(InvalidEntry::Namespace {
                    part,
                    name: name.clone(),
                    namespace: entry.namespace.clone(),
                });
            }
        }
        Ok(())
    }

    pub(crate) fn default_principal(&self) -> Option<Component> {
        self.contexts.principals.get(&self.default_principal).cloned()
    }

    /// Checks the content as `write` does, and writes nothing. Unlike reading, this also refuses control characters and invalid
    /// namespaces.
    ///
    /// # Errors
    /// Returns a usage error if an entry is invalid.
    pub(crate) fn check_to_write(&self) -> Result<(), Failure> {
        self.check().and_then(|()| self.check_names()).map_err(|what| {
            Failure::usage(format!("the configuration would be invalid: {what}"))
                .remedy("give all values, and namespaces of a-z, 0-9 and -")
        })
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// The content is invalid, or the file cannot be written.
    pub(crate) fn write(&self, path: &Path) -> Result<(), Failure> {
        self.check_to_write()?;
        let text = serde_saphyr::to_string(self).or_fail("cannot write the configuration")?;
        file::replace(path, &text).or_fail(format!("cannot write {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPSTREAM: &str = "\
contexts:
  principals:
    hub:
      kube-context: kind-hub
      namespace: argocd
  agents:
    edge-1:
      kube-context: kind-edge
      namespace: argocd
default-principal: hub
";

    #[test]
    fn upstream_file_survives_round_trip() {
        let config = LocalConfig::parse(Path::new("ctl.conf"), UPSTREAM).unwrap();
        assert_eq!(config.default_principal().unwrap().kube_context, "kind-hub");
        assert_eq!(config.entry(Part::Agent, "edge-1").unwrap().namespace, "argocd");
        assert!(config.entry(Part::Agent, "edge-2").is_err());
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep").join("ctl.conf");
        config.write(&path).unwrap();
        let again: serde_json::Value =
            serde_saphyr::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        let expected: serde_json::Value = serde_saphyr::from_str(UPSTREAM).unwrap();
        assert_eq!(again, expected);
    }

    #[test]
    fn unusable_configuration_is_refused_and_not_written() {
        let mut config = LocalConfig::default();
        config.contexts.agents.insert("a".into(), Component::default());
        assert_eq!(config.check().unwrap_err().to_string(), "agent a has no kube-context");
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ctl.conf");
        assert!(config.write(&path).is_err() && !path.exists());
        let dangling = LocalConfig { default_principal: "x".into(), ..LocalConfig::default() };
        assert!(dangling.check().unwrap_err().to_string().contains("not among the principals"));
        assert!(LocalConfig::parse(Path::new("f"), "- a list").is_err());
        assert_eq!(LocalConfig::read(&path).unwrap(), LocalConfig::default());
        assert!(LocalConfig::read_existing(&path).is_err());
    }

    #[test]
    fn invalid_names_are_not_written_and_symlink_stays() {
        let folder = tempfile::tempdir().unwrap();
        let (path, link) = (folder.path().join("real.conf"), folder.path().join("ctl.conf"));
        std::fs::write(&path, UPSTREAM).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let good = LocalConfig::read_existing(&link).unwrap();
        let entry = |context: &str, namespace: &str| Component {
            kube_context: context.to_owned(),
            namespace: namespace.to_owned(),
        };
        for (name, entry) in
            [("a\nb", entry("c", "n")), ("a", entry("c\u{1b}[31m", "n")), ("a", entry("c", "../y"))]
        {
            let mut bad = good.clone();
            bad.contexts.agents.insert(name.to_owned(), entry);
            assert!(matches!(bad.write(&link).unwrap_err(), Failure::Work { code: 2, .. }));
        }
        assert_eq!(LocalConfig::read(&path).unwrap(), good);
        let mut more = good;
        more.contexts.agents.insert("edge-2".to_owned(), entry("kind edge/2@x", "argocd"));
        more.write(&link).unwrap();
        assert!(link.is_symlink());
        assert_eq!(LocalConfig::read(&path).unwrap(), more);
        let broken = LocalConfig::parse(Path::new("f"), "contexts: [").unwrap_err();
        assert!(matches!(&broken, Failure::Work { remedy: Some(remedy), .. } if remedy.contains("editor")));
    }
}
