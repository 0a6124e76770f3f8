//! Starts the command, and reaps it and its orphans.

use std::fs::File;
use std::io::{self, ErrorKind, PipeWriter, Read as _, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use pty_process::blocking as pty;
use rustix::io::{Errno, ioctl_fionbio};
use rustix::process::{Pid, WaitOptions};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::Launch;

/// A command that lacks only its start.
pub(crate) enum Prepared {
    Piped(Command),
    Terminal(pty::Command, pty::Pts),
}

/// Closes the descriptors above 2, which this process has inherited and its children would. It has to run while the
/// process has no file of its own open, and no other thread.
#[cfg(target_os = "linux")]
pub fn close_inherited() {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<i32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // That of the listing is closed already, and Linux frees any other in spite of an error.
        _ = nix::unistd::close(descriptor);
    }
}

/// Returns the command, the ends to read from (standard output and standard error, or the terminal), and that for its input.
pub(crate) fn prepare(launch: &Launch) -> io::Result<(Prepared, Vec<File>, Option<File>)> {
    let (program, arguments) = launch.argv.split_first().ok_or(ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).env_clear().envs(&launch.env).current_dir(&launch.directory);
    if let Some((user, group)) = launch.account {
        // This drops the supplementary groups, too.
        command.uid(user).gid(group);
    }
    let connect = |ours: OwnedFd, theirs: &dyn AsFd| {
        ioctl_fionbio(&ours, true)?;
        if let Some((user, _)) = launch.account {
            // Otherwise the command could not open /dev/stderr.
            fchown(theirs, Some(user), None)?;
        }
        io::Result::Ok(File::from(ours))
    };
    if let Some(size) = launch.terminal {
        let (ours, theirs) = pty::open().map_err(io::Error::other)?;
        let ours = connect(ours.into(), &theirs)?;
        resize(&ours, size)?;
        #[cfg(any(target_os = "linux", target_os = "macos"))]
        {
            use rustix::termios::{InputModes, OptionalActions, tcgetattr, tcsetattr};
            // Otherwise Backspace erases one byte of a character.
            let mut modes = tcgetattr(&theirs)?;
            modes.input_modes |= InputModes::IUTF8;
            tcsetattr(&theirs, OptionalActions::Now, &modes)?;
        }
        let keys = ours.try_clone()?;
        return Ok((Prepared::Terminal(command.into(), theirs), vec![ours], Some(keys)));
    }
    let (out, err) = (io::pipe()?, io::pipe()?);
    let ours = vec![connect(out.0.into(), &out.1)?, connect(err.0.into(), &err.1)?];
    // In a group of its own, a script's `kill 0` spares the supervisor.
    command.process_group(0).stdin(Stdio::null()).stdout(out.1).stderr(err.1);
    let mut input = None;
    if launch.stdin {
        let (theirs, ours) = io::pipe()?;
        input = Some(connect(ours.into(), &theirs)?);
        command.stdin(theirs);
    }
    Ok((Prepared::Piped(command), ours, input))
}

impl Prepared {
    /// [`reaper`] waits for the process.
    pub(crate) fn spawn(self) -> io::Result<Pid> {
        let child = match self {
            Self::Piped(mut command) => command.spawn()?,
            Self::Terminal(command, terminal) => command.spawn(terminal).map_err(|error| match error {
                pty_process::Error::Io(error) => error,
                other => io::Error::other(other),
            })?,
        };
        Ok(Pid::from_child(&child))
    }
}

/// `None` if no byte is there yet.
pub(crate) fn read(mut file: &File, buffer: &mut [u8]) -> io::Result<Option<usize>> {
    match file.read(buffer) {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
        // The end of a terminal.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(Some(0)),
        read => read.map(Some),
    }
}

pub(crate) fn resize(terminal: &File, [ws_col, ws_row]: [u16; 2]) -> io::Result<()> {
    Ok(tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 })?)
}

/// Starts a thread that waits for the process whose id it is sent. The returned pipe gets the exit code as one byte, and
/// ends when no descendant is left.
pub(crate) fn reaper() -> io::Result<(mpsc::Sender<Pid>, File)> {
    // Orphans become children of this process instead of init.
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let (reader, writer) = io::pipe()?;
    ioctl_fionbio(&reader, true)?;
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new().spawn(move || receiver.recv().map(|command| reap(command, writer)))?;
    Ok((sender, OwnedFd::from(reader).into()))
}

fn reap(command: Pid, mut pipe: PipeWriter) -> io::Result<()> {
    loop {
        match rustix::process::wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) if pid == command => {
                let code = status.exit_status().or_else(|| Some(128 + status.terminating_signal()?));
                pipe.write_all(code.map(|code| code as u8).as_slice())?;
            }
            Ok(_) | Err(Errno::INTR) => {}
            Err(_) => return Ok(()),
        }
    }
}
