//! `--save`: output goes into a temporary file, which gets the requested name only if it is complete.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::NamedTempFile;
use tiphys_model::AgentName;

use super::download::{Sink, Target};
use crate::failure::{Failure, OrFail as _, Remedy as _};

const AGENT: &str = "{agent}";

/// The value of `--save`: a path in which `{agent}` stands for the name of each agent.
pub(crate) struct Template(String);

impl Template {
    /// Validates the path of `--save`. It must name a file, and contain `{agent}` unless the run has a single agent. An
    /// existing regular file is accepted and will be replaced, but a link or a device is refused.
    pub(crate) fn new(text: String, is_single: bool) -> Result<Self, Failure> {
        if text.ends_with('/') || Path::new(&text).file_name().is_none() {
            return Err(Failure::usage(format!("--save {text:?} names no file"))
                .remedy("write it as 'diag/{agent}.txt'"));
        }
        if !is_single && !text.contains(AGENT) {
            return Err(Failure::usage(format!("all agents would write to {text}"))
                .remedy("put {agent} into the name, as in --save 'diag/{agent}.txt'"));
        }
        check_replaceable(Path::new(&text))?;
        Ok(Self(text))
    }

    /// Returns the innermost directory that contains the files of all agents.
    pub(super) fn folder(&self) -> &Path {
        let mut folders = Path::new(&self.0).ancestors().skip(1);
        or_here(folders.find(|folder| !folder.to_string_lossy().contains(AGENT)))
    }

    /// Creates the directory, and checks that a file can be written there.
    pub(crate) fn prepare(&self) -> Result<(), Failure> {
        temporary(self.folder()).map(drop)
    }

    /// Returns the path in single quotes, as a shell needs it.
    pub(super) fn quoted(&self) -> String {
        format!("'{}'", self.0.replace('\'', r"'\''"))
    }

    /// Creates a temporary file for the output of `agent`, and a sink that writes into it.
    pub(super) fn open(&self, agent: &AgentName) -> Result<(Unfinished, Sink), Failure> {
        let path = PathBuf::from(self.0.replace(AGENT, agent.as_str()));
        let file = temporary(or_here(path.parent()))?;
        let target = Target::File(Arc::new(file.as_file().try_clone().or_fail("cannot open a file")?));
        Ok((Unfinished { file, path }, Sink::new(target, None)))
    }
}

/// A temporary file with output. Dropping it removes the file; [`Self::keep`] moves it to `path`.
pub(super) struct Unfinished {
    file: NamedTempFile,
    path: PathBuf,
}

impl Unfinished {
    /// Gives the file its name, with `.incomplete` appended unless it is complete, and returns that path.
    pub(super) async fn keep(self, is_complete: bool) -> Result<PathBuf, Failure> {
        let Self { file, mut path } = self;
        if !is_complete {
            path.as_mut_os_string().push(".incomplete");
        }
        check_replaceable(&path)?;
        let failed = format!("cannot write {}", path.display());
        let kept = tokio::task::spawn_blocking(move || {
            file.as_file().sync_all()?;
            file.persist(&path).map(|_| path).map_err(|error| error.error)
        });
        kept.await.or_fail(&failed)?.or_fail(&failed)
    }
}

/// Returns the directory, or `.` if it is missing or empty.
fn or_here(folder: Option<&Path>) -> &Path {
    folder.filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

fn temporary(folder: &Path) -> Result<NamedTempFile, Failure> {
    let made = fs::create_dir_all(folder)
        .and_then(|()| tempfile::Builder::new().prefix(".tiphys-").tempfile_in(folder));
    made.or_fail(format!("cannot write into {}", folder.display()))
        .remedy("choose another directory for --save")
}

/// Fails if `path` exists and is not a regular file, because renaming would put a file in the place of a device or a link.
fn check_replaceable(path: &Path) -> Result<(), Failure> {
    if fs::symlink_metadata(path).is_ok_and(|present| !present.is_file()) {
        return Err(Failure::usage(format!("{} exists, and is not a plain file", path.display()))
            .remedy("choose another name for --save"));
    }
    Ok(())
}
