//! Counts of the look-ups with which a cluster's catalog has answered from the exports of other clusters.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::AgentName;

/// ConfigMap in which a cluster's catalog keeps them.
pub const USES: &str = "uses";
/// Its only entry, which is also the content of the event `uses-set`.
pub const USES_ENTRY: &str = "uses.json";
/// Other clusters of which the uses are kept: the most recent ones.
pub const MAX_USED: usize = 1000;
/// A cluster that was not used for this long is forgotten.
pub const MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24);

/// By the agent of the cluster that was looked up.
pub type Uses = BTreeMap<AgentName, Use>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// Only grows, so a repeated report adds nothing.
    pub count: u64,
    pub last: Timestamp,
}

/// Applies [`MAX_AGE`] and [`MAX_USED`].
pub fn trim<T>(uses: &mut BTreeMap<AgentName, T>, last: impl Fn(&T) -> Timestamp, now: Timestamp) {
    uses.retain(|_, it| now.duration_since(last(it)) <= MAX_AGE);
    let mut by_age: Vec<_> = uses.iter().map(|(agent, it)| (last(it), agent.clone())).collect();
    by_age.sort_unstable();
    by_age.iter().rev().skip(MAX_USED).for_each(|(_, agent)| _ = uses.remove(agent));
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
