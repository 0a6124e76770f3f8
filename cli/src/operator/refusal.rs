//! Admits a refused agent whose cluster was rebuilt, or has moved from another control plane to the one that the command uses.

use tiphys_admin::agent_registry::{self, Entry, RefusalReason};
use tiphys_core::process::clock;
use tiphys_model::AgentName;

use super::confirm::Consent;
use super::site::Site;
use crate::failure::{Failure, OrFail as _};
use crate::output;

/// A refusal of an agent that names another cluster or control plane, which a person can approve to let the agent in.
#[derive(Debug)]
pub(crate) struct Approvable {
    reason: RefusalReason,
    /// The UID of the cluster or control plane that has to be approved.
    other: String,
}

impl Approvable {
    /// Returns the present refusal of an agent, or `None` if it is not refused or the refusal names no UID to approve.
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        let refusal = entry.refusal(clock::now())?;
        Some(Self { reason: refusal.reason, other: refusal.other.clone()? })
    }
}

/// Reads the agent's entry, and returns its [`Approvable`] refusal.
pub(crate) async fn find(site: &Site, agent: &AgentName) -> Result<Option<Approvable>, kube::Error> {
    Ok(Approvable::of(&agent_registry::read(&site.api(), agent).await?))
}

/// Tells the user the effect of admitting the agent, asks for confirmation, and records the approval in the agent registry. A dry
/// run neither asks nor writes. Fails for a kind of refusal that an approval does not lift.
pub(crate) async fn approve(
    site: &Site,
    agent: &AgentName,
    Approvable { reason, other }: Approvable,
    consent: Consent,
    dry_run: bool,
) -> Result<(), Failure> {
    let effect = match reason {
        RefusalReason::OtherCluster => format!(
            "the cluster whose namespace kube-system has the UID {other} takes the name {agent} and gets its Applications; the \
             former one is refused"
        ),
        RefusalReason::ReplacedCluster => {
            format!(
                "the cluster that was replaced gets the name {agent} back, with its Applications; the newer one is refused"
            )
        }
        RefusalReason::OtherControlPlane => format!(
            "the cluster of agent {agent} moves here from control plane {other}: Applications here replace its copies of the same \
             name, and all others are kept"
        ),
        RefusalReason::OtherAgent
        | RefusalReason::OtherMapping
        | RefusalReason::OtherMode
        | RefusalReason::OtherNamespace
        | RefusalReason::UnknownGlobalProjects
        | RefusalReason::Removed
        | RefusalReason::SecretGone
        | RefusalReason::NotRegistered
        | RefusalReason::OperatorCertificate
        | RefusalReason::CertificateExpired
        | RefusalReason::CertificateRevoked
        | RefusalReason::PasswordWithdrawn
        | RefusalReason::Unknown => {
            return Err(Failure::new(format!("this command cannot let agent {agent} in"))
                .remedy("use the tiphys of the principal's version"));
        }
    };

    output::say(&effect);
    if dry_run {
        return output::finish(&format!("would let agent {agent} in"));
    }
    consent.obtain(&format!("this lets the refused agent {agent} in, and deletes nothing")).await?;

    let approved = agent_registry::update(&site.api(), agent, |entry| {
        entry.approved.insert(other.clone());
    })
    .await;
    let shard = agent_registry::shard_of(agent);
    approved.or_fail(format!("cannot write ConfigMap {}/{shard}", site.namespace))?;
    output::finish(&format!("agent {agent} is let in when it connects again"))
}
