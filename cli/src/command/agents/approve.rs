//! `agent approve`: admits an agent that the principal refuses.

use tiphys_admin::agent_registry::{self, Entry, RefusalReason, SecretIdentity};
use tiphys_model::AgentName;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::{clusters_of, find_cluster_secrets};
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
    if let Some(secret) = approvable_secret(site, name).await {
        return approve_secret(site, name, secret, consent, dry_run).await;
    }
    if lacks_secret || matches!(is_removed, Ok(true)) {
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

/// Returns the Secret that could count for an agent which has only ignored ones. The agent may be offline, and so have no refusal.
async fn approvable_secret(site: &Site, name: &AgentName) -> Option<SecretIdentity> {
    // The approval of a cluster needs no permission for Secrets.
    let secrets = find_cluster_secrets(site, name).await.ok()?;
    clusters_of(site, &secrets).await.approvable_secret(name)
}

/// Lets an ignored Secret take the place of the one that the agent has had.
async fn approve_secret(
    site: &Site,
    name: &AgentName,
    secret: SecretIdentity,
    consent: Consent,
    dry_run: DryRun,
) -> Result<(), Failure> {
    if dry_run.dry_run {
        return output::finish(&format!("would make {} the cluster Secret of agent {name}", secret.name));
    }
    consent
        .obtain(&format!(
            "this sends the Applications for the cluster in Secret {} to agent {name}",
            secret.name
        ))
        .await?;
    blocklist::admit_name(site, name, dry_run).await?;
    agent_registry::update(&site.api(), name, |entry| entry.secret = Some(secret.clone()))
        .await
        .or_fail("cannot write the registry of agents")?;
    output::finish(&format!("{} is the cluster Secret of agent {name} now", secret.name))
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
            "this lets any cluster with valid credentials for the removed agent {name} in again"
        ))
        .await?;
    blocklist::admit_name(site, name, dry_run).await?;
    let forget_secret = |entry: &mut Entry| {
        entry.registered = false;
        entry.refused = None;
    };
    agent_registry::update(&site.api(), name, forget_secret)
        .await
        .or_fail("cannot write the registry of agents")?;
    output::finish(&format!(
        "agent {name} may connect again, unless its certificate is revoked, or it lacks a cluster Secret under --require-registration"
    ))
}
