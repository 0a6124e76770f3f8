//! The fleets, stand-ins and cases that several tests use. The tests in `tests/real` use them, too.

pub(crate) mod fleet;
pub(crate) mod managed_cases;
pub(crate) mod raw_agent;
pub(crate) mod redis_server;
pub(crate) mod rollout_stage;
pub(crate) mod site;
