//! System containers, by the binaries of LXC. The image is a directory, of which a container has an overlay.

use std::path::{Path, PathBuf};
use std::{fs, io};

use tokio::process::Command;

use super::program::{self, run};
use super::spec::{Cpu, Size, Spec};
use super::{Instance, Labels, directory};

/// Drops capabilities, and limits devices and system calls.
const DEFAULTS: &str = "/usr/share/lxc/config/common.conf";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Program(#[from] program::Error),
    #[error(transparent)]
    Directory(#[from] directory::Error),
    #[error("the image {0} is not a directory")]
    Image(String),
    #[error("cannot write to {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("lxc-start: {logged}")]
    Start { logged: String, source: program::Error },
}

fn command(program: &str, instance: &Instance) -> Command {
    let mut command = Command::new(program);
    command.arg("--lxcpath").arg(&instance.directory).args(["--name", &instance.name]);
    command
}

pub(super) fn create(instance: &Instance, spec: &Spec) -> Result<(), Error> {
    if !Path::new(spec.image()).is_dir() {
        return Err(Error::Image(spec.image().to_owned()));
    }
    directory::create(instance)?;
    let directory = instance.directory.join(&instance.name);
    let delta = directory.join("overlay/delta");
    let mut lines = vec![format!("lxc.include = {DEFAULTS}"), format!("lxc.uts.name = {}", instance.name)];
    // Without a network of its own, a container would have that of the machine.
    if !spec.options.iter().any(|line| line.trim_start().starts_with("lxc.net.")) {
        lines.push("lxc.net.0.type = empty".to_owned());
    }
    lines.extend(spec.options.iter().cloned());
    lines.push(format!("lxc.rootfs.path = overlay:{}:{}", spec.image(), delta.display()));
    let is_unified = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
    lines.extend(spec.memory.map(|Size(bytes)| match is_unified {
        true => format!("lxc.cgroup2.memory.max = {bytes}"),
        false => format!("lxc.cgroup.memory.limit_in_bytes = {bytes}"),
    }));
    // Microseconds in each period of 100 ms.
    lines.extend(spec.cpu.map(|Cpu(millis)| match is_unified {
        true => format!("lxc.cgroup2.cpu.max = {} 100000", millis * 100),
        false => format!("lxc.cgroup.cpu.cfs_quota_us = {}", millis * 100),
    }));
    let written =
        fs::create_dir_all(delta).and_then(|()| fs::write(directory.join("config"), lines.join("\n") + "\n"));
    written.map_err(|source| Error::Write { path: instance.directory.clone(), source })
}

pub(super) async fn start(instance: &Instance, labels: &Labels<'_>) -> Result<(), Error> {
    if program::find(&instance.name).await?.is_some() {
        return Ok(());
    }
    let log = instance.directory.join("lxc.log");
    fs::write(&log, "").map_err(|source| Error::Write { path: instance.directory.clone(), source })?;
    let mut start = command("lxc-start", instance);
    program::label(start.arg("--daemon").arg("--logfile").arg(&log), instance, labels);
    // The program prints only that it has failed. The cause is the first line of the log.
    run(&mut start).await.map(drop).map_err(|source| {
        let log = fs::read_to_string(log).unwrap_or_default();
        let Some(line) = log.lines().next() else { return source.into() };
        Error::Start { logged: line.splitn(3, " - ").last().unwrap_or(line).to_owned(), source }
    })
}

pub(super) async fn stop(instance: &Instance, manner: &str) -> Result<(), Error> {
    if program::find(&instance.name).await?.is_none() {
        return Ok(());
    }
    run(command("lxc-stop", instance).arg(manner)).await?;
    // The monitor is still removing the container's control groups.
    Ok(program::ended(&instance.name).await?)
}

pub(super) fn exec(instance: &Instance) -> Command {
    let mut attach = command("lxc-attach", instance);
    attach.args(["--clear-env", "--set-var", &format!("PATH={}", super::inside::PATH), "--"]);
    attach
}
