//! Size and fingerprint of a signing key.

use rcgen::{KeyPair, PublicKeyData as _};
use sha2::{Digest as _, Sha256};

use super::Error;
use super::key_set::{public_jwk, unusable};
use crate::security::pem;
use crate::security::secret::Secret;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyInfo {
    pub bits: usize,
    /// The SHA-256 of the public key (the DER of its `SubjectPublicKeyInfo`), in lower-case hex.
    pub fingerprint: String,
}

/// Returns the size and the fingerprint of a JWT signing key in PEM.
///
/// # Errors
/// Fails with [`Error::Key`] if it is not a private RSA key.
pub fn inspect_key(key: &Secret) -> Result<KeyInfo, Error> {
    let jwk = public_jwk(key)?;
    let bits = match &jwk.algorithm {
        jsonwebtoken::jwk::AlgorithmParameters::RSA(parameters) => modulus_bits(&parameters.n),
        _ => None,
    };
    let bits = bits.ok_or_else(|| Error::Key("it is not an RSA key".into()))?;
    let pair = KeyPair::try_from(&pem::private_key(key.expose()).map_err(unusable)?).map_err(unusable)?;
    Ok(KeyInfo { bits, fingerprint: hex::encode(Sha256::digest(pair.subject_public_key_info())) })
}

/// Returns the number of bits of an RSA modulus, which is given in base64url without leading zero bytes.
fn modulus_bits(modulus: &str) -> Option<usize> {
    use base64::Engine as _;
    let bytes = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(modulus).ok()?;
    let zeros = bytes.first()?.leading_zeros() as usize;
    Some(bytes.len() * 8 - zeros)
}

#[cfg(test)]
mod tests {
    use super::super::Issuer;
    use super::*;

    #[test]
    fn key_info_has_size_and_fingerprint() {
        let key = Issuer::generate_key(2048).unwrap();
        let facts = inspect_key(&key).unwrap();
        assert_eq!(facts.bits, 2048);
        assert_eq!(facts.fingerprint.len(), 64);
        assert_eq!(inspect_key(&key).unwrap(), facts);
        assert_ne!(inspect_key(&Issuer::generate_key(2048).unwrap()).unwrap().fingerprint, facts.fingerprint);
        assert!(matches!(inspect_key(&Secret::from("nothing")), Err(Error::Key(_))));
    }
}
