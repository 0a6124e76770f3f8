//! `--agent` and `-l`: the agents that a command shows or changes.

use clap::Args;
use tiphys_core::model::AgentName;
use tiphys_core::model::selector::{self, Selector};
use tiphys_kube::cluster_secret::{Summary, selection};

use super::client::with_query;
use super::principals::Principals;
use super::targets::{Site, Targets};
use crate::failure::{Failure, OrFail as _, Remedy as _};

/// Page with the states of all agents.
pub(crate) const AGENTS: &str = "/api/cluster/agents";

// `--agent` is among the `Targets`. No doc comment here: clap would use it as the description of each command.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Labels {
    /// Select agents by the labels of their cluster Secrets, such as env=prod; if repeated, all must match
    #[arg(long, short = 'l', global = true, value_name = "SELECTOR")]
    selector: Vec<String>,
}

/// The agents that have one of the names, if there are any, and match the selector.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    names: Vec<AgentName>,
    selector: Option<String>,
}

/// The names of the selected agents. `None`: all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selected(Option<Vec<String>>);

impl Selected {
    /// No name selects all.
    pub(crate) fn by_name<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self(Some(names.into_iter().map(str::to_owned).collect::<Vec<_>>()).filter(|names| !names.is_empty()))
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

    /// # Errors
    /// A value is malformed, or empty as from a variable that is not set.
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
        Ok(Selection { names, selector: Some(self.selector.join(",")).filter(|all| !all.is_empty()) })
    }
}

impl Selection {
    /// The agent, if exactly one is selected by its name.
    pub(crate) fn only_name(&self) -> Option<&AgentName> {
        self.names.first().filter(|_| self.names.len() == 1 && self.selector.is_none())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(AgentName::as_str)
    }

    pub(crate) fn has_selector(&self) -> bool {
        self.selector.is_some()
    }

    /// One label selector for both flags. `None`: all agents.
    pub(crate) fn selector(&self) -> Option<String> {
        selector::of_agents(&self.names)
            .into_iter()
            .chain(self.selector.clone())
            .reduce(|one, other| format!("{one},{other}"))
    }

    /// The first name that no agent has. `None` also if the user may not know, because a pause must not depend on that.
    pub(crate) async fn unknown_name(&self, site: &Site) -> Option<&AgentName> {
        let by_name = selector::of_agents(&self.names)?;
        let mut known: Vec<String> =
            registered(site, &by_name).await.ok()?.into_iter().map(|it| it.name).collect();
        if self.names().any(|name| known.iter().all(|known| known != name)) {
            known.extend(listed(site).await);
        }
        self.names.iter().find(|name| known.iter().all(|known| known != name.as_str()))
    }

    /// # Errors
    /// No agent has one of the names.
    pub(crate) async fn check_names(&self, site: &Site) -> Result<(), Failure> {
        self.unknown_name(site).await.map_or(Ok(()), |name| Err(no_such_agent(name.as_str())))
    }

    /// Does not check the names.
    ///
    /// # Errors
    /// The selector matches no agent, or the cluster Secrets cannot be read.
    pub(crate) async fn find(&self, site: &Site) -> Result<Selected, Failure> {
        let Some(selector) = self.selector().filter(|_| self.has_selector()) else {
            return Ok(Selected::by_name(self.names()));
        };
        let names: Vec<String> = registered(site, &selector).await?.into_iter().map(|it| it.name).collect();
        let names = Some(names).filter(|names| !names.is_empty());
        let names = names.or_fail(format!("--selector: the cluster Secret of no agent matches {selector}"));
        Ok(Selected(Some(names.remedy("`tiphys agent list` lists the agents")?)))
    }
}

pub(crate) fn no_such_agent(name: &str) -> Failure {
    Failure::new(format!("there is no agent {name:?}")).remedy("`tiphys status` lists all agents")
}

/// The agents that are registered with Argo CD, and whose cluster Secrets match `selector`.
pub(crate) async fn registered(site: &Site, selector: &str) -> Result<Vec<Summary>, Failure> {
    let found = site.api::<k8s_openapi::api::core::v1::Secret>().list(&selection(selector)).await;
    let found = found.map(|secrets| secrets.iter().map(Summary::new).collect());
    let path = with_query("/api/agents", [("selector", selector)]);
    site.or_ask(found, &format!("cannot list Secrets in namespace {}", site.namespace), &path).await
}

/// The agents that the principals know, among them those without a cluster Secret. None if no principal answers.
pub(crate) async fn listed(site: &Site) -> Vec<String> {
    #[derive(serde::Deserialize)]
    struct Named {
        name: String,
    }
    let asked = async { Principals::find(site).await?.get::<Vec<Named>>(AGENTS).await };
    asked.await.unwrap_or_default().into_iter().map(|agent| agent.name).collect()
}
