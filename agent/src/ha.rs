//! Two pods of one agent. The agent's failover to a standby is part of connecting, in `fleet::sessions`.

pub(crate) mod handover;
