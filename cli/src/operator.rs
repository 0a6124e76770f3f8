//! Code shared by operators' commands: choosing clusters, writing Secrets, asking for confirmation.

pub(crate) mod agent_states;
pub(crate) mod argocd;
pub(crate) mod authority;
pub(crate) mod blocklist;
pub(crate) mod client;
pub(crate) mod cluster_secrets;
mod confirm;
mod discovery;
mod fallback;
pub(crate) mod installation;
pub(crate) mod join_token;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod local;
pub(crate) mod machine;
pub(crate) mod names;
pub(crate) mod outside_pods;
pub(crate) mod principal_address;
pub(crate) mod probes;
pub(crate) mod refusal;
pub(crate) mod runs;
pub(crate) mod scrape;
pub(crate) mod selection;
pub(crate) mod shell;
mod site;
pub(crate) mod standby;
pub(crate) mod status;
mod subcommand;
mod targets;
pub(crate) mod timeline;
pub(crate) mod write;

pub(crate) use self::client::{ApiClient, with_query};
pub(crate) use self::confirm::Consent;
pub(crate) use self::discovery::Pods;
pub(crate) use self::site::Site;
pub(crate) use self::subcommand::command_with;
pub(crate) use self::targets::Targets;
pub(crate) use self::write::DryRun;
use crate::failure::Failure;
use crate::runtime;

/// Runs the `work` of a command on one thread. SIGINT, SIGTERM or SIGHUP drops it, and the command fails as interrupted.
/// Dropping is safe, because each object is written in a single request.
pub(crate) fn run(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    runtime::run(1, async move |stop| {
        stop.run_until_cancelled(work).await.unwrap_or_else(|| Err(Failure::interrupted()))
    })
}
