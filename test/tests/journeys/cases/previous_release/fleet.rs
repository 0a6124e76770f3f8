//! The fleet with its Applications, and the replacement of its principal and agents with the checks after each step.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::deletion::HeldDeletion;
use super::ledger::Ledger;
use super::syncs::{self, RunningSync};
use super::{Direction, Order, Transition};
use crate::cases::delivery::shop::{Shop, TWO, canary_first};
use crate::cases::{config_map, has_ended, text};
use crate::git::Git;
use crate::journey::{Journey, wait};
use crate::place::{EDGE, Place, Release, SECOND};

/// The approver of the rollout's first wave.
pub(super) const APPROVER: &str = "qa";
/// After a replacement, a wrong write has reached the workloads within this time.
const TIME_TO_DEPLOY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum Side {
    Principal,
    Agents,
}

/// When the sync ends that is running at the beginning of a replacement.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncEnd {
    /// The successor then finds a request at the control plane that the cluster has already carried out.
    WhileStopped,
    AfterReconnect,
}

/// The replacement of one side.
#[derive(Clone, Copy)]
struct Step {
    side: Side,
    sync_end: SyncEnd,
}

/// The releases that run after a step.
#[derive(Clone, Copy)]
struct Running<'a> {
    principal: &'a Release,
    agents: &'a Release,
}

pub(super) struct Fleet<'a> {
    pub(super) on: &'a Journey<'a>,
    pub(super) place: &'a Place,
    /// The Applications under the rollout. [`EDGE`] is the canary, and [`SECOND`] is production.
    pub(super) shop: Shop<'a>,
    /// The repository of all other Applications, so that their commits are no changes for the rollout.
    pub(super) git: Git,
    pub(super) ledger: Ledger<'a>,
}

impl<'a> Fleet<'a> {
    /// Creates and syncs all Applications that these transitions need, and opens the ledger.
    ///
    /// The Application with the journey's name has automated sync, and is outside the rollout.
    pub(super) async fn deploy(on: &'a Journey<'a>, transitions: &[Transition]) -> anyhow::Result<Self> {
        let place = on.only_place()?;
        let git = on.git.create_another("unpinned").await?;
        let mut applications = vec![automated_application(on, &git, on.name).await?];
        for transition in transitions {
            applications.extend(HeldDeletion::of(*transition).prepare(on, &git).await?);
        }
        for application in &applications {
            on.create(application.clone()).await?;
        }
        let is_synced = |it: &Value| has_ended(it) && text(it, "/status/sync/status") == "Synced";
        for application in &applications {
            on.until(text(application, "/metadata/name"), "the first sync", is_synced).await?;
        }
        syncs::deploy(on, &git).await?;

        let spec = json!({"waves": canary_first(&json!({"approvers": [APPROVER]}))});
        let shop = Shop::open(on, TWO, &[config_map("one", "0")], spec).await?;
        let ledger = Ledger::open(place, on.name).await?;
        Ok(Self { on, place, shop, git, ledger })
    }

    /// Replaces principal and agents in the order of the transition. `check_holds` fails if the situation's holds are lost.
    pub(super) async fn replace_all(
        &self,
        transition: Transition,
        check_holds: impl AsyncFn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (from, to) = self.releases(transition)?;
        let mut running = Running { principal: from, agents: from };
        self.check(transition, running, &check_holds).await.context("before the first replacement")?;

        let [first, second] = match transition.order {
            Order::PrincipalFirst => [Side::Principal, Side::Agents],
            Order::AgentsFirst => [Side::Agents, Side::Principal],
        };
        let steps = [
            Step { side: first, sync_end: SyncEnd::WhileStopped },
            Step { side: second, sync_end: SyncEnd::AfterReconnect },
        ];
        for step in steps {
            let name = match step.side {
                Side::Principal => {
                    running.principal = to;
                    "replacement of the principal"
                }
                Side::Agents => {
                    running.agents = to;
                    "replacement of the agents"
                }
            };
            self.replace(transition, step, running).await.with_context(|| format!("in the {name}"))?;
            sleep(TIME_TO_DEPLOY).await;
            self.check(transition, running, &check_holds)
                .await
                .with_context(|| format!("after the {name}"))?;
        }
        Ok(())
    }

    /// Returns the release that the transition leaves, and the one that it goes to.
    fn releases(&self, transition: Transition) -> anyhow::Result<(&'a Release, &'a Release)> {
        let sides = self.place.replaceable()?;
        Ok(match transition.direction {
            Direction::Upgrade => (&sides.previous, &sides.current),
            Direction::Downgrade => (&sides.current, &sides.previous),
        })
    }

    /// Replaces one side while a sync runs, if the situation allows one. So in each transition, a principal and an agent of
    /// different releases exchange the result of one sync and the request for another.
    async fn replace(&self, transition: Transition, step: Step, running: Running<'_>) -> anyhow::Result<()> {
        let sync =
            if transition.situation.allows_syncs() { Some(RunningSync::start(self).await?) } else { None };
        let finish_sync_at = async |moment: SyncEnd| match &sync {
            Some(sync) if moment == step.sync_end => sync.finish_on_cluster(self).await,
            Some(_) | None => Ok(()),
        };

        let while_stopped = finish_sync_at(SyncEnd::WhileStopped);
        match step.side {
            Side::Principal => self.place.replace_principal(running.principal, while_stopped).await?,
            Side::Agents => self.place.replaceable()?.replace_agents(running.agents, while_stopped).await?,
        }
        self.check_releases(running, transition.situation.connected_clusters()).await?;
        finish_sync_at(SyncEnd::AfterReconnect).await?;
        match sync {
            Some(sync) => sync.until_succeeded(self).await,
            None => Ok(()),
        }
    }

    async fn check(
        &self,
        transition: Transition,
        running: Running<'_>,
        check_holds: impl AsyncFn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.check_releases(running, transition.situation.connected_clusters()).await?;
        check_holds().await.context("a hold is lost")?;
        HeldDeletion::of(transition).check(self).await.context("the held deletion is lost")?;
        self.ledger.check().await
    }

    /// Waits until both agents are connected, and checks that all processes are those of the transition's target.
    pub(super) async fn check_completed(&self, transition: Transition) -> anyhow::Result<()> {
        let (_, to) = self.releases(transition)?;
        self.check_releases(Running { principal: to, agents: to }, &[EDGE, SECOND]).await?;
        self.ledger.check().await
    }

    /// Checks the binaries of all processes. Then waits until exactly these clusters are connected, and their agents and the
    /// principal report the versions of those binaries.
    async fn check_releases(&self, running: Running<'_>, connected: &[&str]) -> anyhow::Result<()> {
        self.place.replaceable()?.check_binaries(running.principal, running.agents).await?;

        let agents: Value = connected.iter().map(|name| (*name, running.agents.version.as_str())).collect();
        let wanted = json!({"principal": running.principal.version, "connected agents": agents});
        let look = async || {
            let fleet = self.shop.tiphys.get("/api/fleet").await?;
            let all = fleet["agents"].as_array().into_iter().flatten();
            let connected = all.filter(|agent| agent["connected_since"].is_string());
            let agents: Value =
                connected.map(|agent| (text(agent, "/name"), text(agent, "/version"))).collect();
            Ok(json!({"principal": fleet["principal"]["version"], "connected agents": agents}))
        };
        wait(&format!("the versions {wanted}"), look, |reported| *reported == wanted).await.map(drop)
    }
}

/// Commits a ConfigMap, and returns an Application that deploys it to [`EDGE`] on request. The Application, its directory and
/// the ConfigMap have the same name.
pub(super) async fn application(on: &Journey<'_>, git: &Git, name: &str) -> anyhow::Result<Value> {
    git.commit_to(name, &[config_map(name, "0")]).await?;
    let source = json!({"repoURL": git.url(), "path": name, "targetRevision": "main"});
    Ok(on.cascading(name, json!({"source": source})))
}

/// Like [`application`], with automated sync. It does not heal itself, so Argo CD syncs each commit once.
pub(super) async fn automated_application(on: &Journey<'_>, git: &Git, name: &str) -> anyhow::Result<Value> {
    let mut application = application(on, git, name).await?;
    application["spec"]["syncPolicy"] = json!({"automated": {"prune": true}});
    Ok(application)
}
