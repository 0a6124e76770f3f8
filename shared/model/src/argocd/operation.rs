//! Views of a requested operation, and of the state that Argo CD reports for it.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::source::{Revisions, Sources};
use super::states::OperationPhase;
use super::status::time_text;
use super::view::{list, object, text, time, view};

/// The user name under which the ApplicationSet controller requests syncs.
pub(super) const APPLICATION_SET_CONTROLLER: &str = "applicationset-controller";

view! {
    /// A request to sync an Application. Argo CD removes it from the Application when it has ended.
    Operation
}

impl<'a> Operation<'a> {
    /// Returns true if the operation asks for a sync, which is the only kind that Argo CD has.
    pub fn is_sync(self) -> bool {
        !self.0["sync"].is_null()
    }

    pub fn sync(self) -> SyncOperation<'a> {
        SyncOperation(&self.0["sync"])
    }

    /// Returns true if automated sync has started the operation, and not a user.
    pub fn is_automated(self) -> bool {
        self.0["initiatedBy"]["automated"] == true
    }

    /// Returns the name of the user who has started the operation, as its requester has written it. It is empty if none is
    /// given, as for an automated sync.
    pub fn username(self) -> &'a str {
        text(&self.0["initiatedBy"]["username"])
    }

    /// Returns true if the ApplicationSet controller has requested the operation, as a step of a progressive sync.
    pub fn is_progressive_sync(self) -> bool {
        self.username() == APPLICATION_SET_CONTROLLER
    }

    /// Returns the largest number of retries of a failed sync, or `None` if the operation sets none. A negative limit means
    /// for ever.
    pub fn retry_limit(self) -> Option<i64> {
        self.0["retry"]["limit"].as_i64()
    }

    pub fn retry_backoff(self) -> RetryBackoff<'a> {
        RetryBackoff(&self.0["retry"]["backoff"])
    }

    /// Returns the name and value of each note that the requester has attached.
    pub fn info(self) -> impl Iterator<Item = (&'a str, &'a str)> + Clone {
        list(&self.0["info"]).iter().map(|entry| (text(&entry["name"]), text(&entry["value"])))
    }
}

view! {
    /// The delays between the retries of a failed sync. Argo CD has a default for each field.
    RetryBackoff
}

impl<'a> RetryBackoff<'a> {
    /// Returns the delay that is multiplied by the factor for each retry. A number without a unit means seconds.
    pub fn duration(self) -> &'a str {
        text(&self.0["duration"])
    }

    pub fn factor(self) -> Option<u64> {
        self.0["factor"].as_u64()
    }

    /// Returns the longest delay. Zero means that the delays grow without a limit.
    pub fn max_duration(self) -> &'a str {
        text(&self.0["maxDuration"])
    }
}

view! {
    /// The parameters of a sync.
    SyncOperation
}

impl<'a> SyncOperation<'a> {
    /// Returns the revisions that the requester has named. Without them, Argo CD takes those of the spec.
    pub fn revisions(self) -> Revisions<'a> {
        Revisions::new(self.0)
    }

    /// Returns the sources that replace those of the spec, as in a rollback.
    pub fn sources(self) -> Sources<'a> {
        Sources::new(self.0)
    }

    /// Returns true if the sync brings its own manifests, as with `argocd app sync --local`.
    pub fn has_local_manifests(self) -> bool {
        !list(&self.0["manifests"]).is_empty()
    }

    pub fn is_dry_run(self) -> bool {
        self.0["dryRun"] == true
    }

    /// Returns true if only the resources in a list are synced.
    pub fn is_selective(self) -> bool {
        self.0["resources"][0].is_object()
    }

    /// Returns true if the sync has the strategy `apply`, which runs no hooks.
    pub fn skips_hooks(self) -> bool {
        self.0["syncStrategy"]["apply"].is_object()
    }
}

view! {
    /// The progress of the running operation, or the result of the last one.
    OperationState
}

impl<'a> OperationState<'a> {
    pub fn phase(self) -> Option<OperationPhase> {
        OperationPhase::read(&self.0["phase"])
    }

    pub fn message(self) -> &'a str {
        text(&self.0["message"])
    }

    /// Returns the start time as Argo CD has written it. The text tells one operation from the next.
    pub fn started_at(self) -> &'a str {
        text(&self.0["startedAt"])
    }

    /// Returns when the operation has ended, or when its last attempt has, if it waits for a retry.
    pub fn finished_at(self) -> Option<Timestamp> {
        time(&self.0["finishedAt"])
    }

    pub fn retry_count(self) -> u64 {
        self.0["retryCount"].as_u64().unwrap_or_default()
    }

    /// Returns the request that this is the state of.
    pub fn operation(self) -> Operation<'a> {
        Operation(&self.0["operation"])
    }

    /// Returns the sources and exact revisions that the sync deploys, or `None` until Argo CD has resolved them. A result
    /// does not mean that the sync has ended or succeeded.
    pub fn sync_result(self) -> Option<SyncResult<'a>> {
        object(&self.0["syncResult"]).map(SyncResult)
    }
}

view! {
    /// The sources and exact revisions that a sync deploys.
    SyncResult
}

impl<'a> SyncResult<'a> {
    pub fn revisions(self) -> Revisions<'a> {
        Revisions::new(self.0)
    }

    pub fn sources(self) -> Sources<'a> {
        Sources::new(self.0)
    }
}

/// Returns the state of an operation that ends at `now` without having started.
pub fn unstarted_state(operation: &Value, phase: &OperationPhase, message: &str, now: Timestamp) -> Value {
    let time = time_text(now);
    json!({
        "operation": operation,
        "phase": phase,
        "message": message,
        "startedAt": time,
        "finishedAt": time,
        // Without a result, Argo CD would start no automated sync after it (`alreadyAttemptedSync`, 3.4 to 3.6).
        "syncResult": { "revision": "" },
    })
}
