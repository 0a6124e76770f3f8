//! Samples the number of connected agents and their lag, for the web page's charts of the last hour.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use crate::fleet::sessions::Agents;

/// How often a sample is taken.
const INTERVAL: Duration = Duration::from_secs(30);
/// How many samples are kept, which makes one hour.
const MAX_SAMPLES: usize = 120;

/// The number of connected agents and their longest lag, sampled over the last hour, the oldest first. It is only in memory.
#[derive(Debug, Default)]
pub(super) struct History(Mutex<VecDeque<Sample>>);

#[derive(Clone, Copy, Debug, PartialEq)]
struct Sample {
    connected: usize,
    lag: Duration,
}

/// The recent history of the fleet. Each list has one value for each interval, oldest first.
#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(super) struct Samples {
    interval_seconds: u64,
    connected: Vec<usize>,
    /// For each interval, the longest time that an agent of this principal took to acknowledge a change. It is 0 if
    /// there was no change.
    lag_seconds: Vec<f64>,
}

impl History {
    /// Adds a sample every [`INTERVAL`], until the future is dropped.
    pub(super) async fn record(&self, agents: &Agents) {
        let mut tick = tokio::time::interval(INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            self.add(sample(agents));
        }
    }

    fn add(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    pub(super) fn samples(&self) -> Samples {
        let samples = self.0.lock();
        Samples {
            interval_seconds: INTERVAL.as_secs(),
            connected: samples.iter().map(|sample| sample.connected).collect(),
            lag_seconds: samples.iter().map(|sample| sample.lag.as_secs_f64()).collect(),
        }
    }
}

/// Takes a sample. Its lag is the longest time that a change for a connected agent has waited since the last sample, whether
/// it has been acknowledged by then or not.
fn sample(agents: &Agents) -> Sample {
    let mut sample = Sample { connected: agents.load().all, lag: Duration::ZERO };
    for agent in agents.all() {
        let acknowledged = agent.take_slowest_lag();
        if agent.connected_since().is_some() {
            sample.lag = sample.lag.max(acknowledged).max(agent.outbox.oldest_unacked());
        }
    }
    sample
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tiphys_model::{AgentName, Mode};
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn sample_contains_longest_lag_since_previous() {
        let (agents, root) = (Agents::default(), CancellationToken::new());
        let connect = |name| {
            let name = AgentName::new(name).unwrap();
            agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH)
        };
        let (here, away) = (connect("here"), connect("away"));
        here.agent.set_lag(Duration::from_secs(2));
        here.agent.set_lag(Duration::from_secs(1));
        away.agent.set_lag(Duration::from_secs(9));
        away.end(Timestamp::UNIX_EPOCH);
        assert_eq!(sample(&agents), Sample { connected: 1, lag: Duration::from_secs(2) });
        assert_eq!(sample(&agents), Sample { connected: 1, lag: Duration::ZERO });
    }

    #[test]
    fn history_covers_one_hour() {
        let history = History::default();
        for connected in 0..MAX_SAMPLES + 5 {
            history.add(Sample { connected, lag: Duration::ZERO });
        }
        let samples = history.samples();
        assert_eq!((samples.connected[0], samples.connected.len()), (5, MAX_SAMPLES));
        assert_eq!(INTERVAL * u32::try_from(MAX_SAMPLES).unwrap(), Duration::from_secs(3600));
    }
}
