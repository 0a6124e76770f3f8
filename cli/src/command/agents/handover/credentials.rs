//! Keeps a cluster's own credentials for the way back, and drops them.
//!
//! They have a Secret of their own, because Argo CD's API removes unknown entries from a cluster Secret.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::Value;
use tiphys_kube::client::is_not_found;
use tiphys_kube::cluster_secret::{Cluster, entry};
use tiphys_model::AgentName;
use tiphys_model::argocd::{annotation, label};

use super::applications::Applications;
use super::cluster::MovingCluster;
use super::declared;
use super::forward::lead_through_agent;
use super::secret::{CONFIG, Stage, has_own_credentials};
use crate::failure::{Failure, OrFail as _};
use crate::operator::{Consent, Site, write};
use crate::output::visible;

/// The value of Argo CD's label for the type of a Secret. Argo CD ignores this one, and a standby copies all.
const SECRET_TYPE: &str = "tiphys-direct-credentials";

/// Delete a cluster's credentials from before its handover
#[derive(Debug, Args)]
pub(crate) struct DropCredentials {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    name: AgentName,
    #[command(flatten)]
    consent: Consent,
}

fn secret_name(agent: &AgentName) -> String {
    format!("tiphys-direct-{agent}")
}

/// Returns the Secret with the credentials from before the handover, or `None` if there is none.
pub(crate) async fn saved_credentials(site: &Site, agent: &AgentName) -> Result<Option<Secret>, Failure> {
    write::read(site, &secret_name(agent)).await
}

/// Returns the one of the cluster Secret and the `saved` Secret that has the newest credentials of the cluster itself. A `config`
/// without any, which some tools demand, does not count while there is a saved one.
fn holder<'a>(secret: &'a Secret, saved: Option<&'a Secret>, agent: &AgentName) -> Option<&'a Secret> {
    let saved = saved.filter(|saved| entry(saved, "server") == entry(secret, "server"));
    let is_placeholder =
        saved.is_some() && !Cluster::read(secret).is_ok_and(|cluster| cluster.has_credentials());
    if has_own_credentials(secret, agent) && !is_placeholder { Some(secret) } else { saved }
}

/// Saves the credentials in the cluster Secret, if they are the cluster's own.
pub(super) async fn save(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let secret = cluster.secret().await?;
    let saved = saved_credentials(cluster.site, cluster.agent).await?;
    if holder(&secret, saved.as_ref(), cluster.agent) != Some(&secret) {
        return Ok(());
    }
    let name = secret_name(cluster.agent);
    let entries = ["server", CONFIG].map(|key| (key, entry(&secret, key).unwrap_or_default().as_bytes()));
    let mut saved = write::secret(&name, write::OPAQUE, entries);
    saved.labels_mut().insert(label::SECRET_TYPE.to_owned(), SECRET_TYPE.to_owned());
    let params = PatchParams::apply("tiphys").force();
    let written = cluster.site.api::<Secret>().patch(&name, &params, &Patch::Apply(&saved)).await;
    written.map(drop).or_fail(format!("cannot save the cluster's credentials in Secret {name}"))
}

pub(crate) async fn delete_saved(site: &Site, agent: &AgentName) -> Result<(), Failure> {
    let name = secret_name(agent);
    match site.api::<Secret>().delete(&name, &DeleteParams::default()).await {
        Err(error) if is_not_found(&error) => Ok(()),
        deleted => deleted.map(drop).or_fail(format!("cannot delete Secret {name}")),
    }
}

/// Returns the `config` with the cluster's own credentials: the one in its `secret`, or else the saved one.
pub(super) async fn own_config(cluster: &MovingCluster<'_>, secret: &Secret) -> Result<String, Failure> {
    let saved = saved_credentials(cluster.site, cluster.agent).await?;
    match holder(secret, saved.as_ref(), cluster.agent).and_then(|holder| entry(holder, CONFIG)) {
        Some(config) => Ok(config.to_owned()),
        None => Err(Failure::new(format!(
            "the control plane has no credentials of its own for the cluster of {}",
            cluster.agent
        ))
        .remedy(format!(
            "put new ones into the entry config of Secret {}, and run this again",
            secret.name_any()
        ))),
    }
}

pub(crate) async fn drop_credentials(site: &Site, options: DropCredentials) -> Result<(), Failure> {
    let DropCredentials { name: agent, consent } = options;
    let applications = Applications::watch(site).await?;
    let cluster = MovingCluster::find(site, &agent, &applications, Duration::ZERO).await?;
    let secret = cluster.secret().await?;
    if Stage::of(&secret) != Stage::Agent {
        return Err(Failure::new(format!(
            "the control plane needs the credentials, because {agent} is not handed over"
        ))
        .remedy(format!("run `tiphys agent handover {agent}` first")));
    }
    let saved = saved_credentials(site, &agent).await?;
    let Some(dropped) = holder(&secret, saved.as_ref(), &agent)
        .or(saved.as_ref())
        .and_then(|holder| Cluster::read(holder).ok())
    else {
        cluster.say("the control plane has no credentials of its own for this cluster");
        return Ok(());
    };
    consent.obtain(&format!("this deletes the control plane's own credentials for the cluster of {agent}, so a handback needs new ones")).await?;

    lead_through_agent(&cluster).await?;
    // `kubectl apply` keeps a copy of the whole Secret in this annotation.
    let remove_copy = |secret: &mut Secret| _ = secret.annotations_mut().remove(annotation::LAST_APPLIED);
    cluster.edit_secret(Stage::Agent, remove_copy).await?;
    delete_saved(site, &agent).await?;
    cluster.say("the control plane has dropped its credentials for the cluster, whose API server you can now close to it");
    cluster.say(&format!("they stay valid until you {}", visible(&revocation(&dropped))));
    declared::warn_of_credentials(&cluster, &secret);
    Ok(())
}

/// Says how to revoke the credentials of a cluster.
fn revocation(cluster: &Cluster) -> String {
    let text =
        |pointer: &str| Value::Object(cluster.config.clone()).pointer(pointer)?.as_str().map(str::to_owned);
    if let Some((namespace, name)) = cluster.token().and_then(service_account_of) {
        // The current context is the control plane's, which a pasted command must not change.
        let command =
            ["kubectl", "--context", "CLUSTER", "--namespace", &namespace, "delete", "serviceaccount", &name];
        let command = shlex::try_join(command).unwrap_or_default();
        format!("delete their ServiceAccount on the cluster, unless others use it: {command}")
    } else if let Some(certificate) = cluster.certificate() {
        format!(
            "remove the RBAC bindings of {} on the cluster; Kubernetes cannot revoke a certificate",
            certificate.subject
        )
    } else if cluster.config.contains_key("awsAuthConfig") {
        let role = text("/awsAuthConfig/roleARN").unwrap_or_else(|| "Argo CD's IAM role".to_owned());
        format!("remove {role} from the cluster's access entries or its aws-auth ConfigMap")
    } else if let Some(command) = text("/execProviderConfig/command") {
        format!("remove the cluster's permissions for the identity with which Argo CD runs {command}")
    } else {
        "revoke the token or the password where it was issued".to_owned()
    }
}

/// Returns the namespace and the name of the ServiceAccount that a token claims to be for.
fn service_account_of(token: &str) -> Option<(String, String)> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let (namespace, name) =
        claims["sub"].as_str()?.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    Some((namespace.to_owned(), name.to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn placeholder_does_not_outrank_saved_credentials() {
        let with = |config: &str| {
            write::secret("any", write::OPAQUE, [("server", b"https://a"), (CONFIG, config.as_bytes())])
        };
        let saved = with(r#"{"bearerToken": "old"}"#);
        for (config, is_newer) in
            [(r#"{"bearerToken": "new"}"#, true), (r#"{"tlsClientConfig": {"insecure": false}}"#, false)]
        {
            let secret = with(config);
            let expected = if is_newer { &secret } else { &saved };
            assert_eq!(
                holder(&secret, Some(&saved), &AgentName::new("edge-1").unwrap()),
                Some(expected),
                "{config}"
            );
        }
    }

    #[test]
    fn each_kind_of_credentials_has_its_revocation() {
        let claims = URL_SAFE_NO_PAD.encode(r#"{"sub": "system:serviceaccount:kube-system:argocd-manager"}"#);
        for (config, expected) in [
            (
                json!({"bearerToken": format!("a.{claims}.b")}),
                "--namespace kube-system delete serviceaccount argocd-manager",
            ),
            (json!({"bearerToken": "opaque"}), "where it was issued"),
            (
                json!({"awsAuthConfig": {"roleARN": "arn:aws:iam::1:role/argocd"}}),
                "remove arn:aws:iam::1:role/argocd from",
            ),
            (json!({"execProviderConfig": {"command": "argocd-k8s-auth"}}), "runs argocd-k8s-auth"),
        ] {
            let cluster = Cluster {
                name: String::new(),
                server: String::new(),
                config: config.as_object().unwrap().clone(),
            };
            let text = revocation(&cluster);
            assert!(text.contains(expected), "{text}");
        }
    }
}
