//! Joins the sessions of agents with their pauses.

use std::collections::BTreeMap;

use tiphys_core::process::clock;
use tiphys_rules::pause::in_force;

use super::PauseController;
use crate::delivery::pause::agent_pauses::Pauses;
use crate::fleet::sessions::roster::ListedAgent;

impl PauseController {
    /// Returns a row with the connection, the pauses and the refusal of each agent that is shown to users, sorted by
    /// name.
    pub(crate) fn roster(&self) -> Vec<ListedAgent> {
        let now = clock::now();
        let statuses = self.agents.status().into_iter();
        let mut statuses: BTreeMap<_, _> = statuses.map(|status| (status.name.clone(), status)).collect();
        let entry = |(name, part)| {
            let pauses = match self.agents.get(&name) {
                Some(agent) => agent.state::<Pauses>().get(),
                None => in_force(&self.pauses(&name, now), now),
            };
            let mut status = statuses.remove(&name);
            if let Some(status) = &mut status {
                status.certificate_due = self.registry.certificate_due(status);
            }
            ListedAgent {
                refusal: self.registry.refusal(&name),
                disconnected_since: self.registry.disconnected_since(&name),
                is_within_grace_period: self.registry.is_within_grace_period(&name, now),
                versions: self.registry.versions(&name, status.as_ref()),
                status,
                name,
                part,
                pauses,
            }
        };
        self.states().into_iter().map(entry).collect()
    }
}
