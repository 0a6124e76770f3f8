//! Reads the fleet's log, the ConfigMaps with the operators' pauses and resumes, and adds commands to it. This needs no running
//! principal, except for users who may not read or write ConfigMaps.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt as _;
use kube::api::ListParams;
use serde_json::Value;
use tiphys_admin::pause_log::{self, Position};
use tiphys_core::process::clock;
use tiphys_kube::client::is_forbidden;
use tiphys_model::argocd::{PRINCIPAL_IDENTITY, label};
use tiphys_model::selector::Selector;
use tiphys_rules::pause::{self, Command, Details, Invalid, Record, Request, relevant};

use crate::failure::{Failure, OrFail as _};
use crate::operator::selection::listed;
use crate::operator::standby::check_role;
use crate::operator::{ApiClient, Site, with_query};
use crate::{earlier_releases, output};

/// Returns all commands in the fleet's log, the oldest first. A principal is asked if the user may not list the ConfigMaps.
pub(super) async fn read_log(site: &Site) -> Result<Vec<Record>, Failure> {
    let records = pause_log::list(&site.api::<ConfigMap>()).await;
    let what = format!("cannot read the fleet's log in namespace {}", site.namespace);
    let mut records = site.or_ask(records, &what, "/api/cluster/history?limit=1000000").await?;
    records.sort_by_key(|record| record.version);
    Ok(records)
}

/// Returns the pauses and shutdowns in `log` that are in force now.
pub(super) fn in_force(log: &[Record]) -> Vec<Record> {
    let now = clock::now();
    pause::in_force(&relevant(log, now), now)
}

/// Checks a command, adds it to the fleet's log, and returns the stored record. A principal does both if the user may not
/// create ConfigMaps. This does not wait for any agent to apply the command.
pub(super) async fn issue(site: &Site, command: Command, request: Request) -> Result<Record, Failure> {
    if !site.may_write().await {
        let name = match command {
            Command::Running => "resume",
            Command::Pause | Command::Shutdown | Command::Pass => command.as_str(),
        };
        return ask_principal(site, name, request).await;
    }
    let position = if request.if_version.is_some() { Position::Next } else { Position::End };
    let record = check(site, command, request).await?;
    append(site, record, position).await
}

/// Asks a principal to add a command to the log, and returns the stored record. `name` is the command's verb, such as `pause`
/// or `undo`, and not the name of a pause. The principal checks the user's permission for that verb.
pub(super) async fn ask_principal(site: &Site, name: &str, mut request: Request) -> Result<Record, Failure> {
    request.updated_by = site.user().await;
    let parameters = query_parameters(request)?;
    let parameters = parameters.iter().map(|(key, value)| (key.as_str(), value));
    let path = with_query(&format!("/api/cluster/{name}"), parameters);
    let answer: Value = ApiClient::of_principals(site).await?.post_once(&path, None::<&()>).await?;
    if let Some(notice) = answer["notice"].as_str() {
        output::say(notice);
    }
    match earlier_releases::record_in_answer(answer) {
        Some(record) => Ok(record),
        None => read_log(site).await?.pop().or_fail("the command is not in the history yet"),
    }
}

/// Returns the name and the value of each field of `request` that differs from its default.
fn query_parameters(request: Request) -> Result<Vec<(String, String)>, Failure> {
    let to_json = |request: Request| serde_json::to_value(request).or_fail("cannot write the request");
    let given = to_json(request)?;
    let defaults = to_json(Request::default())?;
    let changed = given.as_object().into_iter().flatten().filter(|(key, value)| **value != defaults[key]);
    Ok(changed.map(|(key, value)| (key.clone(), output::plain(value))).collect())
}

/// Checks a command, and returns the record that it would add to the log; nothing is written. Besides an invalid request, it
/// refuses a namespace without a principal, a standby whose other site is active, and a selector that should match an agent and
/// does not.
pub(super) async fn check(site: &Site, command: Command, request: Request) -> Result<Record, Failure> {
    check_principal(site).await?;
    check_role(site).await?;
    let log = read_log(site).await?;

    let mut record = request.clone().check(command, &log, clock::now());
    // A resume or an exemption may be meant for a pause that agents still follow although the log has lost it.
    let may_mean_lost_pause = match &record {
        Ok(_) => false,
        Err(Invalid::NoSuchPause(_)) => true,
        Err(_) => command == Command::Pass,
    };
    if may_mean_lost_pause {
        let agents = agent_details(site).await;
        let unlogged =
            agents.into_iter().flat_map(|agent| agent.unlogged_pauses).map(|pause| pause.name).collect();
        record = Request { unlogged, ..request }.check(command, &log, clock::now());
    }
    let record = record.map_err(refused)?;

    if !record.may_select_none(&log) {
        check_selector(site, &record.selector).await?;
    }
    Ok(record)
}

/// Returns the agents' reports on their pauses, or none if no principal answers.
async fn agent_details(site: &Site) -> Vec<Details> {
    match ApiClient::of_principals(site).await {
        Ok(principals) => principals.get("/api/cluster/agents").await.unwrap_or_default(),
        Err(_) => Vec::new(),
    }
}

/// Turns the reason why a command is invalid into a failure with its remedy.
pub(super) fn refused(invalid: Invalid) -> Failure {
    match invalid {
        Invalid::Parameter { parameter, message } => {
            Failure::usage(format!("--{}: {message}", parameter.replace('_', "-")))
        }
        Invalid::NoSuchPause(_) => Failure::new(invalid.to_string())
            .remedy("`tiphys fleet status` lists the pauses; choose one with --name"),
        Invalid::Outdated { .. } => {
            Failure::new(invalid.to_string()).remedy("look at `tiphys fleet history` before you decide")
        }
    }
}

/// Refuses a selector that selects no agent, because the command would have no effect. If the cluster Secrets cannot be listed,
/// every selector is accepted.
async fn check_selector(site: &Site, selector: &str) -> Result<(), Failure> {
    let selected = Selector::parse(selector).unwrap_or_default();
    // A selector that matches an empty set of labels may select agents that have no cluster Secret.
    if selected.matches(&BTreeMap::new()) {
        return Ok(());
    }
    let secrets = site.api::<Secret>().list_metadata(&ListParams::default().labels(label::AGENT_NAME)).await;
    // Operators of the fleet need no permission to list Secrets.
    let Ok(secrets) = secrets else { return Ok(()) };
    if secrets.items.iter().any(|secret| selected.matches(secret.labels())) {
        return Ok(());
    }
    // An agent without a cluster Secret has only one label, with its name.
    let has_name = |name: String| selected.matches(&[(label::AGENT_NAME.to_owned(), name)].into());
    if listed(site).await.into_iter().any(has_name) {
        return Ok(());
    }
    let namespace = &site.namespace;
    let label = label::AGENT_NAME;
    Err(Failure::new(format!("--selector: the cluster Secret of no agent matches {selector}")).remedy(
        format!("`kubectl --namespace {namespace} get secrets --selector {label} --show-labels` lists them"),
    ))
}

/// Writes `record` to the log in the user's name, and returns it with the version that it has got. If another command has taken
/// the next version, this fails with `Position::Next`, and uses a later one with `Position::End`. No principal is asked.
pub(super) async fn append(site: &Site, mut record: Record, position: Position) -> Result<Record, Failure> {
    let user = site.user().await;
    record.updated_by =
        if user.is_empty() { std::env::var("USER").unwrap_or_default() } else { user.clone() };
    record.authenticated_as = user;
    let written = pause_log::append(&site.api::<ConfigMap>(), record, position).await;
    written.or_fail(format!("cannot write to the fleet's log in namespace {}", site.namespace))
}

/// Fails if no principal has ever run in the namespace, as on an agent's cluster, because a command would have no effect
/// there. Each principal leaves a ConfigMap with its identity.
async fn check_principal(site: &Site) -> Result<(), Failure> {
    let by_name = ListParams::default().fields(&format!("metadata.name={PRINCIPAL_IDENTITY}"));
    let found = match site.api::<ConfigMap>().list_metadata(&by_name).await {
        // A user without this permission reads the log through a principal, which proves that one runs.
        Err(error) if is_forbidden(&error) => return Ok(()),
        listed => listed.or_fail(format!("cannot read ConfigMaps in namespace {}", site.namespace))?,
    };
    if !found.items.is_empty() {
        return Ok(());
    }
    let what = format!("no principal has run in namespace {} of {}", site.namespace, site.server);
    Err(Failure::new(what).remedy("choose the control plane with --principal-context and --namespace"))
}
