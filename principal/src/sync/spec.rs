//! The resources that each agent must have, and the form in which it gets them.

pub(crate) mod agent_namespaces;
pub(crate) mod foreign_writes;
pub(crate) mod ignored_dependencies;
pub(crate) mod inventory;
pub(crate) mod projection;
