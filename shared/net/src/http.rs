//! The HTTP server of all ports but the agents', its common pages, and parts of the resource proxy's both ends (refusals, audit log, exec channels).

pub mod audit;
pub mod coalesced_body;
pub mod exec_channels;
pub mod local_account;
pub mod pages;
pub mod profiles;
pub mod proxy_answer;
pub mod refusal;
pub mod server;
