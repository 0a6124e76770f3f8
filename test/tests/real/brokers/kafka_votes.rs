//! Votes and retries from another client of Kafka.

use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_principal::addons::kafka::{Access, KafkaConfig};
use tiphys_test::brokers::Kafka;
use tiphys_test::installation::figure;
use tiphys_test::rollouts::{NAME, commit, install_crds, rollouts, wave};

use super::until_published;
use crate::suite::harness::fleet::{Cluster, Fleet, revision};
use crate::suite::harness::rollout_stage::{CANARY, PRODUCTION, Stage};

const VOTES: &str = "agentmesh.votes";
const PROPOSALS: &str = "agentmesh.proposals";
const RESULTS: &str = "agentmesh.results";

fn vote(proposal: &Value, voter: &str, vote: &str) -> Vec<u8> {
    json!({"ProposalID": proposal, "AgentID": voter, "Vote": vote, "Reason": "3 of 40 tests"})
        .to_string()
        .into()
}

async fn proposal(kafka: &Kafka, change: u64) -> Value {
    let opened = json!({"Rollout": NAME, "Change": change, "Wave": "canary"});
    until_published(kafka, PROPOSALS, opened).await.value()["ProposalID"].take()
}

async fn until_counted(stage: &Stage, topic: &str, outcome: &str, count: u32) {
    let labels = [("topic", topic), ("outcome", outcome)];
    let counted = || figure(&stage.fleet.figures, "tiphys_principal_kafka_records_total", &labels);
    Fleet::until(&format!("{count} {topic} {outcome}"), async || {
        (counted() == f64::from(count)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_voters_readable_record_decides_a_wave() {
    let (mut kafka, control) = (Kafka::start(1).await.unwrap(), Cluster::embedded());
    install_crds(&control.client()).await.unwrap();
    let mut stage = Stage::new(control).await;
    let access = Access { brokers: kafka.address(), tls: None, login: None };
    let voters = ["qa", CANARY].map(str::to_owned).into();
    stage.fleet.kafka = Some(KafkaConfig { access, topic_prefix: "agentmesh.".to_owned(), voters });
    stage.fleet.start_all().await;
    stage.hold().await;
    let mut canary = wave("canary", &[CANARY]);
    canary["approvers"] = json!(["qa", "security"]);
    let gate = async |canary: &Value| {
        let waves = Patch::Merge(json!({"spec": {"waves": [canary, {"name": "rest"}]}}));
        let api = rollouts(&stage.fleet.control_client(), stage.fleet.namespace());
        api.patch(NAME, &PatchParams::default(), &waves).await.unwrap();
    };
    gate(&canary).await;
    stage.push(1);
    let first = proposal(&kafka, 1).await;
    until_published(&kafka, VOTES, json!({"ProposalID": first, "AgentID": CANARY, "Vote": "yes"})).await;

    let own = ["-H", "ce_source=tiphys"];
    kafka.write(VOTES, &own, &vote(&first, "qa", "no")).await.unwrap();
    // The reader recognises a batch that is too large by the text of the client library's error. If an update rewords that,
    // the batch is not counted as ignored, and the last vote of this test, in the same partition, never arrives.
    // kcat takes a file as one record.
    let file = kafka.file("bomb");
    std::fs::write(&file, [vote(&first, "qa", "no"), b" ".repeat(20 << 20)].concat()).unwrap();
    let bomb = ["-z", "zstd", "-X", "message.max.bytes=100000000", file.to_str().unwrap()];
    let harmless: [(&[&str], Vec<u8>); 9] = [
        (&["-z", "gzip"], vote(&first, "security", "no")),
        (&["-z", "snappy"], vote(&first, CANARY, "no")),
        (&["-z", "lz4"], vote(&json!("another"), "qa", "no")),
        (&["-z", "zstd"], vote(&first, "qa", "perhaps")),
        (&["-H", "no-value"], b"\xff\xfe\x00".into()),
        (&["-K:", "-Z"], b"no value:".into()),
        (&[], b"[".repeat(60_000)),
        (&[], [vote(&first, "qa", "no"), b" ".repeat(900_000)].concat()),
        (&bomb, Vec::new()),
    ];
    for (options, record) in harmless {
        kafka.write(VOTES, options, &record).await.unwrap();
    }
    kafka.write(PROPOSALS, &[], json!({"Rollout": NAME, "Change": 1}).to_string().as_bytes()).await.unwrap();
    until_counted(&stage, "votes", "ignored", 9).await;
    until_counted(&stage, "proposals", "ignored", 1).await;
    stage.until_state(&stage.fleet.control_client(), "progressing").await;

    // In a partition that did not exist when the principal began to read.
    kafka.grow_topic(VOTES, 2).await.unwrap();
    let padded = [vote(&first, "qa", "no"), b" ".repeat(1000)].concat();
    kafka.write(VOTES, &["-p", "1", "-z", "zstd"], &padded).await.unwrap();
    let reason = "qa (Kafka) voted no in wave canary: 3 of 40 tests";
    until_published(&kafka, RESULTS, json!({"ProposalID": first, "Status": "REJECTED", "Reason": reason}))
        .await;
    stage.until_state(&stage.fleet.control_client(), "rejected").await;

    // A new connection reads all of it again, also the retry from before the rejection.
    kafka.nodes[0].process.kill().await.unwrap();
    let up = || figure(&stage.fleet.figures, "tiphys_principal_broker_up", &[("broker", "kafka-votes")]);
    Fleet::until("the outage", async || (up() == 0.0).then_some(())).await;
    kafka.nodes[0].process.start().unwrap();
    until_counted(&stage, "proposals", "ignored", 2).await;

    canary["approvers"] = json!(["qa"]);
    gate(&canary).await;
    let retry = json!({"Rollout": NAME, "Change": 1});
    kafka.write(PROPOSALS, &[], format!("{retry}\n{retry}").as_bytes()).await.unwrap();
    let second = proposal(&kafka, 2).await;
    until_counted(&stage, "proposals", "taken", 1).await;
    let production = stage.fleet.at_cluster(Kind::Application, PRODUCTION);
    assert_eq!(revision(&production.get(NAME).await.unwrap()), commit(0));

    // A vote while no principal runs.
    stage.fleet.kill_principal();
    let yes = [vote(&second, "qa", "yes"), vote(&second, "qa", "yes")].join(&b'\n');
    kafka.write(VOTES, &["-p", "0"], &yes).await.unwrap();
    stage.fleet.start_principal().await;
    stage.until_pinned(1).await;
    until_published(&kafka, RESULTS, json!({"ProposalID": second, "Status": "ACCEPTED"})).await;
    until_published(&kafka, RESULTS, json!({"Change": 2, "Wave": "rest", "Status": "ACCEPTED"})).await;
    until_counted(&stage, "votes", "taken", 1).await;
}
