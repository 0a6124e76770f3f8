//! Shows the graph of which clusters look up the services of which others.

use axum::extract::{Query, State};
use axum::{Extension, Json};
use http::Uri;
use serde::Deserialize;
use tiphys_admin::topology::Topology as Answer;

use crate::addons::topology::Topology;
use crate::endpoint::row::{FLAG, Row};
use crate::endpoint::{FLEET, Parts, Refused, Running};
use crate::fleet::sessions::other_principals::OtherPrincipal;

#[derive(Debug, Deserialize)]
struct Options {
    #[serde(default)]
    all: bool,
}

/// Answers with the edges of the graph. Each principal knows those of its own agents, so the others are asked too, unless this
/// request comes from one of them.
async fn show(
    State(parts): State<Parts>,
    Running(topology): Running<Topology>,
    Query(Options { all }): Query<Options>,
    uri: Uri,
    other: Option<Extension<OtherPrincipal>>,
) -> Result<Json<Answer>, Refused> {
    let mut edges = topology.edges(all);
    if other.is_none() {
        let others = parts.principal.agents.ask_principals::<Answer>(&uri).await?;
        edges.extend(others.into_iter().flat_map(|other| other.edges));
    }
    // Two principals can both remember a disconnected agent. Of equal edges, the one that was used last comes first and stays.
    edges.sort_by(|one, other| {
        let by_clusters = (&one.from, &one.to).cmp(&(&other.from, &other.to));
        by_clusters.then(other.last_used.cmp(&one.last_used))
    });
    edges.dedup_by(|next, kept| (&next.from, &next.to) == (&kept.from, &kept.to));
    Ok(Json(Answer { edges }))
}

/// Returns the row that shows the graph.
pub(crate) fn rows() -> Vec<Row> {
    vec![
        Row::get("/api/topology", FLEET, "The graph of service lookups and messages between clusters", show)
            .takes(&[("all", FLAG, "Also the pruned edges that were used within a week")]),
    ]
}
