//! Reads the metrics that have a series for each agent, so that the operator API shows the same numbers.

use std::collections::BTreeMap;

use prometheus::core::Collector;
use tiphys_model::AgentName;

use super::{AGENT, Metrics};

/// The counters of all agents at one moment, each by the name of the agent.
pub(crate) struct Counters {
    events_sent: BTreeMap<String, u64>,
    events_received: BTreeMap<String, u64>,
    proxy_requests: BTreeMap<String, u64>,
    resyncs: BTreeMap<String, u64>,
    repaired: BTreeMap<String, u64>,
}

/// The counters of one agent since this process started. A counter is `None` until it has counted something.
pub(crate) struct AgentCounters {
    pub(crate) events_sent: Option<u64>,
    pub(crate) events_received: Option<u64>,
    pub(crate) proxy_requests: Option<u64>,
    pub(crate) resyncs: Option<u64>,
    pub(crate) repaired: Option<u64>,
}

impl Counters {
    pub(crate) fn of(&self, agent: &AgentName) -> AgentCounters {
        let name = agent.as_str();
        AgentCounters {
            events_sent: self.events_sent.get(name).copied(),
            events_received: self.events_received.get(name).copied(),
            proxy_requests: self.proxy_requests.get(name).copied(),
            resyncs: self.resyncs.get(name).copied(),
            repaired: self.repaired.get(name).copied(),
        }
    }
}

impl Metrics {
    pub(crate) fn counters(&self) -> Counters {
        Counters {
            events_sent: sums_by_agent(&self.agent_events_sent),
            events_received: sums_by_agent(&self.agent_events_received),
            proxy_requests: sums_by_agent(&self.proxy_requests),
            resyncs: sums_by_agent(&self.resync_rounds),
            repaired: sums_by_agent(&self.resync_repaired),
        }
    }

    /// Returns the number of held deletions of each agent that has any, whatever their reasons.
    pub(crate) fn held_deletions(&self) -> BTreeMap<String, u64> {
        sums_by_agent(&self.held_deletions)
    }
}

/// Returns the sum of each agent's series of a counter or gauge. All series are read, because asking for a single one would
/// create it.
fn sums_by_agent(metric: &impl Collector) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::<String, u64>::new();
    for family in metric.collect() {
        for series in family.get_metric() {
            let Some(agent) = series.get_label().iter().find(|label| label.name() == AGENT) else { continue };
            // A series is either a counter or a gauge, and the value of the other kind is zero.
            let value = series.get_counter().get_value() + series.get_gauge().get_value();
            *sums.entry(agent.value().to_owned()).or_default() += value as u64;
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use prometheus::Registry;
    use tiphys_admin::held_deletion::Reason;
    use tiphys_core::process::metrics::render;

    use super::*;

    #[test]
    fn counters_are_read_without_creating_series() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry).unwrap();
        let agent = AgentName::new("a").unwrap();
        metrics.count_sent(&agent);
        metrics.count_sent(&agent);
        metrics.count_comparison(&agent);
        let held = [((agent.clone(), Reason::TooMany), 5), ((agent.clone(), Reason::OtherMode), 2)];
        metrics.set_held_deletions(&held.into());
        let before = render(&registry).unwrap();

        let counters = metrics.counters().of(&agent);
        assert_eq!((counters.events_sent, counters.resyncs, counters.repaired), (Some(2), Some(1), None));
        assert_eq!(metrics.held_deletions(), BTreeMap::from([("a".to_owned(), 7)]));
        assert_eq!(render(&registry).unwrap(), before);
    }
}
