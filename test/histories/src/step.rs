//! The things that people do and that happen to them, and their spelling in a script.

use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use strum::{Display, VariantArray};

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray, Serialize, Deserialize,
)]
pub enum Cluster {
    #[strum(serialize = "edge-1")]
    First,
    #[strum(serialize = "edge-2")]
    Second,
    #[strum(serialize = "edge-3")]
    Third,
}

impl Cluster {
    pub const ALL: &[Self] = Self::VARIANTS;
}

/// A directory of the repository, with one Deployment and perhaps a volume claim.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, VariantArray, Serialize, Deserialize,
)]
#[strum(serialize_all = "kebab-case")]
pub enum App {
    Db,
    Web,
    /// The name of `web` after [`Change::Rename`].
    Site,
}

/// One Application, and its workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Target {
    pub cluster: Cluster,
    pub app: App,
}

/// What a commit does besides writing its number into each workload. It also repairs what the last commit broke.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, VariantArray, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
pub enum Change {
    Good,
    BreakWeb,
    BreakDb,
    AddClaim,
    DropClaim,
    /// Restores the claims and the health from before the last commit.
    Revert,
    /// Renames the directory `web` to `site`, and replaces its Applications, as a Git generator does.
    Rename,
}

/// How Argo CD learns of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, VariantArray, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
pub enum Notice {
    /// The Applications are refreshed at the control plane.
    Webhook,
    /// They are refreshed on their clusters. That stands for Argo CD's next poll, which would take minutes.
    Poll,
}

/// A step that concerns one Application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, VariantArray, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
pub enum Operation {
    /// `argocd app sync --prune`, which gives up after a few seconds.
    Sync,
    /// `argocd app wait`.
    Wait,
    /// `argocd app terminate-op`.
    Terminate,
    /// `argocd app rollback`, to the commit that was deployed before the present one.
    Rollback,
    /// `tiphys fleet pass`.
    Pass,
    /// Gives the Deployment on the cluster its last healthy image, as `kubectl set image` does.
    RestoreImage,
    /// The workload is unhealthy, whatever its version, until it recovers.
    Crash,
    Recover,
    /// The hook of each sync does not end, until it is mended.
    HangHook,
    /// The hook of each sync fails, until it is mended.
    FailHook,
    MendHook,
}

/// A step that concerns the scenario's ProgressiveRollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, VariantArray, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
pub enum RolloutCommand {
    /// Succeeds when the new rollout is ready.
    Create,
    /// Releases the rollout, and deletes it.
    Delete,
    Approve,
    /// Lets the newest commit in, also in the place of a change in progress.
    Propose,
    /// Takes the newest change back, whether it is accepted or not.
    Rollback,
    Hotfix,
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, VariantArray, Serialize, Deserialize)]
#[strum(serialize_all = "kebab-case")]
pub enum ClusterFault {
    CutLink,
    SlowLink,
    KillAgent,
    KillController,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Commit(Change, Notice),
    /// Tells Argo CD again of the newest commit.
    Refresh(Notice),
    /// Raises a parameter in the specs of `web` or `site`.
    Edit,
    /// Sets the `targetRevision` of `db` to an earlier commit.
    PinDb,
    UnpinDb,
    /// Creates the Applications for a further cluster.
    AddCluster(Cluster),
    /// Deletes the Applications of a cluster, with their workloads.
    Delete(Cluster),
    /// Deletes the Applications for which an added cluster refuses those of the team.
    FreeNames,
    On(Operation, Target),
    Rollout(RolloutCommand),
    Fleet(FleetStep),
}

/// A step that all scenarios of a fleet share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FleetStep {
    /// `tiphys fleet pause --wait`, for one cluster or for all.
    Pause(Option<Cluster>),
    Resume,
    Fault(ClusterFault, Cluster, Duration),
    KillPrincipal(Duration),
}

impl Step {
    /// Returns the step's name without its arguments.
    pub fn kind(self) -> String {
        match self {
            Self::Commit(change, _) => format!("commit {change}"),
            Self::Refresh(_) => "refresh".to_owned(),
            Self::Edit => "edit".to_owned(),
            Self::PinDb => "pin-db".to_owned(),
            Self::UnpinDb => "unpin-db".to_owned(),
            Self::AddCluster(_) => "add-cluster".to_owned(),
            Self::Delete(_) => "delete".to_owned(),
            Self::FreeNames => "free-names".to_owned(),
            Self::On(operation, _) => operation.to_string(),
            Self::Rollout(command) => format!("rollout {command}"),
            Self::Fleet(FleetStep::Pause(_)) => "pause".to_owned(),
            Self::Fleet(FleetStep::Resume) => "resume".to_owned(),
            Self::Fleet(FleetStep::Fault(fault, ..)) => fault.to_string(),
            Self::Fleet(FleetStep::KillPrincipal(_)) => "kill-principal".to_owned(),
        }
    }

    /// Returns true if this step takes something down between the control plane and the cluster's workloads.
    pub(crate) fn is_outage_of(self, cluster: Cluster) -> bool {
        match self {
            Self::Fleet(FleetStep::Fault(fault, on, _)) => on == cluster && fault != ClusterFault::SlowLink,
            step => matches!(step, Self::Fleet(FleetStep::KillPrincipal(_))),
        }
    }

    /// Returns one step of each [kind](Self::kind).
    pub(crate) fn examples() -> Vec<Self> {
        Self::of_each_kind(Target { cluster: Cluster::First, app: App::Web }, Notice::Webhook)
    }

    /// Like [`Self::examples`], with these arguments for the steps that take them.
    pub(crate) fn of_each_kind(target: Target, notice: Notice) -> Vec<Self> {
        let cluster = target.cluster;
        let duration = Duration::from_secs(10);
        let mut steps = Vec::from_iter(Change::VARIANTS.iter().map(|&change| Self::Commit(change, notice)));
        steps.extend([Self::Refresh(notice), Self::Edit, Self::PinDb, Self::UnpinDb]);
        steps.extend([Self::AddCluster(Cluster::Third), Self::Delete(cluster), Self::FreeNames]);
        steps.extend(Operation::VARIANTS.iter().map(|&operation| Self::On(operation, target)));
        steps.extend(RolloutCommand::VARIANTS.iter().copied().map(Self::Rollout));
        let faults = ClusterFault::VARIANTS.iter().map(|&fault| FleetStep::Fault(fault, cluster, duration));
        let others = [FleetStep::Pause(None), FleetStep::Resume, FleetStep::KillPrincipal(duration)];
        steps.extend(others.into_iter().chain(faults).map(Self::Fleet));
        steps
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind())?;
        match self {
            Self::Commit(_, notice) | Self::Refresh(notice) => write!(f, " by {notice}"),
            Self::AddCluster(cluster)
            | Self::Delete(cluster)
            | Self::Fleet(FleetStep::Pause(Some(cluster))) => {
                write!(f, " {cluster}")
            }
            Self::On(_, target) => write!(f, " {target}"),
            Self::Fleet(FleetStep::Fault(_, cluster, duration)) => {
                write!(f, " {cluster} for {}s", duration.as_secs())
            }
            Self::Fleet(FleetStep::KillPrincipal(duration)) => write!(f, " for {}s", duration.as_secs()),
            Self::Edit
            | Self::PinDb
            | Self::UnpinDb
            | Self::FreeNames
            | Self::Rollout(_)
            | Self::Fleet(FleetStep::Pause(None) | FleetStep::Resume) => Ok(()),
        }
    }
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        Ok(match words[..] {
            ["commit", change, "by", notice] => Self::Commit(named(change)?, named(notice)?),
            ["refresh", "by", notice] => Self::Refresh(named(notice)?),
            ["edit"] => Self::Edit,
            ["pin-db"] => Self::PinDb,
            ["unpin-db"] => Self::UnpinDb,
            ["add-cluster", cluster] => Self::AddCluster(named(cluster)?),
            ["delete", cluster] => Self::Delete(named(cluster)?),
            ["free-names"] => Self::FreeNames,
            ["rollout", command] => Self::Rollout(named(command)?),
            ["pause"] => Self::Fleet(FleetStep::Pause(None)),
            ["pause", cluster] => Self::Fleet(FleetStep::Pause(Some(named(cluster)?))),
            ["resume"] => Self::Fleet(FleetStep::Resume),
            ["kill-principal", "for", duration] => Self::Fleet(FleetStep::KillPrincipal(seconds(duration)?)),
            [fault, cluster, "for", duration] => {
                Self::Fleet(FleetStep::Fault(named(fault)?, named(cluster)?, seconds(duration)?))
            }
            [operation, target] if target.contains('/') => Self::On(named(operation)?, target.parse()?),
            _ => match Self::examples().into_iter().find(|example| text.starts_with(&example.kind())) {
                Some(example) => bail!("{text:?} is not like `{example}`"),
                None => bail!("{text:?} is no step; docs/src/histories.md lists the steps"),
            },
        })
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.app)
    }
}

impl FromStr for Target {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (cluster, app) =
            text.split_once('/').with_context(|| format!("{text:?} is not like edge-1/web"))?;
        Ok(Self { cluster: named(cluster)?, app: named(app)? })
    }
}

/// Returns the variant with this name. An error lists the names that there are.
pub fn named<T: VariantArray + Display + Copy>(name: &str) -> anyhow::Result<T> {
    let found = T::VARIANTS.iter().find(|variant| variant.to_string() == name);
    found.copied().with_context(|| {
        let names: Vec<String> = T::VARIANTS.iter().map(T::to_string).collect();
        format!("{name:?} is none of {}", names.join(", "))
    })
}

/// Reads a time such as `12s`. The limit keeps a typing error from making a run endless.
pub(crate) fn seconds(text: &str) -> anyhow::Result<Duration> {
    let number = text.strip_suffix('s').and_then(|number| number.parse::<u64>().ok());
    let number = number.filter(|number| *number <= 3600);
    number.map(Duration::from_secs).with_context(|| format!("{text:?} is no time from 0s to 3600s"))
}
