//! A client's certificate, with the CAs through which a server has come to trust it.

use std::sync::Arc;

use jiff::Timestamp;

use super::{Certificate, Usage, verify_chain};

#[derive(Clone, Debug)]
pub struct ClientChain {
    pub leaf: Arc<Certificate>,
    /// The intermediate CAs that the client has presented.
    pub intermediates: Vec<Certificate>,
    /// The server's CA bundle.
    pub trusted: Arc<[Certificate]>,
    /// The time as of which the chain is verified.
    pub at: Timestamp,
}

impl ClientChain {
    /// Returns a CA for which `is_revoked` is true, unless the certificate is also trusted without all such CAs.
    ///
    /// Names cannot tell who has signed: a CA and its successor usually have the same one.
    pub fn revoked_issuer(&self, is_revoked: impl Fn(&Certificate) -> bool) -> Option<&Certificate> {
        let revoked = self.intermediates.iter().chain(&*self.trusted).find(|ca| is_revoked(ca))?;
        (!self.is_trusted_without(is_revoked, self.at)).then_some(revoked)
    }

    /// Returns true if the chain was trusted until one of its certificates has expired.
    pub fn has_only_expired(&self) -> bool {
        let end = self.intermediates.iter().map(|ca| ca.not_after).fold(self.leaf.not_after, Timestamp::min);
        end < self.at && self.is_trusted_without(|_| false, end)
    }

    fn is_trusted_without(&self, is_left_out: impl Fn(&Certificate) -> bool, at: Timestamp) -> bool {
        let remaining = |cas: &[Certificate]| -> String {
            cas.iter().filter(|ca| !is_left_out(ca)).map(Certificate::to_pem).collect()
        };
        let chain = self.leaf.to_pem() + &remaining(&self.intermediates);
        let verdict = verify_chain(chain.as_bytes(), remaining(&self.trusted).as_bytes(), Usage::Client, at);
        matches!(verdict, Ok(Ok(())))
    }
}

/// For callers that do not know the certificate's CAs.
impl From<Arc<Certificate>> for ClientChain {
    fn from(leaf: Arc<Certificate>) -> Self {
        Self { at: leaf.not_before, leaf, intermediates: Vec::new(), trusted: Arc::default() }
    }
}
