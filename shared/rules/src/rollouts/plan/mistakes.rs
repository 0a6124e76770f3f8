//! Finds the mistakes with which a rollout takes no steps, and the risks of which it only warns.

use std::collections::BTreeSet;

use tiphys_model::argocd::{Application, Operation};

use super::Planner;
use super::members::Cluster;
use crate::rollouts::policy::Policy;
use crate::rollouts::record::Mode;
use crate::rollouts::report::Problem;

impl<'a> Planner<'a> {
    pub(super) fn warnings(&self) -> Vec<String> {
        let selected = || self.clusters.iter().flat_map(Cluster::applications);
        let originals = selected().map(|(_, application)| &*application.object);
        let mut warnings = Vec::new();
        if let Some(span) = self.rollout.and_then(|rollout| rollout.projects_warning(originals)) {
            warnings.push(format!("it {span}: list those that it may pin in spec.projects"));
        }
        let is_step =
            |object| Application::of(object).last_operation().is_some_and(Operation::is_progressive_sync);
        if let Some((key, _)) = selected().find(|(_, it)| !it.original.is_automated() && is_step(&it.object))
        {
            warnings.push(format!(
                "{key} is a step of a RollingSync, which can miss a pin: sync it by hand then, or replace the RollingSync by automated sync"
            ));
        }
        warnings
    }

    /// Returns the policy of a rollout that is ready, or else its first mistake.
    pub(super) fn check(&self) -> Result<&'a Policy, Problem> {
        let name = self.name;
        let fail = |reason: &str, message: String| Err(Problem { reason: reason.to_owned(), message });
        let policy = match (self.rollout.map(|rollout| &rollout.policy), self.state.mode) {
            (None, Mode::Released) => return fail("Released", "it is deleted and released".to_owned()),
            (Some(_), Mode::Released) => {
                return fail(
                    "Released",
                    format!("it pins nothing: delete it, or run `tiphys rollout propose {name}`"),
                );
            }
            (None, _) => {
                let message = format!(
                    "it is deleted, and its clusters stay as they are: create it again, or run `tiphys rollout release {name}`"
                );
                return fail("Deleted", message);
            }
            (Some(Err(mistake)), _) => return fail("InvalidSpec", mistake.clone()),
            (Some(Ok(policy)), _) => policy,
        };
        if self.clusters.is_empty() {
            let message = "spec.applications, within spec.projects if that is set, selects no Application of a managed agent, or only those that another rollout pins until `tiphys rollout release`";
            return fail("NoApplications", message.to_owned());
        }
        for (index, wave) in policy.waves.iter().enumerate() {
            let is_empty = self.clusters.iter().all(|cluster| cluster.wave != Some(index));
            if is_empty && (index == 0 || wave.agents.is_some() || !wave.approvers.is_empty()) {
                let message = format!(
                    "wave {} has no cluster with a selected Application: check its percent, and the labels of the cluster Secrets",
                    wave.name
                );
                return fail("EmptyWave", message);
            }
        }
        let first_wave = self.clusters.iter().filter(|cluster| cluster.wave == Some(0));
        let seen: BTreeSet<String> = first_wave.flat_map(Cluster::branches).collect();
        for (key, application) in self.clusters.iter().flat_map(Cluster::applications) {
            let original = &application.original;
            if original.is_hydrated() {
                return fail(
                    "SourceHydrator",
                    format!("{key} uses the source hydrator, which cannot be pinned: do not select it"),
                );
            }
            if application.status.has_children
                && !policy.lets_children_follow
                && !original.passes_revision_on()
            {
                let message = format!(
                    "{key} is an app of apps, whose children follow their own branches: give them $ARGOCD_APP_REVISION and \
                     Argo CD a health check for argoproj.io/Application, or accept that with `children: follow`"
                );
                return fail("AppOfApps", message);
            }
            if let Some(branch) = original.branches().flatten().find(|branch| !seen.contains(branch)) {
                let message = format!(
                    "{key} follows {branch}, which no Application of wave {} does: give it an exact revision, or another rollout",
                    policy.waves[0].name
                );
                return fail("UnknownBranch", message);
            }
        }
        Ok(policy)
    }
}
