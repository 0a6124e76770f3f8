//! The directory with the files of an instance of `process`, `lxc` or `qemu`.

use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::Instance;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the file's user cannot pass {}; run chmod o+x on it", .0.display())]
    Traverse(PathBuf),
    #[error("cannot make {}: {source}", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error("cannot remove {}: {source}", path.display())]
    Remove { path: PathBuf, source: io::Error },
}

pub(super) fn create(instance: &Instance) -> Result<(), Error> {
    let (path, (user, group)) = (&instance.directory, instance.account.unzip());
    let is_closed = |above: &&Path| {
        let is_open = |it: fs::Metadata| it.mode() & 1 != 0 || Some(it.uid()) == user || user == Some(0);
        user.is_some() && !above.metadata().is_ok_and(is_open)
    };
    if let Some(closed) = path.ancestors().skip(1).find(is_closed) {
        return Err(Error::Traverse(closed.to_owned()));
    }
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.and_then(|()| chown(path, user, group))
        .map_err(|source| Error::Create { path: path.clone(), source })
}
