//! The names and limits of messages between clusters that principal and agent must agree on.

use std::time::Duration;

/// The host name that marks a request in a tunnel as a batch of messages. The request's path is the name of the sender.
pub const HOST: &str = "messages";
/// The header with which the principal marks a batch whose sender has no sink, and so cannot get answers.
pub const NO_ANSWERS: &str = "tiphys-no-answers";
/// The size limit of a message with its attributes, in bytes. A batch of several messages is no larger.
pub const MAX_MESSAGE: usize = 256 << 10;
/// The size limit of a batch on the wire, in bytes. It leaves room for the fields around the largest message.
pub const MAX_BATCH: usize = MAX_MESSAGE + 1024;
/// The size limit of a label selector that names receivers, in bytes.
pub const MAX_SELECTOR: usize = 1024;
/// How many batches an agent sends at a time, each to another receiver.
pub const MAX_CALLS: usize = 32;
/// How long the principal waits for the receipt of a batch.
pub const RECEIPT_TIMEOUT: Duration = Duration::from_secs(60);
