//! The rows of the operator API about gated rollouts.

mod handlers;

use schemars::JsonSchema as _;

use self::handlers::Ballot;
use super::diff;
use crate::endpoint::FLEET;
use crate::endpoint::row::{FLAG, Parameter, Row, TEXT};

const VOTE_URL: &str = "/tiphys/rollouts/vote";
const AUTHOR: Parameter = ("updated_by", TEXT, "The author, if the request has no login");
const CHANGE: Parameter =
    ("change", u64::json_schema, "Refuse the command unless the newest change has this number");
const REASON: Parameter = ("reason", TEXT, "The reason, which the history keeps");
const REPLACE: Parameter =
    ("replace", u64::json_schema, "End this change in progress, so that the newest commit begins");
const TO: Parameter = ("to", u64::json_schema, "Required: the number of that change");
const VOTE: [Parameter; 6] = [
    ("vote", Ballot::json_schema, "Required"),
    ("wave", TEXT, "Refuse the vote unless this wave is open"),
    ("proposal", TEXT, "Refuse the vote unless the open wave's proposal has this ID"),
    CHANGE,
    REASON,
    AUTHOR,
];

/// Returns the rows that show rollouts, and those that vote on them, retry them, roll them back and release them.
pub(crate) fn rows() -> [Row; 11] {
    [
        Row::get("/api/rollouts", FLEET, "All rollouts with their waves and votes", handlers::list),
        Row::get("/api/rollouts/{name}", FLEET, "One rollout", handlers::show),
        // As a POST, this is audited, and is closed to viewers without a token. It shows the contents of repositories.
        Row::post(
            "/api/rollouts/{name}/diff",
            "/tiphys/rollouts/diff",
            "Render the newest change, and show its differences in specs and manifests, with Secrets masked",
            diff::serve,
        )
        .takes(&[CHANGE, ("application", TEXT, "Only the Application with this NAME or NAMESPACE/NAME")]),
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
        .takes(&[CHANGE, REPLACE, AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/rollback",
            "/tiphys/rollouts/rollback",
            "Reject the change, and return all clusters to the accepted one",
            handlers::roll_back,
        )
        .takes(&[CHANGE, REASON, AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/go-back",
            "/tiphys/rollouts/go-back",
            "Return all clusters to an earlier accepted change at once",
            handlers::go_back,
        )
        .takes(&[TO, REASON, AUTHOR]),
        Row::post(
            "/api/rollouts/{name}/hotfix",
            "/tiphys/rollouts/hotfix",
            "Give a change to all clusters at once, without votes; this needs a reason",
            handlers::hotfix,
        )
        .takes(&[
            ("revision", TEXT, "The commit, digest or version of the change, in place of its number"),
            CHANGE,
            REASON,
            AUTHOR,
        ]),
        Row::post(
            "/api/rollouts/{name}/release",
            "/tiphys/rollouts/release",
            "Stop gating: all clusters get their Applications' own specs at once",
            handlers::release,
        )
        .takes(&[("unselected", FLAG, "Only the Applications that the rollout does not select"), AUTHOR]),
    ]
}
