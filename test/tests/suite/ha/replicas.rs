//! Two principals serve the same control plane for a while: after a rolling update, or when an unreachable node still
//! runs the old one.

mod frozen;
mod reconnect;

use http_body_util::BodyExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use kube::core::DynamicObject;
use serde_json::json;
use tiphys_core::process::readiness::Reason;
use tiphys_model::Kind;
use tiphys_net::http::pages::TrustedClients;
use tiphys_net::transport::Peer;
use tower::ServiceExt as _;

use crate::harness::fleet::{Cluster, Fleet, application, delete, merge, revision};

async fn change(api: &Api<DynamicObject>, name: &str, to: &str) {
    merge(api, name, json!({"spec": {"source": {"targetRevision": to}}})).await;
}

async fn until_at(api: &Api<DynamicObject>, name: &str, at: &str) -> DynamicObject {
    Fleet::until_is(api, name, at, |app| revision(app) == at).await
}

/// APIs for an agent's Applications on both sides.
struct Places {
    control: Api<DynamicObject>,
    cluster: Api<DynamicObject>,
}

impl Places {
    fn of(fleet: &Fleet, agent: &str) -> Self {
        Self {
            control: fleet.at_control(Kind::Application, agent),
            cluster: fleet.at_cluster(Kind::Application, agent),
        }
    }

    /// For an autonomous agent, with both principals watching: changes arrive, edits are reverted, and the two
    /// principals do not overwrite each other's writes.
    async fn check_peace(&self, round: &str) {
        let versions = async |name| self.control.get(name).await.unwrap().resource_version();
        for name in ["app", "deleted"].map(|name| format!("{name}-{round}")) {
            self.cluster.create(&PostParams::default(), &application(&name, "main")).await.unwrap();
            until_at(&self.control, &name, "main").await;
        }
        let (app, gone) = (&format!("app-{round}"), &format!("deleted-{round}"));
        for version in ["v2", "v3", "v4"] {
            change(&self.cluster, app, version).await;
            until_at(&self.control, app, version).await;
        }
        delete(&self.cluster, gone).await;
        Fleet::until_gone(&self.control, gone).await;
        change(&self.control, app, "evil").await;
        until_at(&self.control, app, "v4").await;
        delete(&self.control, app).await;
        until_at(&self.control, app, "v4").await;

        let before = versions(app).await;
        for n in 0..5 {
            let other = format!("other-{round}-{n}");
            self.cluster.create(&PostParams::default(), &application(&other, "main")).await.unwrap();
            until_at(&self.control, &other, "main").await;
        }
        assert_eq!(versions(app).await, before, "they write against each other");
        assert!(
            self.control.get_opt(gone).await.unwrap().is_none(),
            "one brought back what the other deleted"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_principals_lose_and_revert_nothing() {
    let clusters = ["edge", "own"].map(|name| (name.to_owned(), Cluster::embedded())).into_iter().collect();
    let mut fleet = Fleet::start(Cluster::embedded(), clusters, &["own"]).await;
    let [edge, own] = ["edge", "own"].map(|agent| Places::of(&fleet, agent));
    fleet.create("edge", "app").await;
    let copy = until_at(&edge.cluster, "app", "main").await;
    own.cluster.create(&PostParams::default(), &application("app", "main")).await.unwrap();
    let shown = until_at(&own.control, "app", "main").await;

    // The agents are still connected to the old principal.
    let old = fleet.start_next_principal().await;
    change(&edge.control, "app", "v2").await;
    until_at(&edge.cluster, "app", "v2").await;
    change(&own.cluster, "app", "v2").await;
    until_at(&own.control, "app", "v2").await;
    own.check_peace("old").await;

    // The agents connect to the new principal, and the old one regards them as disconnected.
    for agent in ["edge", "own"] {
        fleet.kill_agent(agent);
        fleet.start_agent(agent);
    }
    change(&edge.control, "app", "v3").await;
    until_at(&edge.cluster, "app", "v3").await;
    merge(&edge.cluster, "app", json!({"status": {"health": {"status": "Degraded"}}})).await;
    Fleet::until_is(&edge.control, "app", "the status", |app| {
        app.data["status"]["health"]["status"] == "Degraded"
    })
    .await;
    change(&own.cluster, "app", "v3").await;
    until_at(&own.control, "app", "v3").await;
    own.check_peace("new").await;

    drop(old);
    fleet.until_quiet().await;
    assert_eq!(until_at(&edge.cluster, "app", "v3").await.uid(), copy.uid());
    assert_eq!(until_at(&own.control, "app", "v3").await.uid(), shown.uid());
    for (from, to) in [(&edge.control, &edge.cluster), (&own.cluster, &own.control)] {
        delete(from, "app").await;
        Fleet::until_gone(to, "app").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_without_peer_host_is_unready_beside_others() {
    let mut fleet = Fleet::embedded(&[]).await;
    let readiness = fleet.principal().readiness();
    fleet.has_peers = true;
    let _alone = fleet.start_next_principal().await;
    let is_named = |reason: &Reason| reason.detail.contains("has no --peer-host");
    Fleet::until("the reason", async || readiness.reasons().into_iter().find(is_named)).await;

    fleet.kill_principal();
    let leases: Api<Lease> = Api::namespaced(fleet.control_client(), fleet.namespace());
    Fleet::until("the readiness", async || {
        let expired = Patch::Merge(json!({"spec": {"renewTime": "2026-01-01T00:00:00.000000Z"}}));
        for lease in leases.list(&ListParams::default()).await.unwrap() {
            // The principal may have deleted it since the list.
            leases.patch(&lease.name_any(), &PatchParams::default(), &expired).await.ok()?;
        }
        readiness.reasons().is_empty().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principals_with_different_options_report_them() {
    let mut fleet = Fleet::prepare(Cluster::embedded(), [].into(), &[], 16 << 20).await;
    fleet.has_peers = true;
    fleet.start_principal().await;
    fleet.deletion_limit = Some(5);
    let _first = fleet.start_next_principal().await;
    Fleet::until("the problem", async || {
        let here = Some(([127, 0, 0, 1], 1).into());
        let peer = Peer { address: here, connected_to: here, ..Peer::default() };
        let request =
            http::Request::get("/api/fleet").extension(peer).body(axum::body::Body::empty()).unwrap();
        let answer = fleet.principal().operator_api(TrustedClients::Pod).oneshot(request).await.unwrap();
        let page = answer.into_body().collect().await.unwrap().to_bytes();
        String::from_utf8_lossy(&page)
            .contains(r#"differently: --deletion-limit \"5\" and \"0\"""#)
            .then_some(())
    })
    .await;
    let is_ready = async || fleet.principal().readiness().reasons().is_empty().then_some(());
    Fleet::until("the readiness that a rolling update waits for", is_ready).await;
}
