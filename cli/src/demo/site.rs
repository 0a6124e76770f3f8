//! The handles to a site of the demo and to its principals.

use tokio::sync::watch;

use super::cluster::Cluster;
use crate::daemon::principal::Serving;

/// A control plane with its principals.
#[derive(Clone)]
pub(super) struct DemoSite {
    pub(super) cluster: Cluster,
    pub(super) principals: Vec<Principal>,
}

/// A handle to one of the demo's principals.
#[derive(Clone)]
pub(super) enum Principal {
    /// A task of this process. The channel holds `None` while the principal starts or is on standby.
    Task(watch::Receiver<Option<Serving>>),
    /// A child process. It counts as serving, because its start waits until it is ready, and its site is the only one.
    Process,
}

impl DemoSite {
    pub(super) fn is_active(&self) -> bool {
        self.principals.iter().any(|principal| match principal {
            Principal::Task(serving) => serving.borrow().is_some(),
            Principal::Process => true,
        })
    }

    /// Waits until all principals accept agents. Fails if one ends before.
    pub(super) async fn ready(&self) -> Result<(), watch::error::RecvError> {
        for principal in &self.principals {
            if let Principal::Task(serving) = principal {
                serving.clone().wait_for(Option::is_some).await?;
            }
        }
        Ok(())
    }
}
