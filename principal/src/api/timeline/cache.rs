//! Keeps the facts of each Application while somebody looks at the timeline, so that a further request reads only the statuses
//! that have changed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tokio_util::sync::CancellationToken;

use super::entries::Fact;
use super::facts;
use crate::component::Component;

/// Facts that no request has used for a whole interval of this length are dropped.
const KEPT_FOR: Duration = Duration::from_mins(5);

/// The facts of Applications, by their UID.
#[derive(Default)]
pub(crate) struct TimelineCache(Mutex<HashMap<String, Cached>>);

struct Cached {
    resource_version: String,
    facts: Arc<[Fact]>,
    /// True if a request has used the facts in the present interval.
    is_used: bool,
}

#[tonic::async_trait]
impl Component for TimelineCache {
    async fn run(&self, cancel: CancellationToken) {
        while cancel.run_until_cancelled(tokio::time::sleep(KEPT_FOR)).await.is_some() {
            self.drop_unused();
        }
    }
}

impl TimelineCache {
    pub(super) fn facts(&self, application: &Object) -> Arc<[Fact]> {
        let of_status = self.facts_of_status(application);
        match facts::of_missed_deadline(application, clock::now()) {
            Some(missed) => of_status.iter().cloned().chain([missed]).collect(),
            None => of_status,
        }
    }

    fn facts_of_status(&self, application: &Object) -> Arc<[Fact]> {
        if let Some(known) = self.known(application) {
            return known;
        }
        let facts: Arc<[Fact]> = facts::of_application(application).into();
        let resource_version = application.resource_version().to_owned();
        let cached = Cached { resource_version, facts: Arc::clone(&facts), is_used: true };
        self.0.lock().insert(application.uid().to_owned(), cached);
        facts
    }

    fn known(&self, application: &Object) -> Option<Arc<[Fact]>> {
        let mut all = self.0.lock();
        let cached = all.get_mut(application.uid())?;
        cached.is_used = true;
        (cached.resource_version == application.resource_version()).then(|| Arc::clone(&cached.facts))
    }

    fn drop_unused(&self) {
        let mut all = self.0.lock();
        all.retain(|_, cached| std::mem::take(&mut cached.is_used));
        all.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn facts_are_kept_until_changed_or_unused() {
        let application = |version: &str| -> Object {
            serde_json::from_value(json!({"metadata": {"uid": "a", "resourceVersion": version}})).unwrap()
        };
        let cache = TimelineCache::default();
        cache.facts(&application("1"));
        cache.drop_unused();
        assert!(cache.known(&application("1")).is_some());
        assert!(cache.known(&application("2")).is_none());

        cache.drop_unused();
        cache.drop_unused();
        assert!(cache.known(&application("1")).is_none());
    }
}
