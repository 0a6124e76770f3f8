//! Withdraws and returns the repository Secrets of a cluster when the other side is chosen to render its manifests.

use std::sync::Arc;

use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object};

use super::Outbound;
use crate::fleet::sessions::Agent;
use crate::routing::status_queue::Urgency;
use crate::sync::status::rendering_gaps::may_lack_credentials;

impl Outbound {
    /// Sends an agent its repository Secrets, or has their copies deleted, if the label of its cluster Secret has changed. A
    /// lost cluster Secret is no such change.
    pub(super) fn follow_rendering(&self, name: &AgentName) {
        let mapping = self.inventory.mapping();
        if !mapping.clusters.has(name) {
            return;
        }
        let is_rendered = mapping.renders_for(name);
        let has_changed = if is_rendered {
            self.rendered.lock().insert(name.clone())
        } else {
            self.rendered.lock().remove(name)
        };
        let Some(agent) = self.inventory.managed(name).filter(|_| has_changed) else { return };

        if is_rendered {
            self.withdraw_repositories(&agent);
        } else {
            for repository in self.inventory.originals_of_kind(Kind::Repository, name) {
                self.send_change(&agent, Kind::Repository, None, Some(&repository));
            }
        }
        self.review_credential_notices(self.inventory.applications_running_on(name));
    }

    /// Queues the question whether to delete each repository Secret that the agent is known to have. A resync finds any others.
    fn withdraw_repositories(&self, agent: &Agent) {
        let held = self.ledger.held_originals(&agent.name);
        let may_have_been_sent = self.inventory.may_get_repositories(agent);
        for repository in self.inventory.store(Kind::Repository).all() {
            let project = |name: &str| self.inventory.project(name);
            let was_sent = may_have_been_sent
                && self.inventory.mapping().repository_matches_with_git(&repository, &agent.name, project);
            if was_sent || held.contains(&repository.origin_uid()) {
                self.send_change(agent, Kind::Repository, Some(&repository), None);
            }
        }
    }

    /// Has the status of the Applications that may lack credentials looked at. Call it when a repository Secret changes.
    pub(super) fn review_all_credential_notices(&self) {
        // At the start, all Secrets are new, and no agent is there yet.
        if self.inventory.agents().of_mode(Mode::Managed).next().is_some() {
            self.review_credential_notices(self.inventory.application_store().all());
        }
    }

    fn review_credential_notices(&self, applications: Vec<Arc<Object>>) {
        for application in applications.into_iter().filter(|it| may_lack_credentials(it)) {
            self.inventory.status_queue().push(application.key(Kind::Application), Urgency::Paced);
        }
    }
}
