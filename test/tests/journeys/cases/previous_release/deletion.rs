//! A deletion that the deletion limit holds through a transition, and that is confirmed afterwards.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_model::argocd::annotation::DELETION_LIMIT;

use super::Transition;
use super::fleet::{Fleet, automated_application};
use crate::cases::text;
use crate::git::Git;
use crate::journey::{Journey, wait};
use crate::place::{EDGE, project};
use crate::view;

/// Two Applications in an AppProject that allows one deletion in a minute. Each transition has its own, so that the deletions
/// of earlier ones do not count.
pub(super) struct HeldDeletion {
    project: String,
    /// The deletion of this Application uses up the limit.
    first: String,
    /// The deletion of this Application is held.
    held: String,
}

impl HeldDeletion {
    pub(super) fn of(transition: Transition) -> Self {
        let number = transition.number;
        Self {
            project: format!("limited-{number}"),
            first: format!("deleted-{number}"),
            held: format!("held-{number}"),
        }
    }

    /// Creates the AppProject, and returns its Applications for the caller to create.
    pub(super) async fn prepare(&self, on: &Journey<'_>, git: &Git) -> anyhow::Result<Vec<Value>> {
        let mut limited = project(&self.project, json!({}));
        limited["metadata"]["annotations"] = json!({DELETION_LIMIT: "1"});
        on.create(limited).await?;
        let mut applications = Vec::new();
        for name in [&self.first, &self.held] {
            let mut application = automated_application(on, git, name).await?;
            application["spec"]["project"] = json!(self.project);
            applications.push(application);
        }
        Ok(applications)
    }

    /// Deletes both Applications with their workloads, and waits until the second deletion is held.
    pub(super) async fn cause(&self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        fleet.on.remove(&self.first).await?;
        fleet.ledger.expect_deletion(&self.first);
        fleet.on.start_removal(&self.held).await?;
        self.check(fleet).await
    }

    /// Fails if the cluster deletes its copy. Otherwise waits until the principal lists this deletion, and no other.
    pub(super) async fn check(&self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        let look = async || {
            let copy = view::on_cluster(fleet.place, &self.held).await?[0].take();
            let is_kept = copy.is_object() && copy["metadata"]["deletionTimestamp"].is_null();
            ensure!(is_kept, "{} is deleted on {EDGE} without a confirmation", self.held);
            held_deletions(fleet).await
        };
        let wanted = json!({&self.held: "too-many"});
        wait(&format!("the held deletions {wanted}"), look, |listed| *listed == wanted).await.map(drop)
    }

    /// Confirms the deletion, and waits until it is carried out.
    pub(super) async fn confirm(&self, fleet: &Fleet<'_>) -> anyhow::Result<()> {
        self.check(fleet).await?;
        fleet.shop.tiphys.run(&format!("deletions confirm {EDGE}/{} --yes", self.held)).await?;
        fleet.on.until_removed(&self.held).await?;
        fleet.ledger.expect_deletion(&self.held);
        fleet.ledger.check().await
    }
}

/// Returns the reason of each held deletion by the name of its resource.
async fn held_deletions(fleet: &Fleet<'_>) -> anyhow::Result<Value> {
    let listing = fleet.shop.tiphys.get("/api/deletions").await?;
    let held = listing["held"].as_array().into_iter().flatten();
    Ok(held.map(|deletion| (text(deletion, "/name"), text(deletion, "/reason"))).collect())
}
