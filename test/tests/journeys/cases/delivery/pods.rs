//! Gated rollouts of a Deployment, with Kubernetes' own controller and real pods.

use std::time::Duration;

use anyhow::ensure;
use kube::api::{DeleteParams, ListParams};
use serde_json::{Value, json};
use tiphys_rules::rollouts::report::Stage;
use tiphys_test::TOOLS_IMAGE;
use tokio::time::{Instant, sleep};

use super::shop::{Shop, THREE, TWO, approved_in_the_middle, canary_first};
use crate::cases::config_map;
use crate::journey::Journey;
use crate::place::{self, EDGE, SECOND, THIRD};

const DEPLOYMENT: &str = "shop";
/// The script of a good version. It crashes only if the ConfigMap `fault` exists when it starts.
const WORKS: &str = "[ -z \"$a\" ] && exec sleep inf";
/// The default of ten minutes would only make the journeys longer.
const HEALTH_TIMEOUT: &str = "90s";
/// The autoscaler adds pods or removes them at this interval, so it adds some more than once in each soak.
const SCALING_INTERVAL: Duration = Duration::from_secs(20);

/// Returns the manifests of a version whose container runs this script.
fn version(name: &str, script: &str) -> [Value; 2] {
    let container = json!({
        "name": "c", "image": TOOLS_IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", script],
        "envFrom": [{"configMapRef": {"name": "fault", "optional": true}}],
    });
    let template = json!({
        "metadata": {"labels": {"app": DEPLOYMENT, "version": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    let spec = json!({"selector": {"matchLabels": {"app": DEPLOYMENT}}, "template": template});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": DEPLOYMENT}, "spec": spec});
    [config_map("one", name), deployment]
}

/// The container exits at once, each time that it starts.
pub(crate) async fn crashing(on: &Journey<'_>) -> anyhow::Result<()> {
    stops_at_canary(on, &version("v2", "exit 1"), &json!({})).await
}

/// The container is ready for five seconds after each start. The rollout has no soak time.
pub(crate) async fn shortlived(on: &Journey<'_>) -> anyhow::Result<()> {
    stops_at_canary(on, &version("v2", "sleep 5; exit 1"), &json!({})).await
}

/// The image is missing, so the Deployment passes its progress deadline. The no does not wait for a soak of a day.
pub(crate) async fn imageless(on: &Journey<'_>) -> anyhow::Result<()> {
    let [map, mut deployment] = version("v2", WORKS);
    deployment["spec"]["template"]["spec"]["containers"][0]["image"] = json!("localhost/missing:test");
    deployment["spec"]["progressDeadlineSeconds"] = json!(10);
    stops_at_canary(on, &[map, deployment], &json!({"soak": "1d"})).await
}

/// Releases broken manifests to a canary whose wave has these further fields. They have to be rolled back there.
async fn stops_at_canary(on: &Journey<'_>, broken: &[Value], canary: &Value) -> anyhow::Result<()> {
    let spec =
        json!({"waves": canary_first(canary), "healthTimeout": HEALTH_TIMEOUT, "onReject": "rollback"});
    let shop = Shop::open(on, TWO, &version("v1", WORKS), spec).await?;
    let released = Instant::now();
    let commit = shop.release(broken).await?;
    let has_ended = |state: Stage| matches!(state, Stage::Accepted | Stage::Rejected | Stage::RolledBack);
    let report = shop.until("the end of the change", |it| has_ended(it.state)).await?;
    let reason = report.change.and_then(|change| change.reason).unwrap_or_default();
    println!("  {}: {:?} after {:.0?}: {reason}", on.name, report.state, released.elapsed());
    shop.spares(SECOND, &commit).await?;
    ensure!(report.state == Stage::RolledBack, "the change is {:?}", report.state);
    shop.until_all_run("v1").await
}

/// The canary passes its wave, and then falls into a crash loop.
pub(crate) async fn collapsed(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec =
        json!({"waves": approved_in_the_middle(), "healthTimeout": HEALTH_TIMEOUT, "onReject": "rollback"});
    let shop = Shop::open(on, THREE, &version("v1", WORKS), spec).await?;
    let broken = shop.release(&version("v2", WORKS)).await?;
    shop.until_yes(SECOND).await?;

    let mut fault = config_map("fault", "1");
    fault["metadata"]["namespace"] = json!(on.name);
    on.create_on_cluster(fault).await?;
    let pods = place::workloads(&shop.place.cluster, "Pod", on.name);
    pods.delete_collection(&DeleteParams::default(), &ListParams::default()).await?;
    stops_at_crashed_canary(&shop, &broken).await
}

/// Approves the middle wave of change 1 once the canary has crashed. The change has to end without reaching the last wave.
async fn stops_at_crashed_canary(shop: &Shop<'_>, commit: &str) -> anyhow::Result<()> {
    shop.until_reason(EDGE, "Progressing").await?;
    shop.steer("vote yes --as qa --change 1 --wave half").await?;
    let report = shop.until("the end of the change", |it| it.state != Stage::Progressing).await?;
    let reason = report.change.and_then(|change| change.reason).unwrap_or_default();
    ensure!(reason.contains(EDGE), "the change is {:?}, and not by the canary's no: {reason}", report.state);
    shop.until_all_run("v1").await?;
    shop.spares(THIRD, commit).await
}

/// Prints the time from a commit until its acceptance, with a soak of a minute: for a canary at rest, and for one that is scaled.
pub(crate) async fn scaled(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": canary_first(&json!({"soak": "1m"})), "healthTimeout": HEALTH_TIMEOUT});
    let shop = Shop::open(on, TWO, &version("v1", WORKS), spec).await?;
    let time_release = async |number: u64, name: &str| {
        shop.until_scouting().await?;
        let released = Instant::now();
        shop.release(&version(name, WORKS)).await?;
        shop.until_state(number, Stage::Accepted).await?;
        anyhow::Ok(released.elapsed())
    };
    let at_rest = time_release(1, "v2").await?;
    let while_scaled = tokio::select! {
        time = time_release(2, "v3") => time?,
        Err(error) = keep_scaling(&shop) => return Err(error),
    };
    println!("  commit → accepted: {at_rest:.1?} at rest, and {while_scaled:.1?} with an autoscaler");
    Ok(())
}

/// Sets the canary's replicas, as an autoscaler does. The nodes have no metrics for a real one. Returns only after an error.
async fn keep_scaling(shop: &Shop<'_>) -> anyhow::Result<()> {
    loop {
        for replicas in [3, 1] {
            sleep(SCALING_INTERVAL).await;
            shop.change(EDGE, "Deployment", DEPLOYMENT, json!({"spec": {"replicas": replicas}})).await?;
        }
    }
}
