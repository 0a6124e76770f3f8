//! Decides which of the cluster Secrets that name an agent counts for it. Pure.
//!
//! A label proves nothing: teams with Argo CD's self-service for clusters can set any, and people overlook it in a copy. Nor does
//! age, because tools replace and restore Secrets in any order. What such a team cannot do is to choose the name of its Secret, or
//! to leave out its own AppProject. The rule builds on that, and on the Secret that the registry remembers.

use std::sync::Arc;

use tiphys_admin::agent_registry::SecretIdentity;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;

use super::secret::ClusterSecret;

/// Returns the Secret that counts for the agent, or `None` if none of `secrets` may.
pub(super) fn choose<'a>(
    agent: &AgentName,
    secrets: impl Iterator<Item = &'a Arc<ClusterSecret>>,
    remembered: Option<&SecretIdentity>,
) -> Option<&'a Arc<ClusterSecret>> {
    let usual_name = cluster_secret::name(agent);
    let may_count = |secret: &ClusterSecret| {
        contradiction(secret).is_none()
            && (secret.key.secret == usual_name || remembered.is_none_or(|known| may_succeed(secret, known)))
    };
    // `false` sorts first.
    let rank = |secret: &ClusterSecret| {
        let has_other_name = remembered.is_some_and(|known| known.name != secret.key.secret);
        let is_other_cluster = remembered.is_some_and(|known| !known.is_same_as(&secret.identity()));
        let has_unusual_name = secret.key.secret != usual_name;
        let is_project_scoped = secret.project.is_some();
        (has_other_name, is_other_cluster, has_unusual_name, is_project_scoped, secret.created)
    };
    secrets.filter(|secret| may_count(secret)).min_by_key(|secret| rank(secret))
}

/// Returns true if a Secret may take the place of the remembered one. It must not open the cluster to another AppProject, nor be
/// that of another cluster with an API server of its own.
fn may_succeed(secret: &ClusterSecret, remembered: &SecretIdentity) -> bool {
    let leads_only_to_agent = secret.server.is_none() || secret.agent_in_url().is_some();
    remembered.is_same_as(&secret.identity()) || (secret.project == remembered.project && leads_only_to_agent)
}

/// Describes a Secret that names one agent in its label, and another one in its URL. Returns `None` for any other.
fn contradiction(secret: &ClusterSecret) -> Option<String> {
    let in_label = secret.key.agent.as_ref()?;
    let in_url = secret.agent_in_url().filter(|in_url| *in_url != in_label.as_str())?;
    Some(format!("the server names agent {in_url}, the label {in_label}"))
}

/// Tells users why a Secret that names `agent` does not count, and what to do. `chosen` is the one that does.
pub(super) fn why_ignored(
    agent: &AgentName,
    secret: &ClusterSecret,
    chosen: Option<&ClusterSecret>,
) -> String {
    let name = &secret.key.secret;
    if let Some(contradiction) = contradiction(secret) {
        return format!("cluster Secret {name} is ignored, because {contradiction}: correct one of them");
    }
    match chosen {
        Some(chosen) => format!(
            "cluster Secret {name} is ignored, because agent {agent} has Secret {}: if it is for another cluster, remove the agent's \
             name from its labels and its URL; otherwise let Applications and AppProjects use the other one, and delete it",
            chosen.key.secret
        ),
        None => format!(
            "cluster Secret {name} is ignored, because it has another URL or project than the one that agent {agent} has had: restore \
             that one, or if this one replaces it, run `tiphys agent approve {agent}`"
        ),
    }
}
