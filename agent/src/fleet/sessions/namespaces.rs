//! Maps namespaces of the control plane to namespaces of this cluster.

use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_model::pattern::NamePattern;
use tiphys_model::{Kind, ResourceKey};

/// The rules for the namespace that a resource of the control plane gets on this cluster.
#[derive(Debug)]
pub(crate) struct Namespaces {
    /// The namespace of Argo CD and the agent.
    own: String,
    /// Applications keep the namespace that they have at the control plane, which is called destination-based mapping.
    keep_namespaces: bool,
    /// The namespaces besides `own` to which the agent may write Applications. They matter only with destination-based mapping,
    /// and an empty list allows only `own`.
    allowed: Vec<NamePattern>,
    /// The namespace of Argo CD at the control plane, which is known after the first connection. Its Applications are mapped to
    /// `own`, even if namespaces are kept.
    principal: GivenName,
}

/// A name that the agent learns from the principal. Each connection sets it again, because the certificate or the principal may have
/// changed.
#[derive(Debug, Default)]
pub(super) struct GivenName(Mutex<Option<Arc<str>>>);

impl GivenName {
    pub(super) fn set(&self, name: &str) {
        *self.0.lock() = Some(name.into());
    }

    /// Returns the name, or `None` before the first connection.
    pub(super) fn get(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    #[error(
        "namespace {0:?} is not among the namespaces that this agent may write to (--allowed-namespaces)"
    )]
    NotAllowed(String),
    #[error("the resource has no name")]
    NoName,
}

impl Namespaces {
    /// Creates the rules for an agent in the namespace `own`. `keep_namespaces` turns destination-based mapping on, with which
    /// Applications may also be in the `allowed` namespaces.
    pub(crate) fn new(own: String, keep_namespaces: bool, allowed: Vec<NamePattern>) -> Self {
        Self { own, keep_namespaces, allowed, principal: GivenName::default() }
    }

    /// Returns the namespace of Argo CD and the agent.
    pub(crate) fn own(&self) -> &str {
        &self.own
    }

    /// Returns true if Applications keep the namespace that they have at the control plane (destination-based mapping).
    pub(crate) fn are_kept(&self) -> bool {
        self.keep_namespaces
    }

    /// Returns the only namespace in which Applications are watched, or `None` for all namespaces with destination-based mapping.
    pub(crate) fn of_applications(&self) -> Option<&str> {
        if self.keep_namespaces { None } else { Some(&self.own) }
    }

    /// Records the namespace of Argo CD at the control plane.
    pub(crate) fn set_control_plane(&self, namespace: &str) {
        self.principal.set(namespace);
    }

    /// Returns the local key for the control plane's resource `namespace`/`name`. Fails if the name is empty, or if the agent may
    /// not write to the resulting namespace.
    pub(crate) fn key(&self, kind: Kind, namespace: &str, name: &str) -> Result<ResourceKey, Error> {
        if name.is_empty() {
            return Err(Error::NoName);
        }
        // Some kinds have a fixed namespace of their own.
        if kind.namespace(&self.own) != self.own {
            return Ok(ResourceKey::new(kind, kind.namespace(&self.own), name));
        }
        let namespace = match kind {
            Kind::Application if self.keep_namespaces && !self.is_remapped(namespace) => namespace,
            _ => self.own.as_str(),
        };
        if namespace != self.own && !self.allowed.iter().any(|pattern| pattern.matches(namespace)) {
            return Err(Error::NotAllowed(namespace.chars().take(80).collect()));
        }
        Ok(ResourceKey::new(kind, namespace, name))
    }

    /// Returns true if Applications of this control plane namespace are moved to the agent's own, although namespaces are kept.
    /// That holds for the namespace of the control plane's Argo CD.
    pub(crate) fn is_remapped(&self, namespace: &str) -> bool {
        self.keep_namespaces
            && namespace != self.own
            && self.principal.get().is_some_and(|principal| *principal == *namespace)
    }

    /// Returns the control plane's namespace for a local namespace of Applications, under destination-based mapping. The agent's
    /// own namespace becomes that of the control plane's Argo CD, once that is known. All others keep their names.
    pub(crate) fn to_control_plane(&self, namespace: &str) -> String {
        match self.principal.get() {
            Some(principal) if namespace == self.own => principal.to_string(),
            _ => namespace.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespaces(keep: bool, allowed: Vec<NamePattern>) -> Namespaces {
        Namespaces::new("argocd".into(), keep, allowed)
    }

    #[test]
    fn events_reach_only_allowed_namespaces() {
        let one = namespaces(false, vec![]);
        for named in ["kube-system", "", "argocd", "../x"] {
            assert_eq!(one.key(Kind::Application, named, "a").unwrap().namespace, "argocd");
        }
        let many = namespaces(true, vec![NamePattern::new("team-*").unwrap()]);
        assert_eq!(many.key(Kind::Application, "team-a", "a").unwrap().namespace, "team-a");
        assert_eq!(many.key(Kind::AppProject, "kube-system", "a").unwrap().namespace, "argocd");
        assert_eq!(many.key(Kind::FleetKeys, "team-a", "a").unwrap().namespace, "tiphys-catalog");
        assert!(many.key(Kind::Application, "kube-system", "a").is_err());
        assert_eq!(many.key(Kind::Application, "team-a", ""), Err(Error::NoName));
    }

    #[test]
    fn principals_namespace_is_mapped_to_agents() {
        let many = namespaces(true, vec![NamePattern::new("team-*").unwrap()]);
        many.set_control_plane("gitops");
        assert_eq!(many.key(Kind::Application, "gitops", "a").unwrap().namespace, "argocd");
        assert!(many.is_remapped("gitops") && !many.is_remapped("team-a"));
        assert_eq!(many.to_control_plane("argocd"), "gitops");
        assert_eq!(many.to_control_plane("team-a"), "team-a");
        many.set_control_plane("moved");
        assert!(many.is_remapped("moved") && !many.is_remapped("gitops"));
    }
}
