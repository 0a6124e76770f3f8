//! Extracts the options that the checks need.

use tiphys_agent::options as agent_options;
use tiphys_core::process::options::{KeyPair, NamePattern};
use tiphys_principal::options as principal_options;

use super::snapshot::PrincipalOptions;
use crate::operator::names;

fn secret(pair: &KeyPair) -> Option<&String> {
    match pair {
        KeyPair::Secret(name) => Some(name),
        KeyPair::Files { .. } => None,
    }
}

/// Stand-in for unreadable options, chosen to cause no further findings.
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

pub(super) fn principal(settings: &principal_options::Settings) -> PrincipalOptions {
    use principal_options::{Identity, Roots, TokenKey, Transport};
    let (mut tls, mut ca, mut jwt) = (None, None, None);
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
        ignores_destinations: settings.sync.ignore_destinations,
        syncs_unscoped_repositories: settings.sync.unscoped_repositories,
        rendered: Some(settings.repo_server.iter().flat_map(|it| it.agents.clone()).collect()),
        tls,
        ca,
        proxy_tls: settings.proxy.as_ref().and_then(|proxy| secret(&proxy.identity)).cloned(),
        jwt,
        creates_namespaces: settings.sync.namespace_creation.is_some(),
        redis_proxy: settings.redis_proxy.is_some(),
        proxy: settings.proxy.is_some(),
        joins: settings.onboarding.enrolment,
        registers: settings.onboarding.client_certificate.is_some(),
    }
}

/// Names of the Secrets with an agent's certificate and with the CAs that it trusts. `None` if it uses files instead.
pub(super) fn agent_secrets(transport: &agent_options::Transport) -> (Option<&String>, Option<&String>) {
    use agent_options::{Roots, Transport};
    match transport {
        Transport::Plaintext | Transport::Spire { .. } => (None, None),
        Transport::Tls { identity, roots: Some(Roots::Secret(ca)), .. } => (secret(identity), Some(ca)),
        Transport::Tls { identity, .. } => (secret(identity), None),
    }
}
