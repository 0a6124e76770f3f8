//! Lets an agent in whose cluster was built again, or has moved here from another control plane.

use tiphys_admin::agent_registry::{self, Refusal, RefusalReason};
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_kube::client::is_forbidden;

use crate::failure::{Failure, OrFail as _};
use crate::operator::{Consent, Site, agent_states};
use crate::output;

/// Asks a principal.
async fn needs_approval(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    let messages =
        [RefusalReason::OtherCluster, RefusalReason::OtherControlPlane].map(|it| it.message(agent));
    let mut refusals = agent_states::agents(site).await?.into_iter().filter_map(|row| row.refusal);
    Ok(refusals.any(|refusal| messages.contains(&refusal)))
}

/// Asks, and approves the agent's refusal. Returns false if it has none that can be approved.
pub(super) async fn approve(
    site: &Site,
    agent: &AgentName,
    consent: &Consent,
    dry_run: bool,
) -> Result<bool, Failure> {
    let maps = site.api();
    let entry = match agent_registry::read(&maps, agent).await {
        // Such a user confirms deletions through a principal, and must not get that in place of an approval.
        Err(error) if is_forbidden(&error) && !needs_approval(site, agent).await? => return Ok(false),
        read => read.or_fail(format!("cannot read the registry's entry of agent {agent}"))?,
    };
    let Some(Refusal { reason, other: Some(other), .. }) = entry.refusal(clock::now()) else {
        return Ok(false);
    };
    let effect = match reason {
        RefusalReason::OtherCluster => format!(
            "the cluster whose namespace kube-system has the UID {other} takes the name {agent} and gets its Applications; the \
             former one is refused"
        ),
        RefusalReason::OtherControlPlane => format!(
            "the cluster of agent {agent} moves here from control plane {other}: Applications here replace its copies of the same \
             name, and all others are kept"
        ),
        RefusalReason::OtherAgent
        | RefusalReason::OtherMapping
        | RefusalReason::OtherMode
        | RefusalReason::OtherNamespace
        | RefusalReason::UnknownGlobalProjects
        | RefusalReason::Unknown => {
            return Err(Failure::new(format!("this command cannot let agent {agent} in"))
                .remedy("use the tiphys of the principal's version"));
        }
    };
    output::say(&effect);
    if dry_run {
        return output::finish(&format!("would let agent {agent} in")).map(|()| true);
    }
    consent.obtain(&format!("this lets the refused agent {agent} in, and deletes nothing")).await?;
    let approved =
        agent_registry::update(&maps, agent, |entry| _ = entry.approved.insert(other.clone())).await;
    approved.or_fail(format!(
        "cannot write config map {}/{}",
        site.namespace,
        agent_registry::shard_of(agent)
    ))?;
    output::finish(&format!("agent {agent} is let in when it connects again")).map(|()| true)
}
