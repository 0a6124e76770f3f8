//! Translates the control plane's Redis keys to this cluster's, with the same mapping as for Applications, and their values back.

use std::io;
use std::sync::Arc;

use tiphys_kube::informer::Store;
use tiphys_model::cache_key::CacheKey;
use tiphys_model::managed_resources::Renaming;
use tiphys_model::{Kind, Mode, ResourceKey, resource_tree};
use tokio::sync::watch;

use crate::argocd_settings::ArgoCdSettings;
use crate::fleet::sessions::namespaces::{self, Namespaces};
use crate::fleet::sessions::principal::Principal;

/// The reasons for which the agent refuses to read a key or to subscribe to a channel.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refused {
    #[error("the key does not belong to an application")]
    NotOfApplication,
    #[error(transparent)]
    Elsewhere(#[from] namespaces::Error),
    #[error("this agent's applications are in namespace {0:?} at the control plane, not in {1:?}")]
    OtherAgent(String, String),
    #[error("there are too many subscriptions")]
    TooMany,
}

/// The name of a key or channel in this cluster's Redis, with the local Application that it belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalKey {
    pub(super) application: ResourceKey,
    pub(super) name: String,
}

/// Translates keys and channels of the control plane's Redis into those of this cluster's, in which an Application may have
/// another namespace. It refuses those that belong to no Application.
#[derive(Clone, Debug)]
pub(super) struct KeyTranslator {
    pub(super) principal: Arc<Principal>,
    pub(super) applications: Store,
    /// The settings of this cluster's Argo CD, or `None` until they have been read.
    pub(super) settings: watch::Receiver<Option<ArgoCdSettings>>,
}

impl KeyTranslator {
    /// Returns the name that a key of the control plane's Redis has in this cluster's, or `None` if its Application is not on
    /// this cluster or not shared with the control plane. Fails for a key of no Application, or in a namespace that is not
    /// allowed.
    pub(super) fn key(&self, key: &str) -> Result<Option<String>, Refused> {
        let local = self.channel(key)?;
        Ok(self.is_shared(&local.application).then_some(local.name))
    }

    /// Returns the local name of a channel. Unlike [`Self::key`], this works before the Application has arrived here.
    pub(super) fn channel(&self, channel: &str) -> Result<LocalKey, Refused> {
        let name = self.principal.agent_name();
        local(self.principal.mode(), self.principal.namespaces(), name.as_deref(), channel)
    }

    /// Translates a value of this cluster's key `local` for the control plane's key `key`. This can take a second of CPU time.
    pub(super) fn value(&self, key: &str, local: &str, value: Vec<u8>) -> Vec<u8> {
        let (Some(there), Some(here)) = (CacheKey::parse(key), CacheKey::parse(local)) else { return value };
        let translated = if there.tree_channel().is_some() {
            self.tree(&there, &value)
        } else {
            self.managed_resources(&there, &here, &value)
        };
        match translated {
            Ok(Some(translated)) => translated,
            Ok(None) => value,
            Err(error) => {
                tracing::warn!(key, %error, "cannot parse a value of this cluster's redis; sending it unchanged");
                value
            }
        }
    }

    /// Gives the child Applications in a resource tree of an autonomous cluster the namespace of their copies, so that links in
    /// Argo CD's UI lead to them. Returns `None` if the tree needs no change.
    fn tree(&self, there: &CacheKey<'_>, value: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let (Mode::Autonomous, Some(namespace_of_copies)) = (self.principal.mode(), there.namespace) else {
            return Ok(None);
        };
        resource_tree::move_children(value, self.principal.namespaces().own(), namespace_of_copies)
    }

    /// Marks managed resources with the name that their Application has at the control plane. `argocd app diff` marks the
    /// manifests of `--revision` and `--local` with that name, so every resource would differ otherwise. Returns `None` if both
    /// sides use the same name.
    fn managed_resources(
        &self,
        there: &CacheKey<'_>,
        here: &CacheKey<'_>,
        value: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        if here.namespace == there.namespace {
            return Ok(None);
        }
        let tracking = self.settings.borrow().clone().unwrap_or_default().tracking;
        let from = here.instance_name();
        let to = there.instance_name();
        Renaming { from: &from, to: &to, label: tracking.written_label() }.apply(value).map(Some)
    }

    /// Returns true if the Application exists on this cluster, and the control plane knows it.
    pub(super) fn is_shared(&self, application: &ResourceKey) -> bool {
        let local = self.applications.get(application);
        local.is_some_and(|local| self.principal.is_shared(Kind::Application, &local))
    }
}

/// Translates a key of the control plane's Redis into this cluster's, and finds the Application that it belongs to.
///
/// `agent` is the control plane's name for this agent, if known. An autonomous agent accepts only keys in the namespace of that
/// name.
fn local(mode: Mode, namespaces: &Namespaces, agent: Option<&str>, key: &str) -> Result<LocalKey, Refused> {
    let key = CacheKey::parse(key).ok_or(Refused::NotOfApplication)?;
    let own = namespaces.own();
    let application = match (mode, key.namespace) {
        (Mode::Managed, Some(namespace)) => namespaces.key(Kind::Application, namespace, key.name)?,
        // Without a namespace, the Application is in Argo CD's own namespace, on both sides.
        (Mode::Managed, None) => ResourceKey::new(Kind::Application, own, key.name),
        (Mode::Autonomous, namespace) => {
            let namespace = namespace.unwrap_or_default();
            if let Some(agent) = agent.filter(|agent| *agent != namespace) {
                return Err(Refused::OtherAgent(agent.to_owned(), namespace.to_owned()));
            }
            ResourceKey::new(Kind::Application, own, key.name)
        }
    };
    // Argo CD leaves its own namespace out of keys.
    let namespace = Some(application.namespace.as_str()).filter(|namespace| *namespace != own);
    let name = key.in_namespace(namespace);
    Ok(LocalKey { application, name })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tiphys_model::pattern::NamePattern;

    use super::*;

    fn namespaces(keep: bool) -> Namespaces {
        let allowed = vec![NamePattern::new("team-*").unwrap()];
        let namespaces = Namespaces::new("argocd".into(), keep, allowed);
        namespaces.set_control_plane("gitops");
        namespaces
    }

    fn name(mode: Mode, keep: bool, application: &str) -> Result<String, Refused> {
        let key = format!("app|resources-tree|{application}|1.8.3.gz");
        local(mode, &namespaces(keep), Some("edge"), &key).map(|local| local.name)
    }

    fn tree(application: &str) -> Result<String, Refused> {
        Ok(format!("app|resources-tree|{application}|1.8.3.gz"))
    }

    #[test]
    fn key_is_translated_to_local_application() {
        assert_eq!(name(Mode::Managed, false, "edge_shop"), tree("shop"));
        assert_eq!(name(Mode::Autonomous, false, "edge_shop"), tree("shop"));
        assert_eq!(name(Mode::Managed, true, "team-a_shop"), tree("team-a_shop"));
        // In the namespace of the control plane's Argo CD, named or not.
        assert_eq!(name(Mode::Managed, true, "shop"), tree("shop"));
        assert_eq!(name(Mode::Managed, true, "gitops_shop"), tree("shop"));
        // In a namespace that belongs to Argo CD only on this cluster.
        assert_eq!(name(Mode::Managed, true, "argocd_shop"), tree("shop"));
    }

    #[test]
    fn foreign_key_is_refused_with_reason() {
        let refused = |mode, keep, application| name(mode, keep, application).unwrap_err().to_string();
        assert!(refused(Mode::Managed, true, "kube-system_shop").contains("--allowed-namespaces"));
        assert!(refused(Mode::Autonomous, false, "other_shop").contains("\"edge\""));
        assert!(refused(Mode::Autonomous, false, "shop").contains("\"edge\""));
        assert_eq!(name(Mode::Managed, false, "a_b_c"), Err(Refused::NotOfApplication));
        let other = local(Mode::Managed, &namespaces(false), None, "cluster|info|x|1.8.3.gz");
        assert_eq!(other, Err(Refused::NotOfApplication));
    }

    proptest! {
        #[test]
        fn local_key_is_always_in_allowed_namespace(
            application in "([a-z-]{1,8}_)?[a-z]{1,3}", keep in any::<bool>(), managed in any::<bool>(),
        ) {
            let mode = if managed { Mode::Managed } else { Mode::Autonomous };
            let key = format!("app|managed-resources|{application}|1.8.3");
            if let Ok(local) = local(mode, &namespaces(keep), None, &key) {
                let namespace = local.application.namespace.as_str();
                prop_assert!(namespace == "argocd" || (keep && managed && namespace.starts_with("team-")));
                let parsed = CacheKey::parse(&local.name).unwrap();
                prop_assert_eq!(parsed.namespace.unwrap_or("argocd"), namespace);
                prop_assert_eq!(parsed.name, local.application.name);
            }
        }
    }
}
