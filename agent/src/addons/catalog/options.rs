//! Options for the edge catalog.

use clap::{ArgAction, Args};
use tiphys_core::process::options;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Edge catalog")]
pub(crate) struct CatalogOptions {
    /// Keep copies of fleet-wide keys in the namespace tiphys-catalog, and send this cluster's exports to the principal
    #[arg(long, env = "TIPHYS_AGENT_CATALOG", action = ArgAction::Set, default_value = "false")]
    pub(crate) catalog: bool,
    /// Refuse the exports of further clusters when those that this cluster stores have this size
    #[arg(long, env = "TIPHYS_AGENT_CATALOG_IMPORT_LIMIT", value_name = "SIZE", default_value = "48Mi")]
    #[arg(value_parser = options::size)]
    pub(crate) catalog_import_limit: u64,
}
