//! The rows of the operator API about gated rollouts.

use schemars::JsonSchema as _;

use crate::api::rollouts::{self, Ballot};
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
pub(super) fn rows() -> [Row; 8] {
    [
        Row::get("/api/rollouts", FLEET, "All rollouts with their waves and votes", rollouts::list),
        Row::get("/api/rollouts/{name}", FLEET, "One rollout", rollouts::show),
        Row::post(
            "/api/rollouts/{name}/refresh",
            "/tiphys/rollouts/wait",
            "Refresh the scout's Applications, to detect new commits",
            rollouts::refresh,
        ),
        Row::post(
            "/api/rollouts/{name}/vote",
            VOTE_URL,
            "Pass or reject the open wave, whatever its votes",
            rollouts::vote,
        )
        .takes(&VOTE),
        Row::post(
            "/api/rollouts/{name}/vote/{approver}",
            VOTE_URL,
            "Vote as an approver of the open wave; the permission may have /APPROVER at its end",
            rollouts::vote_as,
        )
        .takes(&VOTE),
        Row::post(
            "/api/rollouts/{name}/propose",
            "/tiphys/rollouts/propose",
            "Retry a rejected change, or pin the clusters again after a release",
            rollouts::propose,
        )
        .takes(&[AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/rollback",
            "/tiphys/rollouts/rollback",
            "Reject the change, and return all clusters to the accepted one",
            rollouts::roll_back,
        )
        .takes(&[AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/release",
            "/tiphys/rollouts/release",
            "Stop gating: all clusters get their Applications' own specs at once",
            rollouts::release,
        )
        .takes(&[("unselected", FLAG, "Only the Applications that the rollout does not select"), AUTHOR]),
    ]
}
