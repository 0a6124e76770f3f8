//! Distributes the agents among the principals. Each principal ends some sessions if it has too many; the balancer in
//! front of them then chooses a principal for the agent again.

use std::collections::BTreeSet;
use std::time::Duration;

use prometheus::IntCounter;
use tokio::time::Instant;

use crate::agents::Agents;

const INTERVAL: Duration = Duration::from_secs(1);
/// No agents are moved until the number of principals has been the same for this long. In a rolling update, they would have
/// to change again.
const QUIET: Duration = Duration::from_secs(60);
/// One of this many agents is moved in an interval.
const SHARE: usize = 100;
/// More agents than the average that are never moved.
const TOLERATED: usize = 2;

/// Runs until it is dropped.
pub(super) async fn run(agents: &Agents, moved_total: &IntCounter) {
    let mut others = 0;
    let mut since = Instant::now();
    // A balancer may always choose the same principal for an agent. So each agent is moved once for a number of principals.
    let (mut moved, mut moved_for) = (BTreeSet::new(), 0);
    let mut is_moving = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let load = agents.load();
        if load.others != others {
            (others, since) = (load.others, Instant::now());
        }
        if since.elapsed() < QUIET {
            continue;
        }
        if moved_for != others {
            moved_for = others;
            moved.clear();
        }
        let surplus = surplus(load.own, load.all, load.others + 1, is_moving);
        is_moving = surplus > 0;
        if !is_moving {
            continue;
        }
        let number = surplus.min(load.own.div_ceil(SHARE));
        let ended = agents.end_sessions(number, |agent| !moved.contains(agent));
        if !ended.is_empty() {
            tracing::info!(agents = ended.len(), "moving agents to other principals, which have fewer");
            moved_total.inc_by(ended.len() as u64);
            agents.refuse_once(&ended);
            moved.extend(ended);
        }
    }
}

/// Number of agents that this principal has too many. Up to a fifth more than the average are no reason to begin.
fn surplus(own: usize, all: usize, principals: usize, is_moving: bool) -> usize {
    let mean = all.div_ceil(principals);
    let limit = if is_moving { mean } else { mean + mean / 5 + TOLERATED };
    if own > limit { own - mean } else { 0 }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tiphys_core::model::{AgentName, Mode};
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn surplus_starts_well_above_average() {
        for (own, all, principals, expected) in
            [(1000, 1000, 1, 0), (1000, 1000, 2, 500), (360, 1000, 3, 0), (450, 1000, 3, 116), (4, 4, 3, 0)]
        {
            assert_eq!(
                surplus(own, all, principals, false),
                expected,
                "{own} of {all} agents, {principals} principals"
            );
        }
    }

    #[test]
    fn surplus_is_moved_down_to_average() {
        assert_eq!((surplus(360, 1000, 3, true), surplus(334, 1000, 3, true)), (26, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn agents_move_slowly_to_stable_principal() {
        let (agents, moved) = (Agents::default(), IntCounter::new("moved", "moved").unwrap());
        let root = CancellationToken::new();
        let connect = |number: usize| {
            let name = AgentName::new(format!("a{number}")).unwrap();
            agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH)
        };
        let sessions: Vec<_> = (0..200).map(connect).collect();
        let ended = || sessions.iter().filter(|session| session.cancel.is_cancelled()).count();
        let script = async {
            tokio::time::sleep(QUIET * 2).await;
            assert_eq!(ended(), 0, "there is no other principal");
            agents.add_principal("10.1.0.4:8005".into(), None);
            tokio::time::sleep(QUIET - INTERVAL).await;
            assert_eq!(ended(), 0, "the other principal has just started");
            tokio::time::sleep(INTERVAL * 5).await;
            assert!((2..=12).contains(&ended()), "{}", ended());
            // Sessions that end here are not removed, as if the balancer led all agents back.
            tokio::time::sleep(QUIET * 10).await;
            assert_eq!((ended(), moved.get()), (200, 200), "each agent is moved once");
        };
        tokio::select! {
            () = run(&agents, &moved) => {}
            () = script => {}
        }
    }
}
