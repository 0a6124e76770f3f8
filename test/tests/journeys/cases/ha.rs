//! Journeys with replicas of the principal.

pub(crate) mod restarts;
