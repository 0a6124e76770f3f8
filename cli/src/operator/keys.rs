//! Options for private keys and certificate lifetimes, the same as in argocd-agentctl.

use std::time::Duration;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use tiphys_core::security::pki::{Certificate, KeyAlgorithm};

use crate::failure::Failure;
use crate::output;

/// The size of the JWT signing key in bits. It is the same as in argocd-agentctl.
pub(crate) const JWT_BITS: usize = 4096;

/// Choose the private key.
#[derive(Debug, Clone, Args)]
pub(crate) struct KeyOptions {
    /// Type of the private key; by default rsa if --key-size is given, otherwise ecdsa-p256
    #[arg(long, value_name = "KIND")]
    key_algorithm: Option<Algorithm>,
    /// Size of an RSA key in bits: 2048, 3072 or 4096 (default)
    #[arg(long, value_name = "BITS")]
    key_size: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Algorithm {
    Rsa,
    #[value(name = "ecdsa-p256")]
    EcdsaP256,
    #[value(name = "ecdsa-p384")]
    EcdsaP384,
    #[value(name = "ecdsa-p521")]
    EcdsaP521,
    Ed25519,
}

impl KeyOptions {
    pub(crate) fn are_given(&self) -> bool {
        self.key_algorithm.is_some() || self.key_size.is_some()
    }

    /// Returns true if the options choose an RSA key. Generating one takes seconds, so callers tell the user.
    pub(crate) fn takes_a_moment(&self) -> bool {
        self.kind() == Some(Algorithm::Rsa)
    }

    /// Returns the algorithm that the user has chosen, or `None` if neither option is given. `--key-size` alone chooses RSA.
    fn kind(&self) -> Option<Algorithm> {
        self.key_algorithm.or_else(|| self.key_size.map(|_| Algorithm::Rsa))
    }

    /// Returns the key algorithm that the options choose, by default ECDSA P-256. Fails for an unsupported size of an RSA key,
    /// and warns if `--key-size` is given for another algorithm.
    pub(crate) fn algorithm(&self) -> Result<KeyAlgorithm, Failure> {
        if self.key_size.is_some() && !self.takes_a_moment() {
            output::say("--key-size has no effect, because the key is not an RSA key");
        }
        Ok(match self.kind() {
            None | Some(Algorithm::EcdsaP256) => KeyAlgorithm::EcdsaP256,
            Some(Algorithm::EcdsaP384) => KeyAlgorithm::EcdsaP384,
            Some(Algorithm::EcdsaP521) => KeyAlgorithm::EcdsaP521,
            Some(Algorithm::Ed25519) => KeyAlgorithm::Ed25519,
            Some(Algorithm::Rsa) => match self.key_size {
                Some(2048) => KeyAlgorithm::Rsa2048,
                Some(3072) => KeyAlgorithm::Rsa3072,
                None | Some(4096) => KeyAlgorithm::Rsa4096,
                Some(other) => {
                    return Err(Failure::usage(format!("--key-size {other}: this size is not supported"))
                        .remedy("write 2048, 3072 or 4096"));
                }
            },
        })
    }
}

pub(crate) fn days(days: u32) -> Duration {
    Duration::from_secs(24 * 60 * 60) * days
}

/// Fails if a certificate for `wanted` days would outlive its CA, because it would stop working before its own expiry date.
pub(crate) fn check_lifetime(ca: &Certificate, now: Timestamp, wanted: u32) -> Result<(), Failure> {
    let end = ca.not_after;
    let days_left = (end.as_second() - now.as_second()).div_euclid(24 * 60 * 60);
    if i64::from(wanted) <= days_left {
        return Ok(());
    }
    if days_left < 1 {
        return Err(Failure::new(format!("the CA expires at {end}"))
            .remedy("renew it with `pki renew`, or have its issuer renew it"));
    }
    let what = format!("--days {wanted}: the certificate would outlive the CA, which expires at {end}");
    Err(Failure::usage(what).remedy(format!("write {days_left} or less")))
}

/// Writes a time as argocd-agentctl does in JSON and YAML: RFC 1123 with a numeric zone. Tables have RFC 3339.
pub(crate) fn rfc1123<S: serde::Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&time.strftime("%a, %d %b %Y %H:%M:%S +0000"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(key_algorithm: Option<Algorithm>, key_size: Option<u32>) -> KeyOptions {
        KeyOptions { key_algorithm, key_size }
    }

    #[test]
    fn key_size_alone_means_rsa() {
        let made = |algorithm, size| options(algorithm, size).algorithm();
        assert_eq!(made(None, None).unwrap(), KeyAlgorithm::EcdsaP256);
        assert_eq!(made(None, Some(2048)).unwrap(), KeyAlgorithm::Rsa2048);
        assert_eq!(made(Some(Algorithm::Rsa), None).unwrap(), KeyAlgorithm::Rsa4096);
        assert_eq!(made(Some(Algorithm::EcdsaP384), Some(7)).unwrap(), KeyAlgorithm::EcdsaP384);
        assert!(made(Some(Algorithm::Rsa), Some(1024)).is_err());
    }
}
