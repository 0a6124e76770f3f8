//! Private keys of CAs and issued certificates.

use rcgen::{
    KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ECDSA_P521_SHA512, PKCS_ED25519,
    PKCS_RSA_SHA256, RsaKeySize,
};

use super::{Error, PublicKey, generate_error};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyAlgorithm {
    /// ECDSA with the curve P-256. Its keys are small and fast, and all TLS libraries support them.
    #[default]
    EcdsaP256,
    EcdsaP384,
    EcdsaP521,
    /// Ed25519, which not all TLS libraries support.
    Ed25519,
    /// RSA with 2048 bits. Generating such a key takes up to a second.
    Rsa2048,
    /// RSA with 3072 bits. Generating such a key takes seconds.
    Rsa3072,
    /// RSA with 4096 bits. Generating such a key takes seconds.
    Rsa4096,
}

impl KeyAlgorithm {
    /// Returns the algorithm that is closest to that of `key`.
    pub(super) fn like(key: PublicKey) -> Self {
        match (key.kind, key.bits) {
            ("RSA", 0..=2048) => Self::Rsa2048,
            ("RSA", 2049..=3072) => Self::Rsa3072,
            ("RSA", _) => Self::Rsa4096,
            ("ECDSA", 384) => Self::EcdsaP384,
            ("ECDSA", 521) => Self::EcdsaP521,
            ("Ed25519", _) => Self::Ed25519,
            _ => Self::EcdsaP256,
        }
    }

    pub(super) fn generate(self) -> Result<KeyPair, Error> {
        match self {
            Self::EcdsaP256 => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
            Self::EcdsaP384 => KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384),
            Self::EcdsaP521 => KeyPair::generate_for(&PKCS_ECDSA_P521_SHA512),
            Self::Ed25519 => KeyPair::generate_for(&PKCS_ED25519),
            Self::Rsa2048 => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048),
            Self::Rsa3072 => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_3072),
            Self::Rsa4096 => KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_4096),
        }
        .map_err(generate_error)
    }
}
