//! System containers, by the programs of LXC. The image is a folder, of which a container has an overlay.

use std::fs;
use std::path::Path;

use tokio::process::Command;

use super::program::{self, run};
use super::spec::{Cpu, Size, Spec};
use super::{Instance, Labels};

/// Drops capabilities, and limits devices and system calls.
const DEFAULTS: &str = "/usr/share/lxc/config/common.conf";

fn command(program: &str, instance: &Instance) -> Command {
    let mut command = Command::new(program);
    command.arg("--lxcpath").arg(&instance.folder).args(["--name", &instance.name]);
    command
}

pub(super) fn create(instance: &Instance, spec: &Spec) -> Result<(), String> {
    if !Path::new(spec.image()).is_dir() {
        return Err(format!("the image {} is not a folder", spec.image()));
    }
    instance.make_folder()?;
    let folder = instance.folder.join(&instance.name);
    let delta = folder.join("overlay/delta");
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
        fs::create_dir_all(delta).and_then(|()| fs::write(folder.join("config"), lines.join("\n") + "\n"));
    written.map_err(|error| instance.cannot("write to", &error))
}

pub(super) async fn start(instance: &Instance, labels: &Labels<'_>) -> Result<(), String> {
    if program::find(&instance.name).await?.is_some() {
        return Ok(());
    }
    let log = instance.folder.join("lxc.log");
    fs::write(&log, "").map_err(|error| instance.cannot("write to", &error))?;
    let mut start = command("lxc-start", instance);
    program::label(start.arg("--daemon").arg("--logfile").arg(&log), instance, labels);
    // The program prints only that it has failed. The cause is the first line of the log.
    run(&mut start).await.map(drop).map_err(|error| {
        let log = fs::read_to_string(log).unwrap_or_default();
        log.lines()
            .next()
            .map_or(error, |line| format!("lxc-start: {}", line.splitn(3, " - ").last().unwrap_or(line)))
    })
}

pub(super) async fn stop(instance: &Instance, manner: &str) -> Result<(), String> {
    if program::find(&instance.name).await?.is_none() {
        return Ok(());
    }
    run(command("lxc-stop", instance).arg(manner)).await?;
    // The monitor is still removing the container's control groups.
    program::ended(&instance.name).await
}

pub(super) fn exec(instance: &Instance) -> Command {
    let mut attach = command("lxc-attach", instance);
    attach.args(["--clear-env", "--set-var", &format!("PATH={}", super::inside::PATH), "--"]);
    attach
}
