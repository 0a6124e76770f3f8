//! Deletions by users, with and without the workload.

use kube::api::{ListParams, PostParams};

use super::argocd::{CASCADE, CASCADE_BACKGROUND, delete_application};
use super::stage::{AGENT, Stage};
use crate::harness::fleet::Fleet;

/// The side that is down during the deletion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Away {
    Neither,
    Agent,
    Principal,
    /// The agent is down, and the principal restarts before the agent returns.
    Both,
}

/// Deletes Applications with another cascade option than their finalizers had before.
async fn delete_while(away: Away) {
    let mut stage = Stage::managed().await;
    if matches!(away, Away::Principal | Away::Both) {
        for original in stage.originals().list(&ListParams::default()).await.unwrap().items {
            stage.fleet.until_recorded(&original).await;
        }
    }
    if matches!(away, Away::Agent | Away::Both) {
        stage.fleet.kill_agent(AGENT);
    }
    if away == Away::Principal {
        stage.fleet.kill_principal();
    }
    let originals = stage.originals();
    delete_application(&originals, "cascade", None).await;
    delete_application(&originals, "plain", Some(CASCADE)).await;
    delete_application(&originals, "background", Some(CASCADE_BACKGROUND)).await;
    if away == Away::Both {
        stage.fleet.kill_principal();
    }
    if matches!(away, Away::Principal | Away::Both) {
        stage.fleet.start_principal().await;
    }
    if matches!(away, Away::Agent | Away::Both) {
        stage.fleet.start_agent(AGENT);
    }
    for name in ["cascade", "plain", "background"] {
        Fleet::until_gone(&stage.copies(), name).await;
        Fleet::until_gone(&originals, name).await;
    }
    stage.fleet.until_quiet().await;
    assert_eq!(stage.controller.steps("cascade"), [""; 0], "a workload that was to stay was deleted");
    assert_eq!(stage.controller.steps("plain"), [CASCADE], "a workload that was to go stays");
    assert_eq!(stage.controller.steps("background"), [CASCADE_BACKGROUND]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_follows_chosen_finalizer() {
    delete_while(Away::Neither).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_during_agent_outage_follows_finalizer() {
    delete_while(Away::Agent).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_during_principal_outage_follows_finalizer() {
    delete_while(Away::Principal).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_during_outage_of_both_follows_finalizer() {
    delete_while(Away::Both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_without_annotations_is_deleted_with_original() {
    let stage = Stage::managed().await;
    // As `kubectl replace` with a manifest from elsewhere.
    let mut copy = stage.copies().get("plain").await.unwrap();
    copy.metadata.annotations = None;
    copy.metadata.managed_fields = None;
    stage.copies().replace("plain", &PostParams::default(), &copy).await.unwrap();
    Fleet::until_is(&stage.copies(), "plain", "the annotations", |copy| copy.metadata.annotations.is_some())
        .await;
    delete_application(&stage.originals(), "plain", None).await;
    Fleet::until("the end of the copy", async || {
        stage.copies().get_opt("plain").await.unwrap().is_none().then_some(())
    })
    .await;
}
