//! `principals`: lists the running principals of a control plane.

use jiff::Timestamp;
use tiphys_admin::principal_lease::{Principal, RUNNING, differences};

use crate::failure::Failure;
use crate::operator::installation::Part;
use crate::operator::leases::rows;
use crate::operator::standby::warn_of_standby;
use crate::operator::{Pods, Targets};
use crate::output::{self, Output};

/// Prints the principals that have a Lease or a pod, and warns if the running ones have different options.
pub(super) async fn run(Output { output }: Output, targets: &Targets) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    warn_of_standby(&site).await;
    let mut rows = rows(&site).await?;
    // Pods only add to the list, so a user who may not list them still sees the Leases.
    if let Ok(pods) = Pods::list(&site, Part::Principal).await {
        add_pods(&mut rows, &pods);
    }
    if rows.is_empty() && output.is_table() {
        return output::finish(&format!(
            "no principal in namespace {} has an address for others: a principal that runs alone needs none, several need \
             --peer-host",
            site.namespace
        ));
    }
    output.print_rows(&rows, ["NAME", "ADDRESS", "AGENTS", "STARTED", "STATE"], |row| {
        [&row.name, &row.address, &row.agents, &row.started, &row.state]
    })?;

    let mut running = rows.iter().filter(|row| row.state == RUNNING && !row.address.is_empty());
    let Some(first) = running.next() else { return Ok(()) };
    for other in running {
        if let Some(options) = differences(&first.options, &other.options) {
            output::say(&format!(
                "the principals at {} and {} have different options: {options}",
                first.address, other.address
            ));
        }
    }
    Ok(())
}

/// A pod of a principal, with its state as the table shows it.
struct PodRow<'a> {
    name: &'a str,
    started: Option<Timestamp>,
    state: &'static str,
}

/// Corrects the `rows`, which come from Leases, with the pods that exist: it drops the Leases of replaced pods, marks the rows
/// of pods that do not run, and adds a row for each pod without a Lease. It also prints why pods do not run.
fn add_pods(rows: &mut Vec<Principal>, pods: &Pods) {
    let running =
        pods.running.iter().map(|pod| PodRow { name: &pod.name, started: pod.started, state: RUNNING });
    let stuck = pods.stuck.iter().map(|pod| PodRow { name: &pod.pod, started: None, state: "not-running" });
    let all: Vec<PodRow<'_>> = running.chain(stuck).collect();

    // A Lease outlasts a pod that was killed or may not delete it. Such a Lease is left out if its pod was replaced.
    rows.retain(|row| {
        let has_pod = all.iter().any(|pod| pod.name == row.name);
        has_pod || !all.iter().any(|pod| is_same_deployment(pod.name, &row.name))
    });
    for row in rows.iter_mut() {
        if let Some(pod) = all.iter().find(|pod| pod.name == row.name)
            && pod.state != RUNNING
        {
            row.state = pod.state.to_owned();
        }
    }

    for pod in all {
        let has_lease = rows.iter().any(|row| row.name == pod.name);
        if !has_lease {
            rows.push(Principal {
                name: pod.name.to_owned(),
                started: pod.started.map(|time| format!("{time:.0}")).unwrap_or_default(),
                state: pod.state.to_owned(),
                ..Principal::default()
            });
        }
    }
    for pod in &pods.stuck {
        output::say(&output::visible(&pod.to_string()));
    }
}

/// Returns true if two pods belong to one Deployment, judging by their names of the form DEPLOYMENT-HASH-SUFFIX.
fn is_same_deployment(pod: &str, other: &str) -> bool {
    let deployment = pod.rsplitn(3, '-').nth(2);
    deployment.is_some() && deployment == other.rsplitn(3, '-').nth(2)
}
