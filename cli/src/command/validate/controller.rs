//! Checks that an application controller at the control plane leaves the agents' Applications alone, without I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Secret};
use tiphys_kube::cluster_secret;
use tiphys_model::argocd::annotation::SKIP_RECONCILE;
use tiphys_model::argocd::{self, Application, DUPLICATE_CONTROLLER, IN_CLUSTER, IN_CLUSTER_SERVER};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::NamePattern;
use tiphys_model::{Kind, Object};
use tiphys_principal::routing::{Destination, Rule};

use super::check::Check;
use super::finding::{Affected, Findings};
use super::snapshot::{ControlPlane, Facts, NAMESPACES, is_cluster};
use crate::operator::argocd::{CONTROLLER, SKIPS_CLUSTERS_SINCE};

/// The reason why the control plane's controller handles an Application of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// The destination is the control plane itself, or another cluster without an agent.
    DirectCluster,
    /// The destination's cluster Secret does not tell the controller to skip it.
    NotSkipped,
    /// The controller ignores `skip-reconcile` on cluster Secrets.
    OldVersion,
    /// No cluster Secret has the destination. The controller handles such an Application, but cannot deploy it.
    UnknownCluster,
}

/// The settings that decide which Applications the control plane's application controller handles.
struct Controller<'a> {
    /// The namespace in which the controller runs, and which it always reads.
    namespace: &'a str,
    other_namespaces: Vec<NamePattern>,
    /// True unless its image is known to be older than [`SKIPS_CLUSTERS_SINCE`].
    skips_clusters: bool,
    /// The cluster Secrets, by their names in Argo CD and by their URLs.
    clusters: BTreeMap<&'a str, &'a Secret>,
}

impl<'a> Controller<'a> {
    fn new(facts: &'a Facts, container: &Container) -> Self {
        let namespaces = facts.values_of(Some(container), NAMESPACES).join(",");
        let patterns = namespaces.split(',').filter_map(|text| NamePattern::new(text.trim()).ok());
        let version = facts.version(CONTROLLER);
        Self {
            namespace: &facts.namespace,
            other_namespaces: patterns.collect(),
            skips_clusters: version.is_none_or(|version| version >= SKIPS_CLUSTERS_SINCE),
            clusters: clusters_by_destination(facts),
        }
    }

    /// Returns why this controller handles an Application, or `None` if it skips it. The rules are those of Argo CD's
    /// `canProcessApp`.
    fn cause(&self, application: &Object) -> Option<Cause> {
        let namespace = application.namespace();
        let is_read = namespace == self.namespace
            || self.other_namespaces.iter().any(|pattern| pattern.matches(namespace));
        if !is_read || Application::of(application).skips_reconcile() {
            return None;
        }

        let destination = Application::of(application).spec().destination();
        let server = destination.server().trim_end_matches('/');
        let cluster = if server.is_empty() { destination.name() } else { server };
        let Some(&secret) = self.clusters.get(cluster) else {
            let is_own_cluster = [IN_CLUSTER, IN_CLUSTER_SERVER].contains(&cluster);
            return Some(if is_own_cluster { Cause::DirectCluster } else { Cause::UnknownCluster });
        };
        let skip = secret.metadata.annotations.as_ref().and_then(|all| all.get(SKIP_RECONCILE));
        let is_annotated = skip.is_some_and(|value| argocd::is_true(value));
        if is_annotated && self.skips_clusters {
            None
        } else if cluster_secret::agent(secret).is_none() {
            Some(Cause::DirectCluster)
        } else if self.skips_clusters {
            Some(Cause::NotSkipped)
        } else {
            Some(Cause::OldVersion)
        }
    }
}

/// Reports the Applications of agents that the control plane's application controller handles, too.
///
/// The controller's settings decide if Argo CD runs in pods of the namespace. Otherwise they are unknown, and only the
/// Applications with the principal's condition are reported.
pub(super) fn check(findings: &mut Findings<'_>, control: &ControlPlane) {
    let facts = &control.facts;
    let controller = facts.container(CONTROLLER).map(|container| Controller::new(facts, container));
    let runs_in_pods = facts.components.as_ref().is_some_and(|all| !all.is_empty());

    let mut handled: BTreeMap<Cause, Affected> = BTreeMap::new();
    for application in applications_of_agents(control) {
        let cause = match &controller {
            Some(controller) => controller.cause(application),
            None if runs_in_pods => None,
            None => {
                Application::of(application).condition(DUPLICATE_CONTROLLER).map(|_| Cause::DirectCluster)
            }
        };
        if let Some(cause) = cause {
            handled.entry(cause).or_default().add(application);
        }
    }
    for (cause, affected) in handled {
        report(findings, cause, &affected);
    }
}

fn report(findings: &mut Findings<'_>, cause: Cause, Affected { count, example }: &Affected) {
    let handled = format!(
        "the control plane's application controller also handles {count} Applications of agents, for example {example}"
    );
    let separate =
        format!("keep them in namespaces that the controller's {} does not match", NAMESPACES.flag);
    match cause {
        Cause::DirectCluster => findings.error(
            Check::ApplicationsOfTwo,
            format!("{handled}: their destination is {IN_CLUSTER} or another cluster without an agent, so they can be deployed twice"),
            format!("name the agent's cluster in spec.destination, or {separate}; do not delete them, which would delete both workloads"),
        ),
        Cause::NotSkipped => findings.error(
            Check::ApplicationsOfTwo,
            format!("{handled}: their cluster Secret does not tell it to skip them, so it takes syncs from the agents"),
            format!("annotate the cluster Secret with {SKIP_RECONCILE}=true"),
        ),
        Cause::OldVersion => findings.error(
            Check::ApplicationController,
            format!("{handled}: before Argo CD 3.4, it ignores {SKIP_RECONCILE} on cluster Secrets"),
            format!("upgrade Argo CD, {separate}, or scale it to 0"),
        ),
        Cause::UnknownCluster => findings.warn(
            Check::ApplicationsOfTwo,
            format!("{handled}: no cluster Secret has their destination, so it marks them as invalid and ends their deletions early"),
            format!("write the name of the agent's cluster Secret into spec.destination, or {separate}"),
        ),
    }
}

/// Returns the Applications that run on the clusters of registered agents: the originals that managed agents get, and the
/// copies from autonomous ones.
pub(super) fn applications_of_agents(control: &ControlPlane) -> Vec<&Object> {
    let mapping = control.mapping();
    let agents = control.agents();
    let is_of_agent = |application: &Object| {
        if application.source_uid().is_some() {
            return agents.iter().any(|agent| agent.as_str() == application.namespace());
        }
        let Destination::Agent(agent) = mapping.destination(application) else { return false };
        let allows = |rule| mapping.rule_allows(rule, Kind::Application, application, &agent, None);
        agents.contains(&agent) && allows(Rule::Served) && allows(Rule::NotIgnored)
    };
    control.facts.applications.iter().flatten().filter(|application| is_of_agent(application)).collect()
}

/// Returns the cluster Secrets by the names and the URLs with which destinations can refer to them.
fn clusters_by_destination(facts: &Facts) -> BTreeMap<&str, &Secret> {
    let mut clusters = BTreeMap::new();
    for (name, secret) in facts.secrets.iter().flatten().filter(|(_, secret)| is_cluster(secret)) {
        let text = |key| std::str::from_utf8(facts.secret_entry(name, &[key])?).ok();
        if let Some(cluster) = text("name") {
            clusters.insert(cluster, secret);
        }
        if let Some(server) = text("server") {
            clusters.insert(server.trim_end_matches('/'), secret);
        }
    }
    clusters
}
