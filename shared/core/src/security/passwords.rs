//! Password authentication: the principal's file of bcrypt hashes, and the agent's own credentials.

mod credentials;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use tiphys_model::agent::AgentName;
use tiphys_model::text;
use tokio::sync::Semaphore;

pub use self::credentials::{CLIENT_ID, CLIENT_SECRET, Credentials};
use super::secret::Secret;

/// The bcrypt cost of new hashes. It is also the cost of checking an unknown user if the file has no users.
const DEFAULT_COST: u32 = 10;
/// A line of the password file whose bcrypt hash has a higher cost counts as invalid, so its user cannot log in. Checking
/// such a hash takes many seconds, which blocks other logins.
const MAX_COST: u32 = 16;

/// The number of characters that salt and digest take up at the end of a bcrypt hash.
const SALT_AND_DIGEST: usize = 53;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {source}; save it as UTF-8", path.display())]
    NotUtf8 { path: PathBuf, source: text::NotText },
    /// A reload found the file empty. That is refused, because a file that is being rewritten can be empty for a moment.
    #[error("{} is empty: to remove all users, leave a comment line that starts with #", path.display())]
    EmptyFile { path: PathBuf },
    /// A reload found an invalid line that the previous content did not have.
    #[error("line {line} of {} is not user:hash with a bcrypt hash, as htpasswd -B writes it", path.display())]
    InvalidLine {
        path: PathBuf,
        /// The number of the line, counted from 1.
        line: usize,
    },
    #[error("{} has no line of the form user:password", path.display())]
    InvalidCredentials { path: PathBuf },
    #[error("unknown method in credentials {0:?}: expected userpass:FILE, mtls: or header:")]
    UnknownMethod(String),
    #[error(transparent)]
    Spire(#[from] super::spire::Error),
    #[error("no file in credentials {0:?}: expected userpass:FILE")]
    NoFile(String),
    /// The user name or the password is wrong. The error does not reveal which of them.
    #[error("unknown user or wrong password")]
    InvalidLogin,
    #[error("cannot hash: {0}")]
    Hash(String),
}

/// Checks logins against a file with `user:bcrypt-hash` lines. Clones share the users.
#[derive(Clone)]
pub struct Passwords {
    inner: Arc<Inner>,
}

struct Inner {
    path: PathBuf,
    users: RwLock<Users>,
    /// Limits parallel checks to the number of cores, because each takes tens of milliseconds of CPU time.
    parallel_checks: Semaphore,
}

struct Users {
    hashes: HashMap<String, String>,
    /// The hash against which unknown users are checked, so that the response time does not reveal which users exist.
    dummy_hash: String,
    /// The lines that were ignored as invalid, each after its line number, which counts from 1.
    invalid_lines: Vec<(usize, String)>,
    /// How often the file has been reloaded.
    generation: u64,
}

impl Passwords {
    /// Reads the users from `content`, which is that of the file at `path`. Invalid lines are skipped with a warning.
    ///
    /// # Errors
    /// Fails with [`Error::NotUtf8`] if the content is not text.
    pub fn new(path: impl Into<PathBuf>, content: &Secret) -> Result<Self, Error> {
        let path = path.into();
        let users = Users::parse(&decode(content.expose().to_vec(), &path)?, 0);
        for (line, _) in &users.invalid_lines {
            tracing::warn!(
                path = %path.display(),
                line,
                "line ignored: expected user:hash with a bcrypt hash, as htpasswd -B writes it"
            );
        }
        if users.hashes.is_empty() {
            tracing::warn!(path = %path.display(), "password file has no users: all logins will fail");
        }
        let parallel_checks = Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from));
        Ok(Self { inner: Arc::new(Inner { path, users: RwLock::new(users), parallel_checks }) })
    }

    /// Replaces the users by those in new file content. On error the old users are kept: an empty file or a new invalid
    /// line usually means that the file is only half written.
    ///
    /// # Errors
    /// Fails with [`Error::NotUtf8`], [`Error::EmptyFile`] or [`Error::InvalidLine`].
    pub fn replace(&self, content: &Secret) -> Result<(), Error> {
        let path = self.inner.path.clone();
        let text = decode(content.expose().to_vec(), &path)?;
        if text.trim().is_empty() {
            return Err(Error::EmptyFile { path });
        }
        let mut known = self.inner.users.write();
        let users = Users::parse(&text, known.generation.wrapping_add(1));
        let tolerated: HashSet<&str> = known.invalid_lines.iter().map(|(_, line)| line.as_str()).collect();
        let mut invalid = users.invalid_lines.iter();
        if let Some(&(line, _)) = invalid.find(|(_, text)| !tolerated.contains(text.as_str())) {
            return Err(Error::InvalidLine { path, line });
        }
        *known = users;
        Ok(())
    }

    /// Returns a number that changes with every successful reload, even of the same content. Cached results of
    /// [`Self::verify`] are then outdated.
    pub fn generation(&self) -> u64 {
        self.inner.users.read().generation
    }

    /// Returns true if the file has a valid line for this user.
    pub fn has_user(&self, user: &str) -> bool {
        self.inner.users.read().hashes.contains_key(user)
    }

    /// Checks a user's password, and returns the user as the name of an agent. It takes equally long for unknown users.
    pub async fn verify(&self, user: &str, password: &str) -> Result<AgentName, Error> {
        let (is_known, hash) = {
            let users = self.inner.users.read();
            match users.hashes.get(user) {
                Some(hash) => (true, hash.clone()),
                None => (false, users.dummy_hash.clone()),
            }
        };

        let password = password.to_owned();
        let _permit = self.inner.parallel_checks.acquire().await.map_err(|e| Error::Hash(e.to_string()))?;
        let matches = tokio::task::spawn_blocking(move || bcrypt::verify(password, &hash).unwrap_or(false))
            .await
            .map_err(|e| Error::Hash(e.to_string()))?;
        if !is_known || !matches {
            return Err(Error::InvalidLogin);
        }
        AgentName::new(user).map_err(|_| Error::InvalidLogin)
    }
}

/// Hashes a password for the password file. Takes tens of milliseconds: do not call it on an async thread.
pub fn hash(password: &Secret) -> Result<String, Error> {
    bcrypt::hash(password.expose(), DEFAULT_COST).map_err(|e| Error::Hash(e.to_string()))
}

/// Converts the content of a file to text. `path` is only used in the error.
fn decode(content: Vec<u8>, path: &Path) -> Result<String, Error> {
    text::decode(content).map_err(|source| Error::NotUtf8 { path: path.into(), source })
}

impl Users {
    /// Parses a password file. Blank lines and comments are skipped. A line is invalid unless its user is a valid agent
    /// name, and its hash is a bcrypt hash of at most [`MAX_COST`].
    fn parse(text: &str, generation: u64) -> Self {
        let mut hashes = HashMap::new();
        let mut ignored = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') || line.starts_with("//") {
                continue;
            }
            let entry = line.split_once(':').filter(|(user, hash)| {
                AgentName::new(*user).is_ok() && cost(hash).is_some_and(|cost| cost <= MAX_COST)
            });
            match entry {
                Some((user, hash)) => {
                    if hashes.insert(user.to_owned(), hash.to_owned()).is_some() {
                        tracing::warn!(user, line = index + 1, "duplicate user: the last line is used");
                    }
                }
                None => ignored.push((index + 1, line.to_owned())),
            }
        }
        // An unknown user takes as long to check as the slowest known one.
        let highest_cost = hashes.values().filter_map(|hash| cost(hash)).max().unwrap_or(DEFAULT_COST);
        Self { hashes, dummy_hash: dummy_hash(highest_cost), invalid_lines: ignored, generation }
    }
}

/// Returns a valid bcrypt hash that no known password matches: all bits of salt and digest are zero.
fn dummy_hash(cost: u32) -> String {
    format!("$2b${cost:02}${}", ".".repeat(SALT_AND_DIGEST))
}

/// Returns the cost in a bcrypt hash such as `$2y$10$…`, or `None` if the text is not such a hash.
fn cost(hash: &str) -> Option<u32> {
    hash.parse::<bcrypt::HashParts>().ok().map(|parts| parts.get_cost())
}

#[cfg(test)]
mod tests;
