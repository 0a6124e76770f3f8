//! Extracts the options that the checks need.

use tiphys_agent::options as agent_options;
use tiphys_core::process::options::{KeyPair, Setting, boolean};
use tiphys_model::pattern::NamePattern;
use tiphys_principal::options as principal_options;

use super::snapshot::PrincipalOptions;
use crate::operator::names;

/// Returns the name of the Secret that holds a certificate with its key, or `None` if they are in files.
fn secret(pair: &KeyPair) -> Option<&String> {
    match pair {
        KeyPair::Secret(name) => Some(name),
        KeyPair::Files { .. } => None,
    }
}

/// Returns the options to assume for a principal whose own cannot be read: the default names of Secrets, both proxies, all
/// namespaces allowed, and mapping by namespace. The checks run with these, but the agent's mapping is not compared with them.
pub(super) fn unknown() -> PrincipalOptions {
    PrincipalOptions {
        allowed: NamePattern::new("*").into_iter().collect(),
        tls: Some(names::PRINCIPAL_TLS.to_owned()),
        ca: Some(names::CA.to_owned()),
        proxy_tls: Some(names::PROXY_TLS.to_owned()),
        jwt: Some(names::JWT.to_owned()),
        redis_proxy: true,
        proxy: true,
        syncs_unscoped_repositories: true,
        ..PrincipalOptions::default()
    }
}

/// Returns the options to assume for a principal whose `values` can be read but not validated, for example because they name a
/// file in its pod. They are those of [`unknown`] with the real mapping, on which many checks depend.
pub(super) fn unvalidated(values: &[Setting]) -> PrincipalOptions {
    let mapping = values.iter().find(|setting| setting.key == "destination-based-mapping");
    match mapping.and_then(|setting| boolean(&setting.value).ok()) {
        Some(by_destination) => PrincipalOptions { by_destination, is_mapping_known: true, ..unknown() },
        None => unknown(),
    }
}

/// Extracts the options that the checks need from a principal's settings.
pub(super) fn principal(settings: &principal_options::Settings) -> PrincipalOptions {
    use principal_options::{Identity, Roots, TokenKey, Transport};
    let mut tls = None;
    let mut ca = None;
    let mut jwt = None;
    if let Transport::Tls { identity, roots, .. } = &settings.transport {
        if let Identity::Stored(pair) = identity {
            tls = secret(pair).cloned();
        }
        if let (Roots::Secret(name), Identity::Stored(_) | Identity::Generated) = (roots, identity) {
            ca = Some(name.clone());
        }
    }
    if let TokenKey::Secret(name) = &settings.token_key {
        jwt = Some(name.clone());
    }
    PrincipalOptions {
        allowed: settings.sync.allowed_namespaces.clone(),
        by_destination: settings.sync.destination_based_mapping,
        is_mapping_known: true,
        ignores_destinations: settings.sync.ignore_destinations,
        syncs_unscoped_repositories: settings.sync.unscoped_repositories,
        rendered: Some(settings.repo_server.agents.clone()),
        tls,
        ca,
        proxy_tls: settings.proxy.as_ref().and_then(|proxy| secret(&proxy.identity)).cloned(),
        jwt,
        creates_namespaces: settings.sync.namespace_creation.is_some(),
        redis_proxy: settings.redis_proxy.is_some(),
        proxy: settings.proxy.is_some(),
        joins: settings.onboarding.enrolment,
        registers: settings.onboarding.client_certificate.is_some(),
        admits_unregistered: !settings.onboarding.requires_registration
            && settings.onboarding.client_certificate.is_none(),
    }
}

/// The names of the Secrets that an agent reads for TLS. Each is `None` if the agent uses no Secret for that purpose.
#[derive(Clone, Copy, Default)]
pub(super) struct AgentSecrets<'a> {
    /// The Secret with the agent's certificate and key.
    pub(super) certificate: Option<&'a String>,
    /// The Secret with the CAs that the agent trusts.
    pub(super) ca: Option<&'a String>,
}

pub(super) fn agent_secrets(transport: &agent_options::Transport) -> AgentSecrets<'_> {
    use agent_options::{Roots, Transport};
    match transport {
        Transport::Plaintext | Transport::Spire { .. } => AgentSecrets::default(),
        Transport::Tls { identity, roots: Some(Roots::Secret(ca)), .. } => {
            AgentSecrets { certificate: secret(identity), ca: Some(ca) }
        }
        Transport::Tls { identity, .. } => AgentSecrets { certificate: secret(identity), ca: None },
    }
}
