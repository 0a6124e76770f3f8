//! Finds the cluster Secrets of an agent, and parses labels for them.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt;
use kube::api::ListParams;
use tiphys_admin::agent_registry;
use tiphys_kube::client::is_forbidden;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_principal::routing::Clusters;

use super::site::Site;
use super::write;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output::joined;

/// Returns the cluster Secrets of all clusters, not only that of `agent`, or none if the user may not list Secrets. If none of
/// them belongs to `agent`, the Secret with the default name for that agent is added, if it exists.
pub(crate) async fn cluster_secrets(site: &Site, agent: &AgentName) -> Result<Vec<Secret>, Failure> {
    let labels = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
    let mut found = match site.api::<Secret>().list(&labels).await {
        // A user who may not list Secrets may still be allowed to get the one with the default name.
        Err(error) if is_forbidden(&error) => Vec::new(),
        listed => listed.or_fail(format!("cannot list Secrets in namespace {}", site.namespace))?.items,
    };

    let name = cluster_secret::name(agent);
    let is_of_agent =
        |secret: &Secret| secret.name_any() == name || cluster_secret::agent(secret).as_ref() == Some(agent);
    if !found.iter().any(is_of_agent) {
        found.extend(write::read(site, &name).await?);
    }
    Ok(found)
}

/// Returns the cluster Secrets that name an agent, including those that the principal ignores.
pub(crate) async fn find_cluster_secrets(site: &Site, agent: &AgentName) -> Result<Vec<Secret>, Failure> {
    let mut found = cluster_secrets(site, agent).await?;
    // A Secret that names no agent stands for a cluster that Argo CD manages directly.
    found.retain(|secret| cluster_secret::agent(secret).as_ref() == Some(agent));
    Ok(found)
}

/// Returns the clusters in `secrets`, with the Secret for each agent that the principal chooses.
pub(crate) async fn clusters_of(site: &Site, secrets: &[Secret]) -> Clusters {
    let agents = secrets.iter().filter_map(cluster_secret::agent_or_candidate);
    let shards: BTreeSet<String> = agents.map(|agent| agent_registry::shard_of(&agent)).collect();
    let maps = site.api::<ConfigMap>();
    // For a user who may not read the registry, the choice is that for agents which have never connected.
    let read = join_all(shards.iter().map(|name| maps.get(name))).await;
    clusters_with_registry(secrets, read.iter().flatten())
}

/// Does the same as [`clusters_of`] with ConfigMaps of the registry that have been read already.
pub(crate) fn clusters_with_registry<'a>(
    secrets: impl IntoIterator<Item = &'a Secret>,
    shards: impl Iterator<Item = &'a ConfigMap>,
) -> Clusters {
    let clusters = Clusters::from_secrets(secrets);
    for (agent, entry) in shards.flat_map(agent_registry::entries) {
        clusters.remember(&agent, entry.secret.as_ref());
    }
    clusters
}

pub(crate) fn not_registered(site: &Site, agent: &AgentName) -> Failure {
    let name = cluster_secret::name(agent);
    Failure::new(format!(
        "agent {agent} is not registered: there is no Secret {}/{name} for it",
        site.namespace
    ))
    .remedy("see `agent list`, register it with `agent create`, or check --principal-context")
}

/// Returns the Secret that counts for an agent. If none does, it returns the only one that names the agent, or the one with the
/// default name, so that commands can correct it.
pub(crate) async fn cluster_secret_of(site: &Site, agent: &AgentName) -> Result<Secret, Failure> {
    let found = find_cluster_secrets(site, agent).await?;
    let count = found.len();
    if count == 0 {
        if secret_of_candidate(site, agent).await?.is_some() {
            return Err(Failure::new(format!(
                "agent {agent} is only a candidate, and Argo CD reaches its cluster directly"
            ))
            .remedy(format!("run `tiphys agent handover {agent}` first")));
        }
        return Err(not_registered(site, agent));
    }
    let names = joined(found.iter().map(ResourceExt::name_any), "");
    let name =
        clusters_of(site, &found).await.secret_name(agent).unwrap_or_else(|| cluster_secret::name(agent));
    let chosen = found.into_iter().find(|secret| count == 1 || secret.name_any() == name);
    chosen
        .or_fail(format!("there are {count} cluster Secrets for agent {agent}"))
        .remedy(format!("delete all but one of {names}"))
}

/// Returns the Secret of the directly managed cluster whose candidate the agent is, or `None` if it is no candidate.
pub(crate) async fn secret_of_candidate(site: &Site, agent: &AgentName) -> Result<Option<Secret>, Failure> {
    let secrets = cluster_secrets(site, agent).await?;
    let clusters = Clusters::from_secrets(&secrets);
    // Only the registry knows the cluster of a candidate whose Secret has lost its label.
    let entry = agent_registry::read(&site.api(), agent).await.unwrap_or_default();
    clusters.remember(agent, entry.secret.as_ref());
    if !clusters.is_candidate(agent) {
        return Ok(None);
    }
    let name = clusters.secret_name(agent);
    Ok(secrets.into_iter().find(|secret| secret.metadata.name == name))
}

pub(crate) async fn secret_of_agent_or_candidate(site: &Site, agent: &AgentName) -> Result<Secret, Failure> {
    if let Some(secret) = secret_of_candidate(site, agent).await? {
        return Ok(secret);
    }
    if find_cluster_secrets(site, agent).await?.is_empty() {
        return Err(Failure::new(format!(
            "no cluster Secret in namespace {} names agent {agent}",
            site.namespace
        ))
        .remedy(format!(
            "give the name of the agent, which `tiphys agent list` shows, and not that of the cluster; or add it with `tiphys agent add {agent} --cluster CLUSTER`"
        )));
    }
    cluster_secret_of(site, agent).await
}

/// Parses the `KEY=VALUE` values of `--label`. Fails for a repeated key, and for the labels that Tiphys sets itself.
pub(crate) fn parse_labels(given: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut labels = BTreeMap::new();
    for text in given.iter().filter(|text| !text.is_empty()) {
        let wrong = |what: &str| {
            Failure::usage(format!("--label {text:?} {what}")).remedy("write KEY=VALUE, each key once")
        };
        let (key, value) = text.split_once('=').ok_or_else(|| wrong("is not KEY=VALUE"))?;
        if [label::AGENT_NAME, label::CANDIDATE_AGENT, label::SECRET_TYPE].contains(&key) {
            return Err(wrong("is set by this command"));
        }
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(wrong("repeats a key"));
        }
    }
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_or_reserved_label_is_refused() {
        let parse = |list: &[&str]| parse_labels(&list.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(parse(&["a=b", "c=", ""]).unwrap().len(), 2);
        for wrong in [&["a"][..], &["a=1", "a=2"], &["argocd.argoproj.io/secret-type=repository"]] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
