//! Checks the permissions of the principal's or agent's service account.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReviewSpec, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::Api;
use kube::api::PostParams;
use tiphys_admin::{agent_registry, held_deletion};
use tiphys_core::model::resource::{Removal, Selector};
use tiphys_core::model::{AgentName, Kind, Mode, catalog};
use tiphys_core::process::options::Problem;
use tiphys_kube::self_review;
use tiphys_principal::routing::LAST_VALID as GLOBAL_PROJECTS;

use super::snapshot::{Facts, PrincipalOptions};
use crate::failure::error_chain;
use crate::operator::Site;
use crate::operator::installation::{Installation, Part};

const READ: &[&str] = &["get", "list", "watch"];
/// One of the Secrets with join tokens. The installed role names all of them.
const TOKENS: &str = "argocd-agent-join-tokens-0";
/// Check at most this many agents' namespaces.
const AGENTS: usize = 20;

/// A required permission.
pub(in crate::command) struct Need {
    /// Without a verb. The namespace is `None` for all namespaces, and a name restricts the permission to one object.
    pub(in crate::command) attributes: ResourceAttributes,
    pub(in crate::command) verbs: Vec<&'static str>,
}

fn need(resource: &str, namespace: Option<&str>, verbs: &[&'static str], name: Option<&str>) -> Need {
    let api = Kind::ALL.into_iter().map(|kind| kind.info().api).find(|api| api.3 == resource);
    let group = api.map_or("", |api| api.0);
    let attributes = ResourceAttributes {
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        namespace: namespace.map(str::to_owned),
        name: name.map(str::to_owned),
        ..ResourceAttributes::default()
    };
    Need { attributes, verbs: verbs.to_vec() }
}

/// Permissions for the resources of a synchronised kind. `has_copies`: this side writes them.
fn of_kind(kind: Kind, namespace: Option<&str>, has_copies: bool) -> Vec<Need> {
    let (info, resource) = (kind.info(), kind.info().api.3);
    let name = match info.selector {
        Selector::Name(name) => Some(name),
        Selector::All | Selector::Label(..) | Selector::HasLabel(_) => None,
    };
    let verbs = match info.removal {
        _ if !has_copies => READ,
        Removal::Delete | Removal::KeepIfUsed => &["get", "list", "watch", "create", "update", "delete"],
        Removal::Empty => &["get", "list", "watch", "create", "update"],
        Removal::Keep => &["get", "list", "watch", "update"],
    };
    // Kubernetes cannot limit the permission to create to a name.
    let (unnamed, named): (Vec<_>, Vec<_>) =
        verbs.iter().copied().partition(|verb| *verb == "create" && name.is_some());
    let creation = (!unnamed.is_empty()).then(|| need(resource, namespace, &unnamed, None));
    [need(resource, namespace, &named, name)].into_iter().chain(creation).collect()
}

/// Permissions of a principal in `namespace` for all kinds of Argo CD, without writes in the namespaces of agents.
pub(in crate::command) fn of_principal_for_kinds(namespace: &str) -> Vec<Need> {
    let needs = |kind: Kind| match kind.info().is_in_all_namespaces {
        true => of_kind(kind, None, false),
        false => of_kind(kind, Some(namespace), kind.is_published()),
    };
    Kind::of_argocd().flat_map(needs).collect()
}

/// Permissions of a principal in `namespace`.
pub(super) fn of_principal(namespace: &str, agents: impl Iterator<Item = AgentName>) -> Vec<Need> {
    let own = Some(namespace);
    let mut needs = of_principal_for_kinds(namespace);
    needs.extend([
        need("configmaps", own, &["get", "update"], Some(held_deletion::KNOWN_ORIGINALS)),
        need("configmaps", own, &["get", "list", "watch", "update"], Some(held_deletion::CONFIG_MAP)),
        need("configmaps", own, &["get", "update"], Some(agent_registry::LEGACY_CLUSTERS)),
        // One stands for all of the registry.
        need("configmaps", own, &["get", "update"], agent_registry::shards().next().as_deref()),
        need("configmaps", own, &["get", "update"], Some(GLOBAL_PROJECTS)),
        // The log of fleet control.
        need("configmaps", own, &["list", "watch"], None),
    ]);
    needs.extend(
        agents.take(AGENTS).map(|agent| need("applications", Some(agent.as_str()), &["update"], None)),
    );
    needs
}

/// Permissions of a principal for adding new agents. `signs` is false if it lacks the CA's key.
pub(super) fn of_onboarding(namespace: &str, options: &PrincipalOptions, signs: bool) -> Vec<Need> {
    let own = Some(namespace);
    let joins = options.joins && signs;
    let mut needs = Vec::new();
    if joins {
        needs.push(need("secrets", own, &["patch"], Some(TOKENS)));
    }
    if options.registers {
        needs.push(need("secrets", own, &["create", "update"], None));
    } else if joins && options.proxy {
        needs.push(need("secrets", own, &["create"], None));
    }
    needs
}

/// Permissions of an agent in `namespace`.
pub(in crate::command) fn of_agent(namespace: &str, mode: Mode) -> Vec<Need> {
    let own = Some(namespace);
    let merged =
        Kind::ALL.into_iter().filter(|kind| kind.merged_entries().is_some() && mode == Mode::Managed);
    let kinds = Kind::of_argocd().chain(merged).flat_map(|kind| of_kind(kind, own, mode == Mode::Managed));
    // For refreshes and operations from the control plane.
    kinds.chain((mode == Mode::Autonomous).then(|| need("applications", own, &["update"], None))).collect()
}

/// Permissions that `--catalog` adds. Principals write the maps with exports, and agents renew a Lease.
pub(super) fn of_catalog(part: Part) -> Vec<Need> {
    let own = Some(catalog::NAMESPACE);
    let maps =
        need("configmaps", own, &["get", "list", "watch", "create", "update", "patch", "delete"], None);
    let mut leases = need("leases", own, &["get", "create", "update", "patch"], None);
    leases.attributes.group = Some("coordination.k8s.io".to_owned());
    match part {
        Part::Principal => vec![maps],
        Part::Agent => vec![maps, leases],
    }
}

/// Asks the API server for each permission, and records missing ones in `facts`.
pub(super) async fn check(site: &Site, installation: &Installation, needs: Vec<Need>, facts: &mut Facts) {
    let account = installation.service_account.as_ref();
    facts.identity = match account {
        Some(account) => format!("the service account {}/{account}", site.namespace),
        None => "the current user".to_owned(),
    };
    let user = account.map(|account| format!("system:serviceaccount:{}:{account}", site.namespace));
    for need in needs {
        for verb in &need.verbs {
            let attributes = ResourceAttributes { verb: Some((*verb).to_owned()), ..need.attributes.clone() };
            match may(site, attributes, user.clone()).await {
                Ok(true) => {}
                Ok(false) => facts.denied.push(need.told(verb)),
                // An API server without access reviews has no access control.
                Err(kube::Error::Api(status)) if status.code == 404 => return,
                Err(error) => {
                    facts.unseen.push(Problem::new(
                        format!(
                            "cannot check the permissions of {}: {}",
                            facts.identity,
                            error_chain(&error)
                        ),
                        "run this command with permission to create subjectaccessreviews",
                    ));
                    return;
                }
            }
        }
    }
}

impl Need {
    fn told(&self, verb: &str) -> String {
        let ResourceAttributes { resource, namespace, name, .. } = &self.attributes;
        let objects: Vec<&str> = resource.iter().chain(name).map(String::as_str).collect();
        let place = namespace.as_ref().map(|name| format!("namespace {name}"));
        format!("{verb} {} in {}", objects.join(" "), place.as_deref().unwrap_or("all namespaces"))
    }
}

async fn may(site: &Site, attributes: ResourceAttributes, user: Option<String>) -> Result<bool, kube::Error> {
    let resource_attributes = Some(attributes);
    if user.is_none() {
        let spec = SelfSubjectAccessReviewSpec { resource_attributes, ..Default::default() };
        return self_review::may(&site.client, spec).await;
    }
    let everyone = "system:serviceaccounts";
    let groups = vec![
        everyone.to_owned(),
        format!("{everyone}:{}", site.namespace),
        "system:authenticated".to_owned(),
    ];
    let spec =
        SubjectAccessReviewSpec { resource_attributes, user, groups: Some(groups), ..Default::default() };
    let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
    let answer = Api::all(site.client.clone()).create(&PostParams::default(), &review).await?;
    Ok(answer.status.is_some_and(|status| status.allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needed_permissions_depend_on_mode_and_options() {
        let agent = AgentName::new("edge-1").unwrap();
        let told = |needs: Vec<Need>| -> Vec<String> {
            needs.iter().flat_map(|need| need.verbs.iter().map(|verb| need.told(verb))).collect()
        };
        let principal = told(of_principal("argocd", std::iter::once(agent)));
        assert!(principal.contains(&"watch applications in all namespaces".to_owned()));
        assert!(principal.contains(&"update applications in namespace edge-1".to_owned()));
        assert!(principal.contains(&"get configmaps argocd-gpg-keys-cm in namespace argocd".to_owned()));
        assert!(!principal.iter().any(|need| need.starts_with("create secrets")));
        let onboarding = |joins, registers, signs| {
            let options =
                PrincipalOptions { joins, registers, ..crate::command::validate::options::unknown() };
            told(of_onboarding("argocd", &options, signs))
        };
        let (take, create) = (
            format!("patch secrets {} in namespace argocd", tiphys_admin::join_secret::name("0")),
            "create secrets in namespace argocd".to_owned(),
        );
        assert_eq!(onboarding(true, false, true), [take.clone(), create.clone()]);
        assert_eq!(onboarding(true, false, false), Vec::<String>::new(), "without a key nobody joins");
        let update = "update secrets in namespace argocd".to_owned();
        assert_eq!(onboarding(true, true, true), [take, create, update]);
        assert_eq!(onboarding(false, false, true), Vec::<String>::new());
        let autonomous = told(of_agent("argocd", Mode::Autonomous));
        assert!(!autonomous.iter().any(|need| need.starts_with("delete")), "{autonomous:?}");
        assert!(
            told(of_agent("argocd", Mode::Managed))
                .contains(&"create secrets in namespace argocd".to_owned())
        );
    }
}
