//! The steps of a journey. Each is taken in all places before the next one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::{join_all, try_join_all};
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_admin::pause_log;
use tiphys_core::process::clock;
use tiphys_rules::pause::{Command, Record};
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::until;
use tokio::time::Instant;

use super::git::Git;
use super::place::{self, EDGE, Place, SERVER};
use super::view;

/// Argo CD's finalizer that deletes the workload with the Application.
pub(crate) const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
/// Time limit of each wait.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Time until all places have to show the same.
const SETTLED: Duration = Duration::from_secs(20);
/// The delays after which [`ask_until`] repeats its request, in seconds.
const REPEAT_DELAYS: [u64; 4] = [5, 10, 20, 40];
/// Pause between two looks.
const LOOK: Duration = Duration::from_millis(100);

pub(crate) struct Journey<'a> {
    /// Name of the journey's Application, and of the namespace for its workloads.
    pub(crate) name: &'static str,
    pub(crate) git: Git,
    places: Vec<&'a Place>,
    differences: Mutex<Vec<String>>,
}

impl<'a> Journey<'a> {
    pub(crate) async fn start(
        name: &'static str,
        places: Vec<&'a Place>,
        root: &Path,
    ) -> anyhow::Result<Self> {
        let git = Git::create(root, name).await?;
        let journey = Self { name, git, places, differences: Mutex::default() };
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        for cluster in journey.places.iter().flat_map(|place| place.clusters()) {
            place::create(cluster, namespace.clone()).await?;
        }
        Ok(journey)
    }

    /// All differences, and the error that ended the journey early.
    pub(crate) fn end(self, outcome: anyhow::Result<()>) -> Vec<String> {
        let mut found = self.differences.into_inner();
        found.extend(outcome.err().map(|error| format!("{error:#}")));
        found
    }

    /// Returns the place of a journey that has only one.
    pub(crate) fn only_place(&self) -> anyhow::Result<&'a Place> {
        match self.places[..] {
            [place] => Ok(place),
            _ => bail!("{} has {} places", self.name, self.places.len()),
        }
    }

    /// Takes a step in all places at once.
    pub(crate) async fn all<T>(
        &self,
        step: impl AsyncFn(&Place) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<T>> {
        let step = &step;
        try_join_all(self.places.iter().copied().map(async |place| step(place).await.context(place.name)))
            .await
    }

    pub(crate) async fn each(&self, step: impl AsyncFn(&Place) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.all(step).await.map(drop)
    }

    /// Runs the `argocd` command, and returns its outputs. `APP` stands for the journey's Application.
    pub(crate) async fn argocd(&self, line: &str) -> anyhow::Result<Vec<String>> {
        let line = line.replace("APP", &format!("{EDGE}/{}", self.name));
        self.all(async |place| place.run(&line).await).await
    }

    /// Syncs an Application as soon as it differs from Git, and waits until it does not.
    pub(crate) async fn click(&self, application: &str) -> anyhow::Result<()> {
        let is =
            |it: &Value, state: &str| it["status"]["sync"]["status"] == state && it["operation"].is_null();
        self.until(application, "the difference", |it| is(it, "OutOfSync")).await?;
        self.argocd(&format!("app sync {EDGE}/{application} --async")).await?;
        let is_done = |it: &Value| is(it, "Synced") && it["status"]["operationState"]["phase"] == "Succeeded";
        self.until(application, "the sync", is_done).await
    }

    /// Waits until the journey's sync only waits for a hook. A termination can be lost while the controller still writes the
    /// state of the operation.
    pub(crate) async fn until_hanging(&self) -> anyhow::Result<()> {
        let waits = |it: &Value| {
            it["status"]["operationState"]["message"].to_string().contains("waiting for completion")
        };
        self.until(self.name, "the wait for the hook", waits).await?;
        self.each(async |place| {
            let look = async || Ok(json!(place.api("Application").get(self.name).await?.metadata.generation));
            let pair = async || {
                let before: anyhow::Result<Value> = look().await;
                tokio::time::sleep(Duration::from_secs(2)).await;
                Ok(json!([before?, look().await?]))
            };
            wait("the last write", pair, |pair| pair[0] == pair[1]).await.map(drop)
        })
        .await
    }

    /// Deletes an Application with its workloads, on the side that owns it.
    pub(crate) async fn start_removal(&self, application: &str) -> anyhow::Result<()> {
        self.each(async |place| {
            if place.is_autonomous() {
                let own = place::workloads(&place.cluster, "Application", ARGOCD);
                return Ok(own.delete(application, &DeleteParams::default()).await.map(drop)?);
            }
            place.run(&format!("app delete {EDGE}/{application} --yes")).await.map(drop)
        })
        .await
    }

    pub(crate) async fn until_removed(&self, application: &str) -> anyhow::Result<()> {
        self.until(application, &format!("the deletion of {application}"), Value::is_null).await?;
        self.until_on_cluster(application, "the deletion on the cluster", |found| *found == json!([])).await
    }

    pub(crate) async fn remove(&self, application: &str) -> anyhow::Result<()> {
        self.start_removal(application).await?;
        self.until_removed(application).await
    }

    /// Like [`Self::application`], with the finalizer [`CASCADE`].
    pub(crate) fn cascading(&self, name: &str, spec: Value) -> Value {
        let mut application = self.application(name, spec);
        application["metadata"]["finalizers"] = json!([CASCADE]);
        application
    }

    /// An Application that deploys the journey's manifests to the cluster, with these further fields of its `spec`.
    pub(crate) fn application(&self, name: &str, spec: Value) -> Value {
        let mut all = json!({
            "project": "default",
            "destination": {"name": EDGE, "namespace": self.name},
            "source": {"repoURL": self.git.url(), "path": "x", "targetRevision": "main"},
        });
        for (field, value) in spec.as_object().into_iter().flatten() {
            all[field] = value.clone();
        }
        json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
            "metadata": {"name": name, "namespace": EDGE}, "spec": all,
        })
    }

    /// Creates a resource on the side that owns it.
    pub(crate) async fn create(&self, object: Value) -> anyhow::Result<()> {
        let text = object.to_string();
        self.each(async |place| {
            let mut object: Value = serde_json::from_str(&text.replace(SERVER, &place.server))?;
            if place.is_autonomous() {
                object["metadata"]["namespace"] = json!(ARGOCD);
                object["spec"]["destination"]["name"] = json!("in-cluster");
                return place::create(&place.cluster, object).await;
            }
            place::create(&place.control, object).await
        })
        .await
    }

    /// Creates a resource on the cluster.
    pub(crate) async fn create_on_cluster(&self, object: Value) -> anyhow::Result<()> {
        self.each(async |place| place::create(&place.cluster, object.clone()).await).await
    }

    /// Gives the fleet a command, and waits until its connected agents are in a state.
    pub(crate) async fn command(&self, command: Command, state: &str) -> anyhow::Result<()> {
        self.each(async |place| {
            let log = Api::namespaced(place.control.clone(), ARGOCD);
            pause_log::append(&log, Record::new(command, clock::now()), pause_log::Position::End).await?;
            until(state, async || place.are_agents(state)).await
        })
        .await
    }

    /// Lets Argo CD on the cluster compare the journey's Application, also while requests from the control plane wait.
    pub(crate) async fn refresh_on_cluster(&self) -> anyhow::Result<()> {
        let patch =
            Patch::Merge(json!({"metadata": {"annotations": {"argocd.argoproj.io/refresh": "normal"}}}));
        self.each(async |place| {
            let found = view::on_cluster(place, self.name).await?;
            let namespace = found[0]["metadata"]["namespace"].as_str().context("it is not on the cluster")?;
            let api = place::workloads(&place.cluster, "Application", namespace);
            api.patch(self.name, &PatchParams::default(), &patch).await?;
            Ok(())
        })
        .await
    }

    /// The workloads of a kind on the cluster of each place.
    pub(crate) async fn deployed(&self, kind: &str) -> anyhow::Result<Vec<Value>> {
        try_join_all(self.places.iter().map(|place| view::workloads(&place.cluster, kind, self.name))).await
    }

    /// Changes a resource at the control plane by a merge patch.
    pub(crate) async fn change(&self, kind: &str, name: &str, patch: Value) -> anyhow::Result<()> {
        let text = patch.to_string();
        self.each(async |place| {
            let patch: Value = serde_json::from_str(&text.replace(SERVER, &place.server))?;
            place.api(kind).patch(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
            Ok(())
        })
        .await
    }

    /// Changes a workload on the cluster by a merge patch.
    pub(crate) async fn change_workload(&self, kind: &str, name: &str, patch: Value) -> anyhow::Result<()> {
        self.change_on_cluster(kind, self.name, name, patch).await
    }

    pub(crate) async fn change_on_cluster(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
        patch: Value,
    ) -> anyhow::Result<()> {
        self.each(async |place| {
            let api = place::workloads(&place.cluster, kind, namespace);
            api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
            Ok(())
        })
        .await
    }

    /// Sets the phase of a pod, as a kubelet does.
    pub(crate) async fn end_pod(&self, name: &str, phase: &str) -> anyhow::Result<()> {
        self.end_pod_on(EDGE, name, phase).await
    }

    /// The same on the cluster with this name.
    pub(crate) async fn end_pod_on(&self, cluster: &str, name: &str, phase: &str) -> anyhow::Result<()> {
        let patch = json!({"status": {"phase": phase}});
        self.each(async |place| {
            let pods = place::workloads(place.cluster_named(cluster)?, "Pod", self.name);
            pods.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
            Ok(())
        })
        .await
    }

    /// `kubectl delete` at the control plane. Does not wait until the resource is gone.
    pub(crate) async fn delete(&self, kind: &str, name: &str) -> anyhow::Result<()> {
        self.each(async |place| {
            place.api(kind).delete(name, &DeleteParams::default()).await?;
            Ok(())
        })
        .await
    }

    /// Sends a request about an Application to Argo CD's API. Refusals are compared, too.
    pub(crate) async fn ask(
        &self,
        method: &str,
        application: &str,
        path: &str,
        body: Value,
    ) -> anyhow::Result<()> {
        let path = format!("/api/v1/applications/{application}{path}");
        let separator = if path.contains('?') { '&' } else { '?' };
        let uri = format!("{path}{separator}appNamespace={EDGE}");
        let mut body = body;
        if body.is_object() {
            body["name"] = json!(application);
            body["appNamespace"] = json!(EDGE);
        }
        let body = (!body.is_null()).then_some(&body);
        let answers = join_all(self.places.iter().copied().map(async |place| {
            let answer = place.ask(method, &uri, body).await;
            json!(answer.map_or_else(|refusal| view::neutral(place, &refusal), |_| "accepted".to_owned()))
        }));
        self.compare(&format!("{method} {path}"), &answers.await);
        Ok(())
    }

    pub(crate) async fn sync(&self, request: Value) -> anyhow::Result<()> {
        self.ask("POST", self.name, "/sync", request).await
    }

    pub(crate) async fn refresh(&self, application: &str) -> anyhow::Result<()> {
        let patch = json!({"metadata": {"annotations": {"argocd.argoproj.io/refresh": "normal"}}});
        self.change("Application", application, patch).await
    }

    /// Waits until the Application is so at the control plane of each place. It is null when it is gone.
    pub(crate) async fn until(
        &self,
        application: &str,
        what: &str,
        is_so: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        self.until_seen(what, async |place| view::application(place, application).await, is_so).await
    }

    /// Like [`Self::until`], and prints for each place how long that has taken `since` its cause.
    pub(crate) async fn until_timed(
        &self,
        since: Instant,
        application: &str,
        what: &str,
        is_so: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        self.each(async |place| {
            wait(what, async || view::application(place, application).await, &is_so).await?;
            println!("  {}: {what} is shown after {:.1?}", place.name, since.elapsed());
            Ok(())
        })
        .await
    }

    /// Refreshes the Application a few times, until it is so. Argo CD may compare before it has seen a change of the project.
    pub(crate) async fn refresh_until(
        &self,
        application: &str,
        what: &str,
        is_so: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        ask_until(async || self.refresh(application).await, self.until(application, what, is_so)).await
    }

    /// Waits until the Applications of this name are so on the cluster. There is one at most.
    pub(crate) async fn until_on_cluster(
        &self,
        application: &str,
        what: &str,
        is_so: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        self.until_seen(what, async |place| view::on_cluster(place, application).await, is_so).await
    }

    /// Waits until the cluster has exactly these workloads of a kind: their `data` by name.
    pub(crate) async fn until_deployed(&self, kind: &str, wanted: Value) -> anyhow::Result<()> {
        let what = format!("{kind} {wanted} on the cluster");
        let look = async |place: &Place| view::workloads(&place.cluster, kind, self.name).await;
        self.until_seen(&what, look, |found| *found == wanted).await
    }

    /// Waits until the cluster has an Event about the journey's Application with this reason and text.
    pub(crate) async fn until_event_on_cluster(&self, reason: &str, text: &str) -> anyhow::Result<()> {
        let look = async |place: &Place| view::events(place, self.name, reason).await;
        self.until_seen(&format!("the Event {reason}"), look, |found| found.to_string().contains(text)).await
    }

    async fn until_seen(
        &self,
        what: &str,
        look: impl AsyncFn(&Place) -> anyhow::Result<Value>,
        is_so: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<()> {
        self.each(async |place| wait(what, async || look(place).await, &is_so).await.map(drop)).await
    }

    /// Compares what people see of an Application when it no longer changes.
    pub(crate) async fn same(&self, step: &str, application: &str) -> anyhow::Result<()> {
        self.same_but(step, application, &[]).await
    }

    /// The same without the fields at these JSON pointers, which are [documented](super::documented) to differ after this step.
    pub(crate) async fn same_but(&self, step: &str, application: &str, but: &[&str]) -> anyhow::Result<()> {
        let deadline = Instant::now() + SETTLED;
        loop {
            let seen = self.places.iter().copied().map(|place| view::all(place, application, self.name));
            let mut seen = try_join_all(seen).await?;
            for view in &mut seen {
                for pointer in but {
                    if let Some(ignored) = view.pointer_mut(pointer) {
                        *ignored = Value::Null;
                    }
                }
            }
            if view::differences(&self.places, &seen).is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                self.compare(step, &seen);
                return Ok(());
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn compare(&self, step: &str, seen: &[Value]) {
        let found = view::differences(&self.places, seen);
        if !found.is_empty() {
            self.differences.lock().push(format!("{step}:\n  {}", found.join("\n  ")));
        }
    }
}

/// Makes a request, and waits for its `effect`. Meanwhile it repeats the request, but only a few times, because endless repetition
/// would hide requests that get lost.
pub(crate) async fn ask_until(
    request: impl AsyncFn() -> anyhow::Result<()>,
    effect: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let requests = async {
        request().await?;
        for seconds in REPEAT_DELAYS {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            request().await?;
        }
        tokio::time::sleep(TIMEOUT).await;
        bail!("{} requests have had no effect", REPEAT_DELAYS.len() + 1)
    };
    tokio::select! {
        outcome = effect => outcome,
        outcome = requests => outcome,
    }
}

/// Looks until it is so, and returns that sight.
pub(crate) async fn wait(
    what: &str,
    look: impl AsyncFn() -> anyhow::Result<Value>,
    is_so: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    wait_within(TIMEOUT, what, look, is_so).await
}

/// The same with another time limit. A longer wait looks less often.
pub(crate) async fn wait_within(
    limit: Duration,
    what: &str,
    look: impl AsyncFn() -> anyhow::Result<Value>,
    is_so: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let deadline = Instant::now() + limit;
    let pause = LOOK.mul_f64(limit.div_duration_f64(TIMEOUT));
    loop {
        let seen = look().await?;
        if is_so(&seen) {
            return Ok(seen);
        }
        if Instant::now() > deadline {
            bail!("it never came: {what}; last seen: {seen}");
        }
        tokio::time::sleep(pause).await;
    }
}
