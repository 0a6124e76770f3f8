//! Events to Kafka: their form, logins, refusals and outages.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::{Map, json};
use tiphys_core::process::clock;
use tiphys_model::Kind;
use tiphys_model::catalog::NAMESPACE;
use tiphys_model::uses::{MAX_USED, USES, USES_ENTRY};
use tiphys_test::brokers::{Kafka, PASSWORD, USER};
use tiphys_test::installation::{ControlPlane, Edge, Servers, create_namespace, resources};
use tiphys_test::load::principals::process::Principal;
use tiphys_test::program;

use super::{until_logged, until_published};
use crate::suite::harness::fleet::{Fleet, application, merge, revision};

const TOPOLOGY: &str = "agentmesh.topology";
const APPLICATIONS: &str = "agentmesh.applications";
const MESSAGES: &str = "agentmesh.messages";

struct Stage {
    control: ControlPlane,
    principal: Principal,
    edge: Edge,
}

impl Stage {
    async fn start(options: &[String], agent: &[&str]) -> Self {
        let mut control = ControlPlane::start(Servers::Embedded).await.unwrap();
        create_namespace(&control.client(), NAMESPACE).await.unwrap();
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        let principal =
            Principal::start("principal", &program::built(None).unwrap(), &control, &options).await.unwrap();
        control.address = principal.address;
        let edge = control.edge("edge", agent).await.unwrap();
        let stage = Self { control, principal, edge };
        stage.originals().create(&PostParams::default(), &application("shop", "main")).await.unwrap();
        stage
    }

    fn originals(&self) -> Api<kube::core::DynamicObject> {
        resources(&self.control.client(), Kind::Application, Some("edge"))
    }

    /// Sends a revision to the cluster, and its status back.
    async fn deploy(&self, to: &str) {
        let copies = resources(&self.edge.cluster.client(), Kind::Application, Some("argocd"));
        merge(&self.originals(), "shop", json!({"spec": {"source": {"targetRevision": to}}})).await;
        Fleet::until_is(&copies, "shop", to, |it| revision(it) == to).await;
        let status = json!({"sync": {"status": "Synced", "revision": to}, "health": {"status": "Healthy"}});
        merge(&copies, "shop", json!({ "status": status })).await;
        Fleet::until_is(&self.originals(), "shop", to, |it| it.data["status"]["sync"]["revision"] == to)
            .await;
    }

    async fn until_up(&self, broker: &str, value: f64) {
        let name = format!("tiphys_principal_broker_up{{broker=\"{broker}\"}}");
        Fleet::until(&format!("{name} {value}"), async || {
            self.principal.metric(&name).await.ok().filter(|it| *it == value)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_outlast_outages_and_a_new_leader() {
    let mut kafka = Kafka::start(2).await.unwrap();
    kafka.create_topic(APPLICATIONS, 3).await.unwrap();
    kafka.create_topic_with(MESSAGES, 1, &[("max.message.bytes", "8192")]).await.unwrap();
    kafka.create_topic(TOPOLOGY, 1).await.unwrap();
    let options = [format!("--kafka-brokers={}", kafka.address()), "--catalog=true".to_owned()];
    let stage = Stage::start(&options, &["--role=shop", "--capabilities=gpu,pos", "--catalog=true"]).await;

    let joined =
        json!({"Type": "AgentJoined", "AgentID": "edge", "Role": "shop", "Capabilities": ["gpu", "pos"]});
    let joined = until_published(&kafka, TOPOLOGY, joined).await;
    assert_eq!(joined.key.as_deref(), Some("edge"));
    let headers = ["ce_specversion", "ce_type", "content-type"].map(|name| joined.header(name).unwrap());
    assert_eq!(headers, ["1.0", "io.tiphys.agent.joined", "application/json"]);
    assert_eq!(joined.header("ce_time"), joined.value()["Timestamp"].as_str());

    create_namespace(&stage.edge.cluster.client(), NAMESPACE).await.unwrap();
    // One report becomes a backlog that is far above the topic's limit for a batch.
    let used = json!({"count": 3, "last": clock::now()});
    let uses: Map<_, _> = (0..MAX_USED).map(|other| (format!("other-{other:03}"), used.clone())).collect();
    let uses = json!(uses).to_string();
    let map: ConfigMap =
        serde_json::from_value(json!({"metadata": {"name": USES}, "data": {USES_ENTRY: uses}})).unwrap();
    Api::namespaced(stage.edge.cluster.client(), NAMESPACE)
        .create(&PostParams::default(), &map)
        .await
        .unwrap();
    let last = format!("other-{}", MAX_USED - 1);
    until_published(&kafka, MESSAGES, json!({"FromAgentID": "edge", "ToAgentID": last, "Count": 3})).await;
    let has_all = async || {
        let records = kafka.read(MESSAGES).await.ok()?;
        let others: BTreeSet<_> = records.iter().map(|it| it.value()["ToAgentID"].to_string()).collect();
        (others.len() == MAX_USED).then_some(())
    };
    Fleet::until("the whole backlog", has_all).await;

    stage.deploy("0").await;
    let status = json!({"AgentID": "edge", "Application": "edge/shop", "Revision": "0", "Sync": "Synced", "Health": "Healthy"});
    until_published(&kafka, APPLICATIONS, status).await;
    // The leader dies.
    kafka.nodes[1].process.kill().await.unwrap();
    stage.deploy("1").await;
    stage.deploy("2").await;
    until_published(&kafka, APPLICATIONS, json!({"Revision": "2"})).await;
    // The last broker hangs, then dies.
    kafka.nodes[0].process.freeze().unwrap();
    stage.deploy("3").await;
    until_logged(&stage.principal.process, &["Failed to publish", APPLICATIONS, "check that Kafka runs"])
        .await;
    stage.until_up("kafka", 0.0).await;
    kafka.nodes[0].process.kill().await.unwrap();
    stage.deploy("4").await;
    stage.originals().delete("shop", &DeleteParams::default()).await.unwrap();
    for node in &mut kafka.nodes {
        node.process.start().unwrap();
    }
    until_published(&kafka, APPLICATIONS, json!({"Deleted": true})).await;
    stage.until_up("kafka", 1.0).await;

    let (records, mut seen) = (kafka.read(APPLICATIONS).await.unwrap(), BTreeSet::new());
    let first = records.iter().filter(|record| seen.insert(record.header("ce_id")));
    assert_eq!(
        Vec::from_iter(first.map(|it| it.value()["Revision"].clone())),
        ["0", "1", "2", "3", "4", "4"]
    );

    let Stage { control, principal: _principal, edge } = stage;
    control.end(vec![edge]).await.unwrap();
    until_published(&kafka, TOPOLOGY, json!({"Type": "AgentLeft", "AgentID": "edge", "Role": "shop"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_work_and_refusals_name_their_remedy() {
    let kafka = &Kafka::start(1).await.unwrap();
    let (sasl, mutual) = (kafka.nodes[0].sasl, kafka.nodes[0].mutual);
    let file = |option: &str, name| format!("--kafka-{option}={}", kafka.file(name).display());
    let options = |prefix: &str, port: u16, more: &[String]| {
        [&[format!("--kafka-topic-prefix={prefix}."), format!("--kafka-brokers=127.0.0.1:{port}")], more]
            .concat()
    };
    let login = |mechanism: &str| {
        let (user, password) = (format!("--kafka-username={USER}"), format!("--kafka-password={PASSWORD}"));
        vec![file("ca-path", "ca.crt"), user, password, format!("--kafka-sasl-mechanism={mechanism}")]
    };
    let open = async |topic: &str| {
        kafka.create_topic(topic, 1).await.unwrap();
        kafka.allow(topic, false).await.unwrap();
    };
    let works = async |prefix: &str, port, more: &[String]| {
        open(&format!("{prefix}.topology")).await;
        let _stage = Stage::start(&options(prefix, port, more), &[]).await;
        until_published(kafka, &format!("{prefix}.topology"), json!({"AgentID": "edge"})).await;
    };
    works("plain", sasl, &login("PLAIN")).await;
    works("scram", sasl, &login("scram-sha-256")).await;
    works(
        "mutual",
        mutual,
        &[file("ca-path", "ca.crt"), file("cert-path", "tls.crt"), file("key-path", "tls.key")],
    )
    .await;

    let certified =
        [login("plain"), vec![file("cert-path", "tls.crt"), file("key-path", "tls.key")]].concat();
    for (port, more, remedy) in [
        (sasl, vec!["--kafka-tls-enabled=true".to_owned()], "check --kafka-ca-path"),
        (sasl, Vec::new(), "this port speaks TLS"),
        (mutual, certified, "this port has no SASL"),
    ] {
        let mistaken = Stage::start(&options("mistaken", port, &more), &[]).await;
        until_logged(&mistaken.principal.process, &["Failed to publish", remedy]).await;
    }

    // Each mistake is put right while the principal runs.
    std::fs::write(kafka.file("password"), "wrong\n").unwrap();
    let more =
        [login("scram-sha-512"), vec![file("password-file", "password"), "--kafka-voters=qa".to_owned()]]
            .concat();
    let stage = Stage::start(&options("mended", sasl, &more), &[]).await;
    let log = &stage.principal.process;
    stage.deploy("0").await;
    until_logged(log, &["Failed to publish", "check --kafka-username"]).await;
    std::fs::write(kafka.file("password"), format!("\u{feff}{PASSWORD}\r\n")).unwrap();
    until_logged(log, &["Failed to publish", "mended.applications", "create the topic", "ACL Write"]).await;
    open("mended.applications").await;
    until_published(kafka, "mended.applications", json!({"Revision": "0"})).await;
    open("mended.topology").await;
    until_published(kafka, "mended.topology", json!({"AgentID": "edge"})).await;
    stage.until_up("kafka", 1.0).await;

    open("mended.votes").await;
    kafka.write("mended.votes", &[], b"no vote").await.unwrap();
    kafka.create_topic("mended.proposals", 1).await.unwrap();
    kafka.allow("mended.proposals", true).await.unwrap();
    until_logged(log, &["cannot read from Kafka", "mended.votes", "ACL Read"]).await;
    kafka.allow("mended.votes", true).await.unwrap();
    until_logged(log, &["ignored a record", "is not JSON"]).await;
    stage.until_up("kafka-votes", 1.0).await;
    // The broker has ended the login of the first record by now.
    stage.deploy("1").await;
    until_published(kafka, "mended.applications", json!({"Revision": "1"})).await;
    assert!(!std::fs::read_to_string(log.log()).unwrap().contains(PASSWORD));
}
