//! The journeys, by their names on the command line.

mod charts;
mod delivery;
mod fleet;
mod ha;
mod previous_release;
mod proxies;
mod sync;

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_test::TOOLS_IMAGE;

use self::delivery::{dependencies, gates, pace, pause, pods, releases, rollouts};
use self::fleet::{alarms, on_call, secrets};
use self::ha::restarts;
use self::proxies::{guestbook, without_git};
use self::sync::{
    controllers, deletion, destinations, hybrid, links, modes, operations, projects, quiet, repositories,
    resources, sets,
};
use super::journey::{CASCADE, Journey};
use super::place::{
    ALONE, APART, AUTONOMOUS, BY_DESTINATION, BY_NAMESPACE, MANAGED, REPLACEABLE, REPLICAS, WITH_PODS,
    WITHOUT_GIT,
};

/// Names all journeys with their places, and calls the function of a journey by its name.
macro_rules! journeys {
    ($($places:expr => $module:ident: $($name:ident),+;)+) => {
        pub(crate) const ALL: &[(&str, &[&str])] = &[$($((stringify!($name), $places)),+),+];

        pub(crate) async fn walk(journey: &Journey<'_>) -> anyhow::Result<()> {
            match journey.name {
                $($(stringify!($name) => Box::pin($module::$name(journey)).await,)+)+
                other => anyhow::bail!("{other} is no journey"),
            }
        }
    };
}

/// Argo CD alone is the reference for the others.
const COMPARED: &[&str] = &[ALONE, BY_NAMESPACE, BY_DESTINATION];
/// For journeys in which it matters how the manifests are rendered.
const RENDERED: &[&str] = &[ALONE, BY_NAMESPACE, BY_DESTINATION, WITHOUT_GIT];

journeys! {
    &[BY_NAMESPACE, BY_DESTINATION, MANAGED] => pause: paused;
    &[BY_DESTINATION] => pause: abandoned;
    // These mostly wait, so they begin early, and share the time with journeys that need the CPUs.
    &[BY_DESTINATION] => gates: stuck, scarred;
    RENDERED => operations: automated, hooks, rollback;
    COMPARED => operations: terminated, withdrawn, failed;
    COMPARED => projects: barred, deserted, frozen, narrowed;
    COMPARED => destinations: moved, url;
    // With mapping by namespace, the namespace decides: see `docs/src/sync-rules.md`.
    &[ALONE, BY_DESTINATION] => destinations: mistyped, relocated, unreachable;
    &[BY_DESTINATION] => releases: unrelated, vetoed, misapproved;
    &[BY_DESTINATION] => dependencies: ordered;
    COMPARED => deletion: cascade, orphan, confirmed;
    RENDERED => deletion: haunted;
    COMPARED => resources: customized, applied, nested;
    &[BY_NAMESPACE, BY_DESTINATION] => hybrid: hybrid;
    &[BY_NAMESPACE] => hybrid: doubled;
    &[BY_DESTINATION] => releases: awaited, overruled;
    &[BY_DESTINATION] => gates: repaired;
    COMPARED => sets: sets, counted;
    RENDERED => repositories: private;
    &[ALONE, WITHOUT_GIT] => without_git: tools, large, monorepo;
    &[WITHOUT_GIT] => without_git: offline, confined, unrendered;
    &[BY_NAMESPACE, BY_DESTINATION] => links: busy;
    &[BY_DESTINATION] => links: canary, overnight;
    &[BY_DESTINATION, WITHOUT_GIT] => rollouts: gated, ranged;
    &[BY_DESTINATION] => rollouts: parents;
    &[BY_DESTINATION] => releases: refiled;
    &[BY_DESTINATION] => pace: paced;
    &[BY_DESTINATION] => secrets: discreet;
    &[MANAGED, AUTONOMOUS] => guestbook: guestbook;
    &[MANAGED, AUTONOMOUS] => modes: lifecycle, approved;
    &[AUTONOMOUS] => modes: family;
    &[MANAGED, AUTONOMOUS] => controllers: stalled;
    &[MANAGED] => controllers: hydrated, notified, impersonated;
    &[MANAGED] => deletion: propagated;
    &[MANAGED] => projects: retained;
    &[MANAGED] => sets: generated;
    // These are walked only when they are named: see `LONG`.
    &[MANAGED, AUTONOMOUS] => quiet: quiet;
    &[APART] => alarms: alarms;
    &[REPLICAS] => restarts: restarts;
    &[REPLACEABLE] => previous_release: upgraded;
    &[BY_NAMESPACE, MANAGED] => dependencies: trailing;
    &[BY_DESTINATION] => on_call: paged;
    &[BY_NAMESPACE] => dependencies: crowded;
    &[BY_DESTINATION] => dependencies: staged;
    &[MANAGED] => dependencies: operated;
    &[BY_DESTINATION] => gates: window, dark;
    &[BY_DESTINATION] => rollouts: powerless;
    &[BY_DESTINATION] => links: hasty;
    &[WITH_PODS] => pods: crashing, shortlived, collapsed, imageless, scaled;
}

/// Journeys that are too long for CI, or need all its clusters. They are walked only when they are named, as `make nightly` does.
pub(crate) const LONG: [&str; 18] = [
    "powerless",
    "hasty",
    "quiet",
    "alarms",
    "restarts",
    "upgraded",
    "paged",
    "trailing",
    "crowded",
    "staged",
    "operated",
    "window",
    "dark",
    "crashing",
    "shortlived",
    "collapsed",
    "imageless",
    "scaled",
];

/// Journeys that would disturb others, and so are walked one at a time.
pub(crate) const EXCLUSIVE: [&str; 22] = [
    "customized",
    "hasty",
    "offline",
    "large",
    "paused",
    "abandoned",
    "stalled",
    "impersonated",
    "propagated",
    "busy",
    "canary",
    "overnight",
    "powerless",
    "paged",
    "trailing",
    "crowded",
    "operated",
    "window",
    "dark",
    "hybrid",
    "doubled",
    "quiet",
];

/// Journeys that stop a cluster's application controller on purpose.
pub(crate) const STOP_THE_CONTROLLER: [&str; 2] = ["stalled", "alarms"];

/// Returns `TIPHYS_ROUNDS`, which enlarges the journeys that print figures. Without it, they have the size that CI can afford.
fn rounds() -> Option<u32> {
    std::env::var("TIPHYS_ROUNDS").ok()?.parse().ok()
}

/// Returns the time limit of a journey. Streams and commands have none of their own.
pub(crate) fn time_limit(name: &str) -> Duration {
    if LONG.contains(&name) {
        return Duration::from_hours(1);
    }
    Duration::from_mins(12) + rounds().unwrap_or(0) * Duration::from_secs(90)
}

/// Two controllers that revert each other's changes show within this time.
const CALM: Duration = Duration::from_secs(15);

/// Fails unless the cluster has these ConfigMaps after a while in which Argo CD could have deleted them.
async fn stays(on: &Journey<'_>, wanted: &Value) -> anyhow::Result<()> {
    tokio::time::sleep(Duration::from_secs(5)).await;
    let deployed = on.deployed("ConfigMap").await?;
    ensure!(deployed.iter().all(|it| it == wanted), "{deployed:?} is deployed instead of {wanted}");
    Ok(())
}

/// The ConfigMaps with these names and the value 1, as [`Journey::until_deployed`] takes them.
fn config_maps(names: &[&str]) -> Value {
    names.iter().map(|name| (*name, json!({"a": "1"}))).collect()
}

fn automated() -> Value {
    json!({"syncPolicy": {"automated": {"prune": true, "selfHeal": true}}})
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": value}})
}

fn annotated(mut manifest: Value, annotations: &[(&str, &str)]) -> Value {
    for (name, value) in annotations {
        manifest["metadata"]["annotations"][format!("argocd.argoproj.io/{name}")] = json!(value);
    }
    manifest
}

/// A hook that runs until it is deleted, or somebody sets its phase.
fn hook(name: &str, when: &str) -> Value {
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": TOOLS_IMAGE}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    annotated(pod, &[("hook", when)])
}

fn text<'a>(application: &'a Value, pointer: &str) -> &'a str {
    application.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn is_compared(application: &Value) -> bool {
    !matches!(text(application, "/status/sync/status"), "" | "Unknown")
}

fn is_out_of_sync(application: &Value) -> bool {
    text(application, "/status/sync/status") == "OutOfSync"
}

/// True if this revision was deployed, and nothing is left to do.
fn is_synced_to(revision: &str) -> impl Fn(&Value) -> bool {
    move |it| {
        text(it, "/status/sync/status") == "Synced"
            && text(it, "/status/sync/revision") == revision
            && phase(it) == "Succeeded"
            && it["operation"].is_null()
    }
}

fn phase(application: &Value) -> &str {
    text(application, "/status/operationState/phase")
}

fn has_ended(application: &Value) -> bool {
    matches!(phase(application), "Succeeded" | "Failed" | "Error") && application["operation"].is_null()
}

fn has_condition(kind: &str) -> impl Fn(&Value) -> bool {
    move |it| {
        let conditions = it["status"]["conditions"].as_array();
        conditions.into_iter().flatten().any(|condition| condition["type"] == kind)
    }
}

fn is_gone(application: &Value) -> bool {
    application.is_null()
}
