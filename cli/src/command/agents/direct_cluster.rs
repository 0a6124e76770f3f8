//! Finds the directly managed cluster that `agent add` is for, and makes the agent its candidate.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_kube::cluster_secret::{self, agent_or_candidate, entry};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_model::text::{joined, without_credentials};

use super::handover::check_movable;
use crate::failure::{Failure, OrFail as _};
use crate::operator::Site;
use crate::output::{self, visible};

/// How many names of clusters a message lists.
const MAX_NAMED: usize = 10;

fn is_called(secret: &Secret, text: &str) -> bool {
    let server = entry(secret, "server").map(|server| server.trim_end_matches('/'));
    entry(secret, "name") == Some(text) || server == Some(text.trim_end_matches('/'))
}

/// Returns the names of the clusters that could get a candidate.
fn movable_names(secrets: &[Secret]) -> Vec<&str> {
    let movable =
        secrets.iter().filter(|secret| agent_or_candidate(secret).is_none() && check_movable(secret).is_ok());
    movable.filter_map(|secret| entry(secret, "name")).take(MAX_NAMED).collect()
}

/// Returns the Secret of the cluster whose candidate the agent is to be, or `None` if the cluster is new or has the agent
/// already. `wanted` is the value of `--cluster`. Without it, a cluster is found by the agent's name.
pub(super) fn find<'a>(
    secrets: &'a [Secret],
    agent: &AgentName,
    wanted: Option<&str>,
) -> Result<Option<&'a Secret>, Failure> {
    let own = secrets.iter().find(|secret| agent_or_candidate(secret).as_ref() == Some(agent));
    let mut matching = secrets.iter().filter(|secret| is_called(secret, wanted.unwrap_or(agent.as_str())));
    let found = match (wanted, own) {
        (None, Some(own)) => own,
        (None, None) => match matching.next().filter(|secret| agent_or_candidate(secret).is_none()) {
            Some(namesake) => namesake,
            None => return Ok(None),
        },
        (Some(wanted), _) => matching.next().ok_or_else(|| {
            Failure::new(format!(
                "Argo CD has no cluster with the name or URL {}",
                without_credentials(wanted)
            ))
            .remedy(format!(
                "these are managed directly, and have no agent yet: {}",
                joined(movable_names(secrets), "none")
            ))
        })?,
    };
    let name = found.name_any();
    if let Some(own) = own.filter(|own| own.name_any() != name) {
        return Err(Failure::new(format!("agent {agent} is for the cluster of Secret {}", own.name_any()))
            .remedy("choose another name"));
    }
    match agent_or_candidate(found) {
        Some(other) if other != *agent => {
            return Err(Failure::new(format!("the cluster of Secret {name} has the agent {other}")).remedy(
                format!("use that name; if it is only a candidate, `tiphys agent delete {other}` removes it"),
            ));
        }
        Some(_) if cluster_secret::candidate(found).is_none() => return Ok(None),
        Some(_) | None => {}
    }
    if let Some(other) =
        secrets.iter().find(|other| other.name_any() != name && is_called(other, agent.as_str()))
    {
        return Err(Failure::new(format!("the name {agent} is taken by Secret {}", other.name_any()))
            .remedy("choose another name"));
    }
    if wanted.is_some()
        && let Some(twin) = matching.find(|twin| twin.name_any() != name)
    {
        return Err(Failure::new(format!("Secrets {name} and {} both match --cluster", twin.name_any()))
            .remedy("give the cluster's URL, or delete the Secret that is not used"));
    }
    // A team that may add clusters to its project chooses their names and labels, and must not get an agent by that.
    if wanted.is_none()
        && let Some(project) = entry(found, "project")
    {
        return Err(Failure::new(format!("Secret {name} of the project {project} has the name {agent}"))
            .remedy(
                "if the agent is for that cluster, name it with --cluster; otherwise choose another name",
            ));
    }
    check_movable(found)?;
    Ok(Some(found))
}

/// Fails if `--label` would change a label of the cluster. ApplicationSets that select by it would delete their workloads.
pub(super) fn check_labels(secret: &Secret, labels: &BTreeMap<String, String>) -> Result<(), Failure> {
    for (key, wanted) in labels {
        if let Some(present) = secret.labels().get(key).filter(|present| *present != wanted) {
            return Err(Failure::usage(format!(
                "--label {key}={wanted} would replace the cluster's value {present}"
            ))
            .remedy("leave it out; the cluster keeps its labels"));
        }
    }
    Ok(())
}

/// Points a user who may have forgotten `--cluster` to that flag. A second Secret would make ApplicationSets deploy twice.
pub(super) fn mention_flag(secrets: &[Secret]) {
    let names = movable_names(secrets);
    if !names.is_empty() {
        let names = joined(names, "");
        output::say(&format!(
            "note: if Argo CD manages this cluster already, run this with --cluster instead; it has {}",
            visible(&names)
        ));
    }
}

/// Gives the cluster's Secret these labels, among which is the one that names the candidate.
pub(super) async fn label(
    site: &Site,
    secret: &Secret,
    labels: &BTreeMap<String, String>,
    dry_run: bool,
) -> Result<(), Failure> {
    let name = secret.name_any();
    let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
    let params = PatchParams { dry_run, ..PatchParams::default() };
    site.api::<Secret>()
        .patch_metadata(&name, &params, &patch)
        .await
        .or_fail(format!("cannot label Secret {name}"))?;
    let labelled = if dry_run { "would label" } else { "labelled" };
    let agent = labels.get(label::CANDIDATE_AGENT).map_or("", String::as_str);
    output::finish(&format!(
        "{labelled} Secret {name}: the control plane goes on deploying to that cluster until you run `tiphys agent handover {agent}`"
    ))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn secret(name: &str, label: Option<(&str, &str)>) -> Secret {
        let mut secret = Secret::default();
        secret.metadata.name = Some(format!("secret-{name}"));
        secret.labels_mut().extend(label.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let entries = [("name", name.to_owned()), ("server", format!("https://{name}.example.com"))];
        secret.data =
            Some(entries.map(|(key, value)| (key.to_owned(), ByteString(value.into_bytes()))).into());
        secret
    }

    #[test]
    fn cluster_is_found_by_flag_or_name_unless_taken() {
        let mut of_team = secret("team", None);
        of_team.data.get_or_insert_default().insert("project".to_owned(), ByteString(b"shop".to_vec()));
        let secrets = [
            secret("production", None),
            secret("staging", None),
            of_team,
            secret("waiting", Some((label::CANDIDATE_AGENT, "edge-2"))),
            secret("moved", Some((label::AGENT_NAME, "edge-3"))),
        ];
        for (agent, wanted, expected) in [
            ("edge-1", None, Ok(None)),
            ("production", None, Ok(Some("secret-production"))),
            ("edge-1", Some("production"), Ok(Some("secret-production"))),
            ("edge-1", Some("https://production.example.com/"), Ok(Some("secret-production"))),
            ("edge-2", None, Ok(Some("secret-waiting"))),
            ("edge-3", Some("moved"), Ok(None)),
            ("team", Some("team"), Ok(Some("secret-team"))),
            ("team", None, Err("of the project shop")),
            ("edge-1", Some("prodution"), Err("has no cluster")),
            ("edge-1", Some("waiting"), Err("has the agent edge-2")),
            ("edge-2", Some("production"), Err("is for the cluster of Secret secret-waiting")),
            ("staging", Some("production"), Err("is taken by Secret secret-staging")),
        ] {
            let found = find(&secrets, &AgentName::new(agent).unwrap(), wanted);
            match (found, expected) {
                (Ok(found), Ok(expected)) => {
                    assert_eq!(found.map(Secret::name_any).as_deref(), expected, "{agent}");
                }
                (Err(failure), Err(part)) => assert!(failure.what().contains(part), "{}", failure.what()),
                (found, _) => {
                    panic!("{agent} {wanted:?}: {:?}", found.map(|it| it.is_some()).map_err(|it| it.what()))
                }
            }
        }
    }
}
