//! The name of the demo's temporary directory, by which a later demo recognises links into it.

/// The beginning of the name of the demo's temporary directory.
pub(super) const FOLDER_PREFIX: &str = "tiphys-demo-";
