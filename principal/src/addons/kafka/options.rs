//! Options for Kafka.

use std::path::PathBuf;

use clap::{ArgAction, Args};
use tiphys_core::process::options::{HostPort, Problem, Problems};

use crate::addons::kafka::{Access, KafkaConfig, Login, Mechanism, Password, Tls};

/// The longest allowed `--kafka-topic-prefix`: Kafka's limit for a topic's name, less the longest name that follows the
/// prefix.
const MAX_PREFIX: usize = 249 - "applications".len();

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Kafka")]
pub(crate) struct KafkaOptions {
    /// Bootstrap servers of Kafka, which then gets the events of agents, Applications and rollouts (beta)
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_BROKERS", value_name = "HOST:PORT", value_delimiter = ',')]
    kafka_brokers: Vec<String>,
    /// Prefix of the topic names
    #[arg(
        long,
        env = "TIPHYS_PRINCIPAL_KAFKA_TOPIC_PREFIX",
        value_name = "TEXT",
        default_value = "agentmesh."
    )]
    kafka_topic_prefix: String,
    /// Approvers of waves whose votes are taken from Kafka; also turns on retries from Kafka
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_VOTERS", value_name = "NAME", value_delimiter = ',')]
    kafka_voters: Vec<String>,
    /// Use TLS towards Kafka; a CA or a client certificate implies it
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_TLS_ENABLED", action = ArgAction::Set, default_value = "false")]
    kafka_tls_enabled: bool,
    /// File with the CA of Kafka, instead of the system's CAs
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_CA_PATH", value_name = "FILE")]
    kafka_ca_path: Option<PathBuf>,
    /// File with the client certificate for Kafka
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_CERT_PATH", value_name = "FILE")]
    kafka_cert_path: Option<PathBuf>,
    /// File with its key
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_KEY_PATH", value_name = "FILE")]
    kafka_key_path: Option<PathBuf>,
    /// User for SASL
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_USERNAME", value_name = "NAME")]
    kafka_username: Option<String>,
    /// Password for SASL
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_PASSWORD", value_name = "TEXT", hide_env_values = true)]
    kafka_password: Option<String>,
    /// File with that password, which can be replaced without a restart; it takes precedence
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_PASSWORD_FILE", value_name = "FILE")]
    kafka_password_file: Option<PathBuf>,
    /// Mechanism of SASL
    #[arg(long, env = "TIPHYS_PRINCIPAL_KAFKA_SASL_MECHANISM", value_name = "NAME", ignore_case = true)]
    #[arg(default_value = "scram-sha-512")]
    kafka_sasl_mechanism: Mechanism,
}

fn filled(texts: &[String]) -> impl Iterator<Item = &str> {
    texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty())
}

fn file(path: Option<&PathBuf>) -> Option<PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty()).cloned()
}

impl KafkaOptions {
    /// Checks the options for Kafka, and returns their settings, or `None` if they name no broker. Files with
    /// credentials are not read here, so that a principal starts and deploys even if they are missing.
    pub(crate) fn check(&self, notices: &mut Vec<String>) -> Result<Option<KafkaConfig>, Problems> {
        let brokers: Vec<_> = filled(&self.kafka_brokers).collect();
        let voters: Vec<_> = filled(&self.kafka_voters).collect();
        if brokers.is_empty() {
            if !voters.is_empty() {
                notices.push("--kafka-voters has no effect without --kafka-brokers".to_owned());
            }
            return Ok(None);
        }
        let mut problems = Problems::default();
        if !cfg!(feature = "kafka") {
            problems.add(
                "--kafka-brokers is set, but this binary was built without Kafka",
                "use the image or a build with the Cargo feature kafka, or leave out the --kafka-* options",
            );
        }
        for broker in brokers.iter().filter(|broker| broker.parse::<HostPort>().is_err()) {
            problems.add(
                format!("--kafka-brokers: {broker:?} is not HOST:PORT"),
                "write kafka-0:9092,kafka-1:9092",
            );
        }
        let prefix = &self.kafka_topic_prefix;
        if prefix.len() > MAX_PREFIX
            || !prefix.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        {
            problems.add(
                format!("--kafka-topic-prefix: {prefix:?} cannot begin the name of a topic"),
                format!("use at most {MAX_PREFIX} letters, digits, dots, underscores and hyphens"),
            );
        }
        let tls = problems.ok_or_record(self.tls());
        let login = problems.ok_or_record(self.login());
        if let (Some(None), Some(Some(Login { mechanism: Mechanism::Plain, .. }))) = (&tls, &login) {
            notices.push(
                "INSECURE: the password of Kafka is sent unencrypted: set --kafka-tls-enabled".to_owned(),
            );
        }
        problems.finish(|| {
            let access = Access { brokers: brokers.join(","), tls: tls?, login: login? };
            let voters = voters.into_iter().map(str::to_owned).collect();
            Some(Some(KafkaConfig { access, topic_prefix: prefix.clone(), voters }))
        })
    }

    fn tls(&self) -> Result<Option<Tls>, Problem> {
        let identity = match (file(self.kafka_cert_path.as_ref()), file(self.kafka_key_path.as_ref())) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                return Err(Problem::new(
                    "only one of --kafka-cert-path and --kafka-key-path is set",
                    "set both",
                ));
            }
        };
        let ca = file(self.kafka_ca_path.as_ref());
        Ok((self.kafka_tls_enabled || ca.is_some() || identity.is_some()).then_some(Tls { ca, identity }))
    }

    /// Returns the SASL login, or `None` if neither a user nor a password is given. A password file takes precedence
    /// over `--kafka-password`.
    fn login(&self) -> Result<Option<Login>, Problem> {
        let given = self
            .kafka_password
            .clone()
            .filter(|text| !text.is_empty())
            .map(|text| Password::Given(text.into()));
        let password = file(self.kafka_password_file.as_ref()).map(Password::File).or(given);
        match (self.kafka_username.clone().filter(|name| !name.is_empty()), password) {
            (Some(username), Some(password)) => {
                Ok(Some(Login { mechanism: self.kafka_sasl_mechanism, username, password }))
            }
            (None, None) => Ok(None),
            _ => Err(Problem::new(
                "SASL for Kafka needs a user and a password",
                "set --kafka-username, and --kafka-password-file or --kafka-password",
            )),
        }
    }
}
