//! The syncs that users request. Each must start exactly once, unless it has an [`Excuse`] or has failed in an outage or a
//! deletion.

use std::sync::Arc;

use tokio::time::Instant;

use super::journal::Journal;

/// An operation of Argo CD that a user requested at the control plane.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) id: String,
    /// Index of the agent whose cluster must run the operation.
    pub(crate) agent: usize,
    /// Name of the Application.
    pub(crate) name: String,
    /// UID of the Application's original.
    pub(crate) uid: String,
    pub(crate) requested: Instant,
    /// When the control plane first showed the operation as queued.
    pub(crate) queued: Option<Instant>,
    /// When the control plane showed the operation as failed. It is set only if an outage or a deletion justifies that.
    pub(crate) failed: Option<Instant>,
    /// When the control plane stopped showing the operation, after its cluster had started it.
    finished: Option<Instant>,
    excuses: Vec<Excuse>,
}

impl Operation {
    /// True if it is no violation that the operation is shown as ended before it starts.
    pub(crate) fn may_end_early(&self) -> bool {
        !self.excuses.is_empty()
    }

    /// True if it is no violation that the operation never starts.
    pub(crate) fn may_be_lost(&self) -> bool {
        self.excuses.iter().any(|&excuse| excuse != Excuse::SecondReplica)
    }

    /// True if it is no violation that the operation starts more than once.
    pub(crate) fn may_repeat(&self) -> bool {
        self.excuses.iter().any(|excuse| excuse.allows_repeat())
    }

    fn was_unfinished_at(&self, time: Instant) -> bool {
        self.finished.is_none_or(|finished| finished >= time)
    }
}

/// The reason why an operation may be shown as ended before it starts. All but one also allow it to be lost, and some allow it to
/// start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excuse {
    /// A user terminated an operation of the Application.
    Terminated,
    /// The Application had the label `ignore-sync`, or its owner toggled the label.
    Ignored,
    /// A user deleted the Application or its copy, and with it the note of which operation the cluster has taken.
    ApplicationDeleted,
    /// The control plane lost its Applications, with the operations that were requested on them.
    ApplicationsLost,
    /// The control plane or the cluster went back to a backup, which lacks the request or the note that it was taken.
    Restored,
    /// The agent may not have noticed the restore of its cluster yet, and may have reported the status of a lost copy.
    RestoreUnnoticed,
    /// The principal mapped by destination, for which the destinations of simulated users are invalid. Such syncs fail.
    InvalidDestination,
    /// An agent of an earlier release mapped by destination, and so refused the Applications. Their syncs fail.
    UnservedNamespace,
    /// The agent ran in the wrong mode, so Applications may have been replaced by copies from the other side.
    WrongMode,
    /// Another cluster connected under the agent's name, or the agent under another name.
    WrongCluster,
    /// A second replica of the agent ran. If that takes over the connection while its watch lags, its cache lacks the operation
    /// that the first has just written, and its report ends the request. The operation must still start exactly once.
    SecondReplica,
}

impl Excuse {
    fn allows_repeat(self) -> bool {
        match self {
            Self::ApplicationDeleted | Self::Restored | Self::WrongMode | Self::WrongCluster => true,
            Self::Terminated
            | Self::Ignored
            | Self::ApplicationsLost
            | Self::RestoreUnnoticed
            | Self::InvalidDestination
            | Self::UnservedNamespace
            | Self::SecondReplica => false,
        }
    }
}

/// All operations of a run. An excuse is given to single operations, and the journal names each with its reason.
#[derive(Debug)]
pub(crate) struct Operations {
    requested: Vec<Operation>,
    journal: Arc<Journal>,
}

impl Operations {
    pub(crate) fn new(journal: Arc<Journal>) -> Self {
        Self { requested: Vec::new(), journal }
    }

    pub(crate) fn all(&self) -> &[Operation] {
        &self.requested
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Operation> {
        self.requested.iter().find(|operation| operation.id == id)
    }

    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut Operation> {
        self.requested.iter_mut().find(|operation| operation.id == id)
    }

    /// Records that a user requested the operation `id` on the Application `name`, whose original has this `uid`.
    pub(crate) fn request(&mut self, id: String, agent: usize, name: String, uid: String) {
        self.requested.push(Operation {
            id,
            agent,
            name,
            uid,
            requested: Instant::now(),
            queued: None,
            failed: None,
            finished: None,
            excuses: Vec::new(),
        });
    }

    /// Records that the control plane no longer shows an operation that has started.
    pub(crate) fn finish(&mut self, id: &str) {
        if let Some(operation) = self.get_mut(id) {
            operation.finished = Some(Instant::now());
        }
    }

    /// Excuses the unfinished operations of one Application.
    pub(crate) fn excuse_application(&mut self, agent: usize, name: &str, excuse: Excuse) {
        let now = Instant::now();
        self.excuse(excuse, |operation| {
            operation.agent == agent && operation.name == name && operation.was_unfinished_at(now)
        });
    }

    /// Excuses the operations of one agent that were unfinished at some time between `since` and now.
    pub(crate) fn excuse_agent(&mut self, agent: usize, since: Instant, excuse: Excuse) {
        self.excuse(excuse, |operation| operation.agent == agent && operation.was_unfinished_at(since));
    }

    fn excuse(&mut self, excuse: Excuse, is_affected: impl Fn(&Operation) -> bool) {
        for operation in &mut self.requested {
            if is_affected(operation) && !operation.excuses.contains(&excuse) {
                operation.excuses.push(excuse);
                let Operation { id, name, agent, .. } = operation;
                self.journal
                    .note("checker", format_args!("excuses {id} on {name} of agent {agent}: {excuse:?}"));
            }
        }
    }
}
