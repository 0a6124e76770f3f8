//! Applications that depend on others of their cluster.
//!
//! Each deploys one *part* of the journey's folder: the files whose names begin with that part and a dot. A part has a ConfigMap of
//! its name with the version. A Secret stands for the pods of `db`: Argo CD takes the health from its label.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use kube::ResourceExt as _;
use kube::api::{ListParams, PostParams};
use kube::runtime::watcher::watch_object;
use serde_json::{Value, json};
use tiphys_model::argocd::{WAITING_FOR_DEPENDENCY, annotation};
use tiphys_rules::rollouts::report::{Report, Stage};
use tiphys_test::TOOLS_IMAGE;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::load::procfs::Cost;
use tiphys_test::rollouts::{rollout, rollouts};
use tokio::time::{Instant, sleep};

use super::shop::{Shop, TWO, canary_first};
use crate::cases::sync::links::set_power;
use crate::cases::{
    CALM, automated, config_map, has_condition, has_ended, hook, is_synced_to, phase, rounds, text,
};
use crate::journey::{CASCADE, Journey, wait, wait_within};
use crate::place::{self, EDGE, Place};
use crate::view;

/// The time limit for some hundred Applications.
const CROWD_TIMEOUT: Duration = Duration::from_mins(15);

/// Returns the name of the Application for a part.
fn name(on: &Journey<'_>, part: &str) -> String {
    format!("{}-{part}", on.name)
}

/// Returns the Application for a part, which depends on the Applications with these `names`.
fn application(on: &Journey<'_>, part: &str, names: &str) -> Value {
    let mut application = on.application(&name(on, part), automated());
    application["metadata"]["annotations"] = json!({annotation::DEPENDS_ON: names});
    application["spec"]["source"]["directory"] = json!({"include": format!("{part}.*")});
    application
}

fn secret(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}})
}

fn with_health(health: &str) -> Value {
    let mut pods = secret("pods");
    pods["metadata"]["labels"] = json!({"health": health});
    pods
}

/// Makes one commit that gives `db` and `web` a version, and `db` these pods.
async fn commit(on: &Journey<'_>, version: &str, pods: &Value) -> anyhow::Result<String> {
    let [db, web] = ["db", "web"].map(|part| config_map(part, version));
    on.git.commit_files("x", [("db.yaml", &db), ("db.pods.yaml", pods), ("web.yaml", &web)]).await
}

async fn until_versions(on: &Journey<'_>, db: &str, web: &str) -> anyhow::Result<()> {
    on.until_deployed("ConfigMap", json!({"db": {"a": db}, "web": {"a": web}})).await
}

fn is_waiting(application: &Value) -> bool {
    has_condition(WAITING_FOR_DEPENDENCY)(application)
}

/// An ApplicationSet has a dependent and its dependency. The dependency breaks twice, and then the set is deleted.
pub(crate) async fn ordered(on: &Journey<'_>) -> anyhow::Result<()> {
    let [db, web] = ["db", "web"].map(|part| name(on, part));
    let first = commit(on, "1", &with_health("Healthy")).await?;
    let mut template = application(on, "{{.part}}", "{{.after}}");
    let metadata = json!({
        "name": template["metadata"]["name"], "annotations": template["metadata"]["annotations"], "finalizers": [CASCADE],
    });
    let elements = json!([{"part": "web", "after": db}, {"part": "db", "after": ""}]);
    on.create(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": on.name, "namespace": EDGE},
        "spec": {
            "goTemplate": true, "generators": [{"list": {"elements": elements}}],
            "template": {"metadata": metadata, "spec": template["spec"].take()},
        },
    }))
    .await?;
    on.until(&web, "the first commit", is_synced_to(&first)).await?;

    // Only the dependent is refreshed, as by a webhook for its paths.
    let release = async |version: &str, health: &str| {
        commit(on, version, &with_health(health)).await?;
        on.refresh(&web).await
    };
    release("2", "Degraded").await?;
    on.until(&web, "the wait", is_waiting).await?;
    until_versions(on, "2", "1").await?;
    on.argocd(&format!("app sync {EDGE}/{web} --timeout 100")).await?;
    on.until(&web, "the end of the wait", |it| !is_waiting(it)).await?;

    release("3", "Degraded").await?;
    on.until(&web, "the second wait", is_waiting).await?;
    on.change_workload("ConfigMap", "web", json!({"data": {"a": "by hand"}})).await?;
    until_versions(on, "3", "2").await?;
    release("4", "Healthy").await?;
    until_versions(on, "4", "4").await?;

    on.change_workload("ConfigMap", "web", json!({"metadata": {"finalizers": ["example.com/slow"]}})).await?;
    on.delete("ApplicationSet", on.name).await?;
    on.until(&db, "the wait of the deletion", is_waiting).await?;
    until_versions(on, "4", "4").await?;
    on.change_workload("ConfigMap", "web", json!({"metadata": {"finalizers": null}})).await?;
    on.until_removed(&db).await?;
    on.until_deployed("ConfigMap", json!({})).await
}

/// Commits change a dependency and its dependent, which Argo CD polls in a random order. In every third round the link is cut, or in
/// a place without a link the agent is killed. Prints the time from the dependency's readiness until the dependent's sync.
pub(crate) async fn trailing(on: &Journey<'_>) -> anyhow::Result<()> {
    let place = on.only_place()?;
    let [db, web] = ["db", "web"].map(|part| name(on, part));
    let first = commit(on, "0", &secret("pods-0")).await?;
    on.create(application(on, "web", &db)).await?;
    on.create(application(on, "db", "")).await?;
    on.until(&web, "the first commit", is_synced_to(&first)).await?;

    let mut delays = Vec::new();
    let commits = rounds().unwrap_or(50);
    for round in 1..=commits {
        let has_fault = round.is_multiple_of(3);
        let is_killed = has_fault && place.link().is_none();
        let is_cut = has_fault && !is_killed;
        if is_cut {
            set_power(on, false).await?;
        }
        let outcome = trail(on, round, is_killed).await;
        if is_cut {
            set_power(on, true).await?;
        }
        let delay = outcome?;
        // A restarted agent waits a few seconds on purpose.
        if !is_killed {
            delays.push(delay);
        }
    }
    delays.sort();
    let median = delays.get(delays.len() / 2).context("no commit was made")?;
    let longest = delays.last().context("no commit was made")?;
    println!("  {}: the dependent was ahead in none of {commits} commits", place.name);
    println!("  dependency ready → dependent's sync: median {median:.1?}, at most {longest:.1?}");
    Ok(())
}

/// Releases the version `round`, whose pods start slowly. Fails if the dependent gets it before those are healthy. Returns the time
/// from the dependency's readiness until the dependent's sync.
async fn trail(on: &Journey<'_>, round: u32, is_killed: bool) -> anyhow::Result<Duration> {
    let place = on.only_place()?;
    let [db, web] = ["db", "web"].map(|part| name(on, part));
    let version = round.to_string();
    let pods = format!("pods-{round}");
    let mut starting = with_health("Progressing");
    starting["metadata"]["name"] = json!(pods);
    starting["metadata"]["namespace"] = json!(on.name);
    on.create_on_cluster(starting).await?;
    let commit = commit(on, &version, &secret(&pods)).await?;

    let mut polled = [&db, &web];
    fastrand::shuffle(&mut polled);
    let killed_after = is_killed.then(|| fastrand::usize(..polled.len()));
    for (turn, application) in polled.into_iter().enumerate() {
        let poll = json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}});
        on.change_on_cluster("Application", ARGOCD, application, poll).await?;
        sleep(Duration::from_millis(fastrand::u64(..2000))).await;
        if killed_after == Some(turn) {
            place.kill_agent().await?;
            place.start_agent().await?;
        }
    }
    let is_starting = |it: &Value| is_synced_to(&commit)(it) && health(it) == "Progressing";
    when(place, &db, is_starting).await?;
    sleep(Duration::from_secs(1)).await;
    let deployed = view::workloads(&place.cluster, "ConfigMap", on.name).await?;
    ensure!(text(&deployed, "/web/a") != version, "the dependent is ahead in round {round}");

    let is_ready = |it: &Value| is_synced_to(&commit)(it) && health(it) == "Healthy";
    let is_syncing = |it: &Value| {
        text(it, "/operation/sync/revision") == commit
            || text(it, "/status/operationState/syncResult/revision") == commit
    };
    let started = on.change_workload("Secret", &pods, json!({"metadata": {"labels": {"health": "Healthy"}}}));
    let (ready, syncing, ()) =
        tokio::try_join!(when(place, &db, is_ready), when(place, &web, is_syncing), started)?;
    until_versions(on, &version, &version).await?;
    Ok(syncing.saturating_duration_since(ready))
}

fn health(application: &Value) -> &str {
    text(application, "/status/health/status")
}

/// Watches an Application in the cluster's own namespace of Argo CD, and returns the moment at which it is so.
async fn when(place: &Place, name: &str, is_so: impl Fn(&Value) -> bool) -> anyhow::Result<Instant> {
    let mut states = watch_object(place::workloads(&place.cluster, "Application", ARGOCD), name).boxed();
    loop {
        let next = tokio::time::timeout(Duration::from_mins(2), states.try_next()).await;
        let state = next.with_context(|| format!("{name} does not change"))??;
        if is_so(&json!(state.context("the watch has ended")?)) {
            return Ok(Instant::now());
        }
    }
}

/// A new cluster gets a CRD, its operator and a custom resource at once: first without the annotation, and then with it.
pub(crate) async fn operated(on: &Journey<'_>) -> anyhow::Result<()> {
    let unordered = install_operator(on, "unordered", false).await?;
    println!("  without the annotation, the custom resource's first sync ends as {}", phase(&unordered[2]));
    ensure!(
        phase(&unordered[2]) != "Succeeded",
        "the journey shows nothing: no sync fails without the annotation"
    );

    let ordered = install_operator(on, "ordered", true).await?;
    for application in &ordered {
        ensure!(phase(application) == "Succeeded", "a sync has failed: {application}");
    }
    let place = on.only_place()?;
    let operator = place::workloads(&place.cluster, "Deployment", on.name).get("ordered").await?;
    let mut conditions = operator.data["status"]["conditions"].as_array().into_iter().flatten();
    let available = conditions.find(|it| it["type"] == "Available" && it["status"] == "True");
    let since: jiff::Timestamp =
        text(available.context("the operator does not run")?, "/lastTransitionTime").parse()?;
    let resource = place.api("Application").get(&name(on, "ordered-resource")).await?;
    let synced: jiff::Timestamp = text(&resource.data, "/status/history/0/deployStartedAt").parse()?;
    ensure!(
        since <= synced,
        "the custom resource was synced at {synced}, and the operator runs since {since}"
    );
    Ok(())
}

/// Creates the Applications for the CRD, the operator and the custom resource while the agent is down. Returns them in this order,
/// each after its first sync, which is not retried.
async fn install_operator(on: &Journey<'_>, group: &str, is_ordered: bool) -> anyhow::Result<Vec<Value>> {
    let place = on.only_place()?;
    let parts = ["crd", "operator", "resource"].map(|part| format!("{group}-{part}"));
    // Like many charts, this one runs a job before it installs its CRDs.
    let mut job = hook(&format!("{group}-job"), "PreSync");
    job["spec"]["containers"][0]["command"] = json!(["sleep", "3"]);
    let resource = json!({"apiVersion": format!("{group}.example.com/v1"), "kind": "Widget", "metadata": {"name": group}});
    let files = [
        (format!("{}.yaml", parts[0]), &widget_crd(group)),
        (format!("{}.job.yaml", parts[0]), &job),
        (format!("{}.yaml", parts[1]), &operator(group)),
        (format!("{}.yaml", parts[2]), &resource),
    ];
    on.git.commit_files(group, files).await?;

    place.kill_agent().await?;
    let mut dependency = String::new();
    for part in &parts {
        let mut application = application(on, part, &dependency);
        application["spec"]["source"]["path"] = json!(group);
        application["spec"]["syncPolicy"]["retry"] = json!({"limit": 0});
        on.create(application).await?;
        if is_ordered {
            dependency = name(on, part);
        }
    }
    place.start_agent().await?;

    // Argo CD 3.4 calls a CRD Degraded while Kubernetes installs it, and can keep that health until its next poll.
    let crd = name(on, &parts[0]);
    on.until(&crd, "the first sync", has_ended).await?;
    on.refresh_until(&crd, "the established CRD", |it| health(it) == "Healthy").await?;

    let mut applications = Vec::new();
    for part in &parts {
        // A second look could find a self-heal under way, which Argo CD starts if its cache lacks the new resource.
        let look = async || view::application(place, &name(on, part)).await;
        applications.push(wait("the first sync", look, has_ended).await?);
    }
    Ok(applications)
}

fn widget_crd(group: &str) -> Value {
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("widgets.{group}.example.com")},
        "spec": {
            "group": format!("{group}.example.com"), "scope": "Namespaced", "versions": [version],
            "names": {"kind": "Widget", "plural": "widgets"},
        },
    })
}

/// Returns a Deployment whose pod counts as available after three seconds.
fn operator(name: &str) -> Value {
    let container = json!({"name": "c", "image": TOOLS_IMAGE, "imagePullPolicy": "Never"});
    let template = json!({
        "metadata": {"labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    let spec =
        json!({"minReadySeconds": 3, "selector": {"matchLabels": {"app": name}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

/// A chain of ten Applications and 200 more depend on one, which has `manifest-generate-paths`. A commit changes all but that one.
pub(crate) async fn crowded(on: &Journey<'_>) -> anyhow::Result<()> {
    let place = on.only_place()?;
    let chain = (1..10).map(|number| (format!("chain-{number}"), format!("chain-{}", number - 1)));
    let fan = (0..200).map(|number| (format!("fan-{number}"), "chain-0".to_owned()));
    let dependents: Vec<(String, String)> = chain.chain(fan).collect();
    let commit = async |version: &str| {
        let maps: Vec<Value> = dependents.iter().map(|(part, _)| config_map(part, version)).collect();
        let names = dependents.iter().map(|(part, _)| format!("{part}.yaml"));
        on.git.commit_files("x", names.zip(&maps)).await
    };
    let converge = async |version: &str| {
        let began = Instant::now();
        let count = async || {
            let deployed = view::workloads(&place.cluster, "ConfigMap", on.name).await?;
            Ok(json!(dependents.iter().filter(|(part, _)| deployed[part]["a"] == version).count()))
        };
        wait_within(CROWD_TIMEOUT, &format!("version {version}"), count, |it| *it == dependents.len())
            .await?;
        println!("  all dependents have version {version} after {:.0?}", began.elapsed());
        anyhow::Ok(())
    };

    on.git.commit_files("root", [("chain-0.yaml", &config_map("chain-0", "1"))]).await?;
    commit("1").await?;
    for (part, dependency) in &dependents {
        on.create(application(on, part, &name(on, dependency))).await?;
    }
    let mut root = application(on, "chain-0", "");
    root["metadata"]["annotations"][annotation::GENERATE_PATHS] = json!(".");
    root["spec"]["source"]["path"] = json!("root");
    on.create(root).await?;
    converge("1").await?;
    let before = place.sample_argocd().await?;
    let began = Instant::now();
    commit("2").await?;
    on.refresh(&name(on, "chain-9")).await?;
    converge("2").await?;
    for ((process, before), (_, after)) in before.iter().zip(&place.sample_argocd().await?) {
        println!("  {process}: {}", Cost::between(before, after, began.elapsed()));
    }

    // Argo CD's polls write on the cluster, too, but they leave longer pauses than this.
    let is_still = async || {
        let before = resource_versions(on).await?;
        sleep(CALM).await;
        Ok(json!(before == resource_versions(on).await?))
    };
    wait_within(CROWD_TIMEOUT, "a time without writes", is_still, |it| *it == true).await.map(drop)
}

/// Returns the resource versions of the journey's Applications at the control plane and on the cluster.
async fn resource_versions(on: &Journey<'_>) -> anyhow::Result<Vec<Option<String>>> {
    let place = on.only_place()?;
    let mut versions = Vec::new();
    for api in [place.api("Application"), place::workloads(&place.cluster, "Application", ARGOCD)] {
        let listed = api.list(&ListParams::default()).await?;
        let own = listed.items.into_iter().filter(|it| it.name_any().starts_with(on.name));
        versions.extend(own.map(|it| it.metadata.resource_version));
    }
    Ok(versions)
}

/// A gated rollout holds a dependency and its dependent on two clusters. A good commit passes, and one that breaks the dependency
/// reaches no dependent.
pub(crate) async fn staged(on: &Journey<'_>) -> anyhow::Result<()> {
    let shop = Shop::new(on, TWO)?;
    let web = |cluster: &str| format!("{}-web", shop.name(cluster));
    let first = commit(on, "1", &with_health("Healthy")).await?;
    for cluster in TWO {
        let db = shop.name(cluster);
        for (part, name, dependency) in [("db", &db, ""), ("web", &web(cluster), db.as_str())] {
            let mut application = application(on, part, dependency);
            application["metadata"]["name"] = json!(name);
            application["metadata"]["labels"] = json!({"app": on.name});
            application["spec"]["destination"]["name"] = json!(cluster);
            on.create(application).await?;
        }
        on.until(&web(cluster), "the first commit", is_synced_to(&first)).await?;
    }
    let spec = json!({"waves": canary_first(&json!({})), "onReject": "rollback"});
    rollouts(&shop.place.control, ARGOCD).create(&PostParams::default(), &rollout(on.name, spec)).await?;
    let is_idle = |it: &Report| it.state == Stage::Idle && it.applications == 4 && it.waiting_for.is_none();
    shop.until("the hold", is_idle).await?;

    let good = commit(on, "2", &with_health("Healthy")).await?;
    shop.announce().await?;
    shop.until_state(1, Stage::Accepted).await?;
    for cluster in TWO {
        on.until(&web(cluster), "the good commit", is_synced_to(&good)).await?;
    }

    shop.until_scouting().await?;
    let broken = commit(on, "3", &with_health("Degraded")).await?;
    shop.announce().await?;
    shop.until_state(2, Stage::RolledBack).await?;
    until_versions(on, "2", "2").await?;
    for cluster in TWO {
        let dependent = view::application(shop.place, &web(cluster)).await?;
        let history = dependent["status"]["history"].to_string();
        ensure!(!history.contains(&broken), "the dependent on {cluster} has deployed the broken commit");
    }
    Ok(())
}
