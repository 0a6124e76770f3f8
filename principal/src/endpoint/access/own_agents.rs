//! Limits the lists about the whole fleet to the agents that a user may see.

use futures::future::try_join_all;
use http::StatusCode;
use tiphys_model::AgentName;
use tiphys_model::selector::{self, Selector};

use super::{Credentials, Refused};
use crate::endpoint::{self, FLEET, Parts};
use crate::fleet::registry::AgentRegistry;

/// The most agents whose permissions are checked for one request. Each needs a request to the API server.
const MAX_CHECKED: usize = 1000;
const CHECKS_AT_ONCE: usize = 16;

impl Credentials {
    /// Returns a selector for those agents of `selector` that the user may see, or `None` if the user may see the whole fleet.
    /// Each handler of a row that is `for_own_agents` must call this.
    ///
    /// # Errors
    /// The user may see none of them.
    pub(crate) async fn own_agents(
        &self,
        parts: &Parts,
        selector: &str,
    ) -> Result<Option<String>, endpoint::Refused> {
        let Some(user) = self.limited_user.clone() else { return Ok(None) };
        let refusal =
            Refused::NotAllowed { user, verb: "get", url: format!("{FLEET} or {FLEET}/agents/NAME") };
        let selector = Selector::parse(selector)
            .map_err(|why| endpoint::Refused(StatusCode::BAD_REQUEST, why.to_string()))?;
        let registry = parts.component::<AgentRegistry>()?;
        let mut selected: Vec<AgentName> = registry.listed().into_keys().collect();
        selected.retain(|agent| selector.matches(&registry.clusters().labels(agent)));
        if selected.len() > MAX_CHECKED {
            let why = format!(
                "without the permission to get {FLEET}, select at most {MAX_CHECKED} agents, by --agent or --selector"
            );
            return Err(endpoint::Refused(StatusCode::FORBIDDEN, why));
        }

        let user = &self.access.kubernetes_user(&self.presented).await?;
        let if_visible = |agent: AgentName| async move {
            Ok::<_, Refused>(user.may("get", &format!("{FLEET}/agents/{agent}")).await?.then_some(agent))
        };
        let mut visible = Vec::new();
        for some in selected.chunks(CHECKS_AT_ONCE) {
            visible.extend(try_join_all(some.iter().cloned().map(if_visible)).await?.into_iter().flatten());
        }
        Ok(Some(selector::of_agents(&visible).ok_or(refusal)?))
    }
}
