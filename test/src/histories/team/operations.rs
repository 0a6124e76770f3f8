//! The steps that concern one Application.

use serde_json::{Value, json};
use tiphys_histories::history::{Fact, Outcome};
use tiphys_histories::intent::RolloutState;
use tiphys_histories::script::Feature;
use tiphys_histories::step::{Operation, Target};

use super::super::{manifests, pods};
use super::{Taken, Team, merge_if_present};
use crate::objects::workloads;

/// People give up on a command of Argo CD after this time.
const TIMEOUT: &str = "--timeout=8";

impl Team<'_> {
    pub(super) async fn operate(&self, operation: Operation, target: Target) -> anyhow::Result<Taken> {
        let namespace = manifests::namespace(&self.intent.features, target.cluster);
        let name = format!("{namespace}/{}", self.application_name(target));
        let commit = Some(self.intent.version(target.app).commit);
        let argocd = async |line: String| anyhow::Ok(self.fleet.argocd(&line).await?.outcome);
        let crashed = |value: Value| json!({"metadata": {"annotations": {pods::CRASHED: value}}});
        let syncs_to_pin =
            self.intent.rollout == RolloutState::Exists && !self.intent.features.has(Feature::Automated);
        Ok(match operation {
            Operation::Sync if syncs_to_pin => {
                let line = format!("app sync {name} --prune {TIMEOUT} --info=tiphys.io/rollout=pinned");
                let exit = self.fleet.argocd(&line).await?;
                let synced = self.recorder.commit_of(exit.field("Sync Revision"));
                Taken { commit: synced, outcome: exit.outcome }
            }
            Operation::Sync => {
                Taken { outcome: argocd(format!("app sync {name} --prune {TIMEOUT}")).await?, commit }
            }
            Operation::Wait => argocd(format!("app wait {name} {TIMEOUT}")).await?.into(),
            Operation::Terminate => argocd(format!("app terminate-op {name}")).await?.into(),
            Operation::Rollback => self.roll_back(target, &name).await?,
            Operation::Pass => {
                let exit = self.fleet.tiphys(&format!("fleet pass {name}")).await?;
                // Under a rollout, or with a queued sync, the command names the commit that it deploys.
                let pin = exit.stderr.split([' ', ',']).find_map(|word| self.recorder.commit_of(word));
                Taken { outcome: exit.outcome, commit: pin.or(commit) }
            }
            Operation::RestoreImage => self.restore_image(target).await?,
            Operation::Crash => self.patch_deployment(target, crashed(json!("true"))).await?.into(),
            Operation::Recover => self.patch_deployment(target, crashed(Value::Null)).await?.into(),
            Operation::HangHook | Operation::FailHook | Operation::MendHook => {
                self.change_hook(target).await?.into()
            }
        })
    }

    /// Tells the observer how hooks end from now on, and makes it look at the present one again.
    async fn change_hook(&self, target: Target) -> anyhow::Result<Outcome> {
        self.recorder.broken_hooks.lock().clone_from(&self.intent.broken_hooks);
        let jobs = workloads(self.fleet.client(target.cluster), "Job", &self.recorder.team);
        let changed =
            json!({"metadata": {"annotations": {"changed": format!("{:?}", self.recorder.clock.now())}}});
        merge_if_present(&jobs, &target.app.to_string(), changed).await?;
        Ok(Outcome::Done)
    }

    async fn roll_back(&self, target: Target, name: &str) -> anyhow::Result<Taken> {
        let application = self.application(target).await?;
        let commit_of = |entry: &Value| self.recorder.commit_of(entry["revision"].as_str()?);
        let mut entries = application["status"]["history"].as_array().into_iter().flatten().rev();
        let present = entries.next().and_then(commit_of);
        let Some(earlier) = entries.find(|entry| commit_of(entry) < present) else {
            return Ok(Outcome::Skipped.into());
        };
        let exit = self.fleet.argocd(&format!("app rollback {name} {} {TIMEOUT}", earlier["id"])).await?;
        // This command exits with 0 after a failed operation, also without Tiphys.
        let phase = exit.field("Phase").to_owned();
        let outcome = match exit.outcome {
            Outcome::Done if phase != "Succeeded" => Outcome::Failed(format!("its phase is {phase:?}")),
            outcome => outcome,
        };
        Ok(Taken { outcome, commit: commit_of(earlier) })
    }

    async fn restore_image(&self, target: Target) -> anyhow::Result<Taken> {
        let observations = self.recorder.history().observations;
        let mut newest_first = observations.iter().rev().filter_map(|observation| match observation.fact {
            Fact::Runs(workload) if observation.target == target => workload,
            _ => None,
        });
        let present = newest_first.next().map_or(0, |workload| workload.version.commit);
        let Some(good) = newest_first.find(|it| it.is_healthy && it.version.commit < present) else {
            return Ok(Outcome::Skipped.into());
        };
        let containers = pods::containers(&pods::image(good.version.commit, good.version.edit, false));
        let patch = json!({"spec": {"template": {"spec": {"containers": containers}}}});
        Ok(Taken { outcome: self.patch_deployment(target, patch).await?, commit: Some(good.version.commit) })
    }

    async fn patch_deployment(&self, target: Target, patch: Value) -> anyhow::Result<Outcome> {
        let api = workloads(self.fleet.client(target.cluster), "Deployment", &self.recorder.team);
        merge_if_present(&api, &target.app.to_string(), patch).await
    }
}
