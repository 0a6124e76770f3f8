//! The application controller on the cluster of a place with Tiphys, and the cost of Argo CD there.

use anyhow::{Context as _, anyhow};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::load::procfs::{self, Sample};
use tiphys_test::process::Process;
use tokio::sync::{MappedMutexGuard, MutexGuard};

use super::{Place, workloads};

/// How often the controller compares an Application without a request.
#[derive(Clone, Copy)]
pub(crate) enum Polling {
    /// Every two minutes, with up to one of jitter.
    Default,
    /// Every five seconds, with as much jitter.
    Fast,
    Off,
}

impl Polling {
    /// Returns the seconds of both the interval and the jitter, or `None` for Argo CD's defaults.
    fn seconds(self) -> Option<u32> {
        match self {
            Self::Default => None,
            Self::Fast => Some(5),
            Self::Off => Some(0),
        }
    }
}

impl Place {
    async fn controller(&self) -> anyhow::Result<MappedMutexGuard<'_, Process>> {
        let found = MutexGuard::try_map(self.components.lock().await, |components| {
            components.get_mut(1)?.controller()
        });
        found.map_err(|_| anyhow!("the cluster has no application controller"))
    }

    /// Returns the memory and the CPU time of each of Argo CD's processes on the cluster, with its name.
    pub(crate) async fn sample_argocd(&self) -> anyhow::Result<Vec<(String, Sample)>> {
        let components = self.components.lock().await;
        let mut samples = Vec::new();
        for process in &components.get(1).context("the cluster has no Argo CD of its own")?.processes {
            let pid = process.id().with_context(|| format!("{} does not run", process.name))?;
            samples.push((process.name.clone(), procfs::sample(pid)?));
        }
        Ok(samples)
    }

    /// Stops all threads of the controller, or lets them go on.
    pub(crate) async fn set_controller_frozen(&self, is_frozen: bool) -> anyhow::Result<()> {
        let mut controller = self.controller().await?;
        if is_frozen { controller.freeze() } else { controller.thaw() }
    }

    pub(crate) async fn kill_controller(&self) -> anyhow::Result<()> {
        self.controller().await?.kill().await
    }

    /// Kills the controller if it runs, and starts it again. The agent reads the polling from `argocd-cm`. The controller does
    /// not: in a pod it gets those keys as variables, and here as options.
    pub(crate) async fn restart_controller(&self, polling: Polling) -> anyhow::Result<()> {
        let duration = polling.seconds().map(|seconds| format!("{seconds}s"));
        let data = json!({"timeout.reconciliation": duration, "timeout.reconciliation.jitter": duration});
        let maps = workloads(&self.cluster, "ConfigMap", ARGOCD);
        maps.patch("argocd-cm", &PatchParams::default(), &Patch::Merge(json!({"data": data}))).await?;

        let mut controller = self.controller().await?;
        controller.kill().await?;
        match polling.seconds() {
            Some(seconds) => controller.mistake(|usual| {
                let options = [format!("--app-resync={seconds}"), format!("--app-resync-jitter={seconds}")];
                [usual, options.as_slice()].concat()
            }),
            None => controller.correct(),
        }
        controller.start()
    }
}
