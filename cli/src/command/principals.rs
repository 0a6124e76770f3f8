//! `principals`: lists the running principals of a control plane.

use k8s_openapi::api::coordination::v1::Lease;
use kube::api::ListParams;
use tiphys_shared::kube::principal_lease::{LABEL, Principal, RUNNING, differences};
use tiphys_shared::process::clock;

use crate::command::fleet::warn_of_standby;
use crate::failure::Failure;
use crate::operator::{PrincipalPods, Site, Targets};
use crate::output::{self, Format, Output};

pub(super) async fn run(Output { output }: Output, targets: &Targets) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    warn_of_standby(&site).await;
    let mut rows = rows(&site).await?;
    // The Leases are the answer also for users who may not list pods.
    if let Ok(pods) = PrincipalPods::list(&site).await {
        add_pods(&mut rows, &pods);
    }
    if rows.is_empty() && output == Format::Table {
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

/// Adds the pods that have no Lease, and drops the Leases of replaced pods: one outlasts a pod that was killed, or has
/// lost the permission to delete it.
fn add_pods(rows: &mut Vec<Principal>, pods: &PrincipalPods) {
    let deployment = |pod: &str| pod.rsplitn(3, '-').nth(2).map(str::to_owned);
    let running = pods.running.iter().map(|pod| (&pod.name, pod.started, RUNNING));
    let all: Vec<_> = running.chain(pods.stuck.iter().map(|pod| (&pod.pod, None, "not-running"))).collect();
    rows.retain_mut(|row| {
        let own = all.iter().find(|(name, ..)| **name == row.name);
        if let Some((_, _, state)) = own.filter(|(_, _, state)| *state != RUNNING) {
            row.state = (*state).to_owned();
        }
        let is_sibling = |name: &str| deployment(name).is_some_and(|it| Some(it) == deployment(&row.name));
        own.is_some() || !all.iter().any(|(name, ..)| is_sibling(name))
    });
    for (name, started, state) in all {
        if rows.iter().all(|row| row.name != *name) {
            let started = started.map(|time| format!("{time:.0}")).unwrap_or_default();
            rows.push(Principal {
                name: name.clone(),
                started,
                state: state.to_owned(),
                ..Principal::default()
            });
        }
    }
    pods.stuck.iter().for_each(|pod| output::say(&output::visible(&pod.to_string())));
}

async fn rows(site: &Site) -> Result<Vec<Principal>, Failure> {
    let leases = site.api::<Lease>().list(&ListParams::default().labels(LABEL)).await;
    let now = clock::now();
    let rows = leases.map(|leases| leases.iter().map(|lease| Principal::new(lease, now)).collect());
    site.or_ask(rows, &format!("cannot list leases in namespace {}", site.namespace), "/api/principals").await
}

/// Finds a running principal by its name or address.
pub(super) async fn find_running(site: &Site, wanted: &str) -> Result<Principal, Failure> {
    let mut running = rows(site).await?;
    running.retain(|row| row.state == RUNNING);
    let names: Vec<String> = running.iter().map(|row| format!("{} ({})", row.name, row.address)).collect();
    let (names, namespace) = (names.join(", "), &site.namespace);
    let mut found = running.into_iter().filter(|row| [&row.name, &row.address].contains(&&wanted.to_owned()));
    match (found.next(), found.next()) {
        (Some(row), None) => Ok(row),
        (Some(_), Some(_)) => Err(Failure::new(format!("several principals are named {wanted}"))
            .remedy("give the address instead, as `tiphys principals` shows it")),
        (None, _) if names.is_empty() => {
            Err(Failure::new(format!("no principal in namespace {namespace} has an address for others"))
                .remedy("a principal that runs alone needs none, several need --peer-host"))
        }
        (None, _) => Err(Failure::new(format!("no running principal is named {wanted}"))
            .remedy(format!("choose one of these: {names}"))),
    }
}
