//! Tests with real brokers and embedded API servers: `make brokers`.

mod kafka;
mod kafka_votes;
mod messages;
pub(crate) mod nats;
mod nats_access;
mod nats_pairs;

use std::time::Duration;

use serde_json::Value;
use tiphys_test::brokers::{Kafka, Record};
use tiphys_test::installation::until;
use tiphys_test::process::Process;

/// Waits for a line with all of these texts.
async fn until_logged(process: &Process, texts: &[&str]) {
    let log = || std::fs::read_to_string(process.log()).unwrap();
    let has_line = async || log().lines().any(|line| texts.iter().all(|text| line.contains(text)));
    let found = until("the line", has_line).await;
    assert!(found.is_ok(), "no line has {texts:?}:\n{}", log());
}

/// Waits for a record of which these fields are a part, and returns it.
async fn until_published(kafka: &Kafka, topic: &str, fields: Value) -> Record {
    let is_it = |value: Value| fields.as_object().unwrap().iter().all(|(key, it)| value[key] == *it);
    let mut read = Ok(Vec::new());
    let is_there = async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        read = kafka.read(topic).await;
        read.iter().flatten().any(|record| is_it(record.value()))
    };
    assert!(until("the record", is_there).await.is_ok(), "{topic} lacks {fields}: {read:?}");
    read.unwrap().into_iter().find(|record| is_it(record.value())).unwrap()
}
