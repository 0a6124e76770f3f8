//! Fetches the resource trees of changed Applications before Argo CD asks for them.
//!
//! For each event of a watch, such as that of the list page, Argo CD's server reads the Application's tree, and only then turns to
//! the next event. Each event would cost a round trip to a cluster. So while the server reads trees, those of changed Applications
//! are fetched concurrently. While it reads none, nothing is fetched.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tiphys_core::model::ResourceKey;
use tiphys_core::model::argocd::Application;
use tiphys_core::model::cache_key::CacheKey;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Semaphore, broadcast, watch};
use tokio::time::{Instant, timeout};

use super::trees::Trees;
use crate::agents::Agent;
use crate::servers::Principal;

/// A tree is fetched if Argo CD reads any tree within this time before or after the change. It covers one read that times out.
const READER_WINDOW: Duration = Duration::from_secs(3);
/// Limit on the changes that wait for a reader or for their tree. Argo CD's server queues about as many events for each watch.
const MAX_CHANGES: usize = 1024;
/// Limit on the trees that are fetched from one agent at a time. It leaves room for readers in the agent's queue.
const MAX_PER_AGENT: usize = 64;
/// A tree is not fetched if its agent has had no free slot for this long, so that a slow cluster does not hold up the others.
const SLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// Argo CD's latest read of a resource tree.
struct Read {
    at: Instant,
    /// The key that was read, which shows the version and the compression in the keys of this Argo CD.
    key: String,
}

/// Tells whether Argo CD is reading resource trees.
#[derive(Default)]
pub(super) struct Readers {
    latest: watch::Sender<Option<Read>>,
}

impl Readers {
    /// Records that Argo CD reads `key` from a cluster. Other keys than those of trees do not count.
    pub(super) fn record(&self, key: &str) {
        if CacheKey::parse(key).is_some_and(|parsed| parsed.tree_channel().is_some()) {
            self.latest.send_replace(Some(Read { at: Instant::now(), key: key.to_owned() }));
        }
    }

    /// Returns the key of a tree that was read within [`READER_WINDOW`] before now, or waits as long for the next read. Returns
    /// `None` if none comes.
    async fn wait_for_read(&self) -> Option<String> {
        let mut latest = self.latest.subscribe();
        let is_recent =
            |read: &Option<Read>| read.as_ref().is_some_and(|read| read.at.elapsed() < READER_WINDOW);
        let read = timeout(READER_WINDOW, latest.wait_for(is_recent)).await.ok()?.ok()?;
        read.as_ref().map(|read| read.key.clone())
    }
}

/// The permits for fetching trees from one agent.
struct Slots(Semaphore);

impl Default for Slots {
    fn default() -> Self {
        Self(Semaphore::new(MAX_PER_AGENT))
    }
}

/// Fetches the trees of changed Applications into the cache while there are `readers`. Never returns.
pub(super) async fn run(principal: &Principal, trees: &Arc<Trees>, readers: &Readers) {
    let changes = stream::unfold(principal.applications.store.changed_keys(), next_change);
    changes.for_each_concurrent(MAX_CHANGES, |changed| prefetch(principal, trees, readers, changed)).await;
}

/// Waits for the next changed Application, and hands the receiver back. Changes that it has missed are skipped.
async fn next_change(
    mut changes: broadcast::Receiver<ResourceKey>,
) -> Option<(ResourceKey, broadcast::Receiver<ResourceKey>)> {
    loop {
        match changes.recv().await {
            Ok(changed) => return Some((changed, changes)),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

/// Fetches the tree of one changed Application, if Argo CD is likely to read it.
async fn prefetch(principal: &Principal, trees: &Arc<Trees>, readers: &Readers, changed: ResourceKey) {
    let Some(read_key) = readers.wait_for_read().await else { return };
    let Some(read_key) = CacheKey::parse(&read_key) else { return };
    let Some(agent) = agent_with_tree(principal, &changed) else { return };
    let is_beside_argocd = changed.namespace == principal.applications.mapping.namespace;
    let namespace = if is_beside_argocd { None } else { Some(changed.namespace.as_str()) };
    let key = read_key.tree_of(namespace, &changed.name);

    let slots = agent.state::<Slots>();
    let Ok(Ok(_slot)) = timeout(SLOT_TIMEOUT, slots.0.acquire()).await else { return };
    trees.prefetch(&agent, &key).await;
}

/// Returns the agent of an Application if it is connected and answers, and if Argo CD needs the tree to show the Application.
fn agent_with_tree(principal: &Principal, key: &ResourceKey) -> Option<Arc<Agent>> {
    let (application, is_mirror) = principal.applications.find(key)?;
    let name = principal.applications.mapping.agent_running(&application, is_mirror)?;
    let agent = principal.agents.get_connected(&name)?;
    let is_needed = Application::of(&application).status().has_health_in_tree();
    (is_needed && !agent.is_silent()).then_some(agent)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const TREE: &str = "app|resources-tree|edge_shop|1.8.3.gz";

    /// Returns true if a change at the second 10 is fetched, when Argo CD reads `key` at this second.
    async fn is_fetched(key: &str, second: u64) -> bool {
        let readers = Readers::default();
        let reading = async {
            sleep(Duration::from_secs(second)).await;
            readers.record(key);
        };
        let changing = async {
            sleep(Duration::from_secs(10)).await;
            readers.wait_for_read().await
        };
        let ((), read) = tokio::join!(reading, changing);
        read.is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn change_is_fetched_only_near_the_read_of_a_tree() {
        for (second, expected) in [(6, false), (8, true), (10, true), (12, true), (14, false)] {
            assert_eq!(is_fetched(TREE, second).await, expected, "{second}");
        }
        assert!(!is_fetched("app|managed-resources|edge_shop|1.8.3.gz", 10).await);
    }
}
