//! The steps of `agent handback`.

use std::sync::Arc;

use serde_json::json;
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{Application, COMPARISON_ERROR, HELD_BY_ROLLOUT, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::{abridged, counted, without_credentials};
use tiphys_model::{Kind, Object};

use super::cluster::{MovingCluster, some_of};
use super::principal::{look_for_agent, until_idle_candidate};
use super::secret::{Stage, give_to_agent, has_own_credentials, set_config, stop_deploying};
use super::{control_plane, credentials, declared};
use crate::failure::Failure;
use crate::output::visible;

/// The beginning of Argo CD's message if it cannot use a cluster's API server (`CompareAppState`).
const NO_LIVE_STATE: &str = "Failed to load live state";
const WITHOUT_AGENT: &str =
    "if the agent is gone for good, stop the cluster's application controller, and add --force";

pub(super) async fn hand_back(cluster: &MovingCluster<'_>, force: bool) -> Result<(), Failure> {
    let agent = cluster.agent;
    let secret = cluster.secret().await?;
    let config = credentials::own_config(cluster, &secret).await?;
    let mut stage = Stage::of(&secret);
    let was_agent = stage == Stage::Agent;
    if was_agent {
        if !force {
            check_holds(cluster).await?;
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

    if force {
        cluster.say("warning: until the agent connects, the cluster's application controller deploys, too, unless you have stopped it");
    } else {
        until_idle_candidate(cluster, WITHOUT_AGENT).await?;
    }
    // A tool that syncs the Secret may have put the annotation back.
    declared::say_change_for_handback(cluster, &secret);
    if !has_own_credentials(&cluster.secret().await?, agent) {
        cluster.edit_secret(stage, |secret| set_config(secret, &config)).await?;
    }
    let applications = control_plane::resume(cluster, stage).await?;
    if let Some(error) = access_error(cluster, &applications).await? {
        return Err(fail_without_access(cluster, &error, was_agent && !force).await);
    }
    remove_overlays(cluster, &applications).await?;
    control_plane::refresh_all(cluster, &applications).await?;
    credentials::delete_saved(cluster.site, agent).await?;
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
    let is_valid =
        |it: &&Arc<Object>| Application::of(it).conditions().all(|condition| !condition.is_error());
    let Some(probe) = applications.iter().find(is_valid).or_else(|| applications.first()) else {
        return Ok(None);
    };
    let Some(refreshed) = cluster.applications.refresh(&probe.key(Kind::Application)).await? else {
        return Ok(None);
    };
    let mut conditions = Application::of(&refreshed).conditions();
    let error =
        conditions.find(|it| it.kind() == COMPARISON_ERROR && it.message().starts_with(NO_LIVE_STATE));
    Ok(error.map(|error| abridged(&without_credentials(error.message()))))
}

/// Returns the failure for credentials that do not work. With `may_return`, the agent first gets the cluster again.
async fn fail_without_access(cluster: &MovingCluster<'_>, error: &str, may_return: bool) -> Failure {
    let agent = cluster.agent;
    let what =
        format!("the control plane's controller cannot use the cluster of {agent}: {}", visible(error));
    let new_credentials = "put working credentials into the entry config of the cluster Secret, open the cluster's API server to the control plane";
    if !may_return {
        return Failure::new(format!("{what}; no controller deploys")).remedy(format!(
            "{new_credentials}, and run this again; or run `tiphys agent handover {agent} --accept '*'`"
        ));
    }
    if let Err(failure) =
        cluster.edit_secret(Stage::ControlPlane, |secret| give_to_agent(secret, agent)).await
    {
        return Failure::new(format!("{what}; no controller deploys")).and(&failure);
    }
    Failure::new(format!("{what}; so the agent deploys again"))
        .remedy(format!("{new_credentials}, and run this again"))
}

/// Removes the principal's conditions from the statuses, because Argo CD's controller removes only its own.
async fn remove_overlays(cluster: &MovingCluster<'_>, applications: &[Arc<Object>]) -> Result<(), Failure> {
    for application in applications {
        let (reported, overlay) = split(application);
        if !overlay.is_empty() {
            let conditions = reported.on(application).parse_status(&[field::CONDITIONS]);
            let patch = json!({"status": {field::CONDITIONS: conditions}});
            cluster.applications.patch(&application.key(Kind::Application), &patch).await?;
        }
    }
    Ok(())
}
