//! Compares the Argo CD of each managed cluster with the control plane's, whenever one of them changes.
//!
//! An autonomous cluster is not compared, because its settings are its own.

use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_kube::argocd_installation;
use tiphys_model::argocd::SETTINGS;
use tiphys_model::argocd_installation::ArgoCdInstallation;
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tiphys_model::argocd_settings::{Scope, is_sent};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::rendering::Rendering;
use tiphys_model::{AgentName, Mode};
use tiphys_sync::session::features::Feature;

use crate::component::{Component, Components};
use crate::fleet::sessions::{Agent, Agents, SessionHandle};
use crate::routing::mapping::Mapping;
use crate::routing::resource_filters;

/// The component that watches the control plane's Argo CD, and gives each agent the differences of its cluster's.
pub(crate) struct ArgoCdComparison {
    client: kube::Client,
    agents: Arc<Agents>,
    mapping: Mapping,
    /// The control plane's Argo CD, or `None` while that is unknown. The lock is held during each comparison, so that an older
    /// result never replaces a newer one.
    control: Mutex<Option<ArgoCdInstallation>>,
}

#[tonic::async_trait]
impl Component for ArgoCdComparison {
    async fn watch(&self, _: &Components) {
        let on_change = |installation| {
            *self.control.lock() = installation;
            for agent in self.agents.all() {
                self.update(&agent);
            }
        };
        argocd_installation::follow(&self.client, &self.mapping.namespace, on_change).await;
    }

    fn on_cluster(&self, name: &AgentName) {
        if let Some(agent) = self.agents.get(name) {
            self.update(&agent);
        }
    }

    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        self.update(&session.agent);
    }
}

impl ArgoCdComparison {
    pub(crate) fn new(client: kube::Client, agents: Arc<Agents>, mapping: Mapping) -> Self {
        Self { client, agents, mapping, control: Mutex::default() }
    }

    /// Compares the agent's last report anew.
    pub(crate) fn update(&self, agent: &Agent) {
        if agent.mode != Mode::Managed {
            return;
        }
        let control = self.control.lock();
        let mut cluster = agent.argocd_installation();
        let mut differences = Vec::new();
        if let Some((control, cluster)) = control.as_ref().zip(cluster.as_mut()) {
            let mut expected = self.as_expected_on(control, &agent.name);
            // The agent says itself why these keys do not arrive, and an upgrade would not bring them.
            if agent.reports_problem_with(SETTINGS) {
                expected.configuration.cm_mut().retain(|key, _| !is_sent(key));
                cluster.configuration.cm_mut().retain(|key, _| !is_sent(key));
            }
            // Before a handover, users must also learn of the differences that the cluster is set to keep.
            if self.mapping.clusters.is_candidate(&agent.name) {
                cluster.configuration.compare_kept_settings();
            }
            let rendering =
                if agent.has(Feature::Manifests) { Rendering::ControlPlane } else { Rendering::Cluster };
            let scope = Scope { rendering, by_destination: self.mapping.by_destination };
            differences = cluster.differences_from(&expected, scope);
        }
        let namespace = cluster.as_ref().map_or(&self.mapping.namespace, |cluster| &cluster.namespace);
        differences.extend(self.unfinished_switch(agent, namespace));
        differences.extend(self.unsent_restrictions(agent, namespace));
        agent.set_argocd_differences(differences.into_iter().filter_map(ArgoCdProblem::sanitized).collect());
    }

    /// Returns the control plane's Argo CD with only those exclusions and inclusions that apply to the agent's cluster.
    fn as_expected_on(&self, control: &ArgoCdInstallation, agent: &AgentName) -> ArgoCdInstallation {
        let mut expected = control.clone();
        resource_filters::translate_texts(
            expected.configuration.cm_mut(),
            &self.mapping.clusters.names(agent),
        );
        expected
    }

    /// Returns a problem if the two sides disagree on where manifests are rendered.
    fn unfinished_switch(&self, agent: &Agent, namespace: &str) -> Option<ArgoCdProblem> {
        if !agent.is_tiphys() {
            return None;
        }
        let message = match (self.mapping.renders_for(&agent.name), agent.has(Feature::Manifests)) {
            (true, false) => {
                "the cluster still renders, but gets no credentials, because the control plane is set to render for it"
            }
            (false, true) => {
                "the cluster asks the control plane to render, but its Secret lacks the label tiphys.io/rendering"
            }
            (true, true) | (false, false) => return None,
        };
        Some(ArgoCdProblem {
            reason: reason::RENDERING_DIFFERS.to_owned(),
            namespace: namespace.to_owned(),
            name: "repo-server".to_owned(),
            message: message.to_owned(),
            keys: Vec::new(),
        })
    }

    fn unsent_restrictions(&self, agent: &Agent, namespace: &str) -> Option<ArgoCdProblem> {
        let restrictions = self.mapping.clusters.restrictions(&agent.name)?;
        if restrictions.is_empty() || agent.has(Feature::AsksForSettings) {
            return None;
        }
        Some(ArgoCdProblem {
            reason: reason::RESTRICTIONS_DIFFER.to_owned(),
            namespace: namespace.to_owned(),
            name: "cluster".to_owned(),
            message: "namespaces and clusterResources of the cluster Secret do not hold, because the agent lacks --sync-settings"
                .to_owned(),
            keys: Vec::new(),
        })
    }
}
