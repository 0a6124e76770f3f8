//! A Kafka cluster. Its records are read and written with kcat, whose librdkafka shares no code with the principal's client.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use krafka::admin::{AclBinding, AclPatternType, AdminClient, NewTopic};
use serde::Deserialize;
use tempfile::TempDir;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::installation::{DAY, server_certificate, until};
use crate::process::{Process, free_port};

/// The user of SASL and of the client certificate. It may use only the topics that [`Kafka::allow`] names.
pub const USER: &str = "tiphys";
pub const PASSWORD: &str = "correct-horse";
const JVM: [&str; 3] = ["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"];

pub struct Kafka {
    /// Their IDs begin at 1. The first is also the controller.
    pub nodes: Vec<Node>,
    folder: TempDir,
}

pub struct Node {
    pub process: Process,
    /// Without TLS, login and ACLs.
    pub open: u16,
    /// TLS with PLAIN or SCRAM.
    pub sasl: u16,
    /// TLS with client certificates.
    pub mutual: u16,
}

/// As kcat prints it.
#[derive(Debug, Deserialize)]
pub struct Record {
    pub key: Option<String>,
    /// Names and values in turn.
    #[serde(default)]
    pub headers: Vec<Option<String>>,
    payload: Option<String>,
}

impl Record {
    /// `Null` unless it is JSON.
    pub fn value(&self) -> serde_json::Value {
        self.payload.as_deref().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.chunks(2).find(|pair| pair[0].as_deref() == Some(name))?.get(1)?.as_deref()
    }
}

impl Kafka {
    pub async fn start(nodes: usize) -> anyhow::Result<Self> {
        let (folder, controller) = (tempfile::tempdir()?, free_port()?);
        let ca = Ca::generate("kafka", clock::now(), DAY)?;
        let (server, client) =
            (server_certificate(&ca)?, ca.issue_client::<&str>(USER, &[], clock::now(), DAY)?);
        let store = [server.key.expose(), &server.chain].concat();
        let files = [
            ("ca.crt", &*server.ca),
            ("server.pem", &store),
            ("tls.crt", &client.chain),
            ("tls.key", client.key.expose()),
        ];
        for (name, content) in files {
            std::fs::write(folder.path().join(name), content)?;
        }
        let nodes = try_join_all((1..=nodes).map(|id| Node::start(id, controller, folder.path()))).await?;
        let mut kafka = Self { nodes, folder };
        for node in &mut kafka.nodes {
            super::until_listening(&mut node.process, node.open).await?;
        }
        let known = async || {
            kafka
                .kcat(&["-L"], &[])
                .await
                .is_ok_and(|it| it.matches("  broker ").count() == kafka.nodes.len())
        };
        until("all brokers", known).await?;
        Ok(kafka)
    }

    /// For `--kafka-brokers`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.nodes[0].open)
    }

    /// `ca.crt`, or the client's `tls.crt` and `tls.key`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    async fn admin(&self) -> anyhow::Result<AdminClient> {
        Ok(krafka::Kafka::builder(self.address()).connect().await?.admin())
    }

    /// Each partition is on all nodes, and led by the last one.
    pub async fn create_topic(&self, name: &str, partitions: i32) -> anyhow::Result<()> {
        self.create_topic_with(name, partitions, &[]).await
    }

    /// Like [`Self::create_topic`], with the names and values of settings such as `max.message.bytes`.
    pub async fn create_topic_with(
        &self,
        name: &str,
        partitions: i32,
        settings: &[(&str, &str)],
    ) -> anyhow::Result<()> {
        let replicas: Vec<i32> = (1..=i32::try_from(self.nodes.len())?).rev().collect();
        let placed: HashMap<_, _> = (0..partitions).map(|partition| (partition, replicas.clone())).collect();
        let mut topic = NewTopic::with_replica_assignment(name, placed)?;
        for (setting, value) in settings {
            topic = topic.with_config(*setting, *value);
        }
        let outcomes = self.admin().await?.create_topics([topic], Default::default()).await?;
        Ok(outcomes.into_values().collect::<Result<(), _>>()?)
    }

    pub async fn grow_topic(&self, name: &str, partitions: i32) -> anyhow::Result<()> {
        let outcomes =
            self.admin().await?.create_partitions([(name, partitions)], Default::default()).await?;
        Ok(outcomes.into_values().collect::<Result<(), _>>()?)
    }

    /// Lets [`USER`] write the topic, and read it if `may_read`.
    pub async fn allow(&self, topic: &str, may_read: bool) -> anyhow::Result<()> {
        let user = format!("User:{USER}");
        let mut acls = vec![AclBinding::allow_write_topic(topic, &user)];
        acls.extend(may_read.then(|| AclBinding::allow_read_topic(topic, &user)));
        // Kafka's code for a literal name. The library's default has that of another pattern.
        for acl in &mut acls {
            acl.pattern_type = AclPatternType::from_i8(3);
        }
        let outcomes = self.admin().await?.create_acls(acls, Default::default()).await?;
        Ok(outcomes.into_iter().try_for_each(|(_, outcome)| outcome)?)
    }

    /// All records of a topic, in the order of each partition.
    pub async fn read(&self, topic: &str) -> anyhow::Result<Vec<Record>> {
        let lines = self.kcat(&["-C", "-t", topic, "-e", "-J", "-X", "fetch.wait.max.ms=10"], &[]).await?;
        Ok(lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
    }

    /// Writes a record for each line. `options` are further ones of kcat.
    pub async fn write(&self, topic: &str, options: &[&str], lines: &[u8]) -> anyhow::Result<()> {
        self.kcat(&[&["-P", "-t", topic], options].concat(), lines).await.map(drop)
    }

    async fn kcat(&self, arguments: &[&str], input: &[u8]) -> anyhow::Result<String> {
        let mut command = Command::new("kcat");
        command.args(["-b", &self.address()]).args(arguments).kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("kcat has no input")?.write_all(input).await?;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "kcat {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Node {
    async fn start(id: usize, controller: u16, folder: &Path) -> anyhow::Result<Self> {
        let libraries = std::env::var("TIPHYS_KAFKA_LIBS").context("run this with hack/brokers.sh")? + "/*";
        let (open, sasl, mutual, at) = (free_port()?, free_port()?, free_port()?, folder.display());
        let listeners =
            format!("OPEN://127.0.0.1:{open},SASL://127.0.0.1:{sasl},MUTUAL://127.0.0.1:{mutual}");
        let (roles, own) = match id {
            1 => ("broker,controller", format!(",CONTROLLER://127.0.0.1:{controller}")),
            _ => ("broker", String::new()),
        };
        let properties = format!(
            "node.id={id}
            process.roles={roles}
            log.dirs={at}/data-{id}
            listeners={listeners}{own}
            listener.security.protocol.map=OPEN:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL:SASL_SSL,MUTUAL:SSL
            inter.broker.listener.name=OPEN
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@127.0.0.1:{controller}
            broker.heartbeat.interval.ms=500
            broker.session.timeout.ms=4000
            log.cleaner.dedupe.buffer.size=2097152
            ssl.keystore.type=PEM
            ssl.keystore.location={at}/server.pem
            ssl.truststore.type=PEM
            ssl.truststore.location={at}/ca.crt
            ssl.principal.mapping.rules=RULE:.*CN=([^,]+).*/$1/
            listener.name.mutual.ssl.client.auth=required
            sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
            listener.name.sasl.connections.max.reauth.ms=3000
            listener.name.sasl.plain.sasl.jaas.config={LOGINS}.plain.PlainLoginModule required user_{USER}=\"{PASSWORD}\";
            listener.name.sasl.scram-sha-256.sasl.jaas.config={LOGINS}.scram.ScramLoginModule required;
            listener.name.sasl.scram-sha-512.sasl.jaas.config={LOGINS}.scram.ScramLoginModule required;
            authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
            super.users=User:ANONYMOUS",
            LOGINS = "org.apache.kafka.common.security",
        );
        let file = format!("{at}/node-{id}.properties");
        std::fs::write(&file, properties)?;

        let mut format = Command::new("java");
        format.args(JVM).args(["-cp", &libraries, "kafka.tools.StorageTool", "format", "--config", &file]);
        format.args(["--cluster-id", "AAAAAAAAAAAAAAAAAAAAAQ"]);
        for bits in [256, 512] {
            format.arg(format!("--add-scram=SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]"));
        }
        let output = format.kill_on_drop(true).output().await.context("cannot run java")?;
        ensure!(
            output.status.success(),
            "cannot format Kafka's storage: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let arguments = JVM.into_iter().chain(["-cp", &libraries, "kafka.Kafka", &file]).map(str::to_owned);
        let mut process = super::process(&format!("kafka-{id}"), "java", arguments.collect(), folder)?;
        process.start()?;
        Ok(Self { process, open, sasl, mutual })
    }
}
