//! The command supervisor, `tiphys-keeper`: the parent of one remote command. It outlives the runner, so both meet only
//! in the directory of the run.
//!
//! | file | written by | contents |
//! |---|---|---|
//! | [`STDOUT`], [`STDERR`], [`CAST`] | supervisor | output, only ever appended to |
//! | [`EXIT`] | supervisor | the [`Exit`] |
//! | [`EVENTS`], a FIFO | supervisor | a byte after each piece of output. It has a writer as long as the supervisor lives |
//! | [`CONTROL`], a FIFO | runner | [`Control`] messages |
//! | [`INPUT`], a FIFO | runner | keys for the terminal, or the standard input |
//!
//! The runner creates all of them. The supervisor gets the directory as its argument, [`EVENTS`] as its standard
//! output, and the [`Launch`] as its standard input: the environment may have secrets, which do not belong on a disk.

#![allow(
    clippy::manual_let_else,
    clippy::match_bool,
    clippy::needless_for_each,
    clippy::semicolon_if_nothing_returned,
    reason = "this crate is complete, and is not restyled"
)]

mod child;
mod descendants;
mod input;
mod memory;
mod output;
mod redactor;
mod supervisor;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
pub use self::child::close_inherited;
pub use self::descendants::kill_marked;
pub use self::memory::Memory;
pub use self::output::free_bytes;
pub use self::redactor::{Redactor, redaction};
pub use self::supervisor::GRACE;

pub const STDOUT: &str = "stdout";
pub const STDERR: &str = "stderr";
/// Recording of a terminal, as asciicast v2.
pub const CAST: &str = "cast";
/// The runner fills it with spaces, so that the exit can be written on a full disk.
pub const EXIT: &str = "exit";
pub const EVENTS: &str = "events";
pub const CONTROL: &str = "control";
pub const INPUT: &str = "input";

/// A process to start, and its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: BTreeMap<String, String>,
    pub directory: PathBuf,
    /// User and group; `None` keeps those of the runner.
    pub account: Option<(u32, u32)>,
    pub timeout_seconds: u64,
    /// Bytes that are kept of each stream.
    pub output_limit: u64,
    /// Expressions for [`redaction`].
    pub redact: Vec<String>,
    /// Width and height.
    pub terminal: Option<[u16; 2]>,
    /// Without a terminal, the standard input is [`INPUT`] instead of an empty one.
    #[serde(default)]
    pub stdin: bool,
    #[serde(default)]
    pub leftovers: Leftovers,
}

/// The fate of processes that are still there a second after the command has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Leftovers {
    /// They are ended, and a success becomes [`End::LeftBehind`].
    #[default]
    Fail,
    End,
    Keep,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// With the exit code, or 128 and the signal.
    Exited(i32),
    /// With 0, but processes that it had started were ended.
    LeftBehind,
    TimedOut,
    Cancelled(i32),
    /// The program cannot be executed: 127 if it does not exist, otherwise 126.
    NotExecuted(i32),
    /// The supervisor failed before it tried.
    NotStarted,
    /// The program has started, and its end is not known.
    Lost,
}

/// The supervisor's last word.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Exit {
    pub end: End,
    /// For people. None has output of the command.
    pub notes: Vec<String>,
    pub seconds: f64,
    /// Lengths of [`STDOUT`] and [`STDERR`].
    pub bytes: [u64; 2],
    pub complete: bool,
}

impl Exit {
    fn without_output(end: End, note: String) -> Self {
        Self { complete: end != End::Lost, end, notes: vec![note], seconds: 0.0, bytes: [0; 2] }
    }
}

/// Messages have a fixed length, and are written to the FIFO in one piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    Cancel,
    /// Like a cancellation, because the runner stops.
    Shutdown,
    Resize([u16; 2]),
    /// Nothing follows the bytes that are in [`INPUT`].
    EndOfInput,
}

impl Control {
    pub fn encode(self) -> [u8; 5] {
        let (kind, size) = match self {
            Self::Cancel => (b'c', [0; 2]),
            Self::Shutdown => (b's', [0; 2]),
            Self::Resize(size) => (b'r', size),
            Self::EndOfInput => (b'e', [0; 2]),
        };
        let [[a, b], [c, d]] = size.map(u16::to_be_bytes);
        [kind, a, b, c, d]
    }

    fn decode(message: [u8; 5]) -> Option<Self> {
        match message {
            [b'c', ..] => Some(Self::Cancel),
            [b's', ..] => Some(Self::Shutdown),
            [b'r', a, b, c, d] => Some(Self::Resize([[a, b], [c, d]].map(u16::from_be_bytes))),
            [b'e', ..] => Some(Self::EndOfInput),
            _ => None,
        }
    }
}

/// The whole program. `arguments` are those after its name.
pub fn main(arguments: &[OsString]) -> ExitCode {
    let kept = match arguments {
        [directory] if Path::new(directory).is_absolute() => keep(Path::new(directory)),
        _ => Err(io::Error::other("`tiphys runner` starts this program, once for each command")),
    };
    kept.map_or_else(
        |error| {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn keep(directory: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    child::close_inherited();
    let mut file = File::options().write(true).open(directory.join(EXIT))?;
    let mut kept = Vec::new();
    let exit = match serde_json::from_slice(&io::read_to_string(io::stdin())?.into_bytes()) {
        Ok(launch) => supervisor::run(directory, &launch, &mut kept),
        Err(error) if error.is_eof() => {
            Exit::without_output(End::NotStarted, "the runner stopped before the command started".to_owned())
        }
        // The text of the error could quote the environment.
        Err(_) => Exit::without_output(
            End::NotStarted,
            "tiphys-keeper has another version than the runner; restart the runner".to_owned(),
        ),
    };
    file.write_all(&serde_json::to_vec(&exit)?)?;
    if !kept.is_empty() {
        // The runner takes the end of this output for that of the run.
        nix::unistd::close(1)?;
        supervisor::discard(kept)?;
    }
    Ok(())
}
