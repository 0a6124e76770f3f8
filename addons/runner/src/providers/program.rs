//! The providers' own binaries on the runner's machine.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use super::{Found, Instance, Labels, POLL, Presence, Provider, Sink, Stdin};

/// Variable that labels a process, with runner, provider, instance and record.
const LABELS: &str = "TIPHYS_INSTANCE";
/// Longest error text of a program, in characters.
const MAX_MESSAGE: usize = 500;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot run {program}: {source}")]
    Spawn { program: String, source: io::Error },
    /// `cause` is the end of its standard error, or else its status.
    #[error("{program}: {cause}")]
    Exit { program: String, cause: String },
    #[error("cannot pass on the output: {0}")]
    Output(#[source] io::Error),
    #[error("cannot read /proc: {0}")]
    ListProcesses(#[source] io::Error),
    #[error("cannot end the process {}: {source}", pid.as_raw_nonzero())]
    Kill { pid: Pid, source: Errno },
}

pub(super) struct Printed {
    pub(super) stdout: String,
    pub(super) stderr: String,
}

/// Runs a program to its end. Fails unless it exits with 0.
pub(super) async fn run(command: &mut Command) -> Result<Printed, Error> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|source| Error::Spawn { program: name(command), source })?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    if output.status.success() {
        return Ok(Printed { stdout, stderr });
    }
    let cause = if stderr.trim().is_empty() { output.status.to_string() } else { summary(&stderr) };
    Err(Error::Exit { program: name(command), cause })
}

/// The end of an error text, in one line.
pub(super) fn summary(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().skip(line.chars().count().saturating_sub(MAX_MESSAGE)).collect()
}

fn name(command: &Command) -> String {
    command.as_std().get_program().display().to_string()
}

/// Passes the output of a program to `sink`, or gives it the terminal, and returns its exit code.
pub(super) async fn stream(command: &mut Command, stdin: Stdin, sink: &mut dyn Sink) -> Result<i32, Error> {
    if stdin == Stdin::Empty {
        command.stdin(Stdio::null());
    }
    if stdin != Stdin::Terminal {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
    }
    let mut child = command
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| Error::Spawn { program: name(command), source })?;
    let ended = async {
        if let Some((mut stdout, mut stderr)) = child.stdout.take().zip(child.stderr.take()) {
            let (mut out, mut err) = (vec![0; 64 << 10], vec![0; 4 << 10]);
            let (mut has_out, mut has_err) = (true, true);
            while has_out || has_err {
                tokio::select! {
                    read = stdout.read(&mut out), if has_out => match read? {
                        0 => has_out = false,
                        length => sink.stdout(&out[..length])?,
                    },
                    read = stderr.read(&mut err), if has_err => match read? {
                        0 => has_err = false,
                        length => sink.stderr(&err[..length])?,
                    },
                }
            }
        }
        child.wait().await
    };
    let status = ended.await.map_err(Error::Output)?;
    Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
}

/// Labels the process that will carry an instance: LXC's monitor, or QEMU.
pub(super) fn label(command: &mut Command, instance: &Instance, labels: &Labels<'_>) {
    let Instance { provider, name, .. } = instance;
    command.env(LABELS, format!("{} {provider} {name} {}", labels.owner, labels.record)).process_group(0);
}

/// The labelled processes, each with the four parts of its label.
async fn labelled() -> Result<Vec<(Pid, [String; 4])>, Error> {
    let scan = || {
        let namespace = fs::read_link("/proc/self/ns/pid")?;
        let read = |entry: fs::DirEntry| {
            let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            // Other users, and root in a container, can give their processes any environment.
            let is_own = entry.metadata().ok()?.uid() == geteuid().as_raw()
                && fs::read_link(entry.path().join("ns/pid")).ok()? == namespace;
            let variables = is_own.then(|| fs::read(entry.path().join("environ")))?.ok()?;
            let variables = String::from_utf8_lossy(&variables);
            let label =
                variables.split('\0').find_map(|pair| pair.strip_prefix(LABELS)?.strip_prefix('='))?;
            Some((pid, label.splitn(4, ' ').map(str::to_owned).collect::<Vec<_>>().try_into().ok()?))
        };
        Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
    };
    let scanned =
        tokio::task::spawn_blocking(scan).await.unwrap_or_else(|error| Err(io::Error::other(error)));
    scanned.map_err(Error::ListProcesses)
}

/// Checks that `program` is installed, and lists the running instances.
pub(super) async fn list(program: &str, provider: Provider, owner: &str) -> Result<Vec<Found>, Error> {
    run(Command::new(program).arg("--version")).await?;
    let own =
        labelled().await?.into_iter().filter(|(_, label)| label[0] == owner && label[1] == provider.as_str());
    Ok(own.map(|(_, [.., name, record])| Found { name, record, presence: Presence::Running }).collect())
}

pub(super) async fn find(instance: &str) -> Result<Option<Pid>, Error> {
    Ok(labelled().await?.into_iter().find_map(|(pid, label)| (label[2] == instance).then_some(pid)))
}

pub(super) async fn ended(instance: &str) -> Result<(), Error> {
    while find(instance).await?.is_some() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Kills the processes of an instance, and waits for their end.
pub(super) async fn kill(instance: &str) -> Result<(), Error> {
    while let Some(pid) = find(instance).await? {
        match kill_process(pid, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => tokio::time::sleep(POLL).await,
            Err(source) => return Err(Error::Kill { pid, source }),
        }
    }
    Ok(())
}
