//! Code that exists only for earlier releases of Tiphys: for their principals, their roles, and the data that they have stored.
//!
//! A commit stands for a build of 0.1.0, because those builds all share that version. Accommodations of later releases name a
//! version.
//!
//! Each item names the newest build that needs it. These accommodations are only an attribute, a match arm or an
//! entry of a list, and stay where they are used:
//!
//! - `ignored_pauses` of `operator::agent_states::AgentRow` has a default, because principals of c12f8e6 do not send it.
//! - `command::agents::argocd_manifests` serves the flag of that name, which scripts for 0.2.0 pass to `agent add`.
//! - `command::explain::find_answer` computes the answer itself if no principal gives one. Principals of c12f8e6 lack
//!   `/api/explain`.
//! - `operator::status::read_report` reads a principal's metrics if its `/api/fleet` lacks the counters, as that of c79e909e
//!   does. argocd-agent and a standby need this, too.
//! - The template of `daemon::machine::config` has `bus.tls_first` as a comment while it is off, because c79e909e refuses that key.
//! - `operator::status::known_agents` takes the names of agents from cluster Secrets if no principal lists them. Principals of
//!   70f95f1 lack that list, as do those of argocd-agent.
//! - `command::validate::permissions::of_principal` requires access to the ConfigMap `tiphys-clusters`, in which principals of
//!   40fe948 record each agent's cluster.

use std::collections::BTreeMap;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::Value;
use tiphys_rules::pause::Record;
use tiphys_rules::rollouts::report::Report;

use crate::failure::Failure;

/// The default of `--metrics-port` in c12f8e6.
const METRICS_PORT: u16 = 8000;

/// The way to a principal's metrics port through the API server's proxy for pods.
///
/// The commands of c12f8e6 have used this proxy, so the roles of their users allow a GET there, and no port-forward.
pub(crate) struct PodProxy {
    api_server: Client,
    /// The path at the API server below which the port's pages are found.
    prefix: String,
}

impl PodProxy {
    pub(crate) fn new(api_server: Client, namespace: &str, pod: &str, port: u16) -> Self {
        Self { api_server, prefix: format!("/api/v1/namespaces/{namespace}/pods/{pod}:{port}/proxy") }
    }

    /// Sends a GET for `path` at the pod's port, and returns the response when its headers have arrived.
    pub(crate) async fn get(&self, path: &str) -> Result<Response<Body>, kube::Error> {
        let request = Request::get(format!("{}{path}", self.prefix)).body(Vec::new().into());
        self.api_server.send(request.map_err(kube::Error::HttpError)?).await
    }
}

/// Returns the metrics port in the recorded `options` of an embedded control plane's principal, or `None` if it is turned off
/// or is not a number. A principal of c12f8e6 records only these options, and not its address.
pub(crate) fn metrics_port_in_options(options: &BTreeMap<String, String>) -> Option<u16> {
    let port = match options.get("metrics-port") {
        Some(port) => port.parse().ok()?,
        None => METRICS_PORT,
    };
    if port == 0 { None } else { Some(port) }
}

/// Returns the stored record in a principal's answer to a pause, a resume or a similar command. Returns `None` for the answer
/// of a principal of c12f8e6, which lacks it. The caller must then read the record from the fleet's log.
pub(crate) fn record_in_answer(mut answer: Value) -> Option<Record> {
    serde_json::from_value(answer["record"].take()).ok()
}

/// Returns true if an `existing` kubeconfig entry without the marker of `tiphys kubeconfig` counts as that command's own,
/// because it equals the `wanted` one. Builds before 70f95f1 did not mark their entries.
pub(crate) fn is_own_unmarked_entry(existing: &Value, wanted: &Value) -> bool {
    existing == wanted
}

/// Returns the error for a `principal` whose metrics port lacks the route `path`, as those of 40fe948 lack that of rollouts.
pub(crate) fn unknown_route(principal: &str, path: &str) -> Failure {
    Failure::new(format!("{principal} does not know {path}"))
        .remedy("upgrade it to the version of this command")
}

/// Returns the error for a `principal` that has refused a parameter of the query with this `message`, as those of c79e909e refuse
/// the number of a rollout's change. Returns `None` if the message is about something else.
pub(crate) fn unknown_parameter(principal: &str, message: &str) -> Option<Failure> {
    let details = message.strip_prefix("Failed to deserialize query string")?;
    let (_, rest) = details.split_once("unknown field `")?;
    let (parameter, _) = rest.split_once('`')?;
    Some(unknown_route(principal, &format!("--{parameter}")))
}

/// Fails if `report` has a change but no history, as those of principals of c79e909e do. Such a report does not say which
/// revisions a change deploys.
pub(crate) fn require_rollout_history(report: &Report) -> Result<(), Failure> {
    if report.change.is_some() && report.history.is_empty() {
        return Err(Failure::new("the principal reports no history of changes")
            .remedy("upgrade it to the version of this command"));
    }
    Ok(())
}

/// Returns the error for a `server` that lacks the routes of remote commands, as the principals of c12f8e6 do.
pub(crate) fn no_remote_commands(server: &str) -> Failure {
    Failure::new(format!("{server} knows no remote commands")).remedy(
        "upgrade it to the version of this command; --api needs its web port, not that of the metrics",
    )
}

/// Returns true if an agent's image with this tag lacks `--proxy-deny-secrets`, and so would not start with the chart's role `read`.
pub(crate) fn lacks_role_read(tag: &str) -> bool {
    tag.trim_start_matches('v').starts_with("0.1.")
}

/// Returns true if a principal's image with this tag sends settings only with `--sync-controller-settings`, as that of 0.2.0 does.
pub(crate) fn lacks_settings_on_request(tag: &str) -> bool {
    lacks_role_read(tag) || tag.trim_start_matches('v').starts_with("0.2.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_parameter_calls_for_an_upgrade() {
        let unknown = "Failed to deserialize query string: change: unknown field `change`, expected `vote`";
        let failure = unknown_parameter("the principal", unknown).unwrap();
        assert_eq!(failure.what(), "the principal does not know --change");

        let invalid = "Failed to deserialize query string: change: invalid digit found in string";
        assert!(unknown_parameter("the principal", invalid).is_none());
    }
}
