//! The commands that install Argo CD Core on a cluster that has no Argo CD.

use tiphys_kube::client::Access;

use crate::operator::installation::workloads;
use crate::operator::shell::{kubectl, quoted};
use crate::operator::{Site, argocd};

/// Argo CD's manifests bind their ClusterRole to an account in this namespace, so they work in no other.
const NAMESPACE: &str = "argocd";
/// Argo CD's manifests, its Helm chart and its operator all give the controller's workload these labels.
const CONTROLLER: &str =
    "app.kubernetes.io/part-of=argocd,app.kubernetes.io/component=application-controller";

pub(super) struct ArgoCdCore {
    /// The URL or the file with the manifests.
    manifests: String,
}

impl ArgoCdCore {
    /// Chooses the manifests: the `given` ones, or those of the control plane's version. Returns `None` if none are wanted or
    /// known for the agent's `namespace`.
    pub(super) async fn choose(control: &Site, given: Option<String>, namespace: &str) -> Option<Self> {
        let components = argocd::components(&workloads(control).await.unwrap_or_default());
        let names = [argocd::SERVER, argocd::CONTROLLER];
        let version = names.into_iter().find_map(|name| components.get(name)?.version.as_deref());
        let manifests = match given {
            Some(given) if given == "none" => return None,
            Some(given) => given,
            None if namespace == NAMESPACE => manifests_url(version?),
            None => return None,
        };
        Some(Self { manifests })
    }

    /// Returns the text for a POSIX shell. It does nothing unless the cluster says that it has no application controller.
    pub(super) fn script(&self, cluster: &Access, namespace: &str) -> String {
        let kubectl = kubectl(cluster, namespace);
        let namespace = quoted(namespace);
        let steps = [
            format!(
                "{{ {kubectl} get namespace {namespace} >/dev/null 2>&1 ||\n    {kubectl} create namespace {namespace}; }}"
            ),
            format!("{kubectl} apply --server-side \\\n    --filename {}", quoted(&self.manifests)),
            // Redis' pod creates the Secret with its password, which the agent reads only when it starts.
            format!(
                "{kubectl} rollout status deployments,statefulsets --timeout 5m \\\n    --selector app.kubernetes.io/part-of=argocd"
            ),
        ];
        format!(
            "if controllers=$({kubectl} get deployments,statefulsets --all-namespaces --output name \\\n  \
             --selector {CONTROLLER}) && [ -z \"$controllers\" ]; then\n  {}\nfi",
            steps.join(" &&\n  ")
        )
    }
}

/// Returns the URL for the release that an image tag names. A suffix is that of a company's own build, unless it is `rcN`.
fn manifests_url(tag: &str) -> String {
    let release = match tag.split_once('-') {
        Some((release, suffix)) if !suffix.starts_with("rc") => release,
        Some(_) | None => tag,
    };
    let release = release.trim_start_matches('v');
    format!("https://raw.githubusercontent.com/argoproj/argo-cd/v{release}/manifests/core-install.yaml")
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn url_names_the_release_of_the_tag() {
        for (tag, release) in
            [("v3.4.3", "v3.4.3"), ("3.4.3-company.2", "v3.4.3"), ("v3.5.0-rc1", "v3.5.0-rc1")]
        {
            assert!(manifests_url(tag).contains(&format!("/{release}/")), "{tag}");
        }
    }

    #[test]
    fn script_installs_only_where_no_controller_is() {
        let core = ArgoCdCore { manifests: "my file".to_owned() };
        let script = core.script(&Access::default(), "argocd");
        for (lookup, expected) in [("true", "apply\nrollout\n"), ("echo statefulset/a", ""), ("false", "")] {
            let kubectl = format!("kubectl() {{ if [ $3 = get ]; then {lookup}; else echo $3; fi; }}");
            let ran = Command::new("sh").arg("-ec").arg(format!("{kubectl}\n{script}")).output().unwrap();
            assert!(ran.status.success(), "{lookup}: {ran:?}");
            assert_eq!(String::from_utf8_lossy(&ran.stdout), expected, "{lookup}");
        }
    }
}
