//! `machine install`: installs agent and runner on a machine, in one session of the user's own ssh.
//!
//! `install.sh` asks for each program with a line, and starts [`setup`](super::setup). Nothing is sent before it is asked
//! for, because `head` may read ahead. The token is sent on stdin, where no other account sees it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use clap::Args;
use tiphys_core::model::AgentName;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{ChildStdin, ChildStdout, Command};

use super::setup::{Facts, MARK, PROGRAMS, Plan};
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::cluster_secrets::parse_labels;
use crate::operator::principal_address::principal_address;
use crate::operator::standby::check_role;
use crate::operator::{Site, Targets, machine};
use crate::output;

const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] && exec "$@"; exec sudo -n "$@""#;

/// Install agent and runner on a machine without Kubernetes, by ssh
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tiphys machine install admin@pump-7 --label site=north
  tiphys machine install root@10.0.0.7 --name pump-7 \\
    --server principal.example.com:443 -- -p 2222

The user must be root, or may use sudo without a password. Run it again to upgrade the programs.")]
pub(super) struct Options {
    /// The machine, as ssh takes it
    #[arg(value_name = "USER@HOST")]
    destination: String,
    /// Name of the agent; by default the machine's host name
    #[arg(long, value_name = "NAME")]
    name: Option<AgentName>,
    /// Labels to select the machine by: key=value, separated by commas
    #[arg(long, short, value_name = "LIST", value_delimiter = ',')]
    label: Vec<String>,
    /// Address at which the machine reaches the principal; by default from the principal's certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// Directory with tiphys and tiphys-keeper for the machine; by default that of this program. Releases need glibc 2.31
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Join although the machine has joined before, or another machine has had the name
    #[arg(long)]
    rejoin: bool,
    /// Options of ssh
    #[arg(last = true, value_name = "SSH_OPTIONS")]
    ssh: Vec<String>,
}

pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    parse_labels(&options.label)?;
    options.server.as_deref().map(principal_address).transpose()?;
    let folder = match &options.programs {
        Some(folder) => folder.clone(),
        None => std::env::current_exe().or_fail("cannot find this program")?.with_file_name(""),
    };
    let programs = PROGRAMS.map(|name| folder.join(name));
    let remote = remote_command(&programs)
        .await
        .remedy("name the directory of a release for Linux with --programs")?;
    let site = targets.control_plane().await?;
    check_role(&site).await?;
    if let Some(name) = &options.name {
        machine::is_registered(&site, name, options.rejoin).await?;
    }

    let mut ssh = Command::new("ssh");
    // A terminal would change the bytes of the programs.
    ssh.args(&options.ssh).args(["-T", "--", &options.destination, &remote]);
    ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut ssh = ssh.spawn().or_fail("cannot start ssh")?;
    let (mut input, lines) = ssh.stdin.take().zip(ssh.stdout.take()).or_fail("cannot talk to ssh")?;
    let mut lines = BufReader::new(lines).lines();
    let sent = converse(&options, &site, &programs, &mut input, &mut lines).await;
    drop(input);
    while next_request(&mut lines).await?.is_some() {}
    let status = ssh.wait().await.or_fail("cannot wait for ssh")?;
    match (sent?, status.success()) {
        (true, true) => Ok(()),
        (true, false) => {
            Err(Failure::new(format!("the installation on {} is not finished", options.destination))
                .remedy("correct the cause above, and run this again"))
        }
        (false, _) => Err(Failure::new(format!("nothing was changed on {}", options.destination))
            .remedy("correct the cause above; the user must be root, or may use sudo without a password")),
    }
}

/// The command line for the shell of the machine's user.
async fn remote_command(programs: &[PathBuf; 2]) -> Result<String, Failure> {
    let mut words =
        ["sh", "-c", AS_ROOT, "sh", "sh", "-c", include_str!("install.sh"), "sh"].map(str::to_owned).to_vec();
    let [(architecture, _), (other, _)] = [inspect(&programs[0]).await?, inspect(&programs[1]).await?];
    if architecture != other {
        return Err(Failure::new(format!("tiphys is for {architecture}, and tiphys-keeper for {other}")));
    }
    words.push(architecture.to_owned());
    for (name, path) in PROGRAMS.iter().zip(programs) {
        words.extend([(*name).to_owned(), inspect(path).await?.1.to_string()]);
    }
    shlex::try_join(words.iter().map(String::as_str)).or_fail("cannot quote the command")
}

/// The architecture of a program, as `uname -m` names it, and its size.
async fn inspect(path: &Path) -> Result<(&'static str, u64), Failure> {
    let mut head = [0; 20];
    let read = async {
        let mut file = File::open(path).await?;
        file.read_exact(&mut head).await?;
        file.metadata().await
    };
    let size = read.await.or_fail(format!("cannot read {}", path.display()))?.len();
    match head {
        [0x7f, b'E', b'L', b'F', .., 62, 0] => Ok(("x86_64", size)),
        [0x7f, b'E', b'L', b'F', .., 183, 0] => Ok(("aarch64", size)),
        _ => Err(Failure::new(format!("{} is no program for Linux on x86_64 or aarch64", path.display()))),
    }
}

/// Returns false if the machine has ended the session before it got the plan. It has said why on stderr.
async fn converse(
    options: &Options,
    site: &Site,
    programs: &[PathBuf],
    input: &mut ChildStdin,
    lines: &mut Lines<BufReader<ChildStdout>>,
) -> Result<bool, Failure> {
    for path in programs {
        let Some(name) = next_request(lines).await? else { return Ok(false) };
        output::say(&format!("copying {} to {}", output::visible(&name), options.destination));
        let copied = async { tokio::io::copy(&mut File::open(path).await?, input).await };
        copied.await.or_fail(format!("cannot copy {}", path.display()))?;
    }
    let Some(facts) = next_request(lines).await? else { return Ok(false) };
    let facts = serde_json::from_str(&facts).or_fail("the programs are of another version than this one")?;
    let plan = plan(options, site, facts).await?;
    let line = serde_json::to_string(&plan).or_fail("cannot write JSON")? + "\n";
    input.write_all(line.as_bytes()).await.or_fail("cannot send the token")?;
    Ok(true)
}

/// Shows the other lines.
async fn next_request(lines: &mut Lines<BufReader<ChildStdout>>) -> Result<Option<String>, Failure> {
    while let Some(line) = lines.next_line().await.or_fail("cannot read from ssh")? {
        match line.strip_prefix(MARK) {
            Some(request) => return Ok(Some(request.to_owned())),
            None if line.is_empty() => {}
            None => output::say(&output::visible(&line)),
        }
    }
    Ok(None)
}

/// Registers the machine, and creates a token if it needs one.
async fn plan(options: &Options, site: &Site, facts: Facts) -> Result<Plan, Failure> {
    let labels = parse_labels(&options.label)?;
    let url = |server: &dyn std::fmt::Display| format!("https://{server}");
    let given = options.server.as_ref().map(|server| url(server));
    // The principal's --auth decides which part of a certificate is the name.
    if facts.has_own_certificate && options.name.is_none() {
        return Err(Failure::new("the machine has a certificate of its own")
            .remedy("give the name in it with --name"));
    }
    let host = facts.host_name.split('.').next().unwrap_or_default().to_lowercase();
    let name = options.name.clone().map_or_else(|| AgentName::new(facts.joined.clone().unwrap_or(host)), Ok);
    let name = name.or_fail("the machine's host name is no name for an agent").remedy("give --name")?;
    let is_registered = machine::is_registered(site, &name, options.rejoin).await?;
    let refuse =
        |what: String| Err(Failure::new(what).remedy("check --name and the context, or give --rejoin"));
    let needs_token = match facts.joined.filter(|_| !options.rejoin) {
        _ if facts.has_own_certificate => false,
        Some(joined) if joined != name.as_str() => {
            return refuse(format!("the machine has joined as {}", output::visible(&joined)));
        }
        Some(_) if !is_registered => {
            return refuse(format!("the machine has joined as {name}, which {} does not know", site.server));
        }
        Some(_) => false,
        None if !options.rejoin && machine::has_connected(site, &name).await? => {
            return refuse(format!("another machine has connected as {name}"));
        }
        None => true,
    };
    // An invalid label or a missing permission must not leave a token behind.
    machine::register(site, &name, labels.clone(), true).await?;
    let mut plan = Plan { url: given, token: None };
    if needs_token {
        if plan.url.is_none() {
            plan.url = Some(url(&machine::principal(site).await?));
        }
        plan.token = Some(machine::token(site, &name).await?);
    }
    machine::register(site, &name, labels, false).await?;
    Ok(plan)
}
