//! Authentication: certificates, keys, tokens, passwords and agent names.

pub mod auth_rule;
pub mod blocklist;
pub mod certificate_proof;
pub mod join_token;
pub mod passwords;
pub mod pem;
pub mod pki;
pub mod secret;
pub mod spire;
pub mod tls;
pub mod token;
