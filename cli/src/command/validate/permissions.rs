//! Checks the permissions of the principal's or agent's service account.

use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReviewSpec, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::Api;
use kube::api::PostParams;
use tiphys_admin::{agent_registry, held_deletion};
use tiphys_core::process::options::Problem;
use tiphys_kube::client::is_not_found;
use tiphys_kube::self_review;
use tiphys_model::resource::{Removal, Selector};
use tiphys_model::{AgentName, Kind, Mode, catalog};
use tiphys_principal::routing::LAST_VALID as GLOBAL_PROJECTS;

use super::snapshot::{Facts, PrincipalOptions};
use crate::failure::error_chain;
use crate::operator::Site;
use crate::operator::installation::{Installation, Part};

const READ: &[&str] = &["get", "list", "watch"];
/// One of the Secrets with join tokens. Checking one is enough, because the installed Role names all of them.
const TOKENS: &str = "argocd-agent-join-tokens-0";
/// The most agents in whose namespaces permissions are checked, because each check is a request.
const MAX_AGENTS: usize = 20;

/// A permission that the principal or agent requires: some verbs on some objects.
pub(in crate::command) struct Need {
    /// The objects to which the verbs apply; the field `verb` is not set. A namespace of `None` means all namespaces, and a
    /// name restricts the permission to one object.
    pub(in crate::command) attributes: ResourceAttributes,
    pub(in crate::command) verbs: Vec<&'static str>,
}

/// Whether the principal or agent only reads the resources of a kind, or also writes copies of them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// Returns the permission for `verbs` on `resource`, which is the plural of a synchronised kind or of one in the core group. A
/// `namespace` of `None` means all namespaces, and a `name` of `None` all objects.
fn need(resource: &str, namespace: Option<&str>, verbs: &[&'static str], name: Option<&str>) -> Need {
    let mut apis = Kind::ALL.into_iter().map(|kind| kind.info().api);
    let group = apis.find(|(.., plural)| *plural == resource).map_or("", |(group, ..)| group);
    let attributes = ResourceAttributes {
        group: Some(group.to_owned()),
        resource: Some(resource.to_owned()),
        namespace: namespace.map(str::to_owned),
        name: name.map(str::to_owned),
        ..ResourceAttributes::default()
    };
    Need { attributes, verbs: verbs.to_vec() }
}

/// Returns the permissions that a side needs to synchronise a kind in `namespace`, or in all namespaces for `None`.
fn of_kind(kind: Kind, namespace: Option<&str>, access: Access) -> Vec<Need> {
    let info = kind.info();
    let (.., resource) = info.api;
    let name = match info.selector {
        Selector::Name(name) => Some(name),
        Selector::All | Selector::Label(..) | Selector::HasLabel(_) => None,
    };
    let verbs = match info.removal {
        _ if access == Access::Read => READ,
        Removal::Delete | Removal::KeepIfUsed => &["get", "list", "watch", "create", "update", "delete"],
        Removal::Empty => &["get", "list", "watch", "create", "update"],
        Removal::Keep => &["get", "list", "watch", "update"],
    };
    // Kubernetes cannot limit the permission to create to a name.
    let (unnamed, named): (Vec<_>, Vec<_>) =
        verbs.iter().copied().partition(|verb| *verb == "create" && name.is_some());
    let mut needs = vec![need(resource, namespace, &named, name)];
    if !unnamed.is_empty() {
        needs.push(need(resource, namespace, &unnamed, None));
    }
    needs
}

/// Returns the permissions that a principal in `namespace` needs for all kinds of Argo CD, apart from writes in the
/// namespaces of agents.
pub(in crate::command) fn of_principal_for_kinds(namespace: &str) -> Vec<Need> {
    let mut needs = Vec::new();
    for kind in Kind::of_argocd() {
        if kind.info().is_in_all_namespaces {
            needs.extend(of_kind(kind, None, Access::Read));
        } else {
            let access = if kind.is_published() { Access::Write } else { Access::Read };
            needs.extend(of_kind(kind, Some(namespace), access));
        }
    }
    needs
}

/// Returns the permissions that a principal in `namespace` needs: for Argo CD's kinds, for its own ConfigMaps, and for
/// the Applications in the namespaces of the first `MAX_AGENTS` of the `agents`.
pub(super) fn of_principal(namespace: &str, agents: impl Iterator<Item = AgentName>) -> Vec<Need> {
    let own = Some(namespace);
    let mut needs = of_principal_for_kinds(namespace);
    needs.extend([
        need("configmaps", own, &["get", "update"], Some(held_deletion::KNOWN_ORIGINALS)),
        need("configmaps", own, &["get", "list", "watch", "update"], Some(held_deletion::CONFIG_MAP)),
        need("configmaps", own, &["get", "update"], Some(agent_registry::LEGACY_CLUSTERS)),
        // The first ConfigMap of the registry stands for all of them.
        need("configmaps", own, &["get", "update"], agent_registry::shards().next().as_deref()),
        need("configmaps", own, &["get", "update"], Some(GLOBAL_PROJECTS)),
        // The fleet's log of pauses has a ConfigMap for each command.
        need("configmaps", own, &["list", "watch"], None),
    ]);
    needs.extend(
        agents.take(MAX_AGENTS).map(|agent| need("applications", Some(agent.as_str()), &["update"], None)),
    );
    needs
}

/// Returns the permissions on Secrets that a principal needs to use up join tokens and to write cluster Secrets, as far as its
/// options turn those on. `signs` is false if it lacks the CA's key, so that no cluster can join with a token.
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

/// Returns the permissions that an agent in `namespace` needs. A managed agent writes copies, and an autonomous one mostly
/// reads.
pub(in crate::command) fn of_agent(namespace: &str, mode: Mode) -> Vec<Need> {
    let own = Some(namespace);
    match mode {
        Mode::Managed => {
            let merged = Kind::ALL.into_iter().filter(|kind| kind.merged_entries().is_some());
            Kind::of_argocd().chain(merged).flat_map(|kind| of_kind(kind, own, Access::Write)).collect()
        }
        Mode::Autonomous => {
            let mut needs: Vec<Need> =
                Kind::of_argocd().flat_map(|kind| of_kind(kind, own, Access::Read)).collect();
            // The agent writes the refreshes and operations that the control plane requests.
            needs.push(need("applications", own, &["update"], None));
            needs
        }
    }
}

/// Returns the permissions that `--catalog` adds. Both sides write the catalog's ConfigMaps, and agents also renew a Lease.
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

/// Asks the API server whether the installation's ServiceAccount has each permission, or the current user if it runs in no pod,
/// and records missing ones in `facts.denied`. If a review fails, the remaining permissions are not checked; that is noted in
/// `facts.unseen`, unless the API server has no access reviews.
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
                Ok(false) => facts.denied.push(need.describe(verb)),
                // An API server without access reviews has no access control.
                Err(error) if is_not_found(&error) => return,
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
    /// Returns one verb of this permission as text, such as `list secrets in namespace argocd`.
    fn describe(&self, verb: &str) -> String {
        let ResourceAttributes { resource, namespace, name, .. } = &self.attributes;
        let objects: Vec<&str> = resource.iter().chain(name).map(String::as_str).collect();
        let place = namespace.as_ref().map(|name| format!("namespace {name}"));
        format!("{verb} {} in {}", objects.join(" "), place.as_deref().unwrap_or("all namespaces"))
    }
}

/// Asks the API server whether the ServiceAccount `user` has a permission, or for `None` whether the current user has it.
pub(super) async fn may(
    site: &Site,
    attributes: ResourceAttributes,
    user: Option<String>,
) -> Result<bool, kube::Error> {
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
            needs.iter().flat_map(|need| need.verbs.iter().map(|verb| need.describe(verb))).collect()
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
