//! Metadata by which agents learn of a control plane's other site.

/// Metadata key for the term of the site that serves the agent, signed with the JWT signing key. A term counts failovers.
/// Agents send back the newest one that they know, so that a site that was replaced notices it.
pub const TERM_KEY: &str = "tiphys-site-term";
/// Metadata key for the host and port of the other site. Agents try that address if they cannot reach this site.
pub const ADDRESS_KEY: &str = "tiphys-other-site";
/// The error message with which a standby site refuses agents.
pub const ON_STANDBY: &str = "this site is on standby";
/// Name of the ConfigMap in which an agent stores the terms and addresses of the sites.
pub const AGENT_CONFIG_MAP: &str = "tiphys-agent-sites";
