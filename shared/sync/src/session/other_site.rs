//! Metadata by which agents learn of a control plane's other site.

/// The term of the site that serves the agent, signed with the JWT signing key. Agents send back the newest one, so that a
/// site that was replaced notices it.
pub const TERM_KEY: &str = "tiphys-site-term";
/// Host and port of the other site. Agents try it if they cannot reach this one.
pub const ADDRESS_KEY: &str = "tiphys-other-site";
/// Message of a site that serves no agents at present.
pub const ON_STANDBY: &str = "this site is on standby";
/// The ConfigMap in which an agent keeps what it knows of the sites.
pub const AGENT_CONFIG_MAP: &str = "tiphys-agent-sites";
