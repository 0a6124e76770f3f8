//! An Application at rest, which Argo CD on the nodes compares every few seconds.

use anyhow::{bail, ensure};
use serde_json::{Value, json};

use super::super::journey::{Journey, wait};
use super::super::place::{EDGE, Place};
use super::super::view;
use super::{config_map, is_compared, text};

const COMPARED_AT: &str = "/status/reconciledAt";
/// One of the few comparisons that do reach the control plane may be among the counted ones, so they are counted again.
const COUNTS: usize = 3;

/// Comparisons that find nothing are not written to the control plane, and the commands that wait for one still return.
pub(super) async fn quiet(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.argocd("app sync APP --timeout 100").await?;

    on.each(async |place| {
        let unwritten = until_unwritten(place, on.name).await?;
        let refreshed = place.run(&format!("app get {EDGE}/{} --refresh -o json", on.name)).await?;
        let refreshed: Value = serde_json::from_str(&refreshed)?;
        let compared_at = text(&refreshed, COMPARED_AT);
        ensure!(compared_at >= unwritten.as_str(), "a refresh has returned the comparison of {compared_at}");
        Ok(())
    })
    .await?;

    // The Application is synced already, so the comparison after each of these syncs changes only the time.
    on.argocd("app sync APP --timeout 100").await?;
    on.argocd("app sync APP --async").await?;
    on.argocd("app wait APP --timeout 100").await.map(drop)
}

/// Waits until the cluster has made two comparisons in a row without a write at the control plane. Returns the time of the second.
async fn until_unwritten(place: &Place, name: &str) -> anyhow::Result<String> {
    let shown = async || anyhow::Ok(json!(place.api("Application").get(name).await?));
    let generation = |application: &Value| application["metadata"]["generation"].as_i64().unwrap_or_default();
    let after_sync = comparison_after(place, name, "").await?;
    // The first comparison that finds nothing is written, because the Application is new.
    let mut last = comparison_after(place, name, &after_sync).await?;
    for _ in 0..COUNTS {
        let first = comparison_after(place, name, &last).await?;
        let before = shown().await?;
        last = comparison_after(place, name, &first).await?;
        let after = shown().await?;

        let writes = generation(&after) - generation(&before);
        println!("  {}: {writes} writes at the control plane between two comparisons", place.name);
        if writes == 0 && text(&after, COMPARED_AT) < first.as_str() {
            return Ok(last);
        }
    }
    bail!("comparisons that find nothing keep being written to the control plane")
}

/// Waits until the cluster's last comparison is later than `time`, and returns when it was.
async fn comparison_after(place: &Place, name: &str, time: &str) -> anyhow::Result<String> {
    let look = async || view::on_cluster(place, name).await;
    let found = wait("the next comparison", look, |found| text(&found[0], COMPARED_AT) > time).await?;
    Ok(text(&found[0], COMPARED_AT).to_owned())
}
