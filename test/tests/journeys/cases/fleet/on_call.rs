//! The questions of somebody who is on call, answered from a real Argo CD with its default settings.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_test::TOOLS_IMAGE;

use crate::cases::sync::links::during_night;
use crate::cases::{automated, has_condition, is_compared, is_out_of_sync, is_synced_to, text};
use crate::journey::{Journey, wait};
use crate::place::{EDGE, SECOND, THIRD};

/// A commit degrades an Application on two of three clusters. One command tells which, why, since when, the commit before and who
/// has synced. A search by commit or image then finds a cluster that is offline.
pub(crate) async fn paged(on: &Journey<'_>) -> anyhow::Result<()> {
    let operator = on.only_place()?.operator()?;
    let name = |cluster: &str| format!("{}-{cluster}", on.name);
    let good = on.git.commit(&manifests("Healthy")).await?;
    for cluster in [EDGE, SECOND, THIRD] {
        // A user syncs the second cluster, and the third stays at the good commit.
        let spec = if cluster == SECOND { json!({}) } else { automated() };
        let mut application = on.application(&name(cluster), spec);
        application["spec"]["destination"]["name"] = json!(cluster);
        if cluster == THIRD {
            application["spec"]["source"]["targetRevision"] = json!(good);
        }
        on.create(application).await?;
    }
    on.until(&name(SECOND), "the first comparison", is_compared).await?;
    sync_as(on, &name(SECOND), "bob", &good).await?;
    for cluster in [EDGE, SECOND, THIRD] {
        on.until(&name(cluster), "the first sync", is_synced_to(&good)).await?;
    }

    let bad = on.git.commit(&manifests("Degraded")).await?;
    for cluster in [EDGE, SECOND] {
        on.refresh(&name(cluster)).await?;
    }
    on.until(&name(SECOND), "the difference", is_out_of_sync).await?;
    sync_as(on, &name(SECOND), "alice", &bad).await?;

    let problems = async || operator.get(&format!("/api/applications?search={}+degraded", on.name)).await;
    let is_explained = |row: &Value| {
        text(row, "/reason") == "Secret key: by its label"
            && row["since"].is_string()
            && text(row, "/deployed/revision") == bad
            && row["deployed"]["succeeded"] == true
    };
    wait("both reasons", problems, |list| is_explained(&list["items"][0]) && is_explained(&list["items"][1]))
        .await?;
    let table = operator.run(&format!("apps {}", on.name)).await?;
    println!("{table}");
    let change = format!("{} → {} by", &good[..7], &bad[..7]);
    for (cluster, user) in [(EDGE, "automated sync"), (SECOND, "alice")] {
        let parts = [cluster, "Degraded", "by its label", change.as_str(), user];
        ensure!(
            table.lines().any(|line| parts.iter().all(|part| line.contains(part))),
            "no row has {parts:?}"
        );
    }

    let search_offline = async {
        on.until(&name(EDGE), "the outage", has_condition("ClusterUnreachableError")).await?;
        for (search, is_on_third) in [(&bad[..7], false), (TOOLS_IMAGE, true)] {
            let table = operator.run(&format!("apps {} {search}", on.name)).await?;
            println!("{table}");
            let found = [EDGE, SECOND, THIRD].map(|cluster| table.contains(&name(cluster)));
            ensure!(found == [true, true, is_on_third], "the search for {search} has found other clusters");
        }
        anyhow::Ok(())
    };
    during_night(on, search_offline).await?;
    on.until(&name(EDGE), "the return", |it| text(it, "/status/health/status") == "Degraded").await
}

/// Requests a sync as Argo CD's server does for a user. The server of the journeys has no logins.
async fn sync_as(on: &Journey<'_>, application: &str, user: &str, revision: &str) -> anyhow::Result<()> {
    let request = json!({"initiatedBy": {"username": user}, "sync": {"revision": revision}});
    on.change("Application", application, json!({"operation": request, "status": {"operationState": null}}))
        .await
}

/// A Secret with this health, and a Pod. Argo CD takes an Application's images from its pods, also if no node runs them.
fn manifests(health: &str) -> [Value; 2] {
    let metadata = json!({"name": "key", "labels": {"health": health}});
    let spec = json!({"containers": [{"name": "c", "image": TOOLS_IMAGE}]});
    [
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": spec}),
    ]
}
