//! The application controller on the cluster of a place with Tiphys.

use anyhow::anyhow;
use tiphys_test::process::Process;
use tokio::sync::{MappedMutexGuard, MutexGuard};

use super::Place;

impl Place {
    async fn controller(&self) -> anyhow::Result<MappedMutexGuard<'_, Process>> {
        let found = MutexGuard::try_map(self.components.lock().await, |components| {
            let processes = &mut components.get_mut(1)?.processes;
            processes.iter_mut().find(|process| process.name == "argocd-application-controller")
        });
        found.map_err(|_| anyhow!("the cluster has no application controller"))
    }

    /// Stops all threads of the controller, or lets them go on.
    pub(crate) async fn set_controller_frozen(&self, is_frozen: bool) -> anyhow::Result<()> {
        let mut controller = self.controller().await?;
        if is_frozen { controller.freeze() } else { controller.thaw() }
    }
}
