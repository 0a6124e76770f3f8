//! The steps of `agent handover`.

use tiphys_kube::cluster_secret::{Cluster, is_skipped};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{AGENT_ERROR, Application, Condition, INVALID_SPEC, WAITING_FOR_DEPENDENCY};
use tiphys_model::text::counted;
use tiphys_principal::routing::is_compared_at_control_plane;
use tokio::time::sleep;

use super::applications::qualified_name;
use super::check::Check;
use super::cluster::{Awaited, MovingCluster, SECRET_LAG, some_of};
use super::control_plane::{Probe, Skipping};
use super::principal::{CHECK_AGENT, look_for_agent, until_idle_candidate, until_ready};
use super::secret::{Stage, give_to_agent, has_own_credentials, stop_deploying};
use super::{control_plane, credentials, declared};
use crate::failure::Failure;

/// How often the command tries to find a moment in which no Application is being synced or edited.
const MAX_ATTEMPTS: usize = 10;

pub(super) async fn hand_over(
    cluster: &MovingCluster<'_>,
    accepted: &[String],
    dry_run: bool,
) -> Result<(), Failure> {
    let agent = cluster.agent;
    match (Stage::of(&cluster.secret().await?), dry_run) {
        (Stage::SkippedByUsers, _) | (Stage::Nobody, true) => {
            return Err(Failure::new(format!("the control plane's controller skips the cluster of {agent}, so there is nothing to compare with"))
                .remedy(format!("let it deploy again with `tiphys agent handback {agent}`, and then run this again")));
        }
        (Stage::Agent, true) => cluster.say("is handed over already"),
        (Stage::ControlPlane, true) => {
            Check::new(cluster, accepted).run().await?;
            cluster.say("can be handed over");
        }
        (Stage::Agent, false) => finish(cluster).await?,
        (Stage::Nobody, false) => {
            // The check needs the control plane's controller, so the move begins anew.
            until_idle_candidate(cluster, CHECK_AGENT).await?;
            resume_control_plane(cluster).await?;
            switch(cluster, accepted).await?;
            finish(cluster).await?;
        }
        (Stage::ControlPlane, false) => {
            switch(cluster, accepted).await?;
            finish(cluster).await?;
        }
    }
    Ok(())
}

/// Checks the Applications, stops the control plane's controller, and lets the agent deploy.
async fn switch(cluster: &MovingCluster<'_>, accepted: &[String]) -> Result<(), Failure> {
    let agent = cluster.agent;
    let skipping = control_plane::check_version(cluster.site).await?;
    let mut check = Check::new(cluster, accepted);
    check.run().await?;
    let probe = match skipping {
        Skipping::Known => None,
        Skipping::Unknown => Probe::prepare(cluster).await?,
    };
    for _ in 0..MAX_ATTEMPTS {
        cluster.until_idle().await?;
        if !check.unchecked().is_empty() {
            check.run().await?;
            continue;
        }
        until_ready(cluster).await?;
        credentials::save(cluster).await?;

        cluster.say("stopping the control plane's controller for this cluster");
        cluster.edit_secret(Stage::ControlPlane, |secret| stop_deploying(secret, agent)).await?;
        sleep(SECRET_LAG).await;
        if let Some(probe) = &probe
            && probe.is_answered(cluster).await?
        {
            resume_control_plane(cluster).await?;
            return Err(control_plane::cannot_skip());
        }
        if cluster.busy_applications().is_none() && check.unchecked().is_empty() {
            return cluster.edit_secret(Stage::Nobody, |secret| give_to_agent(secret, agent)).await;
        }
        cluster.say("an Application was synced or edited at the last moment");
        resume_control_plane(cluster).await?;
    }
    Err(Failure::new(format!("{agent} is not handed over, because its Applications keep being synced or edited"))
        .remedy("find the one that never rests with `kubectl get applications --all-namespaces --watch`, and run this again"))
}

async fn resume_control_plane(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let applications = control_plane::resume(cluster, Stage::Nobody).await?;
    control_plane::refresh_all(cluster, &applications).await
}

/// Completes the Secret of a cluster whose agent deploys, and waits until that has compared all Applications.
async fn finish(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let agent = cluster.agent;
    lead_through_agent(cluster).await?;
    cluster.say("the agent is responsible now");
    // This comes before the waiting, which users may interrupt.
    declared::say_change_for_handover(cluster, &cluster.secret().await?)?;

    let look = async || {
        let routed = match look_for_agent(cluster).await? {
            Awaited::Done(connection) => connection.routed,
            Awaited::Missing(missing) => return Ok(Awaited::Missing(missing)),
        };
        let mut applications = cluster.list_applications(&routed);
        applications.retain(|application| routed.contains(&qualified_name(application)));
        let count = applications.len();
        applications.retain(|application| !has_arrived(application));
        Ok(match some_of(&applications) {
            Some(missing) => Awaited::Missing(format!("the cluster's status of {missing}")),
            None => Awaited::Done(count),
        })
    };
    let count = cluster
        .wait("no controller deploys those: see `tiphys status` and `tiphys apps --problems`", look)
        .await?;

    until_config(cluster).await?;
    cluster.say(&format!("handed over, with {}", counted(count, "Application")));
    warn_of_errors(cluster);
    if credentials::saved_credentials(cluster.site, agent).await?.is_some() {
        cluster.say(&format!("go back with `tiphys agent handback {agent}`, or end with `tiphys agent drop-credentials {agent}`"));
    }
    Ok(())
}

/// A comparison can fail although the check has passed, as when Git refuses so many requests at once.
fn warn_of_errors(cluster: &MovingCluster<'_>) {
    let mut failing = cluster.list_applications(&[]);
    failing.retain(|application| Application::of(application).conditions().any(Condition::is_error));
    if let Some(failing) = some_of(&failing) {
        cluster.say(&format!(
            "warning: the cluster reports an error for {failing}: see `tiphys apps --problems`"
        ));
    }
}

/// Waits until the cluster Secret has a `config` again, and warns if that is not the one for the resource proxy.
async fn until_config(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let agent = cluster.agent;
    let look = async || {
        let secret = cluster.secret().await?;
        if Cluster::read(&secret).is_ok() {
            return Ok(Awaited::Done(secret));
        }
        Ok(Awaited::Missing(format!(
            "the principal to give Argo CD's server credentials; with --enable-join=false, run `tiphys agent reconfigure {agent} \
             --resource-proxy-server HOST:PORT --reissue-client-cert`"
        )))
    };
    let secret = cluster
        .wait("the cluster deploys, but has no live manifests and logs: see the principal's log", look)
        .await?;
    if has_own_credentials(&secret, agent) {
        cluster.say("warning: a tool has put its own config back into the Secret, so Argo CD's server does not use the agent yet");
    }
    Ok(())
}

/// Moves the cluster's own credentials out of its Secret. They are there if users have labelled the Secret by hand, or a tool has
/// put them back.
pub(super) async fn lead_through_agent(cluster: &MovingCluster<'_>) -> Result<(), Failure> {
    let secret = cluster.secret().await?;
    if has_own_credentials(&secret, cluster.agent) || !is_skipped(&secret) {
        credentials::save(cluster).await?;
        cluster.edit_secret(Stage::Agent, |secret| give_to_agent(secret, cluster.agent)).await?;
    }
    Ok(())
}

/// Returns true if the status of an Application is from the cluster, or says why it cannot be.
fn has_arrived(original: &Object) -> bool {
    let application = Application::of(original);
    let is_explained = [AGENT_ERROR, INVALID_SPEC, WAITING_FOR_DEPENDENCY]
        .iter()
        .any(|kind| application.condition(kind).is_some());
    let is_compared =
        application.status().sync().compared_to().is_some() && !is_compared_at_control_plane(original);
    application.skips_reconcile() || is_explained || (is_compared && split(original).1.outage().is_none())
}
