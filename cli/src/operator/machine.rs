//! The control plane's records of machines, which are hosts that run an agent without Kubernetes.
//!
//! A machine has a Secret with the name and labels of a cluster Secret, but of a type that Argo CD does not read. So it is listed
//! and selected like a cluster, joining keeps the Secret, and no ApplicationSet finds it.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_admin::agent_registry;
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;
use tiphys_model::argocd::{annotation, label};
use tiphys_principal::MACHINE;

use super::principal_address::Address;
use super::site::Site;
use super::{names, write};
use crate::failure::{Failure, OrFail as _};

/// The prefix of a machine's join token, so that no machine joins as a cluster by mistake, and no cluster as a machine.
pub(crate) const TOKEN_PREFIX: &str = "machine.";
/// The lifetime of the token that `machine install` creates. It is long because the machine may reach the principal only later.
const TTL: Duration = Duration::from_hours(24);

pub(crate) fn is_machine(secret: &Secret) -> bool {
    secret.labels().get(label::SECRET_TYPE).is_some_and(|kind| kind == MACHINE)
}

/// Returns whether a machine is registered under this name.
///
/// # Errors
/// A cluster has the name. Without `rejoin`, it is also an error if an agent without a Secret has connected under the name,
/// because that may be a cluster.
pub(crate) async fn is_registered(site: &Site, agent: &AgentName, rejoin: bool) -> Result<bool, Failure> {
    let clusters = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE));
    let clusters = site.api::<Secret>().list(&clusters).await.or_fail("cannot list the cluster Secrets")?;
    let has_cluster_secret =
        clusters.iter().any(|secret| cluster_secret::agent(secret).as_ref() == Some(agent));
    let named_secret = write::read(site, &cluster_secret::name(agent)).await?;
    if has_cluster_secret || named_secret.as_ref().is_some_and(|secret| !is_machine(secret)) {
        return Err(Failure::new(format!("a cluster has the name {agent}")).remedy("choose another name"));
    }
    if named_secret.is_none() && !rejoin && has_connected(site, agent).await? {
        return Err(Failure::new(format!("a cluster or machine without a Secret has connected as {agent}"))
            .remedy("if it is this machine, give --rejoin and set its labels again; otherwise choose another name"));
    }
    Ok(named_secret.is_some())
}

/// Returns true if the agent registry has recorded a cluster or machine under this name, so that the principal would refuse
/// another one. It need not be connected now.
pub(crate) async fn has_connected(site: &Site, agent: &AgentName) -> Result<bool, Failure> {
    let entry = agent_registry::read(&site.api(), agent).await;
    Ok(entry.or_fail(format!("cannot check whether the name {agent} is in use"))?.cluster.is_some())
}

/// Whether [`register`] stores the machine's Secret, or only has the API server check it in a dry run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Registration {
    /// The API server only checks the labels and the user's permission.
    DryRun,
    /// The API server stores the Secret.
    Stored,
}

/// Creates the machine's Secret, or adds labels to it. The name must have passed [`is_registered`].
pub(crate) async fn register(
    site: &Site,
    agent: &AgentName,
    mut labels: BTreeMap<String, String>,
    registration: Registration,
) -> Result<(), Failure> {
    let dry_run = registration == Registration::DryRun;
    let add_labels = Patch::Merge(json!({"metadata": {"labels": labels}}));

    let name = cluster_secret::name(agent);
    labels.insert(label::SECRET_TYPE.to_owned(), MACHINE.to_owned());
    labels.insert(label::AGENT_NAME.to_owned(), agent.to_string());
    let mut secret = Secret::default();
    secret.metadata.name = Some(name.clone());
    secret.metadata.labels = Some(labels);
    // Without this annotation, `agent delete` would keep the Secret as that of another writer.
    secret.annotations_mut().insert(annotation::MANAGED_BY.to_owned(), "argocd-agent".to_owned());

    let secrets = site.api::<Secret>();
    let written = match secrets.create(&PostParams { dry_run, ..PostParams::default() }, &secret).await {
        Err(error) if is_conflict(&error) => {
            secrets.patch(&name, &PatchParams { dry_run, ..PatchParams::default() }, &add_labels).await
        }
        created => created,
    };
    written.map(drop).or_fail(format!("cannot write Secret {}/{name}", site.namespace))
}

/// Creates and stores a join token for a machine, and returns it with `TOKEN_PREFIX`. Warns if the agent's name is in use.
pub(crate) async fn token(site: &Site, agent: &AgentName) -> Result<String, Failure> {
    super::join_token::warn_if_in_use(site, agent).await;
    let dry_run = false;
    let (token, _expires) =
        super::join_token::issue(site, agent, &BTreeMap::new(), names::CA, TTL, dry_run).await?;
    Ok(format!("{TOKEN_PREFIX}{token}"))
}

/// Returns the `HOST:PORT` at which agents reach the principal. Fails unless both host and port can be read from the control
/// plane.
pub(crate) async fn principal(site: &Site) -> Result<String, Failure> {
    let address = Address::of_principal(site).await;
    if address.complete().is_none() {
        return Err(
            Failure::usage("the principal's address is unknown").remedy(format!("give --server {address}"))
        );
    }
    Ok(address.to_string())
}
