//! The password file, reloaded when it changes.

use std::path::Path;

use tiphys_core::process::options::Problem;
use tiphys_core::security::passwords::Passwords;
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tokio_util::sync::CancellationToken;

const REMEDY: &str = "make the file with lines of user:bcrypt, as htpasswd -B does";

/// Reads a password file, and reloads it until `cancel`. `kind` names its use in metrics and logs.
pub(super) async fn load(
    kind: &'static str,
    path: &Path,
    reader: &Reader,
    cancel: &CancellationToken,
) -> Result<Passwords, Problem> {
    let places =
        CredentialSources { key: Some(FileOrSecret::File(path.to_owned())), ..CredentialSources::default() };
    let material = reader.read_all(&places).await.map_err(|problem| Problem::new(problem.message, REMEDY))?;
    let passwords =
        Passwords::new(path, &material.key).map_err(|error| Problem::new(error.to_string(), REMEDY))?;
    let users = passwords.clone();
    reader.reload_on_change(kind, places, material, cancel, move |material| users.replace(&material.key));
    Ok(passwords)
}
