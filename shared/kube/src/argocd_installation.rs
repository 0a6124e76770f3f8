//! Follows the ConfigMaps and pods of the Argo CD in one namespace. Principal and agent use it alike, so that their results can
//! be compared.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{Api, Client, ResourceExt as _};
use tiphys_model::argocd_installation::{ArgoCdInstallation, CHART_LABEL, main_container};
use tiphys_model::argocd_settings::{Configuration, Place, Sources};

use crate::reflector::{ReadStatus, Reflector, Select};

/// However Argo CD was installed, this label of its pods ends with the name of their component.
const NAME_LABEL: &str = "app.kubernetes.io/name";
const CONTROLLER: &str = "application-controller";
const REPO_SERVER: &str = "repo-server";

/// A running pod of the application controller or the repo-server.
#[derive(Clone, Debug)]
struct ComponentPod {
    component: &'static str,
    created: Option<Time>,
    container: Container,
    is_in_chart: bool,
}

/// Calls `report` with the Argo CD in `namespace` after each change, or with `None` if there is no `argocd-cm`. Never returns.
///
/// Nothing is reported before everything has been read. A role that lacks one of the permissions, as those of 0.2.0 do, thus
/// gives no report, and not a wrong one.
pub async fn follow(client: &Client, namespace: &str, mut report: impl FnMut(Option<ArgoCdInstallation>)) {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let statuses: [ReadStatus; 3] = Default::default();
    let mut cm = Reflector::one(maps.clone(), Place::Cm.name()).reporting_to(&statuses[0]);
    let mut params = Reflector::one(maps, Place::Params.name()).reporting_to(&statuses[1]);
    let pods = Api::namespaced(client.clone(), namespace);
    let mut pods = Reflector::new(pods, Select::Labels(NAME_LABEL), component_pod).reporting_to(&statuses[2]);
    let mut reported = None;
    loop {
        let has_changed = tokio::select! {
            biased;
            changes = cm.changed() => changes.is_ok(),
            changes = params.changed() => changes.is_ok(),
            changes = pods.changed() => changes.is_ok(),
        };
        if !has_changed || !statuses.iter().all(ReadStatus::is_read) {
            continue;
        }
        let params = params.objects().values().next();
        let found = cm.objects().values().next().map(|cm| describe(namespace, cm, params, pods.objects()));
        if found != reported {
            reported.clone_from(&found);
            report(found);
        }
    }
}

fn describe(
    namespace: &str,
    cm: &ConfigMap,
    params: Option<&ConfigMap>,
    pods: &BTreeMap<String, ComponentPod>,
) -> ArgoCdInstallation {
    let newest = |component: &str| {
        pods.values().filter(|pod| pod.component == component).max_by_key(|pod| pod.created.as_ref())
    };
    let controller = newest(CONTROLLER);
    let repo_server = newest(REPO_SERVER);
    let sources = Sources {
        cm: Some(cm),
        params,
        controller: controller.map(|pod| &pod.container),
        repo_server: repo_server.map(|pod| &pod.container),
    };
    let pod = controller.or(repo_server);
    ArgoCdInstallation {
        namespace: namespace.to_owned(),
        image: pod.and_then(|pod| pod.container.image.clone()).unwrap_or_default(),
        repo_server_image: repo_server.and_then(|pod| pod.container.image.clone()).unwrap_or_default(),
        // Pods come first, because the chart's ConfigMap outlasts its release.
        is_in_chart: pod.map_or_else(|| has_chart_label(cm.labels()), |pod| pod.is_in_chart),
        configuration: Configuration::read(sources),
    }
}

fn component_pod(pod: Pod) -> Option<ComponentPod> {
    let name = pod.labels().get(NAME_LABEL)?;
    let component = [CONTROLLER, REPO_SERVER].into_iter().find(|component| name.ends_with(component))?;
    let is_in_chart = has_chart_label(pod.labels());
    if pod.status?.phase.as_deref() != Some("Running") {
        return None;
    }
    let container = main_container(&pod.spec?.containers, component)?.clone();
    Some(ComponentPod { component, created: pod.metadata.creation_timestamp, container, is_in_chart })
}

fn has_chart_label(labels: &BTreeMap<String, String>) -> bool {
    let (key, expected) = CHART_LABEL;
    labels.get(key).is_some_and(|value| value == expected)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn image_is_that_of_newest_running_controller() {
        let pods = [
            ("cd-application-controller", "Running", "2027-01-01", "old"),
            ("cd-application-controller", "Running", "2027-01-02", "new"),
            ("cd-application-controller", "Pending", "2027-01-03", "mistyped"),
            ("cd-repo-server", "Running", "2027-01-04", "other"),
        ];
        let pods = pods.into_iter().filter_map(|(name, phase, day, image)| {
            let pod = json!({
                "metadata": {"labels": {NAME_LABEL: name}, "creationTimestamp": format!("{day}T00:00:00Z")},
                "spec": {"containers": [{"name": "mesh", "image": "mesh"}, {"name": name, "image": image}]},
                "status": {"phase": phase},
            });
            Some((image.to_owned(), component_pod(serde_json::from_value(pod).unwrap())?))
        });
        assert_eq!(describe("argocd", &ConfigMap::default(), None, &pods.collect()).image, "new");
    }

    #[test]
    fn argocd_of_chart_is_known_while_no_pod_runs() {
        let (key, value) = CHART_LABEL;
        let of_chart = serde_json::from_value(json!({"metadata": {"labels": {key: value}}})).unwrap();
        assert!(describe("argocd", &of_chart, None, &BTreeMap::new()).is_in_chart);
        assert!(!describe("argocd", &ConfigMap::default(), None, &BTreeMap::new()).is_in_chart);
    }
}
