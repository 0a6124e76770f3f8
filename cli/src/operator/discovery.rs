//! Finds the principals of a control plane, in pods and outside.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod};
use kube::ResourceExt as _;
use tiphys_kube::pod_status::{NotRunning, Outlook, refusal};

use super::beside::{self, Address};
use super::installation::{Part, container_of};
use super::targets::Site;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// The pods of the principals, and the addresses of those outside pods.
pub(super) async fn find(site: &Site) -> Result<(PrincipalPods, Vec<Address>), Failure> {
    match tokio::join!(PrincipalPods::list(site), beside::find(site)) {
        // An embedded control plane has no pods.
        (Err(_), beside) if !beside.is_empty() => Ok((PrincipalPods::default(), beside)),
        (pods, beside) => Ok((pods?, beside)),
    }
}

/// A running pod of a principal.
pub(crate) struct PrincipalPod {
    pub(crate) name: String,
    pub(crate) started: Option<Timestamp>,
    container: Container,
    arguments: Vec<String>,
}

/// The pods of the principals in a namespace.
#[derive(Default)]
pub(crate) struct PrincipalPods {
    pub(crate) running: Vec<PrincipalPod>,
    /// Without those that have ended: Kubernetes has replaced them.
    pub(crate) stuck: Vec<NotRunning>,
}

impl PrincipalPods {
    pub(crate) async fn list(site: &Site) -> Result<Self, Failure> {
        let listed = site.list::<Pod>().await;
        let mut pods = Self::default();
        for pod in listed.or_fail(format!("cannot list pods in namespace {}", site.namespace))? {
            let spec = pod.spec.as_ref();
            let Some((container, arguments)) = spec.and_then(|spec| container_of(spec, Part::Principal))
            else {
                continue;
            };
            match NotRunning::of_container(&pod, &container.name) {
                None => {
                    let started =
                        pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
                    pods.running.push(PrincipalPod {
                        name: pod.name_any(),
                        started,
                        container: container.clone(),
                        arguments,
                    });
                }
                Some(stuck)
                    if stuck.outlook != Outlook::Ended && pod.metadata.deletion_timestamp.is_none() =>
                {
                    pods.stuck.push(stuck);
                }
                Some(_) => {}
            }
        }
        Ok(pods)
    }

    /// Why no principal runs. `otherwise` is a further remedy if there is no pod at all.
    pub(super) async fn absence(&self, site: &Site, otherwise: &str) -> Failure {
        if let Some(pod) = self.stuck.iter().max_by_key(|pod| pod.outlook) {
            return Failure::new(output::visible(&format!("the principal's {pod}"))).remedy(pod.remedy());
        }
        let is_principal = |it: &&Deployment| {
            let spec = it.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
            spec.is_some_and(|spec| container_of(spec, Part::Principal).is_some())
        };
        // Users who may not list Deployments get the general answer.
        let deployments = site.list::<Deployment>().await.unwrap_or_default();
        match deployments.iter().filter(is_principal).find_map(refusal) {
            Some(problem) => Failure::new(output::visible(&problem.message)).remedy(problem.remedy),
            None => Failure::new(format!("no principal runs in namespace {}", site.namespace)).remedy(format!(
                "start it, or choose its control plane with --principal-context and --principal-namespace{otherwise}"
            )),
        }
    }
}

impl PrincipalPod {
    /// The value of the option with this flag and variable, or else the container's port with this name.
    pub(super) async fn port(&self, site: &Site, flag: &str, variable: &str, name: &str) -> Option<u16> {
        let mut words = self.arguments.iter().flat_map(|argument| argument.splitn(2, '='));
        let flag = words.find(|word| word.strip_prefix("--") == Some(flag)).and_then(|_| words.next());
        let variable = self.container.env.iter().flatten().find(|it| it.name == variable);
        let literal = variable.and_then(|variable| variable.value.as_deref());
        if let Some(port) = flag.into_iter().chain(literal).find_map(|text| text.parse().ok()) {
            return Some(port);
        }
        let reference =
            variable.and_then(|variable| variable.value_from.as_ref()?.config_map_key_ref.as_ref());
        let configured = match reference {
            Some(reference) => {
                let map = site.api::<ConfigMap>().get_opt(&reference.name).await.ok().flatten();
                map.and_then(|map| map.data?.get(&reference.key)?.parse().ok())
            }
            None => None,
        };
        // Users who may not read the ConfigMap rely on the port of the container.
        let named = self.container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
        configured.or_else(|| u16::try_from(named?.container_port).ok())
    }
}
