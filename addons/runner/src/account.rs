//! Accounts of the machine. A static binary has no name service, so they come from `/etc/passwd` and `/etc/group`.

use rustix::process::{getegid, geteuid};

/// The id of `nobody`, also in images that do not list it.
const NOBODY: u32 = 65534;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("/etc/passwd has no account {0:?}")]
    UnknownUser(String),
    #[error("/etc/group has no group {0:?}")]
    UnknownGroup(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    /// The number, if it has no name.
    pub(crate) name: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) home: String,
}

/// The fields of the line with this name, or this number.
fn entry(file: &str, key: &str) -> Option<Vec<String>> {
    let bytes = std::fs::read(file).ok()?;
    let column = if number(key).is_some() { 2 } else { 0 };
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().find(|line| line.split(':').nth(column) == Some(key))?;
    Some(line.split(':').map(str::to_owned).collect())
}

/// To the kernel, the largest number means "unchanged".
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

pub(crate) fn is_root() -> bool {
    geteuid().is_root()
}

pub(crate) fn group(name: &str) -> Result<u32, Error> {
    let listed = || number(entry("/etc/group", name)?.get(2)?);
    number(name).or_else(listed).ok_or_else(|| Error::UnknownGroup(name.to_owned()))
}

impl Account {
    fn listed(key: &str) -> Option<Self> {
        let [name, _, uid, gid, _, home, ..] = &entry("/etc/passwd", key)?[..] else { return None };
        Some(Self { name: name.clone(), uid: number(uid)?, gid: number(gid)?, home: home.clone() })
    }

    pub(crate) fn of(uid: u32) -> Self {
        let name = uid.to_string();
        Self::listed(&name).unwrap_or_else(|| Self { name, uid, gid: uid, home: "/".to_owned() })
    }

    /// The account of this process.
    pub(crate) fn own() -> Self {
        let own = Self::of(geteuid().as_raw());
        Self { gid: getegid().as_raw(), home: std::env::var("HOME").unwrap_or(own.home), ..own }
    }

    /// Looks up `USER` or `USER:GROUP`, each a name or a number.
    pub(crate) fn find(text: &str) -> Result<Self, Error> {
        let (user, named) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
        let account = number(user).map(Self::of).or_else(|| Self::listed(user));
        let account = account.or_else(|| (user == "nobody").then(|| Self::of(NOBODY)));
        let account = account.ok_or_else(|| Error::UnknownUser(user.to_owned()))?;
        Ok(Self { gid: named.map_or(Ok(account.gid), group)?, ..account })
    }
}
