//! Distributes the agents evenly among the principals. A principal that has too many ends some of its sessions, and the
//! load balancer then chooses a principal for each of those agents again.

use std::collections::BTreeSet;
use std::time::Duration;

use prometheus::IntCounter;
use tokio::time::Instant;

use crate::fleet::sessions::Agents;

const INTERVAL: Duration = Duration::from_secs(1);
/// How often the agents are counted while none has to move. Counting reads every agent of the fleet.
const BALANCED_INTERVAL: Duration = Duration::from_secs(30);
/// No agents are moved until the number of principals has been the same for this long. During a rolling update, they
/// would only have to move again.
const QUIET: Duration = Duration::from_secs(60);
/// In each interval, a principal moves at most one in this many of its agents. The number is rounded up, so one can always move.
const SHARE: usize = 100;
/// A principal begins to move agents away only when it has more than the average, plus a fifth of that, plus this number. So
/// small fleets are left alone.
const TOLERATED: usize = 2;

/// Checks whether this principal has too many agents, and ends a few of their sessions every second while it has. Their next
/// connection is refused, so that they reach another principal. Nothing moves while the number of principals has changed
/// recently. Never returns.
pub(super) async fn run(agents: &Agents, moved_total: &IntCounter) {
    let mut others = 0;
    let mut others_since = Instant::now();
    // A load balancer may always choose the same principal for an agent. So each agent is moved only once, until the
    // number of principals changes.
    let mut moved = BTreeSet::new();
    let mut others_when_moved = 0;
    let mut is_moving = false;
    let mut next_count = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let connected = agents.connected_principals();
        if connected != others {
            others = connected;
            others_since = Instant::now();
        }
        if others_since.elapsed() < QUIET || Instant::now() < next_count {
            continue;
        }
        if others_when_moved != others {
            others_when_moved = others;
            moved.clear();
        }

        let load = agents.load();
        let surplus = surplus(load.own, load.all, load.others + 1, is_moving);
        is_moving = surplus > 0;
        if !is_moving {
            next_count = Instant::now() + BALANCED_INTERVAL;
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

/// Returns how many agents this principal has above the average, or zero if it need not move any. Moving begins only
/// well above the average; once it has begun (`is_moving`), it goes on down to the average.
fn surplus(own: usize, all: usize, principals: usize, is_moving: bool) -> usize {
    let mean = all.div_ceil(principals);
    let limit = if is_moving { mean } else { mean + mean / 5 + TOLERATED };
    if own > limit { own - mean } else { 0 }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tiphys_model::{AgentName, Mode};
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
    async fn balanced_principal_counts_its_agents_rarely() {
        let agents = Agents::default();
        let moved = IntCounter::new("moved", "moved").unwrap();
        let root = CancellationToken::new();
        agents.add_principal("10.1.0.4:8005".into(), None);
        let script = async {
            tokio::time::sleep(QUIET + INTERVAL * 5).await;
            for number in 0..200 {
                let name = AgentName::new(format!("a{number}")).unwrap();
                agents.connect(&name, Mode::Managed, None, &root, Timestamp::UNIX_EPOCH);
            }
            tokio::time::sleep(BALANCED_INTERVAL / 2).await;
            assert_eq!(moved.get(), 0);
            tokio::time::sleep(BALANCED_INTERVAL / 2).await;
            assert!(moved.get() > 0);
        };
        tokio::select! {
            () = run(&agents, &moved) => {}
            () = script => {}
        }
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
