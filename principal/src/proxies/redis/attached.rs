//! Has agents attach a changed resource tree to the message that announces it, while Argo CD is going to read that tree: a browser
//! has the Application's page open, or a user waits for its Refresh. That saves the round trip of the fetch.
//!
//! The agent does so only for the time that it is asked for, so nothing has to end it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::cache_key::{CacheKey, tree_keys};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::redis::AttachedTree;
use tiphys_model::timing::REDIS_SUBSCRIPTION_RENEWAL;
use tiphys_model::{Object, ResourceKey};
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_sync::session::features::Feature;
use tokio::time::{sleep, timeout};

use super::prefetch::{MAX_CHANGES, changed_applications};
use super::remote;
use super::subscriptions::Subscriptions;
use crate::fleet::sessions::Agent;

/// For this long after its request, a Refresh gets its trees. One that takes longer hardly notices a round trip.
const ATTACH_FOR_REFRESH: Duration = Duration::from_secs(10);
/// For this long after each renewal, a browser gets its trees.
const ATTACH_FOR_BROWSER: Duration = REDIS_SUBSCRIPTION_RENEWAL.saturating_add(Duration::from_secs(10));
/// The most bytes of one agent's trees that are kept. Readers fetch any further ones.
const MAX_BYTES: usize = 4 << 20;

/// The tree in the last message of a change on each of an agent's channels. It is as current as a cached tree is.
#[derive(Debug, Default)]
pub(super) struct AttachedTrees {
    /// Each tree comes with the ID of the subscription that has brought it.
    by_channel: Mutex<HashMap<String, (String, AttachedTree)>>,
}

impl AttachedTrees {
    /// Takes in a message of a change, which outdates the tree of the one before.
    pub(super) fn replace(&self, channel: &str, subscription: &str, tree: Option<AttachedTree>) {
        let mut by_channel = self.by_channel.lock();
        by_channel.remove(channel);
        if let Some(tree) = tree
            && by_channel.values().map(|(_, kept)| kept.size()).sum::<usize>() + tree.size() <= MAX_BYTES
        {
            by_channel.insert(channel.to_owned(), (subscription.to_owned(), tree));
        }
    }

    /// Drops the tree of a subscription that has ended, because no message may outdate it any more.
    pub(super) fn forget(&self, subscription: &str) {
        self.by_channel.lock().retain(|_, (brought_by, _)| brought_by != subscription);
    }

    pub(super) fn get(&self, key: &str) -> Option<Vec<u8>> {
        let channel = CacheKey::parse(key)?.tree_channel()?;
        let by_channel = self.by_channel.lock();
        let (_, tree) = by_channel.get(&channel)?;
        if tree.key == key { tree.bytes.clone() } else { None }
    }
}

/// Keeps asking for the trees of a channel to which a browser has subscribed, also in later sessions of its agent.
pub(super) async fn ask_for_browser(subscriptions: Arc<Subscriptions>, channel: String) {
    let mut routing = subscriptions.principal.agents.routing_changes();
    loop {
        routing.borrow_and_update();
        let agent = subscriptions.connected_agent(&channel);
        if let Some(agent) = agent
            && let Some(session) = agent.session_token().filter(|session| !session.is_cancelled())
        {
            ask(&agent, &channel, ATTACH_FOR_BROWSER).await;
            // The request is renewed whether its time is up or the session has ended.
            let _ = timeout(REDIS_SUBSCRIPTION_RENEWAL, session.cancelled()).await;
        } else if routing.changed().await.is_err() {
            return;
        }
    }
}

/// Asks for the trees of each Application that a user refreshes. Never returns.
pub(super) async fn ask_for_refreshes(subscriptions: &Arc<Subscriptions>) {
    let follow = |key: ResourceKey| async move {
        let Some((agent, channel)) = refreshed_tree(subscriptions, &key) else { return };
        // The request goes first, so that the first message of a new subscription has its tree already.
        let asked = ask(&agent, &channel, ATTACH_FOR_REFRESH);
        let followed = async {
            let _follower = subscriptions.follow(&channel);
            sleep(ATTACH_FOR_REFRESH).await;
        };
        tokio::join!(biased; asked, followed);
    };
    changed_applications(&subscriptions.principal).for_each_concurrent(MAX_CHANGES, follow).await;
}

/// Returns the agent and the channel of an Application whose tree Argo CD's server will read at the end of a Refresh. Only the
/// replica with the agent's session asks for it, because the others read through that one.
fn refreshed_tree(subscriptions: &Subscriptions, key: &ResourceKey) -> Option<(Arc<Agent>, String)> {
    let applications = &subscriptions.principal.applications;
    let application = applications.store.get(key)?;
    if !is_refreshed_by_user(&application) || !Application::of(&application).status().has_health_in_tree() {
        return None;
    }
    let [tree, _] = tree_keys(applications.mapping.namespace_in_cache_keys(&key.namespace), &key.name);
    let channel = CacheKey::parse(&tree)?.tree_channel()?;
    let agent = subscriptions.connected_agent(&channel)?;
    (agent.connected_since().is_some() && agent.has(Feature::AttachedTrees)).then_some((agent, channel))
}

/// Argo CD's API adds the annotation `hydrate` to each refresh. Git's webhook, for which nobody waits, adds it only to an
/// Application with a hydrator (`RefreshApp`, Argo CD 3.4), so the refreshes of such an Application cannot be told apart.
fn is_refreshed_by_user(application: &Object) -> bool {
    has_refresh(application)
        && application.annotation(annotation::HYDRATE).is_some()
        && Application::of(application).spec().source_hydrator().is_none()
}

async fn ask(agent: &Agent, channel: &str, duration: Duration) {
    let seconds = u16::try_from(duration.as_secs()).unwrap_or(u16::MAX);
    if let Err(failure) = remote::attach_trees(agent, channel, seconds).await {
        tracing::debug!(agent = %agent.name, channel, reason = %failure, "trees are fetched instead of attached");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CHANNEL: &str = "app|managed-resources|shop|1.8.3";
    const KEY: &str = "app|resources-tree|shop|1.8.3.gz";

    fn with_tree(bytes: usize) -> AttachedTrees {
        let trees = AttachedTrees::default();
        trees.replace(
            CHANNEL,
            "first",
            Some(AttachedTree { key: KEY.to_owned(), bytes: Some(vec![1; bytes]) }),
        );
        trees
    }

    #[test]
    fn refresh_of_a_hydrated_application_may_come_from_a_webhook() {
        for (spec, expected) in [(json!({"source": {}}), true), (json!({"sourceHydrator": {}}), false)] {
            let annotations = json!({annotation::REFRESH: "normal", annotation::HYDRATE: "normal"});
            let application = json!({"metadata": {"name": "shop", "annotations": annotations}, "spec": spec});
            assert_eq!(is_refreshed_by_user(&serde_json::from_value(application).unwrap()), expected);
        }
    }

    #[test]
    fn tree_lasts_until_a_change_or_its_subscription_ends() {
        let trees = with_tree(1);
        trees.forget("second");
        assert_eq!(trees.get(KEY), Some(vec![1]));
        assert_eq!(trees.get("app|resources-tree|shop|1|1.8.3.gz"), None);
        trees.replace(CHANNEL, "second", None);
        assert_eq!(trees.get(KEY), None);

        let trees = with_tree(1);
        trees.forget("first");
        assert_eq!(trees.get(KEY), None);
        assert_eq!(with_tree(MAX_BYTES).get(KEY), None);
    }
}
