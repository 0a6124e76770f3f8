//! Checks that Argo CD's UI can read a cluster's resources if syncs impersonate service accounts.
//!
//! From 3.5 on, Argo CD's server impersonates the account of an Application's AppProject also when it reads. The agent passes that
//! on, for which it needs a permission that only the chart's role `all` has.

use std::collections::BTreeSet;

use k8s_openapi::api::authorization::v1::ResourceAttributes;
use tiphys_model::argocd::{Application, ProjectSpec, SETTINGS, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::name_matches;
use tiphys_model::versions::MinorVersion;

use super::check::Check;
use super::finding::Findings;
use super::permissions;
use super::snapshot::{Edge, Facts};
use crate::operator::argocd::SERVER;
use crate::operator::{Site, shell};

const SETTING: &str = "application.sync.impersonation.enabled";
const SERVER_IMPERSONATES_SINCE: MinorVersion = MinorVersion { major: 3, minor: 5 };
/// The most service accounts that are checked, because each check is a request.
const MAX_REVIEWS: usize = 20;
/// The service account that the agent's chart and manifests create.
const USUAL_ACCOUNT: &str = "argocd-agent-agent";

/// Returns the namespace and name of each service account that the cluster's Applications can be synced with.
fn accounts(facts: &Facts) -> BTreeSet<(&str, &str)> {
    let mut accounts = BTreeSet::new();
    for application in facts.applications.iter().flatten() {
        let mut projects = facts.projects.iter().flatten();
        let Some(project) = projects.find(|it| it.name() == project_of(application)) else { continue };
        let destination = Application::of(application).spec().destination().namespace();
        let namespace = if destination.is_empty() { &facts.namespace } else { destination };
        for entry in
            ProjectSpec::of(project).json()["destinationServiceAccounts"].as_array().into_iter().flatten()
        {
            let pattern = entry["namespace"].as_str().unwrap_or_default();
            if let Some(account) = entry["defaultServiceAccount"].as_str()
                && name_matches(pattern, destination)
            {
                accounts.insert(account.split_once(':').unwrap_or((namespace, account)));
                break;
            }
        }
    }
    accounts
}

/// Asks the API server whether the agent may impersonate the accounts. Returns `None` if the agent runs in no pod, or a review
/// fails.
pub(super) async fn review(site: &Site, facts: &Facts) -> Option<bool> {
    let user =
        format!("system:serviceaccount:{}:{}", site.namespace, facts.installation.service_account.as_ref()?);
    for (namespace, name) in accounts(facts).into_iter().take(MAX_REVIEWS) {
        let attributes = ResourceAttributes {
            verb: Some("impersonate".to_owned()),
            resource: Some("serviceaccounts".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(name.to_owned()),
            ..ResourceAttributes::default()
        };
        if !permissions::may(site, attributes, Some(user.clone())).await.ok()? {
            return Some(false);
        }
    }
    Some(true)
}

/// Warns if the control plane's server impersonates accounts, unless the agent is known to be allowed that.
pub(super) fn check(findings: &mut Findings<'_>, edge: &Edge, control: &Facts) {
    let facts = &edge.facts;
    let server_impersonates = control.config_entry(SETTINGS, SETTING) == Some("true")
        && control.version(SERVER).is_none_or(|version| version >= SERVER_IMPERSONATES_SINCE);
    let has_proxy = facts.option("enable-resource-proxy") != Some("false");
    let names: BTreeSet<&str> = accounts(facts).into_iter().map(|(_, name)| name).collect();
    if !server_impersonates || !has_proxy || names.is_empty() || facts.may_impersonate == Some(true) {
        return;
    }

    let verdict =
        if facts.may_impersonate.is_some() { "because the agent may not" } else { "unless the agent may" };
    let kubectl = shell::kubectl(&facts.access, &facts.namespace);
    let account = facts.installation.service_account.as_deref().unwrap_or(USUAL_ACCOUNT);
    let role = format!("{account}-sync-impersonation");
    let names = Vec::from_iter(names).join(",");
    // With `apply`, the command can be repeated when there are further accounts.
    let apply = |object: String| {
        format!("{kubectl} create {object} --dry-run=client --output yaml | {kubectl} apply --filename -")
    };
    let create_role = apply(format!(
        "clusterrole {role} --verb impersonate --resource serviceaccounts --resource-name {}",
        shell::quoted(&names)
    ));
    let bind = apply(format!(
        "clusterrolebinding {role} --clusterrole {role} --serviceaccount {}:{account}",
        facts.namespace
    ));
    findings.warn(
        Check::SyncImpersonation,
        format!(
            "with sync impersonation, Argo CD's server {SERVER_IMPERSONATES_SINCE} and newer reads live manifests, Events and logs as \
             the service accounts {names}, which fails {verdict} impersonate them. Allowing that gives the control plane their \
             permissions"
        ),
        format!("{create_role} && {bind}"),
    );
}
