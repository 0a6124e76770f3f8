//! `--agent` and `-l`: the agents that a command shows or changes.

use clap::Args;
use tiphys_kube::cluster_secret::{Summary, selection};
use tiphys_model::AgentName;
use tiphys_model::selector::{self, Selector};

use super::client::{ApiClient, with_query};
use super::cluster_secrets::clusters_of;
use super::site::Site;
use super::targets::Targets;
use crate::failure::Failure;

/// The path at which a principal lists the states of all agents.
pub(crate) const AGENTS: &str = "/api/cluster/agents";

// `--agent` is among the `Targets`. No doc comment here: clap would use it as the description of each command.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Labels {
    /// Select agents by the labels of their cluster Secrets, such as env=prod; if repeated, all must match
    #[arg(long, short = 'l', global = true, value_name = "SELECTOR")]
    selector: Vec<String>,
}

/// The values of `--agent` and `-l`. An agent is selected if it has one of the names and matches the selector; a flag that is
/// not given restricts nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    names: Vec<AgentName>,
    selector: Option<String>,
}

/// The names of the selected agents, or `None` if all agents are selected.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selected(Option<Vec<String>>);

impl Selected {
    /// Selects the agents with these names, or all agents if the list is empty.
    pub(crate) fn by_name<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
        if names.is_empty() { Self(None) } else { Self(Some(names)) }
    }

    pub(crate) fn has(&self, agent: &str) -> bool {
        self.0.as_ref().is_none_or(|names| names.iter().any(|name| name == agent))
    }

    pub(crate) fn names(&self) -> Option<&[String]> {
        self.0.as_deref()
    }
}

impl Labels {
    pub(crate) fn new(selector: Vec<String>) -> Self {
        Self { selector }
    }

    /// Validates the selectors and the names of `--agent`, and combines them into a selection. It does not check that the
    /// agents exist.
    ///
    /// # Errors
    /// A value is malformed, or is empty, as happens with a shell variable that is not set.
    pub(crate) fn and_names(self, targets: &Targets) -> Result<Selection, Failure> {
        let name = |name: &String| {
            AgentName::new(name.as_str()).map_err(|error| Failure::usage(format!("--agent: {error}")))
        };
        let names = targets.agents.iter().map(name).collect::<Result<_, _>>()?;
        for selector in &self.selector {
            if selector.trim().is_empty() {
                return Err(Failure::usage("--selector: empty; leave it out for all agents"));
            }
            Selector::parse(selector).map_err(|mistake| Failure::usage(format!("--selector: {mistake}")))?;
        }
        let selector = if self.selector.is_empty() { None } else { Some(self.selector.join(",")) };
        Ok(Selection { names, selector })
    }
}

impl Selection {
    /// Returns the agent's name if the selection consists of exactly one name and no selector.
    pub(crate) fn only_name(&self) -> Option<&AgentName> {
        match (self.names.as_slice(), &self.selector) {
            ([name], None) => Some(name),
            _ => None,
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(AgentName::as_str)
    }

    pub(crate) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    /// Returns the selector of `-l` alone, or `None` without that flag.
    pub(crate) fn labels(&self) -> Option<&str> {
        self.selector.as_deref()
    }

    /// Returns one label selector that expresses both the names and the selector, or `None` if all agents are selected.
    pub(crate) fn selector(&self) -> Option<String> {
        match (selector::of_agents(&self.names), &self.selector) {
            (Some(by_name), Some(by_label)) => Some(format!("{by_name},{by_label}")),
            (Some(by_name), None) => Some(by_name),
            (None, by_label) => by_label.clone(),
        }
    }

    /// Returns the first selected name that no agent has. Returns `None` also if the agents cannot be listed, because a pause
    /// must not depend on that permission.
    pub(crate) async fn unknown_name(&self, site: &Site) -> Option<&AgentName> {
        let by_name = selector::of_agents(&self.names)?;
        let with_secret = registered(site, &by_name).await.ok()?;
        let mut known: Vec<String> = with_secret.into_iter().map(|agent| agent.name).collect();
        if self.first_name_outside(&known).is_some() {
            // The principals also know the agents that have no cluster Secret.
            known.extend(listed(site).await);
        }
        self.first_name_outside(&known)
    }

    fn first_name_outside(&self, known: &[String]) -> Option<&AgentName> {
        self.names.iter().find(|name| known.iter().all(|known| known != name.as_str()))
    }

    /// Fails if one of the names of `--agent` belongs to no agent. If the agents cannot be listed, every name is accepted.
    pub(crate) async fn check_names(&self, site: &Site) -> Result<(), Failure> {
        match self.unknown_name(site).await {
            Some(name) => Err(no_such_agent(name.as_str())),
            None => Ok(()),
        }
    }

    /// Resolves the selection to the names of agents. Without a selector, the names are taken as given, and are not checked.
    ///
    /// # Errors
    /// The selector matches no agent, or the cluster Secrets cannot be read.
    pub(crate) async fn find(&self, site: &Site) -> Result<Selected, Failure> {
        let selector = match self.selector() {
            Some(selector) if self.has_selector() => selector,
            _ => return Ok(Selected::by_name(self.names())),
        };
        let names: Vec<String> =
            registered(site, &selector).await?.into_iter().map(|agent| agent.name).collect();
        if names.is_empty() {
            return Err(Failure::new(format!(
                "--selector: the cluster Secret of no agent matches {selector}"
            ))
            .remedy("`tiphys agent list` lists the agents"));
        }
        Ok(Selected(Some(names)))
    }
}

pub(crate) fn no_such_agent(name: &str) -> Failure {
    Failure::new(format!("there is no agent {name:?}")).remedy("`tiphys status` lists all agents")
}

/// Returns the agents, including machines, whose cluster Secrets match `selector`, or all with such a Secret if it is empty. If
/// the user may not list Secrets, a principal is asked.
pub(crate) async fn registered(site: &Site, selector: &str) -> Result<Vec<Summary>, Failure> {
    let found = summaries(site, selector).await;
    let path = with_query("/api/agents", [("selector", selector)]);
    site.or_ask(found, &format!("cannot list Secrets in namespace {}", site.namespace), &path).await
}

/// Summarises the cluster Secrets that match `selector`, without those that the principal ignores. Only all Secrets of an agent
/// together tell which one counts.
async fn summaries(site: &Site, selector: &str) -> Result<Vec<Summary>, kube::Error> {
    let api = site.api::<k8s_openapi::api::core::v1::Secret>();
    let all = api.list(&selection("")).await?.items;
    let clusters = clusters_of(site, &all).await;
    let selected = if selector.is_empty() { all } else { api.list(&selection(selector)).await?.items };
    Ok(selected.iter().filter(|secret| !clusters.ignores(secret)).map(Summary::new).collect())
}

/// Returns the names of the agents that the principals know, including those without a cluster Secret. The list is empty if
/// no principal answers.
pub(crate) async fn listed(site: &Site) -> Vec<String> {
    #[derive(serde::Deserialize)]
    struct Named {
        name: String,
    }
    let asked = async { ApiClient::of_principals(site).await?.get::<Vec<Named>>(AGENTS).await };
    asked.await.unwrap_or_default().into_iter().map(|agent| agent.name).collect()
}
