//! The rows of the operator API about gated rollouts.

mod handlers;

use schemars::JsonSchema as _;

use self::handlers::Ballot;
use crate::endpoint::FLEET;
use crate::endpoint::row::{FLAG, Parameter, Row, TEXT};

const VOTE_URL: &str = "/tiphys/rollouts/vote";
const AUTHOR: Parameter = ("updated_by", TEXT, "The author, if the request has no login");
const VOTE: [Parameter; 4] = [
    ("vote", Ballot::json_schema, "Required"),
    ("wave", TEXT, "Refuse the vote unless this wave is open"),
    ("proposal", TEXT, "Refuse the vote unless the open wave's proposal has this ID"),
    AUTHOR,
];

/// Returns the rows that show rollouts, and those that vote on them, retry them, roll them back and release them.
pub(crate) fn rows() -> [Row; 8] {
    [
        Row::get("/api/rollouts", FLEET, "All rollouts with their waves and votes", handlers::list),
        Row::get("/api/rollouts/{name}", FLEET, "One rollout", handlers::show),
        Row::post(
            "/api/rollouts/{name}/refresh",
            "/tiphys/rollouts/wait",
            "Refresh the scout's Applications, to detect new commits",
            handlers::refresh,
        ),
        Row::post(
            "/api/rollouts/{name}/vote",
            VOTE_URL,
            "Pass or reject the open wave, whatever its votes",
            handlers::vote,
        )
        .takes(&VOTE),
        Row::post(
            "/api/rollouts/{name}/vote/{approver}",
            VOTE_URL,
            "Vote as an approver of the open wave; the permission may have /APPROVER at its end",
            handlers::vote_as,
        )
        .takes(&VOTE),
        Row::post(
            "/api/rollouts/{name}/propose",
            "/tiphys/rollouts/propose",
            "Retry a rejected change, or pin the clusters again after a release",
            handlers::propose,
        )
        .takes(&[AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/rollback",
            "/tiphys/rollouts/rollback",
            "Reject the change, and return all clusters to the accepted one",
            handlers::roll_back,
        )
        .takes(&[AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/release",
            "/tiphys/rollouts/release",
            "Stop gating: all clusters get their Applications' own specs at once",
            handlers::release,
        )
        .takes(&[("unselected", FLAG, "Only the Applications that the rollout does not select"), AUTHOR]),
    ]
}
