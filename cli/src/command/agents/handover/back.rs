//! The steps of `agent handback`.

use std::sync::Arc;

use serde_json::json;
use tiphys_kube::cluster_secret::entry;
use tiphys_model::argocd::{Application, COMPARISON_ERROR, HELD_BY_ROLLOUT, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::{abridged, counted, without_credentials};
use tiphys_model::{Kind, Object};
use tokio::time::sleep;

use super::cluster::{Awaited, MovingCluster, SECRET_LAG, some_of};
use super::principal::{look_for_agent, until_idle_candidate};
use super::secret::{CONFIG, Stage, give_to_agent, set_config, stop_deploying};
use super::{control_plane, credentials, declared};
use crate::failure::Failure;
use crate::output::visible;

/// The beginning of Argo CD's message if it cannot use a cluster's API server (`CompareAppState`).
const NO_LIVE_STATE: &str = "Failed to load live state";
const NEW_CREDENTIALS: &str = "put working credentials into the entry config of the cluster Secret, open the cluster's API server to the \
                               control plane, and run this again";
const WITHOUT_AGENT: &str =
    "if the agent is gone for good, stop the cluster's application controller, and add --force";

/// Returns true if a handover of the cluster has begun, and no handback has ended it.
pub(super) async fn has_moved(cluster: &MovingCluster<'_>) -> Result<bool, Failure> {
    let saved = credentials::saved_credentials(cluster.site, cluster.agent).await?;
    Ok(saved.is_some() || matches!(Stage::of(&cluster.secret().await?), Stage::Agent | Stage::Nobody))
}

pub(super) async fn hand_back(cluster: &MovingCluster<'_>, force: bool) -> Result<(), Failure> {
    let agent = cluster.agent;
    let secret = cluster.secret().await?;
    let config = credentials::own_config(cluster, &secret).await?;
    let has_moved = has_moved(cluster).await?;
    let is_without_agent = force && !matches!(look_for_agent(cluster).await, Ok(Awaited::Done(_)));
    declared::say_change_for_handback(cluster, &secret);
    let mut stage = Stage::of(&secret);
    if stage == Stage::Agent {
        if !force {
            check_holds(cluster).await?;
        }
        if !is_without_agent {
            cluster.until_idle().await?;
        }
        cluster.say("stopping the cluster's controller");
        let stop = |secret: &mut _| {
            set_config(secret, &config);
            stop_deploying(secret, agent);
        };
        cluster.edit_secret(stage, stop).await?;
        stage = Stage::Nobody;
    }

    if is_without_agent {
        cluster.say("warning: until the agent connects, the cluster's application controller deploys, too, unless you have stopped it");
    } else {
        until_idle_candidate(cluster, WITHOUT_AGENT).await?;
    }
    if entry(&cluster.secret().await?, CONFIG) != Some(&config) {
        cluster.edit_secret(stage, |secret| set_config(secret, &config)).await?;
    }
    let applications = control_plane::resume(cluster, stage).await?;
    if let Some(error) = access_error(cluster, &applications).await? {
        let what =
            format!("the control plane's controller cannot use the cluster of {agent}: {}", visible(&error));
        if is_without_agent || !has_moved {
            return Err(Failure::new(format!("{what}; no controller deploys")).remedy(NEW_CREDENTIALS));
        }
        return_to_agent(cluster, &applications).await.map_err(|failure| failure.after(&what))?;
        return Err(Failure::new(format!("{what}; so the agent deploys again")).remedy(NEW_CREDENTIALS));
    }
    remove_conditions(cluster, &applications).await?;
    control_plane::refresh_all(cluster, &applications).await?;
    // A tool that still has the handover would remove the credentials from the cluster Secret again.
    if !declared::is_declared(&secret) {
        credentials::delete_saved(cluster.site, agent).await?;
    }
    cluster.say(&format!("handed back, with {}", counted(applications.len(), "Application")));
    cluster.say(&format!(
        "the agent is a candidate again; `tiphys agent delete {agent}` removes it, and keeps the cluster"
    ));
    Ok(())
}

/// Waits for the agent, and fails if Tiphys holds changes back from its cluster. The control plane's controller would deploy them.
async fn check_holds(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let connection = cluster.wait(WITHOUT_AGENT, async || look_for_agent(cluster).await).await?;
    let mut pinned = cluster.list_applications(&[]);
    pinned.retain(|application| Application::of(application).condition(HELD_BY_ROLLOUT).is_some());
    let hold = match some_of(&pinned) {
        _ if connection.session.is_paused => format!("a pause applies to {}", cluster.agent),
        Some(pinned) => format!("a rollout pins {pinned}"),
        None => return Ok(()),
    };
    Err(Failure::new(format!(
        "{hold}, and the control plane's controller would deploy the newest commit at once"
    ))
    .remedy("end that first, or add --force"))
}

/// Tries the old credentials on the first Application that has a valid spec. Returns Argo CD's error if it cannot use the cluster.
async fn access_error(
    cluster: &MovingCluster<'_>,
    applications: &[Arc<Object>],
) -> Result<Option<String>, Failure> {
    let probe = control_plane::first_without_error(applications).or_else(|| applications.first());
    let Some(probe) = probe else { return Ok(None) };
    let Some(refreshed) = control_plane::refresh(cluster, probe).await? else { return Ok(None) };
    let mut conditions = Application::of(&refreshed).conditions();
    let error =
        conditions.find(|it| it.kind() == COMPARISON_ERROR && it.message().starts_with(NO_LIVE_STATE));
    Ok(error.map(|error| abridged(&without_credentials(error.message()))))
}

/// Undoes a handback, after the control plane's controller has failed to use the cluster.
async fn return_to_agent(cluster: &MovingCluster<'_>, applications: &[Arc<Object>]) -> Result<(), Failure> {
    // Only a status of the control plane's controller moves to the cluster, with the last sync in it.
    control_plane::refresh_all(cluster, applications).await?;
    credentials::save(cluster).await?;
    cluster.edit_secret(Stage::ControlPlane, |secret| stop_deploying(secret, cluster.agent)).await?;
    sleep(SECRET_LAG).await;
    cluster.edit_secret(Stage::Nobody, |secret| give_to_agent(secret, cluster.agent)).await
}

/// Removes all conditions from the statuses. Argo CD's controller then sets its own again, but would never remove those of Tiphys.
async fn remove_conditions(cluster: &MovingCluster<'_>, applications: &[Arc<Object>]) -> Result<(), Failure> {
    let patch = json!({"status": {field::CONDITIONS: null}});
    for application in applications.iter().filter(|it| Application::of(it).conditions().next().is_some()) {
        cluster.applications.patch(&application.key(Kind::Application), &patch).await?;
    }
    Ok(())
}
