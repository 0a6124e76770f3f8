//! Creates the tokens with which clusters and machines join, and stores them at the control plane.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, PatchParams, PostParams};
use tiphys_shared::kube::credentials::{first_filled, pem_bundle};
use tiphys_shared::kube::join_secret;
use tiphys_shared::model::AgentName;
use tiphys_shared::model::cluster_claims::KNOWN_CLUSTERS;
use tiphys_shared::process::clock;
use tiphys_shared::security::join_token::JoinToken;
use tiphys_shared::security::pki::Ca;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::{Site, write};
use crate::output;

/// Creates a token and stores it. Also returns when it expires.
pub(crate) async fn issue(
    site: &Site,
    agent: &AgentName,
    ca: &str,
    ttl: Duration,
    dry_run: bool,
) -> Result<(JoinToken, Timestamp), Failure> {
    let authorities = authorities(site, ca).await?;
    if let Some(warning) = name_in_use(site, agent).await {
        output::say(&format!("warning: {warning}"));
    }
    let failed = format!("cannot create a token with the CA in Secret {ca}");
    let token = JoinToken::generate(agent.clone(), &authorities).or_fail(failed)?;
    let expires = clock::now().checked_add(ttl).or_fail("the token's expiry time is out of range")?;
    let name = join_secret::name(&token.id);
    let kept = keep(&site.api(), &name, &token, expires, dry_run).await;
    kept.or_fail(format!("cannot write the token into Secret {}/{name}", site.namespace))?;
    Ok((token, expires))
}

/// A warning if a cluster has the agent's name. The principal refuses another one until that is confirmed.
async fn name_in_use(site: &Site, agent: &AgentName) -> Option<String> {
    match site.api::<ConfigMap>().get_opt(KNOWN_CLUSTERS).await {
        Ok(map) => map?.data?.get(agent.as_str()).map(|cluster| {
            format!(
                "a cluster already uses the name {agent} (the UID of its namespace kube-system is {cluster}); another one will \
                 be refused until you confirm that it replaces the first"
            )
        }),
        Err(error) => Some(format!("cannot check whether a cluster uses the name {agent}: {error}")),
    }
}

/// The CA certificates that the principal sends to clusters that join. Fails if the principal cannot sign certificates,
/// because a token would be useless then.
async fn authorities(site: &Site, name: &str) -> Result<Vec<u8>, Failure> {
    let at = format!("Secret {}/{name}", site.namespace);
    let remedy = "make a CA with `pki init`, or check --principal-context and --principal-namespace";
    let data = write::read_existing(site, name, remedy).await?.data.unwrap_or_default();
    let part = |key: &str| {
        first_filled(&data, &[key])
            .or_fail(format!("{at} has no {key}, so the principal cannot sign"))
            .remedy("store the CA's key there, or issue the agent's certificate where the key is kept")
    };
    let ca = Ca::from_pem(part("tls.crt")?, part("tls.key")?)
        .or_fail(format!("the principal cannot sign with the CA in {at}"))
        .remedy("store the CA's certificate as tls.crt and the key that belongs to it as tls.key")?;
    if ca.certificate().not_after < clock::now() {
        return Err(Failure::new(format!("the CA in {at} expired at {}", ca.certificate().not_after))
            .remedy("replace it and all certificates that it signed: see `validate principal`"));
    }
    Ok(pem_bundle(&data, &["ca.crt", "tls.crt"]).unwrap_or_default())
}

/// Adds a token to the Secret `name`, and removes expired ones from it.
async fn keep(
    secrets: &Api<Secret>,
    name: &str,
    token: &JoinToken,
    expires: Timestamp,
    dry_run: bool,
) -> Result<(), kube::Error> {
    let now = clock::now();
    let known = secrets.get_opt(name).await?.iter().flat_map(join_secret::all).collect::<Vec<_>>();
    let expired = known.into_iter().filter(|token| token.expires <= now).map(|token| token.id);
    let entry = join_secret::entry(token, expires);
    let change = join_secret::add_entry(&token.id, &entry, &expired.collect::<Vec<_>>());
    let params = PatchParams { dry_run, ..PatchParams::default() };
    let add = async || secrets.patch(name, &params, &change).await.map(drop);
    match add().await {
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        outcome => return outcome,
    }
    let first = join_secret::to_secret(name.to_owned(), [(token.id.clone(), entry)]);
    match secrets.create(&PostParams { dry_run, ..PostParams::default() }, &first).await {
        // Another process created the Secret in the meantime.
        Err(kube::Error::Api(status)) if status.code == 409 => add().await,
        outcome => outcome.map(drop),
    }
}
