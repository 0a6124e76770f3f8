//! Options of argocd-agent for features that this version does not have.

use tiphys_core::process::options::Effect::{Ignored, Logged};
use tiphys_core::process::options::{CompatibilityOption as Row, CompatibilityTable, Kind};

#[derive(Debug, Clone)]
pub(super) struct Table;

impl CompatibilityTable for Table {
    #[rustfmt::skip]
    const OPTIONS: &'static [Row] = &[
        Row::new("full-detail", "ARGOCD_PRINCIPAL_FULL_DETAIL", "", Kind::List,
            "Log whole objects for these categories",
            Logged("--full-detail has no effect in this version; --log-level trace shows most")),
        Row::new("event-processors", "ARGOCD_PRINCIPAL_EVENT_PROCESSORS", "10", Kind::Number,
            "Events handled at the same time; Tiphys sets its own limits", Ignored),
        Row::new("ha-failover-timeout", "ARGOCD_PRINCIPAL_HA_FAILOVER_TIMEOUT", "30s", Kind::Duration,
            "Wait this long before a failover; see --ha-auto-promote", Ignored),
        Row::new("ha-admin-port", "ARGOCD_PRINCIPAL_HA_ADMIN_PORT", "0", Kind::Port,
            "Port for `argocd-agentctl ha`, which uses the Kubernetes API instead", Ignored),
        Row::new("ha-admin-auth", "ARGOCD_PRINCIPAL_HA_ADMIN_AUTH", "", Kind::Text,
            "Certificates that may use the port for `argocd-agentctl ha`",
            Logged("--ha-admin-auth has no effect: RBAC of the Kubernetes API decides who may promote and demote")),
        Row::new("ha-admin-tls-cert", "ARGOCD_PRINCIPAL_HA_ADMIN_TLS_CERT", "", Kind::Text,
            "Certificate of the port for `argocd-agentctl ha`", Ignored),
        Row::new("ha-admin-tls-key", "ARGOCD_PRINCIPAL_HA_ADMIN_TLS_KEY", "", Kind::Text,
            "Private key of the port for `argocd-agentctl ha`", Ignored),
        Row::new("ha-admin-ca", "ARGOCD_PRINCIPAL_HA_ADMIN_CA", "", Kind::Text,
            "Client CA of the port for `argocd-agentctl ha`", Ignored),
        Row::new("ha-allowed-replication-clients", "ARGOCD_PRINCIPAL_HA_ALLOWED_REPLICATION_CLIENTS", "", Kind::List,
            "Names of sites that may copy this one",
            Logged("--ha-allowed-replication-clients has no effect: the other site needs the same JWT signing key")),
        Row::new("ha-replication-initial-ack-timeout", "ARGOCD_PRINCIPAL_HA_REPLICATION_INITIAL_ACK_TIMEOUT", "0s",
            Kind::Duration, "Wait this long for a replica's first acknowledgement", Ignored),
    ];
}
