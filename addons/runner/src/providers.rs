//! Providers make the pod, container, directory or virtual machine of a session, and run programs in it.
//!
//! They keep no state. An error is shown to the operator, and has no output of a program inside.

mod directory;
mod docker;
pub(crate) mod exec;
pub(crate) mod inside;
mod kubernetes;
mod lxc;
mod policy;
mod program;
mod qemu;
pub(crate) mod spec;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};
use tokio::process::Command;

pub(crate) use self::kubernetes::{cluster_client, is_in_pod};
pub use self::policy::Policy;
use self::spec::Spec;
pub use self::spec::{Cpu, Size};

/// Label with the id of the runner that owns a pod or container.
const OWNER: &str = "tiphys.io/runner";
/// Label of a container, and annotation of a pod, with the record of its session.
const RECORD: &str = "tiphys.io/session";
/// The first process of a container. It reaps orphans, and ends at once when it is asked to.
const IDLE: &str = "trap exit TERM; while :; do sleep 86400 & wait || sleep 1; done";
/// Delay between two looks at something that starts or ends.
const POLL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Kubernetes(#[from] kubernetes::Error),
    #[error(transparent)]
    Docker(#[from] docker::Error),
    #[error(transparent)]
    Lxc(#[from] lxc::Error),
    #[error(transparent)]
    Qemu(#[from] qemu::Error),
    #[error(transparent)]
    Directory(#[from] directory::Error),
    #[error(transparent)]
    Program(#[from] program::Error),
    #[error(transparent)]
    Inside(#[from] inside::Error),
    /// See [`Presence::Lost`].
    #[error("{0}")]
    Lost(String),
    /// The instance was neither created nor removed again.
    #[error("{source}; {cleanup}")]
    Rollback { source: Box<Self>, cleanup: Box<Self> },
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr, VariantArray,
)]
#[serde(try_from = "String", into = "String")]
#[strum(serialize_all = "lowercase")]
pub enum Provider {
    Kubernetes,
    Docker,
    Podman,
    Process,
    Lxc,
    Qemu,
}

impl FromStr for Provider {
    type Err = spec::Error;

    fn from_str(text: &str) -> Result<Self, spec::Error> {
        let known = Self::ALL.iter().copied().find(|provider| provider.as_str() == text);
        known.ok_or_else(|| spec::Error::Provider(text.to_owned()))
    }
}

impl fmt::Display for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The state of an instance, as its provider sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Running,
    Stopped,
    /// It exists, and only the runner knows whether it is stopped.
    Present,
    /// It cannot run again, for this reason.
    Lost(String),
}

/// An instance that has the label of this runner.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) name: String,
    pub(crate) record: String,
    pub(crate) presence: Presence,
}

/// The labels by which an instance is found when the runner's directory is lost.
pub(crate) struct Labels<'a> {
    pub(crate) owner: &'a str,
    pub(crate) record: String,
}

impl Provider {
    pub(crate) const ALL: &[Self] = Self::VARIANTS;

    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }

    /// The instances of a runner. Those of `lxc` and `qemu` are listed while they run, and those of `process` never.
    ///
    /// # Errors
    /// If the provider is down.
    pub(crate) async fn list(self, owner: &str) -> Result<Vec<Found>, Error> {
        Ok(match self {
            Self::Kubernetes => kubernetes::list(owner).await?,
            Self::Docker | Self::Podman => docker::list(self, owner).await?,
            Self::Process => Vec::new(),
            Self::Lxc => program::list("lxc-start", self, owner).await?,
            Self::Qemu => program::list(&qemu::program(), self, owner).await?,
        })
    }
}

/// The standard input of a program in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stdin {
    Empty,
    /// That of this process.
    Passed,
    /// The terminal of this process, which gets the output, too.
    Terminal,
}

/// Receives the output of a program.
pub(crate) trait Sink: Send {
    fn stdout(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn stderr(&mut self, bytes: &[u8]) -> io::Result<()>;
}

/// The pod, container, directory or virtual machine of one session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Instance {
    pub(crate) provider: Provider,
    /// It has a random part, so that it never names an instance of somebody else.
    pub(crate) name: String,
    /// Holds the files of `process`, `lxc` and `qemu`.
    #[serde(rename = "folder")]
    pub(crate) directory: PathBuf,
    /// User and group of `process`, if they are not the runner's.
    pub(crate) account: Option<(u32, u32)>,
}

impl Instance {
    /// Makes the instance whole or not at all, also after a runner has ended in the middle of this.
    pub(crate) async fn create(&self, spec: &Spec, labels: &Labels<'_>) -> Result<(), Error> {
        if self.provider != Provider::Process {
            self.destroy().await?;
        }
        let Err(error) = self.make(spec, labels).await else { return Ok(()) };
        match self.destroy().await {
            Ok(()) => Err(error),
            Err(cleanup) => Err(Error::Rollback { source: error.into(), cleanup: cleanup.into() }),
        }
    }

    async fn make(&self, spec: &Spec, labels: &Labels<'_>) -> Result<(), Error> {
        match self.provider {
            Provider::Kubernetes => kubernetes::create(&self.name, spec, labels).await?,
            Provider::Docker | Provider::Podman => docker::create(self, spec, labels).await?,
            Provider::Process => directory::create(self)?,
            Provider::Lxc => lxc::create(self, spec)?,
            Provider::Qemu => qemu::create(self, spec).await?,
        }
        Ok(())
    }

    /// Returns when programs can run inside. The instance may be running already. `waits` is told what delays it.
    pub(crate) async fn start(
        &self,
        spec: &Spec,
        labels: &Labels<'_>,
        waits: impl Fn(String),
    ) -> Result<(), Error> {
        if let Some(Presence::Lost(cause)) = self.has_directory().then(|| self.presence(None)) {
            return Err(Error::Lost(cause));
        }
        match self.provider {
            Provider::Kubernetes => kubernetes::started(&self.name, waits).await?,
            Provider::Docker | Provider::Podman => docker::start(self).await?,
            Provider::Process => return Ok(()),
            Provider::Lxc => lxc::start(self, labels).await?,
            Provider::Qemu => qemu::start(self, spec, labels).await?,
        }
        Ok(inside::check_image(self).await?)
    }

    /// Ends all programs inside, and keeps the files.
    pub(crate) async fn stop(&self) -> Result<(), Error> {
        let ended = inside::end(self, &self.name).await;
        if let Err(error) = &ended {
            tracing::debug!(instance = self.name, %error, "cannot end the programs of a session from inside");
        }
        match self.provider {
            // A pod cannot be stopped without losing its files.
            Provider::Kubernetes | Provider::Process => ended.map(drop)?,
            Provider::Docker | Provider::Podman => docker::stop(self).await?,
            Provider::Lxc => lxc::stop(self, "--timeout=20").await?,
            Provider::Qemu => qemu::shut_down(self).await?,
        }
        Ok(())
    }

    /// Succeeds also if the instance does not exist.
    pub(crate) async fn destroy(&self) -> Result<(), Error> {
        match self.provider {
            Provider::Kubernetes => return Ok(kubernetes::destroy(&self.name).await?),
            Provider::Docker | Provider::Podman => return Ok(docker::destroy(self).await?),
            Provider::Process => inside::end(self, &self.name).await.map(drop)?,
            Provider::Lxc => lxc::stop(self, "--kill").await?,
            Provider::Qemu => program::kill(&self.name).await?,
        }
        let mut removed = tokio::fs::remove_dir_all(&self.directory).await;
        // Tools such as Go leave read-only directories, which only root could empty.
        if removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            program::run(self.local().args(["chmod", "-R", "u+rwX"]).arg(&self.directory)).await?;
            removed = tokio::fs::remove_dir_all(&self.directory).await;
        }
        match removed {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(directory::Error::Remove { path: self.directory.clone(), source }.into())
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Completes the answer of [`Provider::list`].
    pub(crate) fn presence(&self, listed: Option<&Found>) -> Presence {
        if self.has_directory() && matches!(self.directory.try_exists(), Ok(false)) {
            return Presence::Lost(format!("its directory {} is gone", self.directory.display()));
        }
        listed.map(|found| found.presence.clone()).unwrap_or_else(|| match self.provider {
            Provider::Kubernetes => Presence::Lost("its pod is gone".to_owned()),
            Provider::Docker | Provider::Podman => Presence::Lost("its container is gone".to_owned()),
            Provider::Process => Presence::Present,
            Provider::Lxc | Provider::Qemu => Presence::Stopped,
        })
    }

    /// Runs a program inside, and returns the exit code that the provider reports. With a terminal, its output does not pass `sink`.
    ///
    /// # Cancel safety
    /// The program inside goes on; see [`inside`].
    async fn attach(&self, argv: &[String], stdin: Stdin, sink: &mut dyn Sink) -> Result<i32, Error> {
        let mut command = match self.provider {
            Provider::Kubernetes => return Ok(kubernetes::attach(&self.name, argv, stdin, sink).await?),
            Provider::Qemu => return Ok(qemu::attach(self, argv, stdin, sink).await?),
            Provider::Docker | Provider::Podman => docker::exec(self, stdin),
            Provider::Lxc => lxc::exec(self),
            Provider::Process => self.local(),
        };
        Ok(program::stream(command.args(argv), stdin, sink).await?)
    }

    /// The start of a command in a session of `process`.
    fn local(&self) -> Command {
        let mut command = Command::new("/usr/bin/env");
        command.env_clear().env("PATH", inside::PATH).envs(self.variables());
        // The script enters the directory if it needs it: programs have to be ended also when it is gone or closed.
        command.env("TIPHYS_FOLDER", &self.directory).current_dir("/");
        // Services outlive the runner, and so must not get the signals of its process group.
        command.process_group(0);
        if let Some((user, group)) = self.account {
            command.uid(user).gid(group);
        }
        command
    }

    /// The environment of programs in a session of `process`.
    pub(crate) fn variables(&self) -> [(&'static str, String); 2] {
        let directory = self.directory.display().to_string();
        [("HOME", directory.clone()), ("TMPDIR", directory)]
    }

    fn has_directory(&self) -> bool {
        match self.provider {
            Provider::Process | Provider::Lxc | Provider::Qemu => true,
            Provider::Kubernetes | Provider::Docker | Provider::Podman => false,
        }
    }
}
