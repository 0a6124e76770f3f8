//! `agent move`: moves an agent to another principal of the same control plane.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_admin::principal_lease::{MOVE_PREFIX, Principal};
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::timing::MOVE_TIMEOUT;
use tokio::time::Instant;

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::{Site, agent_states, leases};
use crate::output;

/// Time between two checks where the agent is connected.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Requests the move with an annotation on the Lease of the principal `to`, and waits until the agent has connected
/// there. `to` is the name or the address of a principal, as `tiphys principals` shows them.
///
/// # Errors
/// The principal does not run, or the agent is not connected or does not arrive there.
pub(super) async fn run(site: &Site, agent: &AgentName, to: &str) -> Result<(), Failure> {
    let Principal { name, address, lease, .. } = leases::find_running(site, to).await?;
    // Principals on one machine have the same name, so messages add the address.
    let name = format!("{name} ({address})");
    let from = connected_to(site, agent).await?;
    let from = from.or_fail(format!("agent {agent} is not connected, so it cannot be moved"));
    let from = from.remedy("see `tiphys agent list --output wide`")?;
    if from == address {
        return output::finish(&format!("agent {agent} is connected to {name} already"));
    }

    let request = json!({"metadata": {"annotations": {
        format!("{MOVE_PREFIX}{agent}"): clock::now().to_string(),
    }}});
    let patched = site.api::<Lease>().patch(&lease, &PatchParams::default(), &Patch::Merge(request)).await;
    patched.or_fail(format!("cannot annotate lease {}/{}", site.namespace, lease))?;

    let began = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = connected_to(site, agent).await?;
        let seconds = began.elapsed().as_secs_f64();
        if current.as_ref() == Some(&address) {
            return output::finish(&format!("agent {agent} is connected to {name} after {seconds:.1} s"));
        }
        if began.elapsed() > MOVE_TIMEOUT {
            let now = match current {
                Some(other) => format!("connected to {other}"),
                None => "not connected".to_owned(),
            };
            let what = format!("agent {agent} did not reach {name} within {seconds:.0} s; it is {now}");
            return Err(Failure::new(what).remedy(
                "check that this principal answers, and that the load balancer may choose it: with session affinity, each \
                 client stays at the same one",
            ));
        }
    }
}

/// Returns the address of the principal that the agent is connected to, or `None` if it is not connected or if only one
/// principal runs, which reports no address.
async fn connected_to(site: &Site, agent: &AgentName) -> Result<Option<String>, Failure> {
    let agents = agent_states::agents(site).await?;
    Ok(agents.into_iter().find(|row| row.name == agent.as_str()).and_then(|row| row.principal))
}
