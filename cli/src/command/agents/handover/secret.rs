//! The stages of a cluster Secret during a move, and the changes between them. No I/O.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use tiphys_kube::cluster_secret::{self, Cluster, can_keep_url, entry};
use tiphys_model::AgentName;
use tiphys_model::argocd::{annotation, label};

use crate::failure::Failure;

/// The entry of a cluster Secret that has the credentials.
pub(super) const CONFIG: &str = "config";

/// Who deploys to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    ControlPlane,
    /// A move has been interrupted. After a handback, the agent may not have removed its Applications yet.
    Nobody,
    /// Like `Nobody`, but users have told the control plane's controller to skip the cluster.
    SkippedByUsers,
    Agent,
}

impl Stage {
    pub(super) fn of(secret: &Secret) -> Self {
        if cluster_secret::agent(secret).is_some() {
            Self::Agent
        } else if !cluster_secret::is_skipped(secret) {
            Self::ControlPlane
        } else if secret.annotations().contains_key(annotation::HANDOVER) {
            Self::Nobody
        } else {
            Self::SkippedByUsers
        }
    }
}

/// Fails unless the cluster has a URL of its own, which it can keep.
pub(crate) fn check_movable(secret: &Secret) -> Result<(), Failure> {
    let server = entry(secret, "server").unwrap_or_default();
    if can_keep_url(server) {
        return Ok(());
    }
    let name = secret.name_any();
    if cluster_secret::agent_in_url(server).is_some() {
        return Err(Failure::new(format!(
            "Secret {name} has the URL of the resource proxy, and not the cluster's own"
        ))
        .remedy(
            "to manage the cluster directly, see \"Go back\" in \"Move existing clusters\" in the manual",
        ));
    }
    Err(Failure::new(format!(
        "Secret {name} is for the control plane's own cluster, or its URL is not https"
    ))
    .remedy("Argo CD cannot reach such a cluster through an agent: leave it to the control plane"))
}

/// Returns true if the Secret's `config` has the cluster's own credentials, and not those for the resource proxy.
pub(super) fn has_own_credentials(secret: &Secret, agent: &AgentName) -> bool {
    let is_of_agent = cluster_secret::agent(secret).is_some();
    Cluster::read(secret)
        .is_ok_and(|it| if is_of_agent { it.is_direct(agent.as_str()) } else { !it.has_kept_url() })
}

/// Leads to [`Stage::Nobody`], from either side.
pub(super) fn stop_deploying(secret: &mut Secret, agent: &AgentName) {
    secret.labels_mut().remove(label::AGENT_NAME);
    secret.labels_mut().remove(label::SELF_REGISTERED);
    secret.labels_mut().insert(label::CANDIDATE_AGENT.to_owned(), agent.to_string());
    secret.annotations_mut().insert(annotation::SKIP_RECONCILE.to_owned(), "true".to_owned());
    secret.annotations_mut().insert(annotation::HANDOVER.to_owned(), "in-progress".to_owned());
}

/// Leads to [`Stage::Agent`]. The cluster's own credentials go, and the principal adds those for the resource proxy.
pub(super) fn give_to_agent(secret: &mut Secret, agent: &AgentName) {
    if has_own_credentials(secret, agent) {
        secret.data.get_or_insert_default().remove(CONFIG);
    }
    secret.labels_mut().remove(label::CANDIDATE_AGENT);
    secret.labels_mut().insert(label::AGENT_NAME.to_owned(), agent.to_string());
    secret.annotations_mut().insert(annotation::SKIP_RECONCILE.to_owned(), "true".to_owned());
    secret.annotations_mut().remove(annotation::HANDOVER);
}

/// Leads from [`Stage::Nobody`] to [`Stage::ControlPlane`].
pub(super) fn give_to_control_plane(secret: &mut Secret, agent: &AgentName) {
    secret.labels_mut().insert(label::CANDIDATE_AGENT.to_owned(), agent.to_string());
    secret.annotations_mut().remove(annotation::SKIP_RECONCILE);
    secret.annotations_mut().remove(annotation::HANDOVER);
}

pub(super) fn set_config(secret: &mut Secret, config: &str) {
    secret.data.get_or_insert_default().insert(CONFIG.to_owned(), ByteString(config.into()));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_ways_pass_through_nobody_and_restore_the_secret() {
        let agent = AgentName::new("edge-1").unwrap();
        let labels = json!({label::SECRET_TYPE: "cluster", label::CANDIDATE_AGENT: "edge-1"});
        let mut secret: Secret =
            serde_json::from_value(json!({"metadata": {"labels": labels, "annotations": {}}})).unwrap();
        secret.data = Some([("server".to_owned(), ByteString(b"https://10.0.0.1".to_vec()))].into());
        set_config(&mut secret, r#"{"bearerToken": "own"}"#);
        let before = secret.clone();
        assert_eq!(Stage::of(&secret), Stage::ControlPlane);

        stop_deploying(&mut secret, &agent);
        assert_eq!(Stage::of(&secret), Stage::Nobody);
        give_to_agent(&mut secret, &agent);
        assert_eq!(Stage::of(&secret), Stage::Agent);
        assert_eq!(cluster_secret::awaits_credentials(&secret).as_ref(), Some(&agent));

        set_config(&mut secret, r#"{"bearerToken": "own"}"#);
        stop_deploying(&mut secret, &agent);
        assert_eq!(Stage::of(&secret), Stage::Nobody);
        give_to_control_plane(&mut secret, &agent);
        assert_eq!(secret, before);
    }
}
