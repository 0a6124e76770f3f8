//! Reads and writes files that may hold credentials, such as kubeconfigs.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use tiphys_core::text_file;

use crate::failure::{Failure, OrFail as _};

/// Returns the text of a file, or `None` if it is missing or blank. A blank file counts as missing, because copying onto a full
/// disk leaves one.
pub(crate) fn read(path: &Path) -> Result<Option<String>, Failure> {
    let text = match text_file::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.or_fail(format!("cannot read {}", path.display()))?,
    };
    if text.trim().is_empty() { Ok(None) } else { Ok(Some(text)) }
}

/// Creates or replaces the file atomically, and creates missing directories. Only its owner can read it. If `path` is a symbolic
/// link to an existing file, that file is replaced.
pub(crate) fn replace(path: &Path, content: &(impl AsRef<[u8]> + ?Sized)) -> io::Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let folder =
        path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    fs::create_dir_all(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(content.as_ref())?;
    file.as_file().sync_all()?;
    file.persist(&path).map_err(|error| error.error)?;
    Ok(())
}
