//! Checks the name of a new agent.

use kube::ResourceExt as _;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;

use crate::failure::Failure;
use crate::operator::Site;
use crate::operator::cluster_secrets::{cluster_secrets, clusters_of};

/// Returns the name of the agent's cluster Secret, or `None` if it has none.
///
/// # Errors
/// Another cluster's Secret has the name, or Argo CD reaches a cluster of this name directly, without the agent. With a second
/// Secret, ApplicationSets would generate the cluster's Applications twice, and Argo CD could not resolve the name.
pub(super) async fn own_secret(site: &Site, name: &AgentName) -> Result<Option<String>, Failure> {
    let mut own = None;
    let secrets = cluster_secrets(site, name).await?;
    let clusters = clusters_of(site, &secrets).await;
    let chosen = clusters.secret_name(name);
    for secret in secrets {
        let found = secret.name_any();
        if let Some(why) = clusters.why_ignored(name, &found) {
            // Such a Secret is in the way only if the agent's own would need its name.
            if chosen.is_none() && found == cluster_secret::name(name) {
                return Err(Failure::new(why));
            }
            continue;
        }
        let belongs_to_agent = chosen.as_ref() == Some(&found);
        let cluster_name = secret.data.as_ref().and_then(|data| data.get("name"));
        let has_name = cluster_name.is_some_and(|bytes| bytes.0 == name.as_str().as_bytes());
        if (belongs_to_agent || has_name) && cluster_secret::is_direct(&secret, name) {
            let what = format!("Argo CD reaches the cluster {name} directly, with Secret {found}");
            return Err(Failure::new(what)
                .remedy(format!("to move it, run `tiphys agent add {name}` and `tiphys agent handover {name}`; or choose another name")));
        }
        if belongs_to_agent {
            own = Some(found);
        } else if has_name || found == cluster_secret::name(name) {
            return Err(Failure::new(format!("the name {name} is taken by Secret {found}"))
                .remedy("choose another name"));
        }
    }
    Ok(own)
}

/// Returns a warning if the agent's namespace at the control plane is also used by the principal or by Kubernetes.
pub(super) fn shares_namespace(name: &AgentName, principal_namespace: &str) -> Option<String> {
    let what = match name.as_str() {
        name if name == principal_namespace => "the principal and Argo CD",
        name if name == "default" || name.starts_with("kube-") => "Kubernetes itself",
        _ => return None,
    };
    Some(format!(
        "the Applications of agent {name} belong in namespace {name}, which is also used by {what}; choose another name"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_named_like_namespace_gives_warning() {
        let warned = |name: &str| shares_namespace(&AgentName::new(name).unwrap(), "argocd");
        for name in ["argocd", "default", "kube-system"] {
            assert!(warned(name).is_some_and(|warning| warning.contains(name)), "{name}");
        }
        assert_eq!(warned("edge-1"), None);
    }
}
