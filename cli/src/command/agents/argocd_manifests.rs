//! The commands for the hidden flag `agent add --argocd-manifests` of 0.2.0, which apply those manifests to a cluster that has no
//! Argo CD.

use tiphys_kube::client::Access;

use crate::operator::shell::{kubectl, quoted};

/// Argo CD's manifests, its Helm chart and its operator all give the controller's workload these labels.
const CONTROLLER: &str =
    "app.kubernetes.io/part-of=argocd,app.kubernetes.io/component=application-controller";

/// Returns the text for a POSIX shell. It does nothing unless the cluster says that it has no application controller.
pub(super) fn script(manifests: &str, cluster: &Access, namespace: &str) -> String {
    let kubectl = kubectl(cluster, namespace);
    let namespace = quoted(namespace);
    let steps = [
        format!(
            "{{ {kubectl} get namespace {namespace} >/dev/null 2>&1 ||\n    {kubectl} create namespace {namespace}; }}"
        ),
        format!("{kubectl} apply --server-side \\\n    --filename {}", quoted(manifests)),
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

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn script_installs_only_where_no_controller_is() {
        let script = script("my file", &Access::default(), "argocd");
        for (lookup, expected) in [("true", "apply\nrollout\n"), ("echo statefulset/a", ""), ("false", "")] {
            let kubectl = format!("kubectl() {{ if [ $3 = get ]; then {lookup}; else echo $3; fi; }}");
            let ran = Command::new("sh").arg("-ec").arg(format!("{kubectl}\n{script}")).output().unwrap();
            assert!(ran.status.success(), "{lookup}: {ran:?}");
            assert_eq!(String::from_utf8_lossy(&ran.stdout), expected, "{lookup}");
        }
    }
}
