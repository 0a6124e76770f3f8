//! Problems in the setup of a cluster's Argo CD that need a person. The agent finds some, and the principal finds the differences
//! from the control plane's Argo CD.
//!
//! An agent sends only what it has found. The remedy is worded by the process that shows it, so that a cluster cannot choose a
//! command that an administrator pastes into a shell.

use serde::{Deserialize, Serialize};

use super::argocd::{SECRET, SECRET_KEY};
use super::selector::is_label_text;
use super::text::abridged;

/// The most problems that are kept for one cluster.
pub const MAX_PROBLEMS: usize = 32;

/// The reasons that this release knows.
pub mod reason {
    /// `argocd-secret` lacks `server.secretkey`, and the API server refuses the agent's write.
    pub const SECRET_KEY_MISSING: &str = "SecretKeyMissing";
    /// Another owner of `argocd-secret` keeps removing `server.secretkey`.
    pub const SECRET_KEY_REMOVED: &str = "SecretKeyRemoved";
    /// The control plane's settings are not merged into `argocd-cm`, because the controller would miss the change.
    pub const SETTINGS_HELD: &str = "SettingsHeld";
    /// Another owner of a ConfigMap keeps reverting the entries of the control plane.
    pub const MERGE_REVERTED: &str = "MergeReverted";
    /// The control plane's application controller skips a cluster whose agent is still a candidate, or a tool has undone a move.
    pub const HANDOVER_UNFINISHED: &str = "HandoverUnfinished";
    /// Only one of the control plane and the agent is set to render at the control plane.
    pub const RENDERING_DIFFERS: &str = "RenderingDiffers";
    /// The agent cannot apply the restrictions of its cluster Secret.
    pub const RESTRICTIONS_BLOCKED: &str = "RestrictionsBlocked";
    /// The cluster Secret has restrictions, and the agent does not ask for them.
    pub const RESTRICTIONS_DIFFER: &str = "RestrictionsDiffer";
    /// Settings in one place of the cluster's Argo CD differ from the control plane's.
    pub const SETTINGS_DIFFER: &str = "SettingsDiffer";
    /// The cluster's Argo CD has another version than the control plane's.
    pub const VERSION_DIFFERS: &str = "VersionDiffers";

    /// The reasons that the principal finds, and that `tiphys agent upgrade` ends.
    pub const DIFFERENCES: [&str; 4] =
        [RENDERING_DIFFERS, RESTRICTIONS_DIFFER, SETTINGS_DIFFER, VERSION_DIFFERS];
    /// The reasons that an agent finds.
    pub const OF_AGENT: [&str; 5] =
        [SECRET_KEY_MISSING, SECRET_KEY_REMOVED, SETTINGS_HELD, MERGE_REVERTED, RESTRICTIONS_BLOCKED];
}

/// A problem with one object of a cluster's Argo CD. It lasts for as long as the agent reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ArgoCdProblem {
    /// The kind of problem: `VersionDiffers`, `SettingsDiffer`, `RenderingDiffers`, `RestrictionsDiffer`, `RestrictionsBlocked`,
    /// `SecretKeyMissing`, `SecretKeyRemoved`, `SettingsHeld`, `MergeReverted` or `HandoverUnfinished`. Later releases may report others.
    pub reason: String,
    /// The namespace of the object on the cluster.
    pub namespace: String,
    /// The name of the object on the cluster.
    pub name: String,
    /// What is wrong, and why.
    pub message: String,
    /// The keys that differ, if the reason is `SettingsDiffer`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

impl ArgoCdProblem {
    /// Shortens the message. Returns `None` if another field has a text that is not safe in a command.
    pub fn sanitized(self) -> Option<Self> {
        let is_valid = [&self.reason, &self.namespace, &self.name].iter().all(|text| is_label_text(text));
        is_valid.then(|| Self { message: abridged(&self.message), ..self })
    }

    /// Returns true for a difference from the control plane's Argo CD. All those of a cluster have one remedy.
    pub fn is_difference(&self) -> bool {
        reason::DIFFERENCES.contains(&self.reason.as_str())
    }

    /// Returns the reason as the label of a metric. An agent could create any number of time series with unknown ones.
    pub fn metric_label(&self) -> &'static str {
        let mut known =
            reason::DIFFERENCES.into_iter().chain(reason::OF_AGENT).chain([reason::HANDOVER_UNFINISHED]);
        known.find(|known| *known == self.reason).unwrap_or("Other")
    }

    /// Returns what a person should do, or `None` if this problem has no remedy of its own. `kubectl` is the beginning of a
    /// command that reaches the cluster.
    pub fn remedy(&self, kubectl: &str) -> Option<String> {
        let Self { reason, namespace, name, .. } = self.clone().sanitized()?;
        let kubectl = format!("{kubectl} --namespace {namespace}");
        match reason.as_str() {
            reason::SECRET_KEY_MISSING => Some(format!(
                "let the agent update that Secret, as its chart does, or set the key yourself: {kubectl} patch secret {SECRET} \
                 --patch \"stringData: {{{SECRET_KEY}: '$(head -c 32 /dev/urandom | base64)'}}\""
            )),
            reason::SECRET_KEY_REMOVED => Some(format!(
                "add {SECRET_KEY} with a random value to the source from which that Secret is made"
            )),
            reason::SETTINGS_HELD => Some(format!(
                "make sure that the Secret {SECRET} exists and has that key, and that the agent may list and watch it"
            )),
            reason::MERGE_REVERTED => Some(format!(
                "give that owner the same entries, or have it ignore them; it may be among these field managers: {kubectl} get \
                 configmap {name} --show-managed-fields --output 'jsonpath={{..manager}}'"
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(reason: &str, namespace: &str) -> ArgoCdProblem {
        ArgoCdProblem {
            reason: reason.to_owned(),
            namespace: namespace.to_owned(),
            name: SECRET.to_owned(),
            message: "x".repeat(10_000),
            keys: Vec::new(),
        }
    }

    #[test]
    fn remedy_with_unsafe_name_is_withheld() {
        assert!(problem(reason::SECRET_KEY_MISSING, "argocd").remedy("kubectl").is_some());
        assert_eq!(problem(reason::SECRET_KEY_MISSING, "a; b").remedy("kubectl"), None);
    }

    #[test]
    fn problem_of_later_release_is_kept_without_remedy() {
        let kept = problem("OfLaterRelease", "argocd").sanitized().unwrap();
        assert!(kept.message.len() < 1000);
        assert_eq!(kept.remedy("kubectl"), None);
    }
}
