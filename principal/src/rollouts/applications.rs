//! Requests to Argo CD, made at the control plane as a user would make them: refresh, sync and terminate. Specs are never written.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_kube::informer::version;
use tiphys_kube::write_result::WriteResult;
use tiphys_rollouts::plan::{Action, Request, key_of};
use tiphys_rollouts::record::At;
use tiphys_rollouts::report::Report;
use tiphys_sync::protocol::operations;
use tiphys_sync::protocol::ownership::Decision;
use tokio::time::{Instant, sleep};

use super::writer::Writer;
use super::{Error, Rollouts};

/// A request that has had no effect is repeated after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// Requests of one rollout between two plans.
const BATCH: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);

impl Writer<'_> {
    pub(super) async fn ask_argocd(&mut self, requests: &[Request]) {
        self.requested.retain(|_, at| at.elapsed() < REPEAT_AFTER);
        let id =
            |request: &Request| format!("{} {}", key_of(&request.application.object), request.last_started);
        let due: Vec<_> =
            requests.iter().filter(|it| !self.requested.contains_key(&id(it))).take(BATCH).collect();
        for request in due {
            self.requested.insert(id(request), Instant::now());
            let (object, is_sync) = (&request.application.object, request.action != Action::Terminate);
            let key = object.key(Kind::Application);
            let decide =
                |existing: Option<&Object>| existing.map_or(Decision::Nothing, |it| decide(request, it));
            match self.rollouts.backend.reconcile(&key, Some(Arc::clone(object)), decide).await {
                Ok(WriteResult::Unchanged) => {}
                Ok(_) if is_sync => {
                    tracing::info!(%key, "a rollout syncs an Application whose last sync has failed")
                }
                Ok(_) => tracing::info!(%key, "a rollout terminates the sync of a rejected change"),
                Err(error) => {
                    tracing::warn!(%key, %error, "a rollout cannot start or terminate a sync; retrying")
                }
            }
        }
    }
}

fn decide(request: &Request, existing: &Object) -> Decision {
    if operations::started_at(existing) != Some(&request.last_started) {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    match &request.action {
        Action::Sync(spec) if existing.field("operation").is_none() => {
            next.set_field("operation", Some(spec.sync_operation()))
        }
        Action::Terminate if operations::phase(existing) == Some("Running") => {
            next.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
        }
        Action::Sync(_) | Action::Terminate => return Decision::Nothing,
    }
    Decision::Replace(Box::new(next))
}

impl Rollouts {
    /// Has the scouts look for new commits. The report says that it waits for them.
    pub(crate) async fn refresh(&self, name: &str) -> Result<Report, Error> {
        let records = self.holds.stored.read().records.clone();
        let entries = records.entries.values().flat_map(|entries| entries.iter());
        let scouting =
            entries.filter(|(_, entry)| entry.rollout == name && matches!(entry.at, At::Scout | At::Preview));
        let keys: Vec<_> = scouting.filter_map(|(key, _)| key.split_once('/')).collect();
        let (store, deadline) = (&self.applications.store, Instant::now() + WATCH_TIMEOUT);
        for (namespace, application) in keys {
            let key = ResourceKey::new(Kind::Application, namespace, application);
            let decide = |existing: Option<&Object>| {
                let Some(mut next) =
                    existing.filter(|it| it.annotation(annotation::REFRESH).is_none()).cloned()
                else {
                    return Decision::Nothing;
                };
                next.annotate(annotation::REFRESH, "normal");
                Decision::Replace(Box::new(next))
            };
            if let WriteResult::Updated { object, .. } =
                self.backend.reconcile(&key, store.get(&key), decide).await?
            {
                while store.get(&key).is_some_and(|it| version(&it) < version(&object))
                    && Instant::now() < deadline
                {
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
        self.report(name).await
    }
}
