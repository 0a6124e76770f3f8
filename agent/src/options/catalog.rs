//! Options for the edge catalog.

use clap::{ArgAction, Args};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Edge catalog")]
pub(super) struct CatalogOptions {
    /// Keep copies of the fleet's keys in the namespace tiphys-catalog, and send this cluster's exports to the principal
    #[arg(long, env = "TIPHYS_AGENT_CATALOG", action = ArgAction::Set, default_value = "false")]
    pub(super) catalog: bool,
}
