//! The people of one scenario. They take its steps one after the other.

mod convergence;
mod operations;
mod releases;
mod rollout;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_histories::history::{Action, Outcome};
use tiphys_histories::intent::Intent;
use tiphys_histories::script::{Feature, Script};
use tiphys_histories::step::{Cluster, Notice, Step, Target};
use tiphys_kube::client::is_not_found;
use tokio::time::sleep;

use super::fleet::Fleet;
use super::manifests;
use super::recorder::Recorder;
use crate::git::Git;
use crate::installation::realm::ARGOCD;
use crate::installation::{create_namespace, until_with_interval};
use crate::objects::workloads;

/// The time between two looks at something that a team waits for.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// While nothing changes, the clusters poll Git this often.
const POLL_INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct Team<'a> {
    fleet: &'a Fleet,
    script: &'a Script,
    recorder: &'a Recorder,
    git: Git,
    intent: Intent,
    /// The Applications or ApplicationSets, as the team has last applied them.
    applied: Vec<Value>,
    /// The Applications whose names are taken on their clusters.
    namesakes: BTreeSet<Target>,
}

/// The result of a step, as in [`Action`].
struct Taken {
    outcome: Outcome,
    commit: Option<u32>,
}

impl From<Outcome> for Taken {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, commit: None }
    }
}

impl<'a> Team<'a> {
    /// Returns when all clusters are healthy with the first commit, and the steps with the time zero are done.
    pub(super) async fn set_up(
        fleet: &'a Fleet,
        script: &'a Script,
        recorder: &'a Recorder,
    ) -> anyhow::Result<Self> {
        for &cluster in Cluster::ALL {
            create_namespace(fleet.client(cluster), &recorder.team).await?;
        }
        let git = Git::create(&fleet.directory, &format!("{}-", recorder.team)).await?;
        let mut team = Self {
            fleet,
            script,
            recorder,
            git,
            intent: Intent::new(&script.features),
            applied: Vec::new(),
            namesakes: BTreeSet::new(),
        };
        team.commit().await?;
        team.apply_specs().await?;
        for target in team.intent.targets() {
            team.deploy_first(target).await?;
        }
        for timed in script.steps.iter().filter(|timed| timed.at.is_zero()) {
            let outcome = team.take(timed.step).await?;
            ensure!(
                outcome == Outcome::Done,
                "{} cannot begin with `{}`: {outcome:?}",
                recorder.team,
                timed.step
            );
            // The pins are on their way.
            sleep(2 * LOOK_INTERVAL).await;
        }
        Ok(team)
    }

    async fn deploy_first(&self, target: Target) -> anyhow::Result<()> {
        let name = self.application_name(target);
        let until_status = async |what: &str, is_so: fn(&Value) -> bool| {
            let look = async || self.application(target).await.is_ok_and(|it| is_so(&it["status"]));
            let what = format!("{what} of {name}");
            tokio::select! {
                outcome = until_with_interval(&what, LOOK_INTERVAL, look) => outcome,
                outcome = self.poll_for_overlooked_sync(target) => outcome,
            }
        };
        if self.syncs_by_hand() {
            until_status("the first comparison", |status| status["sync"]["status"] == "OutOfSync").await?;
            merge_if_present(&self.applications(target), &name, json!({"operation": {"sync": {}}})).await?;
        }
        // A RollingSync repeats its request, which removes the result. If the controller misses that one, no other result follows.
        until_status("the first deployment", |status| status["history"][0].is_object()).await
    }

    /// Stands in for Argo CD's next poll while a sync is on the cluster, and its controller has not started it. That is one
    /// of the races in Argo CD that `docs/src/limits.md` lists. Returns only with an error.
    async fn poll_for_overlooked_sync(&self, target: Target) -> anyhow::Result<()> {
        let name = self.application_name(target);
        let on_cluster = workloads(self.fleet.client(target.cluster), "Application", ARGOCD);
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(copy) = on_cluster.get_opt(&name).await? else { continue };
            if copy.data["operation"].is_object() && copy.data["status"]["operationState"].is_null() {
                println!("  Argo CD has not started the first sync of {name}, and polls");
                self.refresh_one(target, Notice::Poll).await?;
            }
        }
    }

    pub(super) async fn play(&mut self) -> anyhow::Result<()> {
        self.recorder.note(&format!("the script begins at {:.1}", jiff::Timestamp::now()));
        for timed in &self.script.steps {
            if !timed.at.is_zero() && !matches!(timed.step, Step::Fleet(_)) {
                self.recorder.clock.sleep_until(timed.at).await;
                self.take(timed.step).await?;
            }
        }
        Ok(())
    }

    /// Takes a step, and records it.
    async fn take(&mut self, step: Step) -> anyhow::Result<Outcome> {
        let began = self.recorder.clock.now();
        let before = self.intent.clone();
        self.intent.apply(step);
        let taken = self.carry_out(step).await;
        let Taken { outcome, commit } = taken.with_context(|| format!("{}: {step}", self.recorder.team))?;
        let action =
            Action { step, began, ended: self.recorder.clock.now(), outcome: outcome.clone(), commit };
        if !action.may_have_effect() {
            self.intent = before;
        }
        self.recorder.add_action(action);
        Ok(outcome)
    }

    /// The intent has the step already.
    async fn carry_out(&mut self, step: Step) -> anyhow::Result<Taken> {
        match step {
            Step::Commit(_, notice) => {
                self.commit().await?;
                self.apply_specs().await?;
                self.refresh(notice).await?;
                Ok(Taken { outcome: Outcome::Done, commit: Some(self.intent.head.number) })
            }
            Step::Refresh(notice) => {
                self.refresh(notice).await?;
                Ok(Outcome::Done.into())
            }
            Step::PinDb => {
                self.apply_specs().await?;
                Ok(Taken { outcome: Outcome::Done, commit: self.intent.db_revision })
            }
            Step::Edit | Step::UnpinDb | Step::AddCluster(_) | Step::Delete(_) | Step::FreeNames => {
                self.apply_namesakes().await?;
                self.apply_specs().await?;
                Ok(Outcome::Done.into())
            }
            Step::On(operation, target) => self.operate(operation, target).await,
            Step::Rollout(command) => self.steer_rollout(command).await,
            Step::Fleet(_) => anyhow::bail!("that is a step of the fleet"),
        }
    }

    fn syncs_by_hand(&self) -> bool {
        !self.intent.features.has(Feature::Automated) && !self.intent.features.has(Feature::RollingSync)
    }

    fn application_name(&self, target: Target) -> String {
        manifests::application_name(&self.recorder.team, target)
    }

    /// Returns the control plane's Applications in the namespace of this one.
    fn applications(&self, target: Target) -> Api<DynamicObject> {
        let namespace = manifests::namespace(&self.intent.features, target.cluster);
        workloads(&self.fleet.control.client(), "Application", &namespace)
    }

    /// Returns an Application at the control plane, or null if there is none.
    async fn application(&self, target: Target) -> anyhow::Result<Value> {
        let found = self.applications(target).get_opt(&self.application_name(target)).await?;
        Ok(found.map(|application| application.data).unwrap_or_default())
    }
}

/// Applies a merge patch. It is skipped if the object does not exist, as when it has not reached its cluster yet.
async fn merge_if_present(api: &Api<DynamicObject>, name: &str, patch: Value) -> anyhow::Result<Outcome> {
    match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
        Ok(_) => Ok(Outcome::Done),
        Err(error) if is_not_found(&error) => Ok(Outcome::Skipped),
        Err(error) => Err(error.into()),
    }
}
