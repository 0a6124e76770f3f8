//! `machine setup`: the part of `machine install` that runs on the machine, as root, from a temporary directory with both
//! programs.
//!
//! It checks the machine and prints its host name and join state ([`Facts`]). It changes nothing before it has read the values
//! for `agent.yaml` ([`Plan`]) from stdin.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::daemon::machine::config::{Config, ConfigFile};
use crate::daemon::machine::{self, control};
use crate::failure::{Failure, OrFail as _};
use crate::{operator, output};

/// The prefix of the lines that are meant for `machine install`. It sets them apart from lines that a login prints.
pub(super) const MARK: &str = "tiphys-install:";
/// The binaries to install. `tiphys-keeper` is the runner's command supervisor.
pub(super) const PROGRAMS: [&str; 2] = ["tiphys", "tiphys-keeper"];
const RUNNER_UNIT: &str = "tiphys-runner.service";
const AGENT_UNIT: &str = "tiphys-machine.service";
/// The name and the content of each systemd unit to install.
const UNITS: [(&str, &str); 2] = [
    (RUNNER_UNIT, include_str!("../../../../manifests/systemd/tiphys-runner.service")),
    (AGENT_UNIT, include_str!("../../../../manifests/systemd/tiphys-machine.service")),
];
/// The file from which systemd-sysusers creates the accounts of agent and runner.
const SYSUSERS_PATH: &str = "/etc/sysusers.d/tiphys.conf";
const SYSUSERS: &str = include_str!("../../../../manifests/systemd/tiphys.sysusers.conf");
/// How long the new agent may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the machine, from which `machine install` decides its name and whether it needs a token.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Facts {
    pub(super) host_name: String,
    /// The name under which the machine has joined, or `None` if it has not.
    pub(super) joined: Option<String>,
    /// True if the machine's configuration names files with a certificate, so that it needs no token.
    pub(super) has_own_certificate: bool,
}

/// The values that `machine install` sends for the machine's `agent.yaml`. Without a URL, the file stays as it is.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Plan {
    /// The principal's URL, or `None` if the machine needs no token and `--server` is not given.
    pub(super) url: Option<String>,
    /// A new join token, or `None` if the machine need not join.
    pub(super) token: Option<String>,
}

/// Returns true if the agent's systemd unit is installed on this machine.
pub(super) fn is_installed() -> bool {
    Path::new("/etc/systemd/system").join(AGENT_UNIT).exists()
}

/// Checks this machine, prints its state for `machine install`, and reads the principal's URL and a token from stdin. Then it
/// installs agent and runner, and waits for the agent to connect. If stdin ends first, it succeeds without changing anything.
pub(super) fn run() -> Result<(), Failure> {
    // The agent's account must be able to enter the new directories.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let mut file = ConfigFile::read(None)?;
    file.check_owner()?;
    let config = file.check()?;
    config.check_for_unit()?;
    call("systemctl", &["--version"])?;
    call("systemd-sysusers", &["--version"])?;

    let facts = Facts {
        host_name: tiphys_net::host_name(),
        joined: machine::joined(&config.cache_dir).map(|(name, _)| name.to_string()),
        has_own_certificate: !config.joins(),
    };
    output::line(&format!("{MARK}{}", serde_json::to_string(&facts).or_fail("cannot write JSON")?))?;
    let mut line = String::new();
    // The input ends without a plan if `machine install` has found a problem, which it reports itself.
    if std::io::stdin().read_line(&mut line).or_fail("cannot read the plan")? == 0 {
        return Ok(());
    }

    let plan: Plan = serde_json::from_str(&line).or_fail("cannot read the plan")?;
    if let Some(url) = &plan.url {
        file.set_principal(url, plan.token.as_deref())?;
        // `machine install` sends a token to a machine that has joined only with --rejoin.
        if plan.token.is_some() && facts.joined.is_some() {
            file.allow_rejoin()?;
        }
        file.check()?;
    }
    install(&file, plan.url.is_some())?;
    operator::run(report(config, plan.token.is_some()))
}

/// Creates the accounts, saves the configuration, moves the programs into place, and enables and restarts the systemd units.
/// Each step can be repeated. `is_changed` is true if `file` has new values; without them, a missing file is not created.
fn install(file: &ConfigFile, is_changed: bool) -> Result<(), Failure> {
    for folder in ["/etc/sysusers.d", "/etc/tiphys/commands", "/usr/local/bin"] {
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(folder)
            .or_fail(format!("cannot make {folder}"))?;
    }
    let write = |path: &str, text| fs::write(path, text).or_fail(format!("cannot write {path}"));
    write(SYSUSERS_PATH, SYSUSERS)?;
    call("systemd-sysusers", &[SYSUSERS_PATH])?;
    if is_changed || file.path.exists() {
        file.save()?;
    }

    let own = std::env::current_exe().or_fail("cannot find this program")?;
    for name in PROGRAMS {
        let path = Path::new("/usr/local/bin").join(name);
        move_into_place(&own.with_file_name(name), &path)
            .or_fail(format!("cannot write {}", path.display()))?;
    }

    for (name, text) in UNITS {
        write(&format!("/etc/systemd/system/{name}"), text)?;
    }
    call("systemctl", &["daemon-reload"])?;
    call("systemctl", &["--quiet", "enable", RUNNER_UNIT, AGENT_UNIT])?;
    call("systemctl", &["restart", RUNNER_UNIT, AGENT_UNIT])
}

/// Flushes the file `new` to disk, and renames it to `path`. A program that runs from `path` keeps its old file.
fn move_into_place(new: &Path, path: &Path) -> std::io::Result<()> {
    fs::File::open(new)?.sync_all()?;
    fs::rename(new, path)
}

/// Waits until the new agent has connected or failed, and tells the user which. With `has_token`, it is also a failure if the
/// agent could not use the join token that it was just given.
async fn report(config: Config, has_token: bool) -> Result<(), Failure> {
    let installed = |failure: Failure| failure.after("the agent was installed");
    let status = control::settled(&config.cache_dir, CONNECT_TIMEOUT).await.map_err(installed)?;
    if has_token {
        status.check_token().map_err(installed)?;
    }
    if !status.state.is_as_configured() {
        return Err(installed(Failure::new(status.to_string())).remedy("check --server, and run this again"));
    }
    output::finish(&format!("{status}; it runs the commands in /etc/tiphys/commands"))
}

/// Runs a program without its standard output, and fails unless it exits with 0.
fn call(program: &str, arguments: &[&str]) -> Result<(), Failure> {
    let mut command = Command::new(program);
    let status = command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).status();
    match status.or_fail(format!("cannot start {program}"))? {
        status if status.success() => Ok(()),
        status => Err(Failure::new(format!("`{program} {}` failed with {status}", arguments.join(" ")))),
    }
}
