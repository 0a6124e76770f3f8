//! Connects to Kafka, and explains its errors.

use std::time::Duration;

use krafka::auth::{AuthConfig, TlsConfig};
use krafka::error::{ErrorCode, KrafkaError};
use tiphys_core::process::options::{Problem, read_text};

use crate::addons::kafka::access::{Access, Login, Mechanism, Password, Tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the client caches a topic's metadata. New partitions are noticed after this time.
const METADATA_MAX_AGE: Duration = Duration::from_secs(10);
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{}", .0.message)]
    File(Problem),
    #[error(transparent)]
    Kafka(#[from] KrafkaError),
    /// A partition has unread records, and polls return none of them, as happens without the ACL to read.
    #[error("the broker has records, and does not hand them out")]
    Stalled,
}

impl Access {
    pub(super) async fn connect(&self) -> Result<krafka::Kafka, Error> {
        let connecting = krafka::Kafka::builder(&self.brokers)
            .client_id("tiphys-principal")
            .security(self.security().map_err(Error::File)?)
            .connect_timeout(CONNECT_TIMEOUT)
            .request_timeout(REQUEST_TIMEOUT)
            .metadata_max_age(METADATA_MAX_AGE)
            .allow_auto_create_topics(true)
            .connect();
        Ok(Box::pin(connecting).await?)
    }

    fn security(&self) -> Result<AuthConfig, Problem> {
        let login = self.login.as_ref().map(Login::config).transpose()?;
        Ok(match (login, self.tls.as_ref().map(Tls::config).transpose()?) {
            (Some(login), Some(tls)) => login.with_tls(tls),
            (Some(login), None) => login,
            (None, Some(tls)) => AuthConfig::ssl(tls),
            (None, None) => AuthConfig::plaintext(),
        })
    }
}

impl Tls {
    fn config(&self) -> Result<TlsConfig, Problem> {
        let mut config = match &self.ca {
            Some(path) => TlsConfig::new().with_ca_cert_pem(read_text("--kafka-ca-path", path)?),
            None => TlsConfig::new().with_native_roots(),
        };
        if let Some((certificate, key)) = &self.identity {
            let key = read_text("--kafka-key-path", key)?.into_bytes();
            config = config.with_client_cert_pem(read_text("--kafka-cert-path", certificate)?, key);
        }
        Ok(config)
    }
}

impl Login {
    fn config(&self) -> Result<AuthConfig, Problem> {
        let password = match &self.password {
            Password::Given(password) => password.expose_str().unwrap_or_default().to_owned(),
            Password::File(path) => {
                read_text("--kafka-password-file", path)?.trim_end_matches(['\r', '\n']).to_owned()
            }
        };
        Ok(match self.mechanism {
            Mechanism::Plain => AuthConfig::sasl_plain(&self.username, password),
            Mechanism::ScramSha256 => AuthConfig::sasl_scram_sha256(&self.username, password),
            Mechanism::ScramSha512 => AuthConfig::sasl_scram_sha512(&self.username, password),
        })
    }
}

impl Error {
    /// Returns true if Kafka refuses a batch of records for its size or its content, and may well take another one.
    pub(super) fn is_about_records(&self) -> bool {
        let Self::Kafka(KrafkaError::Broker { code, .. }) = self else { return false };
        matches!(code, ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge | ErrorCode::InvalidRecord)
    }

    /// Returns advice for the operator on how to end this error.
    pub(super) fn remedy(&self) -> &'static str {
        let error = match self {
            Self::File(_) => return "check the path, its permissions and its encoding",
            Self::Stalled => return "give the principal's Kafka user the ACL Read for this topic",
            Self::Kafka(KrafkaError::Config { .. }) => return "correct the --kafka-* options and their files",
            Self::Kafka(error) => error,
        };
        let text = error.to_string().to_lowercase();
        for (fragments, remedy) in REMEDIES {
            if fragments.iter().any(|fragment| text.contains(fragment)) {
                return remedy;
            }
        }
        if matches!(error, KrafkaError::Broker { .. }) {
            return "see the broker's log";
        }
        "check that Kafka runs at --kafka-brokers and at the addresses that it advertises, and whether it needs TLS or SASL"
    }
}

/// Remedies, each with the fragments of an error's lower-case text that call for it. The first match counts. The text
/// has to be searched, because the library reports failed handshakes and exhausted retries only as text.
const REMEDIES: [(&[&str], &str); 7] = [
    // Kafka does not tell a user without ACLs whether a topic exists.
    (
        &["authorizationfailed", "unknowntopic", "unknown topic"],
        "create the topic, and give the principal's Kafka user the ACL Write for it",
    ),
    (&["not valid for name"], "reach the brokers by a name that is in their certificates"),
    (&["certificate"], "check --kafka-ca-path and the client certificate"),
    (&["illegalsaslstate"], "this port has no SASL: use another one, or leave out --kafka-username"),
    // The client has read the first bytes of a TLS alert as the length of a Kafka message.
    (&["message size 3525"], "this port speaks TLS: set --kafka-tls-enabled, or --kafka-ca-path"),
    (
        &["tls handshake"],
        "check that this port of the brokers speaks TLS, and whether it needs a client certificate",
    ),
    (&["sasl"], "check --kafka-username, its password and --kafka-sasl-mechanism"),
];
