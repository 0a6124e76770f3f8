//! Finds the principals of a control plane, in pods and outside.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod};
use kube::ResourceExt as _;
use tiphys_kube::pod_status::{NotRunning, Outlook, refusal};

use super::installation::{Part, container_of};
use super::outside_pods::{self, Address};
use super::site::Site;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// Returns the pods of the principals, and the addresses of the principals that run outside pods. Both may be empty. It fails
/// only if the pods cannot be listed and no principal is found outside pods.
pub(super) async fn find(site: &Site) -> Result<(Pods, Vec<Address>), Failure> {
    match tokio::join!(Pods::list(site, Part::Principal), outside_pods::find(site)) {
        // An embedded control plane has no pods.
        (Err(_), outside_pods) if !outside_pods.is_empty() => Ok((Pods::default(), outside_pods)),
        (pods, outside_pods) => Ok((pods?, outside_pods)),
    }
}

/// A running pod of a principal or an agent.
pub(crate) struct RunningPod {
    pub(crate) name: String,
    pub(crate) started: Option<Timestamp>,
    pub(super) is_terminating: bool,
    container: Container,
    arguments: Vec<String>,
}

/// The pods of the principals, or of the agent, in a namespace.
#[derive(Default)]
pub(crate) struct Pods {
    pub(crate) running: Vec<RunningPod>,
    /// The pods that should run and do not. Pods that have ended are left out, because Kubernetes has replaced them.
    pub(crate) stuck: Vec<NotRunning>,
}

impl Pods {
    /// Lists the pods in the namespace that have a container of `part`, and sorts them into running and stuck ones.
    pub(crate) async fn list(site: &Site, part: Part) -> Result<Self, Failure> {
        let listed = site.list::<Pod>().await;
        let mut pods = Self::default();
        for pod in listed.or_fail(format!("cannot list pods in namespace {}", site.namespace))? {
            let Some(spec) = &pod.spec else { continue };
            let Some((container, arguments)) = container_of(spec, part) else { continue };

            if let Some(not_running) = NotRunning::of_container(&pod, &container.name) {
                let is_deleted = pod.metadata.deletion_timestamp.is_some();
                if not_running.outlook != Outlook::Ended && !is_deleted {
                    pods.stuck.push(not_running);
                }
                continue;
            }

            let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
            pods.running.push(RunningPod {
                name: pod.name_any(),
                started: start_time.map(|time| time.0),
                is_terminating: pod.metadata.deletion_timestamp.is_some(),
                container: container.clone(),
                arguments,
            });
        }
        Ok(pods)
    }

    /// Returns the error that explains why no principal runs: a stuck pod, a Deployment whose pods are refused, or else that
    /// none is installed. In the last case, `otherwise` is appended to the remedy.
    pub(super) async fn absence(&self, site: &Site, otherwise: &str) -> Failure {
        if let Some(pod) = self.stuck.iter().max_by_key(|pod| pod.outlook) {
            return Failure::new(output::visible(&format!("the principal's {pod}"))).remedy(pod.remedy());
        }
        let is_principal = |deployment: &&Deployment| {
            let spec = deployment.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
            spec.is_some_and(|spec| container_of(spec, Part::Principal).is_some())
        };
        // Users who may not list Deployments get the general answer.
        let deployments = site.list::<Deployment>().await.unwrap_or_default();
        match deployments.iter().filter(is_principal).find_map(refusal) {
            Some(problem) => Failure::new(output::visible(&problem.message)).remedy(problem.remedy),
            None => Failure::new(format!("no principal runs in namespace {}", site.namespace)).remedy(format!(
                "start it, or choose its control plane with --principal-context and --principal-namespace{otherwise}. To find a \
                 principal outside pods, you need permission to list ConfigMaps"
            )),
        }
    }
}

impl RunningPod {
    /// Returns the number of one of the process' ports. It is taken from the first of these that has one: the argument
    /// `--flag`, the environment variable `variable`, and the container's port that is called `name`.
    pub(super) async fn port(&self, site: &Site, flag: &str, variable: &str, name: &str) -> Option<u16> {
        if let Some(port) = self.port_of_flag(flag) {
            return Some(port);
        }
        if let Some(port) = self.port_of_variable(site, variable).await {
            return Some(port);
        }
        // Users who may not read the variable's ConfigMap rely on the port of the container.
        let named = self.container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name))?;
        u16::try_from(named.container_port).ok()
    }

    /// Returns the value of `--flag=PORT` or `--flag PORT` in the container's arguments.
    fn port_of_flag(&self, flag: &str) -> Option<u16> {
        let mut words = self.arguments.iter().flat_map(|argument| argument.splitn(2, '='));
        words.find(|word| word.strip_prefix("--") == Some(flag))?;
        words.next()?.parse().ok()
    }

    /// Returns the value of an environment variable of the container, which is given in place or by a ConfigMap.
    async fn port_of_variable(&self, site: &Site, name: &str) -> Option<u16> {
        let variable = self.container.env.iter().flatten().find(|variable| variable.name == name)?;
        if let Some(port) = variable.value.as_deref().and_then(|text| text.parse().ok()) {
            return Some(port);
        }
        let reference = variable.value_from.as_ref()?.config_map_key_ref.as_ref()?;
        let map = site.api::<ConfigMap>().get_opt(&reference.name).await.ok()??;
        map.data?.get(&reference.key)?.parse().ok()
    }
}
