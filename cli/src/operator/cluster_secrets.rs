//! Finds the cluster Secrets of an agent, and parses labels for them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ListParams;
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::label;
use tiphys_kube::client::is_forbidden;
use tiphys_kube::cluster_secret;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::{Site, write};
use crate::output::joined;

/// All cluster Secrets that the user may read, and the Secret with the usual name for that of `agent`.
pub(crate) async fn cluster_secrets(site: &Site, agent: &AgentName) -> Result<Vec<Secret>, Failure> {
    let labels = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
    let mut found = match site.api::<Secret>().list(&labels).await {
        // The permission to read one Secret is enough for that with the usual name.
        Err(error) if is_forbidden(&error) => Vec::new(),
        listed => listed.or_fail(format!("cannot list Secrets in namespace {}", site.namespace))?.items,
    };
    let name = cluster_secret::name(agent);
    if found
        .iter()
        .all(|secret| secret.name_any() != name && cluster_secret::agent(secret).as_ref() != Some(agent))
    {
        found.extend(write::read(site, &name).await?);
    }
    Ok(found)
}

/// The cluster Secrets of an agent, at least one. Users may have given them any name.
pub(crate) async fn cluster_secrets_of(site: &Site, agent: &AgentName) -> Result<Vec<Secret>, Failure> {
    let mut found = cluster_secrets(site, agent).await?;
    // Without an agent's name in it, it is a cluster that Argo CD manages directly.
    found.retain(|secret| cluster_secret::agent(secret).as_ref() == Some(agent));
    let name = cluster_secret::name(agent);
    if found.is_empty() {
        let what =
            format!("agent {agent} is not registered: there is no Secret {}/{name} for it", site.namespace);
        return Err(Failure::new(what)
            .remedy("see `agent list`, register it with `agent create`, or check --principal-context"));
    }
    Ok(found)
}

/// The only cluster Secret of an agent, or the one with the usual name.
pub(crate) async fn cluster_secret_of(site: &Site, agent: &AgentName) -> Result<Secret, Failure> {
    let found = cluster_secrets_of(site, agent).await?;
    let (count, names) = (found.len(), joined(found.iter().map(ResourceExt::name_any), ""));
    let chosen =
        found.into_iter().find(|secret| count == 1 || secret.name_any() == cluster_secret::name(agent));
    chosen
        .or_fail(format!("there are {count} cluster Secrets for agent {agent}"))
        .remedy(format!("delete all but one of {names}"))
}

pub(crate) fn parse_labels(given: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut labels = BTreeMap::new();
    for text in given.iter().filter(|text| !text.is_empty()) {
        let wrong = |what: &str| {
            Failure::usage(format!("--label {text:?} {what}")).remedy("write KEY=VALUE, each key once")
        };
        let (key, value) = text.split_once('=').ok_or_else(|| wrong("is not KEY=VALUE"))?;
        if [label::AGENT_NAME, label::SECRET_TYPE].contains(&key) {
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
