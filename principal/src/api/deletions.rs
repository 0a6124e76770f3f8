//! Lists the deletions that are held back until a user confirms them, and takes such confirmations.

use axum::Json;
use axum::extract::{Query, State};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tiphys_admin::held_deletion::{Confirmed, Listing};
use tiphys_admin::held_deletions::{self, Error};

use crate::endpoint::{Parts, Refused};

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        match error {
            Error::Kube(error) => error.into(),
            Error::Version(_) => Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            Error::Changed => Self(StatusCode::CONFLICT, error.to_string()),
        }
    }
}

pub(super) async fn list(State(parts): State<Parts>) -> Result<Json<Listing>, Refused> {
    let (_, listing) = held_deletions::read(&parts.api()).await?;
    Ok(Json(listing))
}

#[derive(Debug, Deserialize)]
pub(super) struct Options {
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
pub(super) struct Confirmation {
    confirmed: usize,
}

pub(super) async fn confirm(
    State(parts): State<Parts>,
    Query(Options { dry_run }): Query<Options>,
    Json(shown): Json<Confirmed>,
) -> Result<Json<Confirmation>, Refused> {
    held_deletions::confirm(&parts.api(), &shown, dry_run).await?;
    Ok(Json(Confirmation { confirmed: shown.len() }))
}
