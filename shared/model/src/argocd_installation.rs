//! The facts about an Argo CD that decide what it deploys, and how those of a cluster differ from the control plane's.

use k8s_openapi::api::core::v1::Container;
use serde::{Deserialize, Serialize};

use super::argocd_problem::{ArgoCdProblem, reason};
use super::argocd_settings::{Configuration, Place, Scope};
use super::text::{abridged, joined};
use super::versions::{MinorVersion, argocd_version, image_tag, sanitized};

/// The label that the agent's chart gives to the pods and ConfigMaps of the Argo CD that it installs.
pub const CHART_LABEL: (&str, &str) = ("tiphys.io/argocd", "agent-chart");

/// One Argo CD, as the principal or the agent beside it sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ArgoCdInstallation {
    pub namespace: String,
    /// The image of the application controller or, if none runs, of the repo-server. It is empty if neither runs.
    pub image: String,
    /// The image of the repo-server, which may have additional tools. It is empty if none runs.
    pub repo_server_image: String,
    /// True if the agent's chart has installed this Argo CD.
    pub is_in_chart: bool,
    pub configuration: Configuration,
}

impl ArgoCdInstallation {
    /// Limits the size of an agent's report.
    #[must_use]
    pub fn bounded(self) -> Self {
        Self {
            namespace: abridged(&self.namespace),
            image: abridged(&self.image),
            repo_server_image: abridged(&self.repo_server_image),
            is_in_chart: self.is_in_chart,
            configuration: self.configuration.bounded(),
        }
    }

    /// Returns a problem for each way in which this Argo CD of a cluster differs from that of the `control` plane.
    pub fn differences_from(&self, control: &Self, scope: Scope) -> Vec<ArgoCdProblem> {
        let mut problems = Vec::new();
        if let Some((own, expected)) = self.different_versions(control) {
            let message = format!("Argo CD is {own}, but {expected} at the control plane");
            let problem = self.problem(reason::VERSION_DIFFERS, "application-controller", message);
            problems.push(problem);
        } else if let Some((own, expected)) = self.different_repo_servers(control) {
            let message = format!("the repo-server's image is {own}, but {expected} at the control plane");
            problems.push(self.problem(reason::VERSION_DIFFERS, "repo-server", message));
        }
        for (place, keys) in control.configuration.differences(&self.configuration, scope) {
            let what = match place {
                Place::Cm | Place::Params => place.name(),
                Place::Env => "Argo CD's environment",
            };
            let message = format!("{what} differs from the control plane's in {}", joined(&keys, ""));
            let problem = self.problem(reason::SETTINGS_DIFFER, place.name(), message);
            problems.push(ArgoCdProblem { keys, ..problem });
        }
        problems
    }

    fn problem(&self, reason: &str, name: &str, message: String) -> ArgoCdProblem {
        ArgoCdProblem {
            reason: reason.to_owned(),
            namespace: self.namespace.clone(),
            name: name.to_owned(),
            message,
            keys: Vec::new(),
        }
    }

    /// Returns this Argo CD's version and the control plane's, if both are known and differ.
    ///
    /// The chart installs the control plane's very image, though perhaps from another registry. A cluster's own Argo CD has its
    /// own patch releases, so only its minor version counts.
    fn different_versions(&self, control: &Self) -> Option<(String, String)> {
        let (own, expected) = if self.is_in_chart {
            let tags = image_tag(&self.image).zip(image_tag(&control.image));
            tags.or_else(|| digest_of(&self.image).zip(digest_of(&control.image)))?
        } else {
            argocd_version(&self.image).zip(argocd_version(&control.image))?
        };
        let is_same = if self.is_in_chart {
            own == expected
        } else {
            MinorVersion::parse(own) == MinorVersion::parse(expected)
        };
        (!is_same).then(|| (sanitized(own), sanitized(expected)))
    }

    /// Returns the images of the chart's repo-server and of the control plane's, if both run and differ. Paths and digests do not
    /// count, because a mirror or an admission webhook changes them.
    fn different_repo_servers<'a>(&'a self, control: &'a Self) -> Option<(&'a str, &'a str)> {
        let own = name_and_tag(&self.repo_server_image)?;
        let expected = name_and_tag(&control.repo_server_image)?;
        (self.is_in_chart && own != expected).then_some((own, expected))
    }
}

/// Returns Argo CD's own container among those of a `component`'s pod, such as `repo-server`. A plugin or a service mesh may put
/// its sidecar first.
pub fn main_container<'a>(containers: &'a [Container], component: &str) -> Option<&'a Container> {
    containers.iter().find(|container| container.name.ends_with(component)).or_else(|| containers.first())
}

fn name_and_tag(image: &str) -> Option<&str> {
    let without_digest = image.split('@').next()?;
    without_digest.rsplit('/').next().filter(|name| !name.is_empty())
}

fn digest_of(image: &str) -> Option<&str> {
    let (_, digest) = image.split_once("@sha256:")?;
    Some(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repo_server_of_chart_differs_in_name_or_tag() {
        let of = |image: &str| ArgoCdInstallation {
            repo_server_image: image.to_owned(),
            is_in_chart: true,
            ..ArgoCdInstallation::default()
        };
        for (cluster, differs) in [
            ("edge:5000/mirror/sops:1@sha256:aa", false),
            ("", false),
            ("hub/sops:2", true),
            ("hub/argocd:1", true),
        ] {
            assert_eq!(of(cluster).different_repo_servers(&of("hub/sops:1")).is_some(), differs, "{cluster}");
        }
    }

    #[test]
    fn version_of_chart_is_exact_and_own_is_minor() {
        let of = |image: &str, is_in_chart: bool| ArgoCdInstallation {
            image: image.to_owned(),
            is_in_chart,
            ..ArgoCdInstallation::default()
        };
        for (cluster, control, in_chart_differs, own_differs) in [
            ("edge:5000/argocd:v3.4.3", "hub/argocd:v3.4.3", false, false),
            ("hub/argocd:v3.4.3@sha256:aa", "hub/argocd:v3.4.3", false, false),
            ("hub/argocd:v3.4.2", "hub/argocd:v3.4.3", true, false),
            ("hub/argocd:v3.4.3", "hub/argocd:v3.5.0", true, true),
            ("hub/company:41", "hub/company:42", true, false),
            ("hub:5000/argocd@sha256:aa", "hub:5000/argocd@sha256:bb", true, false),
            ("", "hub/argocd:v3.4.3", false, false),
            ("hub/argocd:v3.4.3", "", false, false),
        ] {
            let differs =
                |is_in_chart| of(cluster, is_in_chart).different_versions(&of(control, false)).is_some();
            assert_eq!(
                (differs(true), differs(false)),
                (in_chart_differs, own_differs),
                "{cluster}, {control}"
            );
        }
    }
}
