//! Reads from an Application's history and last operation which revision has replaced which, when, and by whom.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::source::Revisions;
use super::states::{OperationPhase, SyncStatus};
use super::view::{text, time};
use crate::text::{abridged, with_cause};

/// The last sync that has changed an Application's revision or the parameters of its sources. A later sync of the same, such as
/// a retry or self-healing, does not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Deployed {
    /// The commit or chart version of each source, separated by commas.
    pub revision: String,
    /// The revision that was deployed before, in the same form. It equals `revision` if only parameters have changed, and is
    /// absent if the Application's history has no earlier one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// When the sync began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Timestamp>,
    /// The name of the user who has requested the sync, as Argo CD has recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// True if automated sync has started it.
    pub automated: bool,
    /// False while no sync of this revision has succeeded. The cluster may then run parts of both revisions.
    pub succeeded: bool,
}

/// A successful sync in an Application's history.
#[derive(Debug)]
pub struct PastSync {
    /// The sync, with the revision of the entry before it as the previous one.
    pub deployed: Deployed,
    /// True if that entry has the same revisions and parameters.
    pub is_repetition: bool,
}

/// The last operation, if it has failed with a message.
#[derive(Debug)]
pub struct FailedSync {
    pub message: String,
    pub finished_at: Option<Timestamp>,
    /// The revision of each source, separated by commas. It is empty if the sync has failed before it had one.
    pub revision: String,
    /// The same text as [`Deployed::initiator`] returns.
    pub initiator: String,
}

/// An entry of `status.history`. The `syncResult` of an operation and the `comparedTo` of a comparison have some of its fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SyncRecord<'a> {
    revision: Value,
    revisions: Value,
    #[serde(borrow)]
    source: Option<&'a RawValue>,
    #[serde(borrow)]
    sources: Option<&'a RawValue>,
    deploy_started_at: Value,
    deployed_at: Value,
    initiated_by: Value,
    /// The results of single resources, which only an operation has. They are large, so they stay text until they are needed.
    #[serde(borrow)]
    resources: Option<&'a RawValue>,
}

/// The field `status.sync`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LastComparison<'a> {
    pub(super) status: Value,
    revision: Value,
    revisions: Value,
    /// Only the sources are read from this.
    #[serde(borrow)]
    compared_to: Option<SyncRecord<'a>>,
}

/// The result of applying one resource, or of running one hook.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Step {
    kind: String,
    name: String,
    message: String,
    /// This is empty unless the resource is a hook.
    hook_type: String,
    /// Argo CD sets this for other resources, too.
    hook_phase: Option<OperationPhase>,
}

/// The field `status.operationState`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LastOperation<'a> {
    phase: Option<OperationPhase>,
    message: Value,
    finished_at: Value,
    retry_count: Value,
    started_at: Value,
    operation: Value,
    #[serde(borrow)]
    sync_result: Option<SyncRecord<'a>>,
}

impl SyncRecord<'_> {
    fn revision(&self) -> String {
        Revisions::of_fields(&self.revision, &self.revisions).iter().collect::<Vec<_>>().join(",")
    }

    /// Returns the JSON text of the sources. Equal sources have the same text in a packed status.
    fn sources(&self) -> Option<&str> {
        self.sources.or(self.source).map(RawValue::get)
    }

    /// Returns the `targetRevision` of each source, such as a tag.
    pub(super) fn targets(&self) -> Vec<String> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Source {
            #[serde(default)]
            target_revision: String,
        }

        let sources: Option<Vec<Source>> = match (self.sources, self.source) {
            (Some(sources), _) => serde_json::from_str(sources.get()).ok(),
            (None, Some(source)) => serde_json::from_str(source.get()).ok().map(|source| vec![source]),
            (None, None) => None,
        };
        sources.into_iter().flatten().map(|source| source.target_revision).collect()
    }

    /// Returns true if both syncs have the same revisions and sources.
    fn deploys_the_same(&self, other: &Self) -> bool {
        self.revision() == other.revision() && self.sources() == other.sources()
    }

    /// Returns the resources and hooks that have failed, in the order of the sync.
    fn failed_steps(&self) -> Vec<Step> {
        let steps = self.resources.and_then(|resources| serde_json::from_str(resources.get()).ok());
        let mut steps: Vec<Step> = steps.unwrap_or_default();
        steps.retain(|step| step.hook_phase.as_ref().is_some_and(OperationPhase::has_failed));
        steps
    }
}

impl LastComparison<'_> {
    /// Returns the revision of each source.
    pub(super) fn revisions(&self) -> Vec<String> {
        Revisions::of_fields(&self.revision, &self.revisions).iter().map(str::to_owned).collect()
    }

    /// Returns true if the cluster is in sync with other revisions or sources than those of `sync`.
    fn is_synced_to_other_than(&self, sync: &SyncRecord<'_>) -> bool {
        let Some(compared_to) = &self.compared_to else { return false };
        let is_other =
            self.revisions().join(",") != sync.revision() || compared_to.sources() != sync.sources();
        is_other && SyncStatus::read(&self.status) == Some(SyncStatus::Synced)
    }
}

/// How far the last operation has come.
#[derive(Clone, Debug, Default)]
pub struct OperationTimes {
    pub phase: Option<OperationPhase>,
    pub started: Option<Timestamp>,
    pub finished: Option<Timestamp>,
    pub is_dry_run: bool,
    /// True if an attempt has failed, and Argo CD has decided on another.
    pub is_retried: bool,
}

impl<'a> LastOperation<'a> {
    pub(super) fn times(&self) -> OperationTimes {
        OperationTimes {
            phase: self.phase.clone(),
            started: time(&self.started_at),
            finished: time(&self.finished_at),
            is_dry_run: self.is_dry_run(),
            is_retried: self.retry_count.as_u64().is_some_and(|count| count > 0),
        }
    }

    fn is_dry_run(&self) -> bool {
        self.operation["sync"]["dryRun"] == true
    }

    /// Returns false if the operation says nothing about the cluster's present state. That is so for a dry run, and for a failed
    /// sync whose change has been reverted: the Application is then `Synced`, and Argo CD starts no sync that would replace it.
    ///
    /// A failed `Sync` or `PostSync` hook still counts. The change may have been applied by then, so any later commit to the
    /// repository would look like a revert.
    pub(super) fn is_relevant(&self, comparison: &LastComparison<'_>) -> bool {
        if self.is_dry_run() {
            return false;
        }
        let Some(result) = &self.sync_result else { return true };
        let is_late_hook = |step: &Step| ["Sync", "PostSync"].contains(&step.hook_type.as_str());
        let is_reverted = self.phase.as_ref().is_some_and(OperationPhase::has_failed)
            && !result.revision().is_empty()
            && comparison.is_synced_to_other_than(result)
            && !result.failed_steps().iter().any(is_late_hook);
        !is_reverted
    }

    pub(super) fn failure(&self) -> Option<FailedSync> {
        let message = text(&self.message);
        if !self.phase.as_ref()?.has_failed() || message.is_empty() {
            return None;
        }
        let initiated_by = &self.operation["initiatedBy"];
        let is_automated = initiated_by["automated"] == true;
        Some(FailedSync {
            message: message.to_owned(),
            finished_at: time(&self.finished_at),
            revision: self.sync_result.as_ref().map(SyncRecord::revision).unwrap_or_default(),
            initiator: initiator(text(&initiated_by["username"]), is_automated).to_owned(),
        })
    }

    /// Returns the message of a sync that has not ended, which says what it waits for.
    pub(super) fn progress(&self) -> Option<String> {
        let message = text(&self.message);
        let is_running = self.phase == Some(OperationPhase::Running);
        (is_running && !message.is_empty()).then(|| abridged(&format!("sync is running: {message}")))
    }

    /// Describes the first resource or hook that has failed, also while Argo CD waits to retry the sync. Returns `None` if the
    /// operation has failed with a message that says the same.
    pub(super) fn failed_step(&self) -> Option<String> {
        let phase = self.phase.as_ref().filter(|phase| **phase != OperationPhase::Succeeded)?;
        let steps = self.sync_result.as_ref()?.failed_steps();
        let Step { kind, name, message, hook_type, .. } = steps.first()?;
        if phase.has_failed() && !message.is_empty() && text(&self.message).contains(message.as_str()) {
            return None;
        }
        let hook = if hook_type.is_empty() { String::new() } else { format!("{hook_type} hook ") };
        let description = with_cause(&format!("sync failed at {hook}{kind} {name}"), message);
        Some(abridged(&description))
    }

    /// Returns the operation in the form of an entry of the history, or `None` if it has applied nothing.
    fn into_record(self) -> Option<SyncRecord<'a>> {
        let result = self.sync_result?;
        if result.revision().is_empty() {
            return None;
        }
        let initiated_by = self.operation["initiatedBy"].clone();
        Some(SyncRecord { deploy_started_at: self.started_at, initiated_by, ..result })
    }
}

impl PastSync {
    /// Reads the history in the text of a status, the oldest sync first.
    pub(super) fn read_all(status: &str) -> Vec<Self> {
        #[derive(Default, Deserialize)]
        struct Fields<'a> {
            #[serde(borrow)]
            history: Option<Vec<SyncRecord<'a>>>,
        }

        let fields: Fields<'_> = serde_json::from_str(status).unwrap_or_default();
        let history = fields.history.unwrap_or_default();
        let mut syncs = Vec::new();
        let mut previous = None;
        for sync in &history {
            let deployed = Deployed::of(sync, previous);
            let is_repetition = previous.is_some_and(|previous| sync.deploys_the_same(previous));
            syncs.push(Self { deployed, is_repetition });
            previous = Some(sync);
        }
        syncs
    }
}

impl Deployed {
    /// Describes a successful sync. Its time is that of its beginning, because it can degrade the Application before it ends.
    fn of(sync: &SyncRecord<'_>, previous: Option<&SyncRecord<'_>>) -> Self {
        let user = text(&sync.initiated_by["username"]);
        Self {
            revision: sync.revision(),
            previous: previous.map(SyncRecord::revision),
            time: time(&sync.deploy_started_at).or_else(|| time(&sync.deployed_at)),
            user: (!user.is_empty()).then(|| user.to_owned()),
            automated: sync.initiated_by["automated"] == true,
            succeeded: true,
        }
    }

    /// Returns `None` if the Application has never been synced. `history` has only the successful syncs, the oldest first.
    pub(super) fn find<'a>(history: Vec<SyncRecord<'a>>, operation: LastOperation<'a>) -> Option<Self> {
        let mut syncs = history;
        let mut successful = syncs.len();
        if operation.phase != Some(OperationPhase::Succeeded) {
            syncs.extend(operation.into_record());
        } else if syncs.is_empty() {
            // With `revisionHistoryLimit: 0`, the operation is the only record of a sync.
            syncs.extend(operation.into_record());
            successful = syncs.len();
        }

        let last = syncs.last()?;
        let before = syncs.iter().rposition(|sync| !sync.deploys_the_same(last));
        let position = before.map_or(0, |before| before + 1);
        let previous = before.map(|before| &syncs[before]);
        Some(Self { succeeded: position < successful, ..Self::of(&syncs[position], previous) })
    }

    /// Returns the name of the user who has started the sync, or `automated sync`. It is empty if Argo CD has recorded neither.
    pub fn initiator(&self) -> &str {
        initiator(self.user.as_deref().unwrap_or_default(), self.automated)
    }

    /// Returns the revisions of which the cluster may run something.
    pub fn running(&self) -> impl Iterator<Item = &str> {
        let previous = if self.succeeded { None } else { self.previous.as_deref() };
        std::iter::once(self.revision.as_str()).chain(previous).flat_map(|revisions| revisions.split(','))
    }
}

fn initiator(user: &str, is_automated: bool) -> &str {
    if user.is_empty() && is_automated { "automated sync" } else { user }
}
