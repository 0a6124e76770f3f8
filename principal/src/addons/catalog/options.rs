//! Options for the edge catalog.

use clap::{ArgAction, Args};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Edge catalog")]
pub(crate) struct CatalogOptions {
    /// Send fleet-wide keys from the namespace tiphys-catalog to agents, and store the exports of their clusters there
    #[arg(long, env = "TIPHYS_PRINCIPAL_CATALOG", action = ArgAction::Set, default_value = "false")]
    pub(crate) catalog: bool,
}
