//! Answers the question "may this agent connect?", by its name, for every way to log in.
//!
//! Each login, request, join and renewal asks [`Admission`], which gathers the facts for [`rule`]. A refusal ends the agent's
//! session, and deletes nothing on its cluster.
//!
//! Open sessions are judged again each second. A standby, which serves no agent, asks only about the blocklist and passwords.

pub(crate) mod authenticator;
mod rule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tiphys_admin::agent_registry::RefusalReason;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::blocklist::Blocklist;
use tiphys_core::security::passwords::Passwords;
use tiphys_core::security::pki::Certificate;
use tiphys_core::security::tls::{CertificateFault, RefusedClient, ServerTls};
use tiphys_model::AgentName;

use self::rule::{Credential, Name};
use super::registry::AgentRegistry;
use super::sessions::Agents;

/// How often the open sessions are judged again. A review reads only memory, and so no source of a fact has to know of sessions.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The settings that decide which agents may connect.
#[derive(Clone, Debug, Default)]
pub struct AdmissionConfig {
    pub blocklist: Blocklist,
    /// Whether an agent that has never had a cluster Secret is refused.
    pub requires_registration: bool,
    /// The common names of the people in `--resource-proxy-operators`.
    pub operators: BTreeSet<String>,
}

/// What a caller asks for.
#[derive(Clone, Copy)]
pub(crate) enum Entrance<'a> {
    /// A login, or a request with its token, on a connection with this certificate.
    Request(Option<&'a Certificate>),
    Renewal(&'a Certificate),
    Join,
}

#[derive(Debug, thiserror::Error)]
#[error("agent {agent} is refused: {}", reason.message(agent))]
pub(crate) struct NotAdmitted {
    agent: AgentName,
    pub(crate) reason: RefusalReason,
}

pub(crate) struct Admission {
    pub(crate) config: AdmissionConfig,
    /// The users of the authentication method `userpass`.
    pub(crate) passwords: Option<Passwords>,
    /// It is `None` on a standby, which reads no cluster Secrets, and gives agents nothing.
    pub(crate) registry: Option<Arc<AgentRegistry>>,
}

impl Admission {
    /// Checks an agent that has proved its name, and reports a refusal to operators.
    pub(crate) fn admit(&self, agent: &AgentName, entrance: Entrance<'_>) -> Result<(), NotAdmitted> {
        let verdict = rule::admit(
            self.name(agent),
            self.credential(agent, entrance),
            self.config.requires_registration,
        );
        verdict.map_err(|reason| self.refuse(agent, reason))
    }

    fn name(&self, agent: &AgentName) -> Name {
        if self.config.blocklist.is_removed(agent) {
            return Name::Removed;
        }
        match &self.registry {
            Some(registry) if registry.has_lost_secret(agent) => Name::SecretGone,
            Some(registry) if !registry.clusters().has(agent) => Name::Unregistered,
            Some(_) | None => Name::Registered,
        }
    }

    fn credential(&self, agent: &AgentName, entrance: Entrance<'_>) -> Credential {
        let lacks_password = self.passwords.as_ref().is_some_and(|file| !file.has_user(agent.as_str()));
        match entrance {
            Entrance::Join => Credential::JoinToken,
            Entrance::Request(_) if lacks_password => Credential::WithdrawnPassword,
            Entrance::Request(None) => Credential::Ordinary,
            Entrance::Request(Some(certificate)) | Entrance::Renewal(certificate) => {
                self.holder(agent, certificate)
            }
        }
    }

    /// Only a certificate that states its purpose also states when it was first issued.
    fn holder(&self, agent: &AgentName, certificate: &Certificate) -> Credential {
        if certificate.has_purpose() {
            let is_superseded = self.registry.as_ref().is_some_and(|it| it.is_superseded(agent, certificate));
            if is_superseded { Credential::OfPredecessor } else { Credential::Ordinary }
        } else if certificate.common_name.as_ref().is_some_and(|name| self.config.operators.contains(name)) {
            Credential::OfOperator
        } else {
            Credential::Ordinary
        }
    }

    /// Reports a refusal in the audit log, in an Event, and in the agent's status.
    pub(crate) fn refuse(&self, agent: &AgentName, mut reason: RefusalReason) -> NotAdmitted {
        if let Some(registry) = &self.registry {
            let agents = registry.agents();
            let mut predecessor = None;
            if reason == RefusalReason::ReplacedCluster {
                predecessor = registry.entry(agent).replaced;
                match &predecessor {
                    Some(former) => agents.recent_errors.record_for_action(agent, &displaced(agent, former)),
                    // The name was free when its present cluster joined, so there is none to go back to.
                    None => reason = RefusalReason::CertificateRevoked,
                }
            }
            agents.event_recorder.login_refused(agent, &reason.message(agent));
            registry.refuse_credentials(agent, reason, predecessor);
        }
        tracing::warn!(target: "audit", %agent, reason = reason.message(agent), "agent refused");
        NotAdmitted { agent: agent.clone(), reason }
    }

    /// Ends the sessions of agents that are no longer admitted, and reports those that fail at `tls`. Never returns.
    pub(crate) async fn keep_reviewing(
        self: Arc<Self>,
        agents: Arc<Agents>,
        tls: Option<ServerTls>,
        auth: AuthRule,
    ) {
        loop {
            tokio::time::sleep(REVIEW_INTERVAL).await;
            for agent in agents.all().iter().filter(|agent| agent.joined().is_some()) {
                if self.admit(&agent.name, Entrance::Request(None)).is_err() {
                    agent.disconnect();
                }
            }
            for RefusedClient { certificate, fault } in tls.iter().flat_map(ServerTls::take_refused) {
                let Ok(agent) = auth.agent_of(&certificate) else { continue };
                // Whoever has the key of a revoked CA can make up any number of names.
                if self.registry.as_ref().is_some_and(|registry| registry.is_known(&agent)) {
                    let reason = match fault {
                        CertificateFault::Expired => RefusalReason::CertificateExpired,
                        CertificateFault::Revoked => RefusalReason::CertificateRevoked,
                    };
                    self.refuse(&agent, reason);
                }
            }
        }
    }
}

/// Returns the message for operators about the cluster with the UID `former`, which has lost the agent's name and still runs.
pub(crate) fn displaced(agent: &AgentName, former: &str) -> String {
    format!(
        "another cluster has taken the name {agent} from one whose agent still runs (the UID of its namespace kube-system is \
         {former}): that one is refused, and keeps its workloads. If this is intended, uninstall its agent. To go back, stop the \
         agent of the new cluster, wait until `tiphys status` shows {agent} as refused, and run `tiphys agent approve {agent}`"
    )
}
