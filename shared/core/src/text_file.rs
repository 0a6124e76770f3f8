//! Text files, in the encodings that [`tiphys_model::text`] decodes.

use std::io;
use std::path::Path;

use tiphys_model::text;

/// Reads a text file in UTF-8 or UTF-16. Fails with [`io::ErrorKind::InvalidData`] if the file is neither.
pub fn read(path: &Path) -> io::Result<String> {
    text::from_file_bytes(std::fs::read(path)?)
}
