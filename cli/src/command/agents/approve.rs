//! `agent approve`: admits an agent that the principal refuses.

use tiphys_admin::agent_registry::{self, Entry, RefusalReason};
use tiphys_model::AgentName;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::{chosen_secret, find_cluster_secrets};
use crate::operator::{Consent, DryRun, Site, blocklist, refusal};
use crate::output;

/// Admits an agent that was removed, or whose cluster was rebuilt or has moved, after the user has consented. Fails if it has no
/// refusal that an approval can lift. A dry run neither asks nor writes.
pub(super) async fn run(
    site: &Site,
    name: &AgentName,
    consent: Consent,
    dry_run: DryRun,
) -> Result<(), Failure> {
    let entry =
        agent_registry::read(&site.api(), name).await.or_fail("cannot read the registry of agents")?;
    let lacks_secret =
        entry.refused.as_ref().is_some_and(|refusal| refusal.reason == RefusalReason::SecretGone);
    let is_removed = blocklist::is_removed(site, name).await;
    let has_other_secret = entry.secret.is_some() && has_only_ignored_secrets(site, name).await;
    if lacks_secret || has_other_secret || matches!(is_removed, Ok(true)) {
        return admit_again(site, name, consent, dry_run).await;
    }
    let found = refusal::Approvable::of(&entry);
    if found.is_none() {
        // The approval of a cluster needs no permission for the blocklist.
        is_removed?;
    }
    let found = found.or_fail(format!("agent {name} waits for no approval")).remedy(
        "if the agent of the former cluster still runs, stop it; `tiphys status` then shows the new one as refused",
    )?;
    refusal::approve(site, name, found, consent, dry_run.dry_run).await
}

/// Returns true if cluster Secrets name the agent, but none counts. The agent may be offline, and so have no refusal.
async fn has_only_ignored_secrets(site: &Site, name: &AgentName) -> bool {
    // The approval of a cluster needs no permission for Secrets.
    let Ok(secrets) = find_cluster_secrets(site, name).await else { return false };
    !secrets.is_empty() && chosen_secret(site, name, &secrets).await.is_none()
}

/// Lets a name connect like one that was never removed, and has never had a cluster Secret.
async fn admit_again(
    site: &Site,
    name: &AgentName,
    consent: Consent,
    dry_run: DryRun,
) -> Result<(), Failure> {
    if dry_run.dry_run {
        return output::finish(&format!("would admit the name {name} again"));
    }
    consent
        .obtain(&format!(
            "this lets any cluster with valid credentials for agent {name} in again, with any cluster Secret that names it"
        ))
        .await?;
    blocklist::admit_name(site, name, dry_run).await?;
    let forget_secret = |entry: &mut Entry| {
        entry.registered = false;
        entry.secret = None;
        entry.refused = None;
    };
    agent_registry::update(&site.api(), name, forget_secret)
        .await
        .or_fail("cannot write the registry of agents")?;
    output::finish(&format!(
        "agent {name} may connect again, unless its certificate is revoked, or it lacks a cluster Secret under --require-registration"
    ))
}
