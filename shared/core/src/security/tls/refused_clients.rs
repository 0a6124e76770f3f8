//! The clients that a server has refused in the handshake, although one of its CAs has signed their certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::security::pki::Certificate;

/// Further clients are not noted until these have been taken. They retry, and are noted then.
const MAX_NOTED: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateFault {
    Expired,
    Revoked,
}

/// The client has not proved that it has the certificate's key, so this may only inform.
#[derive(Debug)]
pub struct RefusedClient {
    pub certificate: Arc<Certificate>,
    pub fault: CertificateFault,
}

/// The refused clients by their fingerprints. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct RefusedClients(Arc<Mutex<BTreeMap<String, RefusedClient>>>);

impl RefusedClients {
    pub(super) fn note(&self, certificate: Arc<Certificate>, fault: CertificateFault) {
        let mut noted = self.0.lock();
        if noted.len() < MAX_NOTED {
            noted.insert(certificate.fingerprint.clone(), RefusedClient { certificate, fault });
        }
    }

    pub(super) fn take(&self) -> Vec<RefusedClient> {
        std::mem::take(&mut *self.0.lock()).into_values().collect()
    }
}
