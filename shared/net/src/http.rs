//! The HTTP server for every port except the agents' port, and the pages that all processes serve. Also has the parts that
//! both ends of the resource proxy share: refusals, the audit log, and the channels of `kubectl exec`.

pub mod audit;
pub mod bearer;
pub mod coalesced_body;
pub mod exec_channels;
pub mod local_account;
pub mod pages;
pub mod profiles;
pub mod proxy_answer;
pub mod refusal;
pub mod server;
