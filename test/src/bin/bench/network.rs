//! Tells whether Services and NetworkPolicies let pods reach each other, without a cluster.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use k8s_openapi::api::core::v1::{PodTemplateSpec, Service};
use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::core::{Selector, SelectorExt as _};
use serde_json::{Value, from_value};

/// Checks lines such as `allow argocd-server argocd-agent-redis-proxy:6379` from standard input against manifests.
///
/// A line has allow or deny, a pod by its label app.kubernetes.io/name, and a Service with its port. `outside` is a host
/// outside of the cluster, on either side, and `stranger` a pod without labels.
#[derive(Args)]
pub(crate) struct Options {
    /// Files whose objects count as being in one namespace
    manifests: Vec<PathBuf>,
}

/// `None` is outside of the cluster.
type Host<'a> = Option<&'a PodTemplateSpec>;

#[derive(Default)]
struct Namespace {
    pods: Vec<PodTemplateSpec>,
    services: Vec<Service>,
    policies: Vec<NetworkPolicySpec>,
}

pub(crate) fn main(options: &Options) -> anyhow::Result<()> {
    let mut namespace = Namespace::default();
    for path in &options.manifests {
        namespace.read(&std::fs::read_to_string(path)?).with_context(|| path.display().to_string())?;
    }
    let (stranger, mut wrong) = (PodTemplateSpec::default(), Vec::new());
    for line in io::read_to_string(io::stdin())?.lines() {
        let [verdict @ ("allow" | "deny"), from, address] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("{line:?} is not: allow|deny POD SERVICE:PORT");
        };
        let from = match from {
            "outside" => None,
            "stranger" => Some(&stranger),
            name => Some(namespace.pod([("app.kubernetes.io/name".to_owned(), name.to_owned())].into())?),
        };
        let (to, port) = namespace.resolve(address)?;
        if namespace.allows(from, to, port) != (verdict == "allow") {
            wrong.push(line.to_owned());
        }
    }
    ensure!(wrong.is_empty(), "these do not hold: {}", wrong.join("; "));
    Ok(())
}

impl Namespace {
    fn read(&mut self, yaml: &str) -> anyhow::Result<()> {
        // The CRDs are most of Argo CD's manifests.
        for document in yaml.split("\n---\n").filter(|it| !it.contains("\nkind: CustomResourceDefinition\n"))
        {
            let mut object: Value = serde_saphyr::from_str(document)?;
            match object["kind"].as_str().unwrap_or_default() {
                "Deployment" | "StatefulSet" => {
                    self.pods.push(from_value(object["spec"]["template"].take())?);
                }
                "Pod" => self.pods.push(from_value(object)?),
                "Service" => self.services.push(from_value(object)?),
                "NetworkPolicy" => self.policies.extend(from_value::<NetworkPolicy>(object)?.spec),
                _ => {}
            }
        }
        Ok(())
    }

    fn pod(&self, labels: BTreeMap<String, String>) -> anyhow::Result<&PodTemplateSpec> {
        let selector = LabelSelector { match_labels: Some(labels), ..LabelSelector::default() };
        let found = self.pods.iter().find(|pod| selects(Some(&selector), Some(pod)));
        found.with_context(|| format!("no pod has the labels {:?}", selector.match_labels))
    }

    /// The pod and port behind an address. Policies see these, not the Service.
    fn resolve(&self, address: &str) -> anyhow::Result<(Host<'_>, i32)> {
        let (name, port) = address.split_once(':').context("an address has no port")?;
        let port: i32 = port.parse()?;
        if name == "outside" {
            return Ok((None, port));
        }
        let target = || {
            let service =
                self.services.iter().rfind(|it| it.metadata.name.as_deref() == Some(name))?.spec.as_ref()?;
            let pod = self.pod(service.selector.clone()?).ok();
            let service_port = service.ports.iter().flatten().find(|it| it.port == port)?;
            let target = service_port.target_port.clone().unwrap_or(IntOrString::Int(port));
            Some((pod, number(&target, Some(pod?))?))
        };
        target().with_context(|| format!("no Service leads from {address} to the port of a pod"))
    }

    fn allows(&self, from: Host<'_>, to: Host<'_>, port: i32) -> bool {
        let matches = |peers: Option<&[NetworkPolicyPeer]>, ports: Option<&[NetworkPolicyPort]>, other| {
            // Peers by namespace or address match nobody here.
            let is_peer = |it: &NetworkPolicyPeer| {
                it.namespace_selector.is_none() && selects(it.pod_selector.as_ref(), other)
            };
            let is_port = |it: &NetworkPolicyPort| {
                it.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
                    && it.port.as_ref().is_none_or(|it| number(it, to) == Some(port))
            };
            let (peers, ports) = (peers.unwrap_or_default(), ports.unwrap_or_default());
            (peers.is_empty() || peers.iter().any(is_peer)) && (ports.is_empty() || ports.iter().any(is_port))
        };
        let passes = |pod, direction: &str, admits: &dyn Fn(&NetworkPolicySpec) -> bool| {
            let limits = |it: &&NetworkPolicySpec| {
                selects(it.pod_selector.as_ref(), pod)
                    && it.policy_types.iter().flatten().any(|it| it == direction)
            };
            let mut policies = self.policies.iter().filter(limits).peekable();
            policies.peek().is_none() || policies.any(admits)
        };
        passes(to, "Ingress", &|it| {
            it.ingress.iter().flatten().any(|it| matches(it.from.as_deref(), it.ports.as_deref(), from))
        }) && passes(from, "Egress", &|it| {
            it.egress.iter().flatten().any(|it| matches(it.to.as_deref(), it.ports.as_deref(), to))
        })
    }
}

fn selects(selector: Option<&LabelSelector>, pod: Host<'_>) -> bool {
    let (Some(Ok(selector)), Some(pod)) = (selector.cloned().map(Selector::try_from), pod) else {
        return false;
    };
    selector.matches(&pod.metadata.as_ref().and_then(|it| it.labels.clone()).unwrap_or_default())
}

/// Resolves a named port at a pod.
fn number(port: &IntOrString, pod: Host<'_>) -> Option<i32> {
    match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => {
            let mut ports =
                pod?.spec.iter().flat_map(|it| &it.containers).flat_map(|it| it.ports.iter().flatten());
            ports.find(|it| it.name.as_ref() == Some(name)).map(|it| it.container_port)
        }
    }
}
