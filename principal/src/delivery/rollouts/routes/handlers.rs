//! Shows gated rollouts, and takes votes and commands for them.

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use http::StatusCode;
use serde::Deserialize;
use tiphys_net::http::audit::User;
use tiphys_rules::rollouts::command::{Command, Vote};
use tiphys_rules::rollouts::record::Subject;
use tiphys_rules::rollouts::report::Report;

use crate::delivery::rollouts::{Error, Rollouts};
use crate::endpoint::{Refused, Running};

/// The author of a command is cut to this many characters, because it is stored in the rollout's record.
const MAX_NAME: usize = 128;

type ReportResult = Result<Json<Report>, Refused>;

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::Kube(error) => return error.into(),
            Error::NoCrds | Error::Missing(_) => StatusCode::NOT_FOUND,
            Error::Refused { .. } => StatusCode::CONFLICT,
            Error::Unread | Error::Refresh(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

/// The query parameters of a vote or another command for a rollout.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Parameters {
    vote: Option<Ballot>,
    wave: Option<String>,
    proposal: Option<String>,
    change: Option<u64>,
    replace: Option<u64>,
    to: Option<u64>,
    revision: Option<String>,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    unselected: bool,
    #[serde(default)]
    updated_by: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum Ballot {
    Yes,
    No,
}

impl Parameters {
    /// Builds the command for a vote, in the name of `approver` if one is given. Fails without the parameter `vote`.
    fn vote(&self, approver: Option<String>) -> Result<Command, Refused> {
        let missing = || Refused(StatusCode::BAD_REQUEST, "give vote=yes or vote=no".to_owned());
        let is_yes = self.vote.ok_or_else(missing)? == Ballot::Yes;
        Ok(Command::Vote(Vote {
            is_yes,
            approver,
            change: self.change,
            wave: self.wave.clone(),
            proposal: self.proposal.clone(),
            reason: self.reason.clone(),
        }))
    }

    /// Gives a command to the rollout `name`. Its author is the user who has logged in. Without a login, it is the name in
    /// `updated_by`, with a mark that it is unproven.
    async fn run(
        &self,
        rollouts: &Rollouts,
        name: &str,
        command: &Command,
        User(user): &User,
    ) -> ReportResult {
        let author = match (user.as_str(), self.updated_by.as_str()) {
            ("", "") => "somebody without a login".to_owned(),
            ("", claimed) => format!("{claimed} [no login]"),
            (proven, _) => proven.to_owned(),
        };
        let author: String = author.chars().filter(|c| !c.is_control()).take(MAX_NAME).collect();
        Ok(Json(rollouts.command(name, command, &author).await?))
    }
}

pub(super) async fn list(Running(rollouts): Running<Rollouts>) -> Result<Json<Vec<Report>>, Refused> {
    Ok(Json(rollouts.fresh_reports().await?.to_vec()))
}

pub(super) async fn show(Running(rollouts): Running<Rollouts>, Path(name): Path<String>) -> ReportResult {
    Ok(Json(rollouts.report(&name).await?))
}

pub(super) async fn refresh(Running(rollouts): Running<Rollouts>, Path(name): Path<String>) -> ReportResult {
    Ok(Json(rollouts.refresh(&name).await?))
}

pub(super) async fn vote(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    given.run(&rollouts, &name, &given.vote(None)?, &user).await
}

pub(super) async fn vote_as(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path((name, approver)): Path<(String, String)>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    given.run(&rollouts, &name, &given.vote(Some(approver))?, &user).await
}

pub(super) async fn propose(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    let command = match (given.replace, given.change) {
        (Some(change), _) => Command::Replace { change },
        (None, Some(change)) => Command::Retry { change },
        (None, None) => Command::Propose,
    };
    // The command takes the scouts' revisions at once. Until they have looked again, those may be the rejected ones.
    let _before_command = rollouts.refresh(&name).await?;
    given.run(&rollouts, &name, &command, &user).await
}

pub(super) async fn roll_back(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    let command = Command::Rollback { change: given.change, reason: given.reason.clone() };
    given.run(&rollouts, &name, &command, &user).await
}

pub(super) async fn go_back(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    let missing =
        || Refused(StatusCode::BAD_REQUEST, "give to=NUMBER, an earlier accepted change".to_owned());
    let command = Command::GoBack { to: given.to.ok_or_else(missing)?, reason: given.reason.clone() };
    given.run(&rollouts, &name, &command, &user).await
}

pub(super) async fn hotfix(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    let of = match (&given.revision, given.change) {
        (Some(revision), None) => Subject::Revision(revision.clone()),
        (None, Some(change)) => Subject::Change(change),
        (Some(_), Some(_)) | (None, None) => {
            return Err(Refused(StatusCode::BAD_REQUEST, "give either revision or change".to_owned()));
        }
    };
    let command = Command::Hotfix { of, reason: given.reason.clone() };
    let _before_refresh = given.run(&rollouts, &name, &command, &user).await?;
    // The scouts have to find the revision.
    Ok(Json(rollouts.refresh(&name).await?))
}

pub(super) async fn release(
    Running(rollouts): Running<Rollouts>,
    Extension(user): Extension<User>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> ReportResult {
    given.run(&rollouts, &name, &Command::Release { only_unselected: given.unselected }, &user).await
}
