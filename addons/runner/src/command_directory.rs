//! The directory of command files. It is read for each request, so a change needs no restart.

mod config_map;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{OFlags, StatVfsMountFlags, statvfs};
use tiphys_model::text;
use tiphys_runs::Name;

use self::config_map::WatchedFiles;
use crate::account;
use crate::command_file::{CommandFile, is_identifier, suggestion};
use crate::providers::{Policy, Provider};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const MAX_FILE: u64 = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {}: {source}", path.display())]
    List { path: PathBuf, source: io::Error },
    #[error("the runner has no command {name}: {source}")]
    Find { name: Name, source: Box<Self> },
    #[error("the runner has no command {0}; its file has to be named {0}.yaml")]
    NoExtension(Name),
    #[error("the runner has no command {name}, and no other in {}", path.display())]
    Empty { name: Name, path: PathBuf },
    #[error("the runner has no command {name}{suggestion}")]
    Unknown { name: Name, suggestion: String },
    #[error("the file of {name} cannot be used: {mistake}")]
    Load { name: Name, mistake: String },
}

/// A file, or its mistakes.
type Loaded = Result<CommandFile, Vec<String>>;

#[derive(Clone, Debug)]
pub struct CommandDirectory {
    path: PathBuf,
    policy: Policy,
    /// Replaces the usual timeout of files that name none.
    pub(crate) timeout: Option<Duration>,
    /// Take the place of the directory's files while they are known.
    pub(crate) watched: WatchedFiles,
}

impl CommandDirectory {
    pub fn new(path: impl Into<PathBuf>, policy: Policy) -> Self {
        Self { path: path.into(), policy, timeout: None, watched: WatchedFiles::default() }
    }

    /// The files of each command. Other files, such as scripts and backups, may lie beside them.
    fn files(&self) -> Result<BTreeMap<String, Vec<String>>, Error> {
        let mut files = BTreeMap::<_, Vec<_>>::new();
        let names = self.names().map_err(|source| Error::List { path: self.path.clone(), source })?;
        for name in names {
            let Some((stem, extension)) = name.rsplit_once('.') else { continue };
            if !name.starts_with('.') && EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known))
            {
                files.entry(stem.to_owned()).or_default().push(name);
            }
        }
        Ok(files)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        if let Some(watched) = self.watched.get() {
            return Ok(watched.keys().cloned().collect());
        }
        match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        match self.watched.get() {
            Some(watched) => watched.get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into()),
            None => read_protected(&self.path.join(name)),
        }
    }

    /// All commands by name.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn all(&self) -> Result<Vec<(String, Loaded)>, Error> {
        Ok(self.files()?.iter().map(|(name, paths)| (name.clone(), self.load(name, paths))).collect())
    }

    /// The providers of the files that can be used.
    pub(crate) fn providers(&self) -> BTreeSet<Provider> {
        let specs = self.all().into_iter().flatten().filter_map(|(_, file)| file.ok()?.session);
        specs.map(|spec| self.policy.provider(&spec)).collect()
    }

    pub(crate) fn get(&self, name: &Name) -> Result<CommandFile, Error> {
        let files = self.files().map_err(|error| Error::Find { name: name.clone(), source: error.into() })?;
        let Some(paths) = files.get(name.as_str()) else {
            let name = name.clone();
            return Err(match self.path.join(name.as_str()).is_file() {
                true => Error::NoExtension(name),
                false if files.is_empty() => Error::Empty { name, path: self.path.clone() },
                false => Error::Unknown {
                    suggestion: suggestion(name.as_str(), files.keys().map(String::as_str)),
                    name,
                },
            });
        };
        let loaded = self.load(name.as_str(), paths);
        loaded.map_err(|mut mistakes| Error::Load { name: name.clone(), mistake: mistakes.swap_remove(0) })
    }

    fn load(&self, name: &str, paths: &[String]) -> Loaded {
        name.parse::<Name>().map_err(|mistake| vec![format!("rename the file: {mistake}")])?;
        let [path] = paths else { return Err(vec!["several files have this name; keep one".to_owned()]) };
        let mut file = CommandFile::parse(&self.read(path).map_err(|error| vec![error.to_string()])?)?;
        file.timeout = self.timeout.filter(|_| !file.has_timeout).unwrap_or(file.timeout);
        file.under(&self.policy)
    }
}

/// Reads lines of `NAME=value`.
pub(crate) fn read_env_file(path: &Path) -> io::Result<Vec<(String, String)>> {
    let text = text::from_file_bytes(read_protected(path)?)?;
    let lines = (1..).zip(text.lines().map(str::trim));
    let variable = |(number, line): (usize, &str)| {
        let pair = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let pair = pair.map(|(name, value)| (name.trim(), value)).filter(|(name, _)| is_identifier(name));
        let (name, value) =
            pair.ok_or_else(|| io::Error::other(format!("line {number} is not NAME=value")))?;
        Ok((name.to_owned(), bare(value).to_owned()))
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(variable).collect()
}

/// A value without the quotes around the whole, and without a comment, which begins with a space and `#` outside of them.
fn bare(value: &str) -> &str {
    fn unquoted(text: &str) -> Option<&str> {
        ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
    }
    let comments =
        value.match_indices('#').map(|(at, _)| &value[..at]).filter(|before| before.ends_with([' ', '\t']));
    let mut readings = comments.chain([value]).map(str::trim);
    readings.clone().find_map(unquoted).or_else(|| readings.next()).unwrap_or_default()
}

/// Reads a file that decides which programs run. If the runner is root, no other account may be able to replace it.
fn read_protected(path: &Path) -> io::Result<Vec<u8>> {
    // Without the flag, opening a FIFO would wait for ever.
    let file = File::options().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE {
        return Err(io::Error::other("it is not a file of at most 256 KiB"));
    }
    if account::is_root() {
        let directory = fs::canonicalize(path.parent().unwrap_or(path))?;
        // Others can add files to a sticky directory such as /tmp, but not replace those of root.
        check_owner(&directory, false)?;
        let target = fs::canonicalize(path)?;
        check_owner(&target, false)?;
        let mut above = directory.ancestors().skip(1).chain(target.ancestors().skip(1));
        above.try_for_each(|directory| check_owner(directory, true))?;
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn check_owner(path: &Path, may_be_sticky: bool) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    let is_closed = metadata.mode() & 0o022 == 0 || may_be_sticky && metadata.mode() & 0o1000 != 0;
    if metadata.uid() == 0 && (is_closed || is_kubernetes_volume(path)) {
        return Ok(());
    }
    let path = path.display();
    Err(io::Error::other(format!("others than root can write {path}; run chown root and chmod go-w on it")))
}

/// The kubelet gives the directory of a ConfigMap or Secret the mode 0777, and mounts it read-only.
fn is_kubernetes_volume(directory: &Path) -> bool {
    fs::symlink_metadata(directory.join("..data")).is_ok_and(|link| link.uid() == 0)
        && statvfs(directory).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
mod tests {
    #[test]
    fn comments_of_values_end_where_a_shell_ends_them() {
        for (value, expected) in [
            ("a # note", "a"),
            (" a#b", "a#b"),
            ("#a", "#a"),
            (" # none", ""),
            ("'a # b'", "a # b"),
            ("\"a # b\"\t# a \"note\"", "a # b"),
            ("a b", "a b"),
        ] {
            assert_eq!(super::bare(value), expected, "{value}");
        }
    }
}
