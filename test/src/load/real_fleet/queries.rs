//! The questions of somebody who is on call: the requests of the web page, and `tiphys apps`.

use std::path::Path;
use std::process::Stdio;

use anyhow::ensure;
use serde::Serialize;
use tokio::process::Command;
use tokio::time::Instant;

use super::hub::Hub;
use crate::load::latency::round;
use crate::load::principals::process::page;

/// The requests of the page's list of clusters, of its list of Applications, and of a search for an image that all of them run.
const REQUESTS: [&str; 3] =
    ["/api/fleet", "/api/applications?limit=50", "/api/applications?limit=50&search=shop:1.4.2"];
/// The first command prints all Applications.
const COMMANDS: [&str; 3] = ["apps", "apps --problems", "apps app-1"];

/// The time until a request or a command has ended.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Query {
    pub(super) query: String,
    pub(super) duration_ms: f64,
}

impl Query {
    fn ended(query: String, start: Instant) -> Self {
        Self { query, duration_ms: round(1000.0 * start.elapsed().as_secs_f64()) }
    }
}

/// Asks each question once, so that the first finds the principal as cold as a person would. `program` runs the commands.
pub(super) async fn ask(hub: &Hub, program: &Path) -> anyhow::Result<Vec<Query>> {
    let mut queries = Vec::new();
    for path in REQUESTS {
        let start = Instant::now();
        page(hub.metrics_port, path).await?;
        queries.push(Query::ended(format!("GET {path}"), start));
    }
    for line in COMMANDS {
        let mut tiphys = Command::new(program);
        tiphys.args(line.split(' ')).arg("--kubeconfig").arg(hub.control.cluster.kubeconfig());
        tiphys.env("HOME", hub.control.folder()).stdin(Stdio::null()).kill_on_drop(true);
        let start = Instant::now();
        let output = tiphys.output().await?;
        ensure!(output.status.success(), "tiphys {line}: {}", String::from_utf8_lossy(&output.stderr));
        queries.push(Query::ended(format!("tiphys {line}"), start));
    }
    Ok(queries)
}
