//! `machine install`: installs agent and runner on a machine without Kubernetes, in one session of the user's own ssh.
//!
//! On the machine, `install.sh` prints a line to request each program, and then starts [`setup`](super::setup). Nothing is
//! sent before it is requested, because `head` may read ahead. The token is sent on stdin, where no other account sees it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use clap::Args;
use tiphys_model::AgentName;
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

/// A shell script that runs its arguments as root: directly if the user is root, otherwise with sudo.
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
    /// Directory with tiphys and tiphys-keeper for the machine; by default that of this program. Releases need glibc 2.28
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Join although the machine has joined before, or another machine has had the name
    #[arg(long)]
    rejoin: bool,
    /// Options of ssh
    #[arg(last = true, value_name = "SSH_OPTIONS")]
    ssh: Vec<String>,
}

/// Copies both binaries to the remote machine over ssh, registers it at the control plane, with a join token if it needs one,
/// and lets `machine setup` install and start them there. If that last step fails, the machine stays registered.
pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    // Mistakes on the command line are reported before anything is copied.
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

    let conversation = converse(&options, &site, &programs, &mut input, &mut lines).await;
    drop(input);
    // Pass on the machine's remaining output until it ends the session.
    while next_request(&mut lines).await?.is_some() {}
    let status = ssh.wait().await.or_fail("cannot wait for ssh")?;

    let has_sent_plan = conversation?;
    if !has_sent_plan {
        return Err(Failure::new(format!("nothing was changed on {}", options.destination))
            .remedy("correct the cause above; the user must be root, or may use sudo without a password"));
    }
    if !status.success() {
        return Err(Failure::new(format!("the installation on {} is not finished", options.destination))
            .remedy("correct the cause above, and run this again"));
    }
    Ok(())
}

/// Returns the command line that ssh runs on the machine: `install.sh` as root, with the architecture of the programs,
/// and the name and size of each.
async fn remote_command(programs: &[PathBuf; 2]) -> Result<String, Failure> {
    let mut words =
        ["sh", "-c", AS_ROOT, "sh", "sh", "-c", include_str!("install.sh"), "sh"].map(str::to_owned).to_vec();
    let tiphys = inspect(&programs[0]).await?;
    let keeper = inspect(&programs[1]).await?;
    let architecture = tiphys.architecture;
    let other = keeper.architecture;
    if architecture != other {
        return Err(Failure::new(format!("tiphys is for {architecture}, and tiphys-keeper for {other}")));
    }
    words.push(architecture.to_owned());
    for (name, binary) in PROGRAMS.iter().zip([tiphys, keeper]) {
        words.extend([(*name).to_owned(), binary.size.to_string()]);
    }
    shlex::try_join(words.iter().map(String::as_str)).or_fail("cannot quote the command")
}

/// The properties of an executable file that `install.sh` needs.
struct Binary {
    /// The CPU architecture, as `uname -m` names it.
    architecture: &'static str,
    /// The length of the file in bytes.
    size: u64,
}

/// Reads the architecture and the size of an executable for Linux.
async fn inspect(path: &Path) -> Result<Binary, Failure> {
    let mut head = [0; 20];
    let read = async {
        let mut file = File::open(path).await?;
        file.read_exact(&mut head).await?;
        file.metadata().await
    };
    let size = read.await.or_fail(format!("cannot read {}", path.display()))?.len();
    // An ELF header has its magic number in the first four bytes, and the machine type in bytes 18 and 19.
    match head {
        [0x7f, b'E', b'L', b'F', .., 62, 0] => Ok(Binary { architecture: "x86_64", size }),
        [0x7f, b'E', b'L', b'F', .., 183, 0] => Ok(Binary { architecture: "aarch64", size }),
        _ => Err(Failure::new(format!("{} is no program for Linux on x86_64 or aarch64", path.display()))),
    }
}

/// Talks to the remote machine through ssh's stdin and stdout: sends each binary when it is requested, reads the machine's host
/// name and join state (`Facts`), registers it at the control plane, and answers with the principal's URL and a token (`Plan`).
///
/// Returns false if the machine has ended the session before it got the plan. It has then said why on stderr.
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

/// Returns the remote machine's next line that begins with the prefix [`MARK`], without that prefix, or `None` at the end of its
/// output. Other lines are shown to the user.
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

/// Registers the remote machine at the control plane, and returns the values for its `agent.yaml`, with a new join token if it
/// needs one.
async fn plan(options: &Options, site: &Site, facts: Facts) -> Result<Plan, Failure> {
    let labels = parse_labels(&options.label)?;
    let name = choose_name(options, &facts)?;
    let needs_token = needs_token(options, site, &name, &facts).await?;
    // A dry run comes first: an invalid label or a missing permission must not leave a token behind.
    machine::register(site, &name, labels.clone(), machine::Registration::DryRun).await?;

    let url = options.server.as_ref().map(|server| format!("https://{server}"));
    let mut plan = Plan { url, token: None };
    if needs_token {
        if plan.url.is_none() {
            plan.url = Some(format!("https://{}", machine::principal(site).await?));
        }
        plan.token = Some(machine::token(site, &name).await?);
    }
    machine::register(site, &name, labels, machine::Registration::Stored).await?;
    Ok(plan)
}

/// Returns the name for the machine's agent: `--name`, or else the name under which it has joined, or else the first label of
/// its host name. A machine that has a certificate from elsewhere than a join needs `--name`.
fn choose_name(options: &Options, facts: &Facts) -> Result<AgentName, Failure> {
    if let Some(name) = &options.name {
        return Ok(name.clone());
    }
    // The name cannot be read from such a certificate here: the principal's --auth decides which part of it is the name.
    if facts.has_own_certificate {
        return Err(Failure::new("the machine has a certificate of its own")
            .remedy("give the name in it with --name"));
    }
    let host = facts.host_name.split('.').next().unwrap_or_default().to_lowercase();
    AgentName::new(facts.joined.clone().unwrap_or(host))
        .or_fail("the machine's host name is no name for an agent")
        .remedy("give --name")
}

/// Returns true if the machine has to join with a new token to become the agent `name`: it has not joined yet, or `--rejoin` is
/// given. A machine whose certificate is in files of its own never needs one.
///
/// # Errors
/// Without `--rejoin`: the machine has joined under another name or at another control plane, or another machine has
/// connected with this name.
async fn needs_token(
    options: &Options,
    site: &Site,
    name: &AgentName,
    facts: &Facts,
) -> Result<bool, Failure> {
    let is_registered = machine::is_registered(site, name, options.rejoin).await?;
    if facts.has_own_certificate {
        return Ok(false);
    }
    if options.rejoin {
        return Ok(true);
    }
    let conflict = match &facts.joined {
        Some(joined) if joined != name.as_str() => {
            format!("the machine has joined as {}", output::visible(joined))
        }
        Some(_) if !is_registered => {
            format!("the machine has joined as {name}, which {} does not know", site.server)
        }
        Some(_) => return Ok(false),
        None if machine::has_connected(site, name).await? => {
            format!("another machine has connected as {name}")
        }
        None => return Ok(true),
    };
    Err(Failure::new(conflict).remedy("check --name and the context, or give --rejoin"))
}
