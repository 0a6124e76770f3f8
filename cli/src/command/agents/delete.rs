//! `agent delete`: removes an agent from the control plane, and deletes nothing on its cluster.
//!
//! The agent is disconnected first. Once its cluster Secret is gone, ApplicationSets delete its Applications, and people may
//! delete its namespace. A connected agent would repeat those deletions on its cluster.

use std::time::Duration;

use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry};
use tiphys_admin::pause_log;
use tiphys_core::process::clock;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_rules::pause::{self, Depth};
use tokio::time::Instant;

use super::{handover, token};
use crate::failure::{Failure, OrFail as _};
use crate::operator::agent_states::agents_if_known;
use crate::operator::cluster_secrets::{
    clusters_of, find_cluster_secrets, not_registered, secret_of_candidate,
};
use crate::operator::scrape::Sample;
use crate::operator::standby::check_role;
use crate::operator::{ApiClient, Consent, DryRun, Site, blocklist, write};
use crate::output::{self, joined};

/// How long the principals may take to end the agent's session after it is blocked.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks whether the agent is still connected.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    name: AgentName,
    /// Continue even if the agent is paused or may be connected
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    dry_run: DryRun,
}

/// Removes an agent: deletes its unused join tokens, blocks its name and certificates, waits until it is disconnected, and then
/// deletes its cluster Secret.
///
/// An agent that has not joined yet only loses its tokens, without a prompt. A dry run makes the checks, and neither prompts
/// nor waits.
pub(super) async fn run(site: &Site, options: Delete) -> Result<(), Failure> {
    let Delete { name, force, consent, dry_run } = options;
    // With an unused join token, the cluster could come back.
    let tokens = token::ids_of(site, &name).await.unwrap_or_else(|failure| {
        output::say(&format!("warning: unused join tokens stay valid: {}", failure.what()));
        Vec::new()
    });
    if let Some(secret) = secret_of_candidate(site, &name).await? {
        return remove_candidate(site, &name, &secret, &tokens, force, dry_run).await;
    }
    let secrets = own_secrets(site, &name).await?;
    if secrets.is_empty() && !is_in_registry(site, &name).await? {
        if tokens.is_empty() {
            return Err(not_registered(site, &name));
        }
        // The agent was added and has not joined yet, so only its tokens exist.
        return token::delete(site, &tokens, dry_run).await;
    }

    check_direct(site, &name, &secrets).await?;
    token::warn_of_declared(site, &name).await;
    if !force {
        check_role(site).await?;
        check_pauses(site, &name, &secrets).await?;
    }
    if !dry_run.dry_run {
        let mut what = format!("this blocks agent {name} at {}", site.server);
        if !secrets.is_empty() {
            what = format!("{what}, and deletes Secret {}", joined(secrets.iter().map(Secret::name_any), ""));
        }
        consent.obtain(&what).await?;
    }

    if !tokens.is_empty() {
        token::delete(site, &tokens, dry_run).await?;
    }
    for entry in blocklist::of_agent(&name) {
        blocklist::add(&entry, "the agent was deleted", site, dry_run).await?;
    }
    if !dry_run.dry_run {
        until_disconnected(site, &name, force)
            .await
            .map_err(|failure| failure.after("its certificates were blocked"))?;
    }
    if secrets.is_empty() && !dry_run.dry_run {
        // The principal does this when it sees a Secret go.
        agent_registry::update(&site.api(), &name, Entry::free_name)
            .await
            .or_fail(format!("cannot free the name {name}"))?;
    }
    for secret in secrets {
        write::remove(site, &secret, dry_run).await?;
    }
    output::finish(&format!(
        "these stay:\n  \
         on the cluster: Applications, AppProjects, repositories and workloads, which its Argo CD keeps syncing, and the agent, \
         which you can uninstall\n  \
         at the control plane: the Applications of {name}, unless an ApplicationSet deletes them. Their deletion leaves the \
         workloads running\n  \
         at all clusters: its catalog's exports, if it has any, until you delete the ConfigMap tiphys-catalog/exports.{name} at \
         the control plane"
    ))
}

/// Returns the agent's cluster Secret, and those that would take its place. Others that name the agent may be somebody else's, and
/// only cause a warning.
async fn own_secrets(site: &Site, agent: &AgentName) -> Result<Vec<Secret>, Failure> {
    let secrets = find_cluster_secrets(site, agent).await?;
    let mut names = clusters_of(site, &secrets).await.own_secrets(agent);
    names.push(cluster_secret::name(agent));
    let (own, others): (Vec<_>, Vec<_>) =
        secrets.into_iter().partition(|secret| names.contains(&secret.name_any()));
    for other in others {
        output::say(&format!(
            "warning: Secret {} names agent {agent} but is ignored, and stays",
            other.name_any()
        ));
    }
    Ok(own)
}

/// Refuses to delete the Secret of a cluster that can still be handed back. The cluster's own credentials may exist
/// nowhere else, so `--force` does not skip this check.
async fn check_direct(site: &Site, agent: &AgentName, secrets: &[Secret]) -> Result<(), Failure> {
    let mut holder = secrets.iter().find(|secret| cluster_secret::is_direct(secret, agent)).cloned();
    if holder.is_none() && secrets.iter().any(|secret| handover::check_movable(secret).is_ok()) {
        holder = handover::saved_credentials(site, agent).await?;
    }
    let Some(holder) = holder.as_ref().map(Secret::name_any) else { return Ok(()) };
    Err(Failure::new(format!("Secret {holder} has Argo CD's own credentials for the cluster of agent {agent}, so the agent stays")).remedy(format!(
        "to keep the cluster in Argo CD, first run `tiphys agent handback {agent}`; to remove it, `tiphys agent drop-credentials {agent}`"
    )))
}

/// Removes a candidate, and leaves its cluster to the control plane's own controller. Nothing is lost, so nobody is asked.
async fn remove_candidate(
    site: &Site,
    agent: &AgentName,
    secret: &Secret,
    tokens: &[String],
    force: bool,
    dry_run: DryRun,
) -> Result<(), Failure> {
    if cluster_secret::is_skipped(secret) {
        return Err(Failure::new(format!("no controller would deploy to the cluster of {agent}"))
            .remedy(format!("run `tiphys agent handback {agent}` first")));
    }
    if cluster_secret::candidate(secret).is_none() && !force {
        return Err(Failure::new(format!(
            "{agent} has not been handed back, so its cluster may still have Applications that deploy"
        ))
        .remedy(format!("run `tiphys agent handback {agent}` first")));
    }
    check_role(site).await?;
    if !tokens.is_empty() {
        token::delete(site, tokens, dry_run).await?;
    }
    for entry in blocklist::of_agent(agent) {
        blocklist::add(&entry, "the agent was deleted", site, dry_run).await?;
    }
    let name = secret.name_any();
    if dry_run.dry_run {
        return output::finish(&format!("would remove the candidate from Secret {name}"));
    }
    let patch = Patch::Merge(
        json!({"metadata": {"labels": {label::CANDIDATE_AGENT: null, label::AGENT_NAME: null}}}),
    );
    let patched = site.api::<Secret>().patch_metadata(&name, &PatchParams::default(), &patch).await;
    patched.or_fail(format!("cannot remove the candidate from Secret {name}"))?;
    if is_in_registry(site, agent).await? {
        agent_registry::update(&site.api(), agent, Entry::free_name)
            .await
            .or_fail(format!("cannot free the name {agent}"))?;
    }
    handover::delete_saved(site, agent).await?;
    output::finish(&format!(
        "removed the candidate from Secret {name}; the control plane goes on deploying to the cluster, from which you can uninstall the agent"
    ))
}

/// Returns true if the registry knows an agent, and nobody has deleted it yet.
async fn is_in_registry(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    let entry =
        agent_registry::read(&site.api(), agent).await.or_fail("cannot read the registry of agents")?;
    let is_known = entry != Entry::default();
    Ok(is_known && (entry.accepted || !blocklist::is_removed(site, agent).await?))
}

/// Fails if a pause with sync windows applies to the agent, according to the fleet's log or to the agent's own report. No
/// resume could remove the windows from its cluster after the agent is deleted. Pauses that were set at the agent itself do not
/// count.
async fn check_pauses(site: &Site, agent: &AgentName, secrets: &[Secret]) -> Result<(), Failure> {
    let log = pause_log::list(&site.api()).await.or_fail("cannot read the fleet's log")?;
    let log = pause::relevant(&log, clock::now());
    let now = clock::now();
    let logged = secrets.iter().flat_map(|secret| pause::pauses(&log, agent.as_str(), secret.labels(), now));

    // The agent may also have pauses that the log has lost. It ends its own ones, with version 0, without a principal.
    let rows = agents_if_known(site).await.unwrap_or_default();
    let row = rows.into_iter().find(|row| row.name == agent.as_str());
    let reported = row.map(|row| row.details.agent_pauses).unwrap_or_default();
    let reported = reported.into_iter().filter(|pause| pause.version > 0);

    let Some(pause) = logged.chain(reported).find(|pause| pause.depth == Depth::Syncs) else { return Ok(()) };
    Err(Failure::new(format!(
        "the sync windows of the pause {} would stay on the cluster for ever",
        pause.name
    ))
    .remedy(format!(
        "run `tiphys fleet resume --name {} --selector {}={agent}` while the agent is connected, and wait until its \
             AppProjects have no window; or run this again with --force, and remove the windows by hand",
        shlex::try_quote(&pause.name).unwrap_or_default(),
        label::AGENT_NAME
    )))
}

/// Waits until no principal has a session with the agent, and fails after `DISCONNECT_TIMEOUT`. With `force`, it is no failure
/// if the principals cannot be asked, but an agent that is known to stay connected still is one.
async fn until_disconnected(site: &Site, agent: &AgentName, force: bool) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        match is_connected(site, agent).await {
            Ok(false) => return Ok(()),
            Ok(true) if began.elapsed() < DISCONNECT_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(true) => {
                return Err(Failure::new(format!(
                    "agent {agent} is still connected, so it stays registered"
                ))
                .remedy("stop the agent, or upgrade the principal, and run this again"));
            }
            Err(_) if force => return Ok(()),
            Err(failure) => {
                let what =
                    format!("agent {agent} may be connected, so it stays registered: {}", failure.what());
                return Err(Failure::new(what).remedy("stop the agent, and run this again with --force"));
            }
        }
    }
}

/// Returns true if the metrics of a principal show the agent as connected. Fails unless all principals answer.
async fn is_connected(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    let metrics = ApiClient::of_principals(site).await?.metrics().await?;
    if let Some(missing) = metrics.missing.first() {
        return Err(Failure::new(missing));
    }
    let is_its_session = |sample: &Sample| {
        sample.name == "tiphys_principal_agent_connected"
            && sample.label("agent_name") == Some(agent.as_str())
            && sample.value > 0.0
    };
    Ok(metrics.samples.iter().any(is_its_session))
}
