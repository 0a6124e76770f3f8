//! Records what happens on the clusters, from watches of their API servers, and what `tiphys apps` says about it.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::{Stream, TryStreamExt as _};
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::{Client, ResourceExt as _};
use serde::Deserialize;
use serde_json::json;
use tiphys_histories::checker::lagging;
use tiphys_histories::history::{Fact, Outcome, Row, SyncRequest, SyncResult};
use tiphys_histories::intent::HookFault;
use tiphys_histories::step::{Cluster, Target, named};
use tiphys_kube::client::is_not_found;
use tiphys_model::argocd::annotation;
use tiphys_rules::sync::operations;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::fleet::Fleet;
use super::manifests::{application_name, parse_application_name};
use super::pods;
use super::recorder::{Recorder, Recorders};
use crate::objects::{resource, workloads};

const UNCONFIRMED: &str = "the cluster has not confirmed this sync";

/// The time between two runs of `tiphys apps`.
const LIST_INTERVAL: Duration = Duration::from_secs(6);

/// Returns only with an error. A watch that breaks is one, because a history with a gap proves nothing.
pub(super) async fn observe(fleet: &Fleet, recorders: &Arc<Recorders>) -> anyhow::Result<()> {
    // The watches have tasks of their own, so that the teams do not delay them.
    let mut watches = JoinSet::new();
    for &cluster in Cluster::ALL {
        let observer =
            Observer { cluster, client: fleet.client(cluster).clone(), recorders: Arc::clone(recorders) };
        watches.spawn(observer.clone().watch_deployments());
        watches.spawn(observer.clone().watch_claims());
        watches.spawn(observer.clone().watch_hooks());
        watches.spawn(observer.watch_requests());
    }
    watches.spawn(watch_results(fleet.control.client(), Arc::clone(recorders)));
    loop {
        sleep(LIST_INTERVAL).await;
        if let Some(ended) = watches.try_join_next() {
            ended?.context("cannot watch a cluster")?;
            bail!("the watch of a cluster has ended");
        }
        if !recorders.clock.now().is_zero() {
            list_applications(fleet, recorders).await?;
        }
    }
}

/// The released fields of `tiphys apps --output=json` that the checker needs.
#[derive(Deserialize)]
struct Listed {
    name: String,
    connected: bool,
    sync: String,
    health: String,
    revision: String,
    problem: Option<String>,
    error: Option<String>,
    reason: Option<String>,
    dependencies: Option<String>,
    hold: Option<String>,
    #[serde(default)]
    waiting: Vec<String>,
}

pub(super) async fn list_applications(fleet: &Fleet, recorders: &Recorders) -> anyhow::Result<()> {
    let exit = fleet.tiphys("apps --output=json").await?;
    let all: Vec<Listed> = if let Outcome::Failed(message) = exit.outcome {
        // After the setup, the principal can be down.
        ensure!(!recorders.clock.now().is_zero(), "`tiphys apps` has failed: {message}");
        Vec::new()
    } else {
        serde_json::from_str(&exit.stdout).context("cannot read `tiphys apps`")?
    };
    // A missing row gives no reason either.
    for recorder in recorders.iter() {
        for target in lagging(&recorder.history()) {
            let name = application_name(&recorder.team, target);
            if !all.iter().any(|listed| listed.name == name) {
                recorder.observe(target, Fact::Listed(Row { sync: "absent".to_owned(), ..Row::default() }));
            }
        }
    }
    for listed in all {
        let (recorder, target) = find_application(recorders, &listed.name)?;
        let outage = (!listed.connected).then(|| "disconnected".to_owned());
        let messages = [outage, listed.error, listed.reason, listed.dependencies, listed.hold];
        let mut messages = Vec::from_iter(messages.into_iter().flatten().chain(listed.waiting));
        messages.dedup();
        let message = messages.join("; ");
        let commit = recorder.commit_of(&listed.revision);
        let is_problem = listed.problem.is_some();
        recorder.observe(
            target,
            Fact::Listed(Row { sync: listed.sync, health: listed.health, commit, is_problem, message }),
        );
    }
    Ok(())
}

/// Records each result of a sync that an Application at the control plane shows, as a notification would.
async fn watch_results(control: Client, recorders: Arc<Recorders>) -> anyhow::Result<()> {
    let mut known = BTreeMap::new();
    let mut updates = pin!(updates(&control, "Application"));
    while let Some(Update { object, .. }) = updates.try_next().await? {
        let state = &object.data["status"]["operationState"];
        let (Some(phase @ ("Succeeded" | "Failed" | "Error")), Some(finished_at)) =
            (state["phase"].as_str(), state["finishedAt"].as_str())
        else {
            continue;
        };
        let id = operations::id_of(&state["operation"]).map(str::to_owned);
        let is_unconfirmed =
            state["message"].as_str().is_some_and(|message| message.starts_with(UNCONFIRMED));
        let result =
            SyncResult { phase: phase.to_owned(), finished_at: finished_at.to_owned(), id, is_unconfirmed };
        if known.insert(object.uid(), result.clone()).as_ref() != Some(&result) {
            let (recorder, target) = find_application(&recorders, &object.name_any())?;
            recorder.observe(target, Fact::ResultShown(result));
        }
    }
    Ok(())
}

fn find_application<'a>(recorders: &'a Recorders, name: &str) -> anyhow::Result<(&'a Recorder, Target)> {
    let found =
        parse_application_name(name).and_then(|(team, target)| Some((recorders.of_team(team)?, target)));
    found.with_context(|| format!("no team has the Application {name}"))
}

#[derive(Clone)]
struct Observer {
    cluster: Cluster,
    client: Client,
    recorders: Arc<Recorders>,
}

struct Update {
    object: DynamicObject,
    is_deleted: bool,
}

fn updates(client: &Client, kind: &str) -> impl Stream<Item = watcher::Result<Update>> + use<> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource(kind));
    watcher::watcher(api, watcher::Config::default()).try_filter_map(|event| {
        std::future::ready(Ok(match event {
            Event::Apply(object) | Event::InitApply(object) => {
                Some(Update { is_deleted: object.metadata.deletion_timestamp.is_some(), object })
            }
            Event::Delete(object) => Some(Update { object, is_deleted: true }),
            Event::Init | Event::InitDone => None,
        }))
    })
}

impl Observer {
    fn find_workload(&self, object: &DynamicObject) -> anyhow::Result<(&Recorder, Target)> {
        let team = object.namespace().unwrap_or_default();
        let recorder = self.recorders.of_team(&team).with_context(|| format!("{team} is no team"))?;
        Ok((recorder, Target { cluster: self.cluster, app: named(&object.name_any())? }))
    }

    /// Also writes the status of each Deployment, after recording it. So Argo CD never knows of a health before the history does.
    async fn watch_deployments(self) -> anyhow::Result<()> {
        let mut known = BTreeMap::new();
        let mut updates = pin!(updates(&self.client, "Deployment"));
        while let Some(Update { object, is_deleted }) = updates.try_next().await? {
            let (recorder, target) = self.find_workload(&object)?;
            let workload = pods::workload(&object).context("a Deployment has an unknown image")?;
            let state = (!is_deleted).then_some(workload);
            let is_news = known.insert(object.uid(), state) != Some(state);
            if is_news {
                recorder.observe(target, Fact::Runs(state));
            }
            let is_observed =
                object.data["status"]["observedGeneration"].as_i64() == object.metadata.generation;
            if is_deleted || (is_observed && !is_news) {
                continue;
            }
            let patch = Patch::Merge(json!({"status": pods::status(&object, workload.is_healthy)}));
            let api = workloads(&self.client, "Deployment", &recorder.team);
            if let Err(error) = api.patch_status(&object.name_any(), &PatchParams::default(), &patch).await
                && !is_not_found(&error)
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn watch_claims(self) -> anyhow::Result<()> {
        let mut known = BTreeMap::new();
        let mut updates = pin!(updates(&self.client, "PersistentVolumeClaim"));
        while let Some(Update { object, is_deleted }) = updates.try_next().await? {
            if known.insert(object.uid(), is_deleted) != Some(is_deleted) {
                let (recorder, target) = self.find_workload(&object)?;
                recorder.observe(target, if is_deleted { Fact::ClaimDeleted } else { Fact::ClaimCreated });
            }
        }
        Ok(())
    }

    /// Ends each hook in the place of its pod, unless it is to hang.
    async fn watch_hooks(self) -> anyhow::Result<()> {
        let mut hanging = BTreeSet::new();
        let mut updates = pin!(updates(&self.client, "Job"));
        while let Some(Update { object, is_deleted }) = updates.try_next().await? {
            let (recorder, target) = self.find_workload(&object)?;
            if is_deleted || object.data["status"]["conditions"].is_array() {
                if hanging.remove(&object.uid()) {
                    recorder.observe(target, Fact::HookEnded);
                }
                continue;
            }
            let fault = recorder.broken_hooks.lock().get(&target).copied();
            let ending = match fault {
                Some(HookFault::Hangs) => {
                    if hanging.insert(object.uid()) {
                        recorder.observe(target, Fact::HookHangs);
                    }
                    continue;
                }
                Some(HookFault::Fails) => "Failed",
                None => "Complete",
            };
            let patch = Patch::Merge(json!({"status": {"conditions": [{"type": ending, "status": "True"}]}}));
            let jobs = workloads(&self.client, "Job", &recorder.team);
            if let Err(error) = jobs.patch_status(&object.name_any(), &PatchParams::default(), &patch).await
                && !is_not_found(&error)
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn watch_requests(self) -> anyhow::Result<()> {
        let mut known = BTreeMap::new();
        let mut refreshing = BTreeSet::new();
        let mut updates = pin!(updates(&self.client, "Application"));
        while let Some(Update { object, .. }) = updates.try_next().await? {
            let (recorder, target) = find_application(&self.recorders, &object.name_any())?;
            if object.annotations().contains_key(annotation::REFRESH) {
                if refreshing.insert(object.uid()) {
                    recorder.observe(target, Fact::RefreshArrived);
                }
            } else if refreshing.remove(&object.uid()) {
                recorder.observe(target, Fact::RefreshDone);
            }
            let operation = &object.data["operation"];
            let request = operation.is_object().then(|| SyncRequest {
                commit: operation["sync"]["revision"]
                    .as_str()
                    .and_then(|revision| recorder.commit_of(revision)),
                is_automated: operation["initiatedBy"]["automated"] == true,
            });
            if known.insert(object.uid(), request) != Some(request)
                && let Some(request) = request
            {
                recorder.observe(target, Fact::SyncArrived(request));
            }
        }
        Ok(())
    }
}
