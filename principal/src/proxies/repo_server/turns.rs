//! Limits how many Applications the repo-server is asked for at the same time, and shares that number fairly among the agents.

use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

use super::Error;
use super::in_use::InUse;

/// How many Applications may be at the repo-server at a time, for all agents together. One application controller of Argo CD
/// has 30 workers by default.
const AT_ONCE: usize = 64;
/// How many of these may belong to agents that have another Application there. So a few agents whose renderings hang cannot
/// take all turns.
const FURTHER: usize = AT_ONCE / 2;
/// The longest wait for a turn.
const MAX_WAIT: Duration = Duration::from_mins(5);

pub(super) struct Turns {
    all: Semaphore,
    further: Semaphore,
    agents: InUse<String, AgentQueue>,
}

struct AgentQueue {
    /// Is held by the one task of this agent that waits for a turn. Semaphores serve their waiters in order, so the agents
    /// alternate, however many tasks each of them has.
    head: Mutex<()>,
    /// Has the permit for the one Application that needs none of the [`FURTHER`] ones.
    first: Semaphore,
}

impl Default for AgentQueue {
    fn default() -> Self {
        Self { head: Mutex::default(), first: Semaphore::new(1) }
    }
}

impl Default for Turns {
    fn default() -> Self {
        Self { all: Semaphore::new(AT_ONCE), further: Semaphore::new(FURTHER), agents: InUse::default() }
    }
}

impl Turns {
    /// Runs `work` when it is the agent's turn. Fails without running it if that takes longer than [`MAX_WAIT`].
    pub(super) async fn run<T>(&self, agent: &str, work: impl Future<Output = T>) -> Result<T, Error> {
        let queue = self.agents.get(agent.to_owned());
        let Ok(_permits) = tokio::time::timeout(MAX_WAIT, self.wait(&queue)).await else {
            return Err(Error::Unavailable(format!(
                "the control plane's repo-server has been busy with other Applications for {MAX_WAIT:?}: give it more \
                 replicas, and check that it reaches its repositories"
            )));
        };
        Ok(work.await)
    }

    /// Waits for the two permits of a turn. Neither is `None`, because the semaphores are never closed.
    async fn wait<'a>(&'a self, queue: &'a AgentQueue) -> [Option<SemaphorePermit<'a>>; 2] {
        let _head = queue.head.lock().await;
        let of_agent = tokio::select! {
            biased;
            first = queue.first.acquire() => first,
            further = self.further.acquire() => further,
        };
        let of_all = self.all.acquire().await;
        [of_agent.ok(), of_all.ok()]
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Queues one piece of work that takes `time` for each entry of `agents`. Returns the second at which each has begun, or
    /// `None` if it has got no turn.
    async fn starts(agents: &[String], time: Duration) -> Vec<Option<u64>> {
        let turns = Turns::default();
        let began = Instant::now();
        let work = move || async move {
            let start = began.elapsed().as_secs();
            sleep(time).await;
            start
        };
        let outcomes = join_all(agents.iter().map(|agent| turns.run(agent, work()))).await;
        outcomes.into_iter().map(Result::ok).collect()
    }

    fn agents(count: usize, applications: usize) -> Vec<String> {
        (0..count * applications).map(|number| format!("edge-{}", number / applications)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn turns_of_all_agents_together_are_bounded() {
        let starts = starts(&agents(100, 3), Duration::from_secs(1)).await;
        let in_second = |second: u64| starts.iter().filter(|start| **start == Some(second)).count();
        assert_eq!((0..10).map(in_second).max(), Some(AT_ONCE));
        assert!(starts.iter().all(Option::is_some));
    }

    #[tokio::test(start_paused = true)]
    async fn agent_with_one_application_passes_long_queues() {
        let mut agents = agents(AT_ONCE, 30);
        agents.push("small".to_owned());
        let starts = starts(&agents, Duration::from_secs(1)).await;
        assert!(starts.last().unwrap().is_some_and(|start| start <= 2), "{:?}", starts.last());
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_agents_leave_turns_for_others() {
        let mut agents = agents(3, AT_ONCE);
        agents.push("other".to_owned());
        let starts = starts(&agents, MAX_WAIT * 2).await;
        assert_eq!(starts.last(), Some(&Some(0)));
        assert_eq!(starts.iter().flatten().count(), FURTHER + 4);
    }
}
