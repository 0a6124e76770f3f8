//! The settings for a connection to Kafka.

use std::path::PathBuf;

use tiphys_core::security::secret::Secret;

/// The addresses and credentials for Kafka. Files with credentials are read again at each new connection, so they can
/// be replaced at any time.
#[derive(Clone, Debug)]
pub struct Access {
    /// The bootstrap brokers, each as `HOST:PORT`, separated by commas.
    pub brokers: String,
    pub tls: Option<Tls>,
    pub login: Option<Login>,
}

#[derive(Clone, Debug)]
pub struct Tls {
    /// The file with the CA that signs the brokers' certificates, or `None` to trust the system's CAs.
    pub ca: Option<PathBuf>,
    /// The files with the client certificate and its key, or `None` to present no certificate.
    pub identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, Debug)]
pub struct Login {
    pub mechanism: Mechanism,
    pub username: String,
    pub password: Password,
}

#[derive(Clone, Debug)]
pub enum Password {
    Given(Secret),
    File(PathBuf),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mechanism {
    Plain,
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
}
