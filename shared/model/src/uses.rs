//! Counts how often a cluster's catalog has answered a look-up with the services or key/value entries that another cluster
//! exports, for each such cluster.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::AgentName;

/// The name of the ConfigMap in which a cluster's catalog keeps its [`Uses`].
pub const USES: &str = "uses";
/// The key of the only entry of the ConfigMap [`USES`], which holds this cluster's look-ups of other clusters as JSON. The agent
/// sends that value in the event `uses-set`, for the principal's topology.
pub const USES_ENTRY: &str = "uses.json";
/// The largest number of other clusters whose look-ups are counted. The most recently used ones are kept.
pub const MAX_USED: usize = 1000;
/// The count for a cluster is forgotten if that cluster has not been looked up for this long.
pub const MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The look-ups that one cluster has made, by the agent of the cluster that was looked up.
pub type Uses = BTreeMap<AgentName, Use>;

/// How often, and when last, one cluster has looked up the exports of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// The total number of look-ups. It is a total and not an increment, so a report that is repeated adds nothing.
    pub count: u64,
    pub last: Timestamp,
}

/// Removes the entries that are older than [`MAX_AGE`], and then the oldest ones beyond [`MAX_USED`]. `last` returns the
/// time of an entry's last use.
pub fn trim<T>(uses: &mut BTreeMap<AgentName, T>, last: impl Fn(&T) -> Timestamp, now: Timestamp) {
    uses.retain(|_, entry| now.duration_since(last(entry)) <= MAX_AGE);

    let mut oldest_first: Vec<_> = uses.iter().map(|(agent, entry)| (last(entry), agent.clone())).collect();
    oldest_first.sort_unstable();
    let excess = oldest_first.len().saturating_sub(MAX_USED);
    for (_, agent) in &oldest_first[..excess] {
        uses.remove(agent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_most_recent_uses_are_kept() {
        let at = |second: usize| Timestamp::from_second(second as i64).unwrap();
        let mut uses: BTreeMap<_, _> =
            (0..MAX_USED + 2).map(|n| (AgentName::new(format!("edge-{n}")).unwrap(), at(n))).collect();
        trim(&mut uses, |last| *last, at(5000));
        assert_eq!((uses.len(), uses.values().min()), (MAX_USED, Some(&at(2))));
        trim(&mut uses, |last| *last, at(MAX_USED) + MAX_AGE);
        assert_eq!(uses.len(), 2);
    }
}
