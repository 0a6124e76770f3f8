//! The queues as the port, the sink and the sender share them, with the counting of their messages.

use parking_lot::Mutex;
use tiphys_core::process::rate_limiter::RateLimiter;
use tiphys_model::AgentName;
use tiphys_proto::messages::Envelope;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::metrics::Metrics;
use super::queues::Queues;

/// The reason why a message is dropped.
#[derive(Clone, Copy)]
pub(super) enum Loss {
    Rejected,
    Forbidden,
    Expired,
    Overflow,
    Invalid,
}

impl Loss {
    const ALL: [Self; 5] = [Self::Rejected, Self::Forbidden, Self::Expired, Self::Overflow, Self::Invalid];

    fn label(self) -> &'static str {
        match self {
            Self::Rejected => "rejected",
            Self::Forbidden => "forbidden",
            Self::Expired => "expired",
            Self::Overflow => "overflow",
            Self::Invalid => "invalid",
        }
    }
}

pub(super) struct Outbound {
    queues: Mutex<Queues>,
    /// Is notified after each new message, which may have opened a queue.
    pub(super) pushed: Notify,
    pub(super) metrics: Metrics,
    warnings: RateLimiter<&'static str>,
}

impl Outbound {
    pub(super) fn new(metrics: Metrics) -> Self {
        // The counters start at zero, so that an alert on their increase sees the first loss.
        for loss in Loss::ALL {
            metrics.sent.with_label_values(&[loss.label()]);
        }
        Self { queues: Mutex::default(), pushed: Notify::new(), metrics, warnings: RateLimiter::default() }
    }

    /// Runs `change` on the locked queues, and updates the metric of their size.
    pub(super) fn with_queues<R>(&self, change: impl FnOnce(&mut Queues) -> R) -> R {
        let mut queues = self.queues.lock();
        let result = change(&mut queues);
        self.metrics.queued_bytes.set(i64::try_from(queues.bytes()).unwrap_or(i64::MAX));
        result
    }

    /// Queues a message for each receiver, and returns those that have no room for it.
    pub(super) fn push(&self, receivers: &[AgentName], envelope: Envelope) -> Vec<AgentName> {
        let full = self.with_queues(|queues| queues.push(receivers, envelope, Instant::now()));
        self.pushed.notify_one();
        full
    }

    /// Counts dropped messages, and logs the reason. Does nothing if `count` is zero.
    pub(super) fn record_loss(&self, loss: Loss, receiver: &AgentName, count: usize, reason: &str) {
        if count == 0 {
            return;
        }
        self.metrics.sent.with_label_values(&[loss.label()]).inc_by(count as u64);
        if self.may_warn(loss.label()) {
            tracing::warn!(%receiver, count, reason, "messages dropped");
        }
    }

    /// Returns false if this kind of warning has been logged often within the last seconds, so that a flood of messages causes no
    /// flood of lines.
    pub(super) fn may_warn(&self, kind: &'static str) -> bool {
        let now = Instant::now();
        let is_limited = self.warnings.is_limited(&kind, now);
        if !is_limited {
            self.warnings.record(kind, now);
        }
        !is_limited
    }
}
