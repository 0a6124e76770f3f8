//! `topology`: shows which cluster looks up whose services.

use clap::{ArgAction, Args, ValueEnum};
use tiphys_admin::topology::{Edge, Topology};
use tiphys_core::process::clock;

use crate::failure::Failure;
use crate::operator::{ApiClient, Targets};
use crate::output::{self, Format, Table};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # who has used edge-7 this week?
  tiphys topology --all | grep edge-7
  # draw it with Graphviz
  tiphys topology -o dot | dot -Tsvg > t.svg")]
pub(super) struct Options {
    /// Also list pruned edges that were used within a week
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    all: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: GraphFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum GraphFormat {
    Table,
    Wide,
    Json,
    Yaml,
    // Graphviz reads this format. No doc comment here: clap would print it in the help.
    Dot,
}

/// Prints which cluster's edge catalog looks up services of which other cluster, as a table, as data, or as a graph for Graphviz.
pub(super) async fn run(Options { all, output }: Options, targets: &Targets) -> Result<(), Failure> {
    let principals = ApiClient::of_principals(&targets.control_plane().await?).await?.with_long_timeout();
    let topology: Topology = principals.get(&format!("/api/topology?all={all}")).await?;
    // Tables leave out the edges that were never used, which exist only because a cluster has just connected. They would
    // hide the others.
    let used: Vec<_> = topology.edges.iter().filter_map(|edge| Some((edge, edge.last_used?))).collect();
    let format = match output {
        GraphFormat::Dot => return output::line(&dot(&topology)),
        GraphFormat::Table | GraphFormat::Wide if used.is_empty() => {
            let period = if all { "within a week" } else { "lately; --all shows the last week" };
            return output::finish(&format!(
                "no cluster has looked up another one or sent it a message {period}"
            ));
        }
        GraphFormat::Table => Format::Table,
        GraphFormat::Wide => Format::Wide,
        GraphFormat::Json => Format::Json,
        GraphFormat::Yaml => Format::Yaml,
    };
    format.print(&topology, || {
        Table::of(["FROM", "TO", "WEIGHT", "LAST USED"], &used, |(edge, last)| {
            let weight = if edge.weight > 0.0 { format!("{:.2}", edge.weight) } else { "pruned".to_owned() };
            [
                edge.from.to_string(),
                edge.to.to_string(),
                weight,
                format!("{} ago", output::age(*last, clock::now())),
            ]
        })
    })
}

/// Returns the topology as a graph in Graphviz's language, in which unused and pruned edges are dashed. The names of agents
/// need no escaping there.
fn dot(topology: &Topology) -> String {
    let line = |Edge { from, to, weight, last_used }: &Edge| {
        let style = if *weight > 0.0 && last_used.is_some() { "solid" } else { "dashed" };
        format!("  \"{from}\" -> \"{to}\" [label=\"{weight:.2}\", style={style}];\n")
    };
    format!("digraph topology {{\n{}}}", topology.edges.iter().map(line).collect::<String>())
}
