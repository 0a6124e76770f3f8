//! Options of argocd-agent that have no effect here.

use tiphys_core::process::options::Effect::{Ignored, Logged};
use tiphys_core::process::options::{CompatibilityOption as Row, CompatibilityTable, Kind};

#[derive(Debug, Clone)]
pub(super) struct Table;

impl CompatibilityTable for Table {
    #[rustfmt::skip]
    const OPTIONS: &'static [Row] = &[
        Row::new("full-detail", "ARGOCD_AGENT_FULL_DETAIL", "", Kind::List,
            "Log whole objects for these categories",
            Logged("--full-detail has no effect in this version; --log-level trace shows most")),
        Row::new("informer-sync-timeout", "ARGOCD_AGENT_INFORMER_SYNC_TIMEOUT", "10s", Kind::Duration,
            "Give up at start when lists take longer; Tiphys waits for them", Ignored),
        Row::new("ignore-unmanaged-apps", "ARGOCD_AGENT_IGNORE_UNMANAGED_APPS", "false", Kind::Switch,
            "Leave applications without a source alone; Tiphys always does in managed mode", Ignored),
    ];
}
