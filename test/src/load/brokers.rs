//! Measures the feed to Kafka and the stream through NATS, with real brokers and the principal as a process.

pub mod kafka;
pub mod nats;
