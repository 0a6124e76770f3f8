//! Finds the principal that an agent is connected to, which alone can ask that agent.

use futures::future::join_all;
use http::StatusCode;
use tiphys_admin::candidate::{AgentSession, HandoverState};
use tiphys_model::AgentName;

use super::cluster::{Awaited, MovingCluster};
use crate::failure::Failure;
use crate::operator::client::ApiError;
use crate::operator::{ApiClient, Site};

pub(super) const CHECK_AGENT: &str = "see `tiphys status` and the agent's log";

/// The principal with an agent's session, and what it has said about that agent.
pub(super) struct Connection {
    pub(super) client: ApiClient,
    pub(super) is_candidate: bool,
    /// The Applications that the agent has or would get, as NAMESPACE/NAME.
    pub(super) routed: Vec<String>,
    pub(super) session: AgentSession,
}

/// Asks each principal about an agent.
async fn ask_all(
    site: &Site,
    agent: &AgentName,
) -> Result<Vec<(ApiClient, Result<HandoverState, ApiError>)>, Failure> {
    let path = format!("/api/agents/{agent}/handover");
    let clients = ApiClient::of_principals(site).await?.with_long_timeout().split().await?;
    let ask = async |client: ApiClient| {
        let state = client.get(&path).await;
        (client, state)
    };
    Ok(join_all(clients.into_iter().map(ask)).await)
}

/// Returns true if a principal has answered without the route. Those before 0.3 do, but a restart can look the same.
fn lacks_route(error: &ApiError) -> bool {
    error.status.is_none() && !error.is_transient
}

/// Returns true if a restart of the principal can be the cause. The API server answers 404 for a pod that is gone.
pub(super) fn may_be_restart(error: &ApiError) -> bool {
    error.is_transient || error.status.is_none_or(|status| status == StatusCode::NOT_FOUND)
}

/// Fails if a principal is known not to support candidates. It would give the joining agent a second cluster Secret.
pub(crate) async fn check_support(site: &Site, agent: &AgentName) -> Result<(), Failure> {
    let answers = ask_all(site, agent).await.unwrap_or_default();
    if answers.iter().any(|(_, state)| state.as_ref().is_err_and(lacks_route)) {
        return Err(Failure::new("a principal is too old to move a directly managed cluster")
            .remedy("upgrade the principals first"));
    }
    Ok(())
}

/// Looks once for the agent's session. A principal that is down or restarting is no error, but something to wait for.
pub(super) async fn look_for_agent(cluster: &MovingCluster<'_>) -> Result<Awaited<Connection>, Failure> {
    let answers = match ask_all(cluster.site, cluster.agent).await {
        Ok(answers) => answers,
        Err(failure) => return Ok(Awaited::Missing(format!("a principal ({})", failure.what()))),
    };
    let mut found = Awaited::Missing("the agent to connect".to_owned());
    for (client, state) in answers {
        match state {
            Ok(HandoverState { is_candidate, applications, session: Some(session) }) => {
                found = Awaited::Done(Connection { client, is_candidate, routed: applications, session });
            }
            Ok(_) => {}
            Err(error) if !may_be_restart(&error) => return Err(error.into()),
            Err(error) => {
                let missing = Awaited::Missing(format!("a principal ({})", error.failure.what()));
                // The agent could move to that principal, so the answers of the others are not enough.
                if lacks_route(&error) {
                    return Ok(missing);
                }
                if matches!(found, Awaited::Missing(_)) {
                    found = missing;
                }
            }
        }
    }
    if matches!(&found, Awaited::Done(connection) if !connection.session.can_be_candidate) {
        let agent = cluster.agent;
        return Err(Failure::new(format!("agent {agent} is autonomous, or too old to move its cluster"))
            .remedy(format!("run it in managed mode, and upgrade it with `tiphys agent upgrade {agent}`")));
    }
    Ok(found)
}

/// Waits until the agent is connected as a candidate, has no Applications, and has got everything else.
pub(super) async fn until_idle_candidate(
    cluster: &MovingCluster<'_>,
    remedy: &str,
) -> Result<Connection, Failure> {
    let look = async || {
        let connection = match look_for_agent(cluster).await? {
            Awaited::Done(connection) => connection,
            missing @ Awaited::Missing(_) => return Ok(missing),
        };
        let missing = match connection.session.copies {
            _ if !connection.is_candidate => "the principal to see the cluster Secret".to_owned(),
            None => "the agent's answer".to_owned(),
            Some(0) if connection.session.is_settled || connection.session.is_paused => {
                return Ok(Awaited::Done(connection));
            }
            Some(0) => "the agent to receive AppProjects, repositories and settings".to_owned(),
            Some(count) => {
                format!("the agent to remove its Applications, which waits for their syncs: {count} left")
            }
        };
        Ok(Awaited::Missing(missing))
    };
    cluster.wait(remedy, look).await
}

/// Like [`until_idle_candidate`], but fails if a pause would keep the Applications from the agent.
pub(super) async fn until_ready(cluster: &MovingCluster<'_>) -> Result<Connection, Failure> {
    let connection = until_idle_candidate(cluster, CHECK_AGENT).await?;
    if connection.session.is_paused {
        return Err(Failure::new(format!(
            "a pause applies to {}, so it would get no Applications",
            cluster.agent
        ))
        .remedy("see `tiphys fleet status`, and hand over after the pause"));
    }
    Ok(connection)
}
