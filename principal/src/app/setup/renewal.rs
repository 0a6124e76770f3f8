//! Starts the renewal of the principal's own certificates.

use std::collections::BTreeMap;

use tiphys_core::process::options::KeyPair;
use tiphys_core::process::tasks;
use tiphys_core::security::pki::Usage;
use tiphys_kube::credentials::Reader;
use tokio_util::sync::CancellationToken;

use crate::fleet::onboarding::own_certificates::{OwnCertificate, Terms};
use crate::options::{Identity, Settings, Transport};

/// Starts a task for each Secret with a certificate of the principal, which renews it until `cancel`.
pub(super) fn start(settings: &Settings, reader: &Reader, cancel: &CancellationToken) {
    let onboarding = &settings.onboarding;
    for (name, usage) in secrets(settings) {
        let certificate = OwnCertificate {
            secrets: reader.secrets(),
            name,
            ca_secret: onboarding.ca_secret.clone(),
            terms: Terms { usage, min_lifetime: onboarding.lifetime },
        };
        tasks::spawn(cancel.clone().run_until_cancelled_owned(certificate.keep_renewed()));
    }
}

/// Returns the usage of each certificate by the name of its Secret: those of the ports, and the one that self-registration
/// copies into cluster Secrets. Certificates in files are left out.
fn secrets(settings: &Settings) -> BTreeMap<String, Usage> {
    let mut pairs = Vec::new();
    if let Transport::Tls { identity: Identity::Stored(pair), .. } = &settings.transport {
        pairs.push(pair);
    }
    if let Some(proxy) = &settings.proxy {
        pairs.push(&proxy.identity);
    }
    if let Some((pair, _)) = settings.redis_proxy.as_ref().and_then(|proxy| proxy.tls.as_ref()) {
        pairs.push(pair);
    }

    let mut secrets = BTreeMap::new();
    for pair in pairs {
        if let KeyPair::Secret(name) = pair {
            secrets.insert(name.clone(), Usage::Server);
        }
    }
    if let Some(name) = &settings.onboarding.client_certificate {
        secrets.insert(name.clone(), Usage::Client);
    }
    secrets
}
