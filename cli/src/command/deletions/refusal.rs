//! Lets an agent in whose cluster was built again, or has moved here from another control plane.

use tiphys_admin::agent_registry::{self, Refusal, RefusalReason};
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;

use crate::failure::{Failure, OrFail as _};
use crate::operator::{Consent, Site};
use crate::output;

/// Asks, and approves the agent's refusal. Returns false if it has none that can be approved.
pub(super) async fn approve(
    site: &Site,
    agent: &AgentName,
    consent: &Consent,
    dry_run: bool,
) -> Result<bool, Failure> {
    let maps = site.api();
    let entry = match agent_registry::read(&maps, agent).await {
        // The user confirms deletions through a principal.
        Err(kube::Error::Api(status)) if status.code == 403 => return Ok(false),
        read => read.or_fail(format!("cannot check whether agent {agent} is refused"))?,
    };
    let Some(Refusal { reason, other: Some(other), .. }) = entry.refusal(clock::now()) else {
        return Ok(false);
    };
    let effect = match reason {
        RefusalReason::OtherCluster => format!(
            "the cluster whose namespace kube-system has the UID {other} takes the name {agent} and gets its Applications; the \
             former one is refused"
        ),
        _ => format!(
            "the cluster of agent {agent} moves here from control plane {other}: Applications here replace its copies of the same \
             name, and all others are kept"
        ),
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
