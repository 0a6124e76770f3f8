//! Creates the tokens with which clusters and machines join, and stores them at the control plane.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PatchParams, PostParams};
use tiphys_admin::agent_state::AgentState;
use tiphys_admin::join_secret::{Labels, StoredToken};
use tiphys_admin::{agent_registry, join_secret};
use tiphys_core::process::clock;
use tiphys_core::security::join_token::JoinToken;
use tiphys_core::security::pki::Ca;
use tiphys_kube::client::{is_conflict, is_forbidden, is_not_found};
use tiphys_kube::credentials::{first_filled, pem_bundle};
use tiphys_model::AgentName;

use super::agent_states::agents_if_known;
use super::site::Site;
use super::{DryRun, blocklist, write};
use crate::failure::{OrFail as _, Remedy as _};
use crate::output;
use crate::output::failure::Failure;

/// Creates a join token for `agent`, and stores it at the control plane. Returns the token and the time at which it expires.
/// `labels` are those of the cluster Secret that the join creates, and `ca` is the name of the Secret with the CA. With
/// `dry_run`, the API server only checks the write, so the token admits no agent.
pub(crate) async fn issue(
    site: &Site,
    agent: &AgentName,
    labels: &Labels,
    ca: &str,
    ttl: Duration,
    dry_run: bool,
) -> Result<(JoinToken, Timestamp), Failure> {
    let authorities = authorities(site, ca).await?;
    let failed = format!("cannot create a token with the CA in Secret {ca}");
    let token = JoinToken::generate(agent.clone(), &authorities).or_fail(failed)?;
    let expires = clock::now().checked_add(ttl).or_fail("the token's expiry time is out of range")?;
    let name = join_secret::name(&token.id);
    let stored = store(&site.api(), &name, &token, expires, labels, dry_run).await;
    stored.or_fail(format!("cannot write the token into Secret {}/{name}", site.namespace))?;
    blocklist::admit_name(site, agent, DryRun { dry_run }).await?;
    Ok((token, expires))
}

/// Warns if the agent registry has a cluster under the agent's name, connected or not, because the principal would refuse
/// another one. It also warns if the registry cannot be read.
pub(crate) async fn warn_if_in_use(site: &Site, agent: &AgentName) {
    match agent_registry::read(&site.api(), agent).await.map(|entry| entry.cluster) {
        Ok(None) => {}
        Ok(Some(cluster)) => output::say(&format!(
            "warning: a cluster already uses the name {agent} (the UID of its namespace kube-system is {cluster}), so another \
             one will be refused: if the new one replaces it, create the token with --replace"
        )),
        Err(error) => {
            output::say(&format!("warning: cannot check whether a cluster uses the name {agent}: {error}"));
        }
    }
}

/// Warns if the agent is connected, because a cluster that joins with `--replace` would then displace a running one. It also
/// says if the principals cannot be asked.
pub(crate) async fn warn_if_connected(site: &Site, agent: &AgentName) {
    let Some(rows) = agents_if_known(site).await else { return };
    if rows.iter().any(|row| row.name == agent.as_str() && row.state != AgentState::Away) {
        output::say(&format!(
            "warning: {agent} is connected now. If another cluster joins with this token, it gets the Applications of {agent}, \
             and the connected one is refused. If that is not intended, find the token with `tiphys agent token list`, and \
             revoke it with `tiphys agent token delete ID`"
        ));
    }
}

/// Returns until when another cluster may take the agent's name: a day after the token `expires`, because the agent may be
/// installed some time after it has joined.
fn end_of_replacement(expires: Timestamp) -> Timestamp {
    let second = expires.as_second() + 24 * 60 * 60;
    Timestamp::from_second(second).unwrap_or(expires)
}

/// Withdraws the permission to replace the agent's cluster, if [`allow_replacement`] has given it for this token. Does nothing
/// if the user may not read the agent registry.
pub(crate) async fn forbid_replacement(site: &Site, token: &StoredToken) -> Result<(), Failure> {
    let maps = site.api();
    let agent = &token.agent;
    let until = end_of_replacement(token.expires);
    let withdrawn = match agent_registry::read(&maps, agent).await {
        Ok(entry) if entry.replace_until == Some(until) => {
            agent_registry::update(&maps, agent, |entry| entry.replace_until = None).await
        }
        // A user who may manage only tokens cannot have allowed a replacement.
        Err(error) if is_forbidden(&error) => Ok(()),
        read => read.map(drop),
    };
    withdrawn.or_fail(format!("cannot keep another cluster from taking the name {agent}"))
}

/// Lets another cluster take the agent's name, until a day after the token `expires`. Does nothing if no cluster has the name.
pub(crate) async fn allow_replacement(
    site: &Site,
    agent: &AgentName,
    expires: Timestamp,
) -> Result<(), Failure> {
    let failed = format!("cannot allow another cluster to take the name {agent}");
    let maps = site.api();
    if agent_registry::read(&maps, agent).await.or_fail(&failed)?.cluster.is_none() {
        return Ok(());
    }
    let until = end_of_replacement(expires);
    agent_registry::update(&maps, agent, |entry| entry.replace_until = Some(until)).await.or_fail(&failed)?;
    output::say(&format!("the next other cluster that connects as {agent} replaces the present one"));
    Ok(())
}

/// Returns the CA certificates from the Secret `name`, which the principal sends to clusters that join. Fails if the principal
/// cannot sign with that CA, because a token would be useless then.
async fn authorities(site: &Site, name: &str) -> Result<Vec<u8>, Failure> {
    let at = format!("Secret {}/{name}", site.namespace);
    let remedy = "make a CA with `pki init`, or check --principal-context and --principal-namespace";
    let data = write::read_existing(site, name, remedy).await?.data.unwrap_or_default();
    let required_entry = |key: &str| {
        first_filled(&data, &[key])
            .or_fail(format!("{at} has no {key}, so the principal cannot sign"))
            .remedy("store the CA's key there, or issue the agent's certificate where the key is kept")
    };
    let ca = Ca::from_pem(required_entry("tls.crt")?, required_entry("tls.key")?)
        .or_fail(format!("the principal cannot sign with the CA in {at}"))
        .remedy("store the CA's certificate as tls.crt and the key that belongs to it as tls.key")?;
    if ca.certificate().not_after < clock::now() {
        return Err(Failure::new(format!("the CA in {at} expired at {}", ca.certificate().not_after))
            .remedy("replace it and all certificates that it signed: see `validate principal`"));
    }
    Ok(pem_bundle(&data, &["ca.crt", "tls.crt"]).unwrap_or_default())
}

/// Adds a token to the Secret `name`, and removes the expired tokens from it. The Secret is created if it is missing. With
/// `dry_run`, the API server only checks the write.
async fn store(
    secrets: &Api<Secret>,
    name: &str,
    token: &JoinToken,
    expires: Timestamp,
    labels: &Labels,
    dry_run: bool,
) -> Result<(), kube::Error> {
    let now = clock::now();
    let known = secrets.get_opt(name).await?.iter().flat_map(join_secret::all).collect::<Vec<_>>();
    let expired: Vec<_> =
        known.into_iter().filter(|token| token.expires <= now).map(|token| token.id).collect();
    let entry = join_secret::labelled_entry(token, expires, labels);
    let patch = join_secret::add_entry(&token.id, &entry, &expired);

    let params = PatchParams { dry_run, ..PatchParams::default() };
    let add = async || secrets.patch(name, &params, &patch).await.map(drop);
    match add().await {
        Err(error) if is_not_found(&error) => {}
        outcome => return outcome,
    }

    let new_secret = join_secret::to_secret(name.to_owned(), [(token.id.clone(), entry)]);
    match secrets.create(&PostParams { dry_run, ..PostParams::default() }, &new_secret).await {
        // Another process created the Secret in the meantime.
        Err(error) if is_conflict(&error) => add().await,
        outcome => outcome.map(drop),
    }
}
