//! The directory of `--logs`. Besides the logs, it has files that exist only while the demo runs.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::arguments::AGENTS;
use super::role::Role;
use crate::demo::directory::FOLDER_PREFIX;
use crate::demo::ports::REPLICAS;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::output;

/// The name of the users' kubeconfig. It is a symbolic link, so that the credentials stay in the demo's temporary directory.
const KUBECONFIG: &str = "kubeconfig";
/// The name of the file with Prometheus' targets, which the `file_sd_configs` in `manifests/compose/prometheus.yaml` read.
const TARGETS: &str = "prometheus-targets.json";
const REMEDY: &str = "give a directory that you can write to with --logs DIR";

/// The directory of `--logs`, locked for one launcher. Dropping this value removes all of the demo's files there but the logs.
pub(super) struct LogDirectory {
    /// The path as the user wrote it, for messages.
    path: PathBuf,
    absolute: PathBuf,
    /// The open directory, which carries the lock, so that no lock file stays. The kernel releases the lock of a killed launcher.
    _lock: File,
}

impl LogDirectory {
    /// Creates and locks the directory, empties the logs of an earlier demo, and removes that demo's other files. Fails if
    /// another demo uses the directory, or if it has a kubeconfig that no demo has written.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let failed = format!("cannot use {} for logs", path.display());
        let lock =
            fs::create_dir_all(path).and_then(|()| File::open(path)).or_fail(&failed).remedy(REMEDY)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(Failure::new(format!("{failed}: another demo is using it"))
                    .remedy("stop that demo, or give another directory with --logs DIR"));
            }
            Err(TryLockError::Error(error)) => return Err(Failure::because(&failed, &error).remedy(REMEDY)),
        }

        let kubeconfig = path.join(KUBECONFIG);
        if kubeconfig.symlink_metadata().is_ok() && !is_link_to_demo(&kubeconfig) {
            return Err(Failure::new(format!("{failed}: it has a {KUBECONFIG} that no demo has written"))
                .remedy("move that file, or give another directory with --logs DIR"));
        }
        if roles().any(|role| pid_file(path, &role).exists()) {
            // The pids may belong to other processes by now, so the files are not even read.
            output::say(&format!(
                "removing stale pid files from {}; no process is signalled",
                path.display()
            ));
        }
        remove_runtime_files(path).or_fail(&failed).remedy(REMEDY)?;

        let absolute = std::path::absolute(path).or_fail(&failed).remedy(REMEDY)?;
        let directory = Self { path: path.to_owned(), absolute, _lock: lock };
        for role in roles() {
            write(&directory.log(&role), "")?;
        }
        Ok(directory)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn log(&self, role: &Role) -> PathBuf {
        self.path.join(format!("{}.log", role.file_stem()))
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.absolute.join(KUBECONFIG)
    }

    /// Writes the pid file of a child process, or removes it if `pid` is `None`.
    pub(super) fn set_pid(&self, role: &Role, pid: Option<u32>) -> Result<(), Failure> {
        let path = pid_file(&self.path, role);
        match pid {
            Some(pid) => write(&path, &format!("{pid}\n")),
            None => remove(&path).or_fail(format!("cannot remove {}", path.display())).remedy(REMEDY),
        }
    }

    pub(super) fn link_kubeconfig(&self, original: &Path) -> Result<(), Failure> {
        let link = self.kubeconfig();
        let linked =
            std::path::absolute(original).and_then(|original| std::os::unix::fs::symlink(original, &link));
        linked.or_fail(format!("cannot create {}", link.display())).remedy(REMEDY)
    }

    pub(super) fn write_targets(&self, targets: &Value) -> Result<(), Failure> {
        write(&self.path.join(TARGETS), &format!("{targets:#}\n"))
    }
}

impl Drop for LogDirectory {
    fn drop(&mut self) {
        clean_up(&self.path);
    }
}

/// Removes all of the demo's files from the log directory but the logs. Several processes may call it at once.
pub(super) fn clean_up(directory: &Path) {
    if let Err(error) = remove_runtime_files(directory) {
        output::say(&format!("cannot remove the pid files from {}: {error}", directory.display()));
    }
}

/// Removes the pid files, the link to the kubeconfig, and Prometheus' targets.
fn remove_runtime_files(directory: &Path) -> io::Result<()> {
    for role in roles() {
        remove(&pid_file(directory, &role))?;
    }
    let kubeconfig = directory.join(KUBECONFIG);
    if is_link_to_demo(&kubeconfig) {
        remove(&kubeconfig)?;
    }
    remove(&directory.join(TARGETS))
}

/// Returns true if `path` is a symbolic link into the temporary directory of a demo.
fn is_link_to_demo(path: &Path) -> bool {
    let original = fs::read_link(path).unwrap_or_default();
    let folder = original.parent().and_then(|folder| folder.file_name()?.to_str());
    folder.is_some_and(|name| name.starts_with(FOLDER_PREFIX))
}

fn roles() -> impl Iterator<Item = Role> {
    (1..=REPLICAS).map(Role::Principal).chain(AGENTS.map(|name| Role::Agent(name.to_owned())))
}

fn pid_file(directory: &Path, role: &Role) -> PathBuf {
    directory.join(format!("{}.pid", role.file_stem()))
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    fs::write(path, text).or_fail(format!("cannot write {}", path.display())).remedy(REMEDY)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
