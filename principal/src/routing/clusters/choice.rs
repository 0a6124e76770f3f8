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
    // `false` sorts first.
    let rank = |secret: &ClusterSecret| {
        let has_usual_name = secret.key.secret == usual_name;
        // A team may have written the remembered Secret while the agent had none.
        let overrules = has_usual_name && remembered.is_some_and(|known| known.project.is_some());
        let has_other_name = remembered.is_some_and(|known| known.name != secret.key.secret);
        let is_other_cluster = remembered.is_some_and(|known| !known.is_same_as(&secret.identity()));
        let is_project_scoped = secret.project.is_some();
        (!overrules, has_other_name, is_other_cluster, !has_usual_name, is_project_scoped, secret.created)
    };
    secrets.filter(|secret| may_count(agent, secret, remembered)).min_by_key(|secret| rank(secret))
}

/// Returns true if a Secret counts for the agent while there is no better one. Any that follows the remembered one must give the
/// cluster no other AppProject, name or API server, unless an administrator has given it the usual name.
pub(super) fn may_count(
    agent: &AgentName,
    secret: &ClusterSecret,
    remembered: Option<&SecretIdentity>,
) -> bool {
    if contradiction(secret).is_some() {
        return false;
    }
    let Some(remembered) = remembered else { return true };
    let names_only_agent = secret.name().is_none_or(|name| name == agent.as_str())
        && (secret.server.is_none() || secret.agent_in_url().is_some());
    secret.key.secret == cluster_secret::name(agent)
        || remembered.is_same_as(&secret.identity())
        || (secret.project == remembered.project && names_only_agent)
}

/// Returns true if a person may let this Secret replace the remembered one. That of another project may be a team's.
pub(super) fn is_approvable(secret: &ClusterSecret, remembered: Option<&SecretIdentity>) -> bool {
    let has_same_project = remembered.is_some_and(|known| known.project == secret.project);
    contradiction(secret).is_none() && (secret.project.is_none() || has_same_project)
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
    remembered: Option<&SecretIdentity>,
) -> String {
    let why = if let Some(contradiction) = contradiction(secret) {
        format!("{contradiction}: correct one of them")
    } else if let Some(chosen) = chosen {
        format!(
            "agent {agent} has Secret {}: if it is for another cluster, remove the agent's name from its labels and its URL; \
             otherwise let Applications and AppProjects use the other one, and delete it",
            chosen.key.secret
        )
    } else if is_approvable(secret, remembered) {
        format!(
            "it differs from the Secret that agent {agent} has had: restore that one, or if this one replaces it, run \
             `tiphys agent approve {agent}`"
        )
    } else {
        format!(
            "it has another project than the Secret that agent {agent} has had: restore that one, or if this one replaces it, \
             create it under the name {}",
            cluster_secret::name(agent)
        )
    };
    format!("cluster Secret {} is ignored, because {why}", secret.key.secret)
}
