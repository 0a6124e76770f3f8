//! Finds the mistakes of a command file that would only show at its start, on this machine and with this account.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use regex::Regex;
use rustix::fs::Access;

use crate::account::{self, Account};
use crate::command_file::CommandFile;
use crate::launch;

impl CommandFile {
    /// Expressions that are meant for several lines. They cannot stop the command, because they may also match within one.
    pub fn futile_redactions(&self) -> Vec<String> {
        static LINES: LazyLock<Result<Regex, regex::Error>> = LazyLock::new(|| {
            Regex::new(r"\[\\s\\S\]|\[\\S\\s\]|\[(?:\\.|[^\]])*\]|\\n[?*]|\\.|\n|\(\?[a-zU]*s")
        });
        let is_futile = |expression: &&String| {
            let mut pieces =
                LINES.iter().flat_map(|lines| lines.find_iter(expression)).map(|found| found.as_str());
            pieces
                .any(|piece| [r"[\s\S]", r"[\S\s]", r"\n", "\n"].contains(&piece) || piece.starts_with("(?"))
        };
        let mistake = |expression| {
            format!("redact: {expression:?} would have to match across lines; write one for each line")
        };
        self.redact.iter().filter(is_futile).map(mistake).collect()
    }

    /// Does all that a start does, but for executing the program. `passEnv` is left out: only the runner has those variables.
    pub fn trial(&self) -> Vec<String> {
        let account = match launch::account(self) {
            Ok(account) => account,
            Err(error) => return vec![error.to_string()],
        };
        let mut mistakes = Vec::new();
        if let Some(directory) = &self.directory {
            let entered =
                usable(directory, &account).and_then(|()| kind(directory.is_dir(), directory, "a directory"));
            mistakes.extend(entered.err().map(|mistake| format!("directory: {mistake}")));
        }
        match launch::environment(self, &account, &[]) {
            Ok(env) => {
                let found = self.program().map(|program| {
                    interpreter(&find(program, &env["PATH"], &account)?, &env["PATH"], &account)
                });
                mistakes.extend(found.and_then(Result::err).map(|mistake| format!("argv: {mistake}")));
            }
            Err(error) => mistakes.push(error.to_string()),
        }
        mistakes
    }
}

fn find(program: &str, search_path: &str, account: &Account) -> Result<PathBuf, String> {
    let executable = |path: PathBuf| {
        usable(&path, account).and_then(|()| kind(path.is_file(), &path, "a file")).map(|()| path)
    };
    if program.starts_with('/') {
        return executable(program.into());
    }
    let places = std::env::split_paths(search_path).map(|directory| directory.join(program));
    let tried = places.filter(|path| path.exists()).map(executable);
    tried.reduce(Result::or).unwrap_or_else(|| Err(format!("{program} is not in {search_path}")))
}

/// Passes a program that is no script.
fn interpreter(script: &Path, search_path: &str, account: &Account) -> Result<(), String> {
    let Some(line) = shebang(script) else { return Ok(()) };
    if line.ends_with('\r') {
        return Err(format!("{} has the line ends of Windows", script.display()));
    } else if !has_permission(script, account, Access::READ_OK) {
        return Err(format!("{} lacks the permission r for {}", script.display(), account.name));
    }
    // The kernel passes the rest of the line as one argument.
    let (program, argument) = line.trim().split_once([' ', '\t']).unwrap_or_else(|| (line.trim(), ""));
    let named = Some(argument.trim())
        .filter(|it| program.ends_with("/env") && !it.is_empty() && !it.starts_with('-'));
    let found =
        [program].into_iter().chain(named).try_for_each(|it| find(it, search_path, account).map(drop));
    found.map_err(|mistake| format!("the interpreter {mistake}"))
}

fn shebang(script: &Path) -> Option<String> {
    let mut head = Vec::new();
    File::open(script).ok()?.take(256).read_to_end(&mut head).ok()?;
    String::from_utf8_lossy(head.strip_prefix(b"#!")?).split('\n').next().map(str::to_owned)
}

fn has_permission(path: &Path, account: &Account, access: Access) -> bool {
    let bit = if access == Access::READ_OK { 0o4 } else { 0o1 };
    match fs::metadata(path) {
        // The kernel knows the groups of this process, and ACLs.
        _ if !account::is_root() || account.uid == 0 => rustix::fs::access(path, access).is_ok(),
        Ok(found) if found.uid() == account.uid => found.mode() >> 6 & bit != 0,
        Ok(found) if found.gid() == account.gid => found.mode() >> 3 & bit != 0,
        found => found.is_ok_and(|found| found.mode() & bit != 0),
    }
}

fn kind(is_such: bool, path: &Path, kind: &str) -> Result<(), String> {
    if is_such { Ok(()) } else { Err(format!("{} is not {kind}", path.display())) }
}

/// Fails unless the account may execute or enter the path, and pass all directories above it.
fn usable(path: &Path, account: &Account) -> Result<(), String> {
    let real = fs::canonicalize(path).map_err(|error| format!("{}: {error}", path.display()))?;
    match path
        .ancestors()
        .chain(real.ancestors())
        .find(|part| !has_permission(part, account, Access::EXEC_OK))
    {
        Some(closed) => Err(format!("{} lacks the permission x for {}", closed.display(), account.name)),
        None => Ok(()),
    }
}
