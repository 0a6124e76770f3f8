//! Lists the deletions that are held back until a user confirms them, and takes such confirmations.

use axum::extract::{Query, State};
use axum::{Extension, Json};
use http::StatusCode;
use schemars::JsonSchema as _;
use serde::{Deserialize, Serialize};
use tiphys_admin::held_deletion::{Confirmed, Listing};
use tiphys_admin::held_deletions::{self, Error};
use tiphys_net::http::audit::User;

use crate::endpoint::row::{FLAG, Row};
use crate::endpoint::{FLEET, Parts, Refused};

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        match error {
            Error::Kube(error) => error.into(),
            Error::Version(_) => Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
            Error::Changed => Self(StatusCode::CONFLICT, error.to_string()),
        }
    }
}

async fn list(State(parts): State<Parts>) -> Result<Json<Listing>, Refused> {
    let (_, listing) = held_deletions::read(&parts.api()).await?;
    Ok(Json(listing))
}

#[derive(Debug, Deserialize)]
struct Options {
    #[serde(default)]
    dry_run: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Confirmation {
    confirmed: usize,
}

/// Stores a user's confirmation of the held deletions in the body, which are then carried out in the background. If one is no
/// longer listed with the same reasons, the answer is 409 and none is confirmed. With `dry_run`, it is only checked.
async fn confirm(
    State(parts): State<Parts>,
    Query(Options { dry_run }): Query<Options>,
    Extension(User(user)): Extension<User>,
    Json(shown): Json<Confirmed>,
) -> Result<Json<Confirmation>, Refused> {
    held_deletions::confirm(&parts.api(), &shown, &user, dry_run).await?;
    Ok(Json(Confirmation { confirmed: shown.len() }))
}

/// Returns the rows that list held deletions and confirm them.
pub(crate) fn rows() -> Vec<Row> {
    vec![
        Row::get("/api/deletions", FLEET, "Deletions that wait for a confirmation", list),
        // Deleting a copy can delete its workloads, so a port-forward without a login does not suffice.
        Row::post(
            "/api/deletions/confirm",
            "/tiphys/deletions",
            "Confirm deletions: the body has the UIDs, each with its listed reasons",
            confirm,
        )
        .takes(&[("dry_run", FLAG, "Only check the confirmation")])
        .reads(Confirmed::json_schema)
        .needs_user(),
    ]
}
