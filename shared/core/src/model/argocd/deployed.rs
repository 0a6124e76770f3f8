//! Finds the sync that has brought an Application's present revision, and the revision before it.

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::source::Revisions;
use super::states::OperationPhase;
use super::view::{text, time};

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

/// An entry of `status.history`, or the `syncResult` of an operation, which has only the revisions and the sources.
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
}

/// The field `status.operationState` without the results of single resources, which are large.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LastOperation<'a> {
    pub(super) phase: Option<OperationPhase>,
    pub(super) message: Value,
    pub(super) finished_at: Value,
    started_at: Value,
    operation: Value,
    #[serde(borrow)]
    sync_result: Option<SyncRecord<'a>>,
}

impl SyncRecord<'_> {
    fn revision(&self) -> String {
        Revisions::of_fields(&self.revision, &self.revisions).iter().collect::<Vec<_>>().join(",")
    }

    /// Returns true if both syncs have the same revisions and sources. Equal sources have the same text in a packed status.
    fn deploys_the_same(&self, other: &Self) -> bool {
        self.revision() == other.revision()
            && self.sources.or(self.source).map(RawValue::get)
                == other.sources.or(other.source).map(RawValue::get)
    }
}

impl<'a> LastOperation<'a> {
    /// Returns the operation in the form of an entry of the history, or `None` if it has applied nothing.
    fn into_record(self) -> Option<SyncRecord<'a>> {
        let result = self.sync_result?;
        if self.operation["sync"]["dryRun"] == true || result.revision().is_empty() {
            return None;
        }
        let initiated_by = self.operation["initiatedBy"].clone();
        Some(SyncRecord { deploy_started_at: self.started_at, initiated_by, ..result })
    }
}

impl Deployed {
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
        let first = &syncs[position];
        let user = text(&first.initiated_by["username"]);
        Some(Self {
            revision: first.revision(),
            previous: before.map(|before| syncs[before].revision()),
            time: time(&first.deploy_started_at).or_else(|| time(&first.deployed_at)),
            user: (!user.is_empty()).then(|| user.to_owned()),
            automated: first.initiated_by["automated"] == true,
            succeeded: position < successful,
        })
    }

    /// Returns the revisions of which the cluster may run something.
    pub fn running(&self) -> impl Iterator<Item = &str> {
        let previous = if self.succeeded { None } else { self.previous.as_deref() };
        std::iter::once(self.revision.as_str()).chain(previous).flat_map(|revisions| revisions.split(','))
    }
}
