//! `agent token`: manages the tokens with which clusters join. They are stored at the control plane.

use std::time::Duration;

use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};
use serde::Serialize;
use tiphys_admin::declared_token::{DeclaredToken, Names};
use tiphys_admin::join_secret::{self, Labels, StoredToken};
use tiphys_core::process::{clock, options};
use tiphys_core::security::join_token::{self, DECLARED_PREFIX, JoinToken};
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;

use crate::failure::{Failure, OrFail as _};
use crate::operator::join_token::{
    allow_replacement, forbid_replacement, issue, warn_if_connected, warn_if_in_use,
};
use crate::operator::principal_address::{Address, principal_address};
use crate::operator::standby::check_role;
use crate::operator::{DryRun, Site, Targets, machine, names, write};
use crate::output::{self, Format, Table};

/// The highest `--ttl` that a join token may be given. It is limited because anyone who has the token can get a certificate
/// with it.
const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Manage the tokens with which clusters join
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  At the control plane:
    tiphys agent token create edge-1
    tiphys agent token create edge-1 --ttl 24h \\
      --server principal.example.com:443
    tiphys agent token list
    tiphys agent token delete 0123456789

  At the agent's cluster, run the command that create printed:
    tiphys join --server principal.example.com:443 --token tiphys1.edge-1.…")]
enum Verb {
    /// Create a token for one cluster and print it
    Create(Create),
    /// List unused and declared tokens
    List(OutputOptions),
    /// Revoke unused tokens
    Delete {
        #[command(flatten)]
        ids: Ids,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

#[derive(Debug, Args)]
struct Create {
    #[command(flatten)]
    agent: Agent,
    /// Address at which the cluster reaches the principal, for the printed command; by default from the principal's
    /// certificate and Service
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// For a machine without Kubernetes, which is registered and which Argo CD does not see
    #[arg(long)]
    machine: bool,
    /// Register a machine again whose Secret was deleted
    #[arg(long, requires = "machine")]
    rejoin: bool,
    /// The cluster was rebuilt, and replaces the one that has this name, if any
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    labels: ClusterLabels,
    /// How long the token is valid
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = options::duration)]
    ttl: Duration,
    /// Secret with the CA that signs agents' certificates
    #[arg(long, value_name = "NAME", default_value = names::CA)]
    ca_secret_name: String,
    #[command(flatten)]
    answer: OutputOptions,
    #[command(flatten)]
    dry_run: DryRun,
}

#[derive(Debug, Args)]
pub(super) struct ClusterLabels {
    /// Labels of the new cluster Secret, for ApplicationSets and rollouts: key=value, separated by commas
    #[arg(long, short, value_name = "LIST", value_delimiter = ',')]
    label: Vec<String>,
}

impl ClusterLabels {
    pub(super) fn parse_all(&self) -> Result<Labels, Failure> {
        join_secret::parse_labels(&self.label.join(",")).map_err(|error| {
            Failure::usage(format!("--label cannot be used: {error}"))
                .remedy("write KEY=VALUE, each key once")
        })
    }
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Agent {
    /// Name of the agent that will join
    #[arg(value_name = "NAME")]
    agent: Option<AgentName>,
    /// Same as NAME
    #[arg(long, value_name = "NAME")]
    name: Option<AgentName>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Ids {
    /// IDs of tokens, as shown by `agent token list`
    #[arg(value_name = "ID")]
    tokens: Vec<String>,
    /// Same as ID; can be repeated
    #[arg(long = "id", value_name = "ID")]
    ids: Vec<String>,
}

#[derive(Debug, Args)]
struct OutputOptions {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
    /// Same as --output json
    #[arg(long, conflicts_with = "output", action = ArgAction::Set, default_value = "false")]
    json: bool,
}

impl OutputOptions {
    fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

/// A new token, as `agent token create` prints it in JSON or YAML.
#[derive(Debug, Serialize)]
struct CreatedToken {
    token: String,
    id: String,
    agent: String,
    expires: String,
    /// The command with which the cluster joins, or `None` if the principal's address is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    join: Option<String>,
}

/// A row of `agent token list`: a declared token, or one with which no cluster or machine has joined yet. It may have expired.
#[derive(Debug, Serialize)]
struct UnusedToken {
    id: String,
    /// The agent's name, or the pattern of a token for many clusters.
    agent: String,
    expires: String,
    /// `good`, `expired`, or `invalid` for a Secret that declares no usable token.
    state: &'static str,
}

pub(crate) fn command() -> Command {
    let verbs = Verb::augment_subcommands(Command::new("token"));
    Targets::add_to(verbs.subcommand_required(true).arg_required_else_help(true))
}

pub(super) async fn run(given: &ArgMatches, targets: &Targets) -> Result<(), Failure> {
    match Verb::from_arg_matches(given).map_err(Failure::Usage)? {
        Verb::Create(options) => create(targets, options).await,
        Verb::List(answer) => list(targets, answer.format()).await,
        Verb::Delete { ids, dry_run } => {
            delete(&targets.control_plane().await?, &[ids.tokens, ids.ids].concat(), dry_run).await
        }
    }
}

/// The properties of a join token that `agent token create` or `agent add` is about to create.
pub(super) struct Terms<'a> {
    pub(super) agent: &'a AgentName,
    pub(super) labels: &'a Labels,
    pub(super) ca_secret_name: &'a str,
    pub(super) ttl: Duration,
    /// True if the cluster that joins may replace the one that has the agent's name.
    pub(super) replace: bool,
    pub(super) dry_run: bool,
}

impl Terms<'_> {
    /// Stores a new token at the control plane, and returns it with the time at which it expires. A dry run stores nothing.
    ///
    /// With `replace`, it also records in the registry that another cluster may take the agent's name, and warns if the
    /// present one is connected. Without, it warns if the name is in use.
    pub(super) async fn issue(&self, site: &Site) -> Result<(JoinToken, Timestamp), Failure> {
        let (token, expires) =
            issue(site, self.agent, self.labels, self.ca_secret_name, self.ttl, self.dry_run).await?;
        if !self.replace {
            warn_if_in_use(site, self.agent).await;
            return Ok((token, expires));
        }
        warn_if_connected(site, self.agent).await;
        if !self.dry_run {
            allow_replacement(site, self.agent, expires).await?;
        }
        Ok((token, expires))
    }
}

pub(super) fn check_ttl(ttl: Duration) -> Result<(), Failure> {
    if ttl.is_zero() || ttl > MAX_TTL {
        return Err(Failure::usage("--ttl must be more than 0 and at most 30d")
            .remedy("give the time until the cluster joins, such as 15m"));
    }
    Ok(())
}

/// Fails if a machine without Kubernetes is registered under the agent's name.
pub(super) async fn check_no_machine(site: &Site, agent: &AgentName) -> Result<(), Failure> {
    if write::read(site, &cluster_secret::name(agent)).await?.as_ref().is_some_and(machine::is_machine) {
        return Err(Failure::new(format!("a machine has the name {agent}"))
            .remedy("choose another name for the cluster, or give --machine to `agent token create`"));
    }
    Ok(())
}

/// Creates a join token, and prints it with the command that uses it. With `--machine`, the token is for a machine without
/// Kubernetes, which is also registered at the control plane. A dry run stores nothing and prints no token.
async fn create(targets: &Targets, options: Create) -> Result<(), Failure> {
    check_ttl(options.ttl)?;
    let labels = options.labels.parse_all()?;
    let server = options.server.as_deref().map(principal_address).transpose()?;
    let Some(agent) = options.agent.agent.or(options.agent.name) else {
        return Err(Failure::usage("no agent was named").remedy("give the name of the agent that will join"));
    };
    let site = targets.control_plane().await?;
    check_role(&site).await?;
    if options.machine {
        machine::is_registered(&site, &agent, options.rejoin).await?;
    } else {
        check_no_machine(&site, &agent).await?;
    }

    let dry_run = options.dry_run.dry_run;
    let terms = Terms {
        agent: &agent,
        labels: &labels,
        ca_secret_name: &options.ca_secret_name,
        ttl: options.ttl,
        replace: options.replace,
        dry_run,
    };
    let (token, expires) = terms.issue(&site).await?;
    if dry_run {
        return output::finish(&format!("would create a token for agent {agent}, valid until {expires:.0}"));
    }

    let address = match server {
        Some(server) => server.into(),
        None => Address::of_principal(&site).await,
    };
    let (command, text) = if options.machine {
        machine::register(&site, &agent, labels, machine::Registration::Stored).await?;
        (format!("machine connect https://{address}"), format!("{}{token}", machine::TOKEN_PREFIX))
    } else {
        (format!("join --server {address}"), token.to_string())
    };
    let join = |token: &str| format!("tiphys {command} --token {token}");

    let format = options.answer.format();
    if !format.is_table() {
        let created = CreatedToken {
            join: address.complete().map(|_| join(&text)),
            token: text,
            id: token.id,
            agent: token.agent.to_string(),
            expires: format!("{expires:.0}"),
        };
        return format.print(&created, Table::default);
    }
    output::line(&text)?;
    let place = if options.machine { "machine" } else { "cluster" };
    output::say(&format!("valid until {expires:.0}, for one {place}. On that {place}, run:"));
    // If only stdout is redirected, stderr may be a log, which must not contain the token.
    let shown = if output::is_one_stream() { text } else { "TOKEN".to_owned() };
    output::say(&format!("  {}", join(&shown)));
    if let Some(advice) = address.advice() {
        output::say(&advice);
    }
    Ok(())
}

/// Prints the unused tokens, including expired ones, sorted by agent and expiry, and then the declared ones.
async fn list(targets: &Targets, format: Format) -> Result<(), Failure> {
    let found = token_secrets(&targets.control_plane().await?.api()).await?;
    let mut tokens: Vec<StoredToken> = found.iter().flat_map(join_secret::all).collect();
    tokens.sort_by(|one, other| (&one.agent, one.expires).cmp(&(&other.agent, other.expires)));
    let now = clock::now();
    let tokens = tokens.into_iter().map(|token| UnusedToken {
        id: token.id,
        agent: token.agent.to_string(),
        expires: format!("{:.0}", token.expires),
        state: state_at(token.expires, now),
    });
    let declared = found.iter().filter(|secret| secret.name_any().starts_with(DECLARED_PREFIX));
    let tokens: Vec<UnusedToken> = tokens.chain(declared.map(|secret| declared_row(secret, now))).collect();
    format.print_rows(&tokens, ["ID", "AGENT", "EXPIRES", "STATE"], |token| {
        [token.id.as_str(), &token.agent, &token.expires, token.state]
    })
}

fn state_at(expires: Timestamp, now: Timestamp) -> &'static str {
    if expires > now { "good" } else { "expired" }
}

/// Returns the row for a Secret that declares a token. If the Secret is invalid, this prints the reason as a warning.
fn declared_row(secret: &Secret, now: Timestamp) -> UnusedToken {
    let id = secret.name_any();
    let read = DeclaredToken::read(secret);
    if let Ok(DeclaredToken { names: Names::Unused(pattern), .. }) = &read
        && pattern.is_unanchored()
    {
        output::say(&format!(
            "warning: the agentPattern of Secret {id} also admits longer names, because it lacks ^ or $"
        ));
    }
    match read {
        Ok(token) => UnusedToken {
            id,
            agent: token.names.to_string(),
            expires: format!("{:.0}", token.expires),
            state: state_at(token.expires, now),
        },
        Err(error) => {
            output::say(&format!("warning: no cluster can join with Secret {id}: {error}"));
            UnusedToken { id, agent: String::new(), expires: String::new(), state: "invalid" }
        }
    }
}

/// Warns of each valid declared token that the cluster of a deleted agent may still have. If the tokens
/// cannot be listed, it says nothing, because [`ids_of`] fails for the same reason.
pub(super) async fn warn_of_declared(site: &Site, agent: &AgentName) {
    let found = token_secrets(&site.api()).await.unwrap_or_default();
    let declared = found.iter().filter_map(|secret| DeclaredToken::read(secret).ok());
    for token in declared.filter(|token| token.names.includes(agent) && token.expires > clock::now()) {
        let id = &token.id;
        output::say(&match token.names {
            Names::One(_) => format!(
                "warning: delete Secret {id}, or the cluster can join with that token when you use the name {agent} again"
            ),
            Names::Unused(_) => format!(
                "warning: if the cluster has the token of Secret {id}, it can join under another name"
            ),
        });
    }
}

/// Deletes the tokens with these IDs, and withdraws the permission to replace a cluster that `--replace` gave with them. An
/// unknown ID fails before any token is deleted. A dry run only names the tokens.
pub(super) async fn delete(site: &Site, ids: &[String], dry_run: DryRun) -> Result<(), Failure> {
    if let Some(id) = ids.iter().find(|id| id.starts_with(DECLARED_PREFIX)) {
        return Err(Failure::usage(format!(
            "{id} is a declared token, which the tool that applies it would restore"
        ))
        .remedy(format!("delete the Secret {id} where it is declared, such as in Git")));
    }
    if let Some(id) = ids.iter().find(|id| !join_token::is_token_id(id)) {
        return Err(
            Failure::usage(format!("{id:?} is not the id of a token")).remedy("see tiphys agent token list")
        );
    }
    let secrets = site.api();
    let found = token_secrets(&secrets).await?;
    let gone = |id: &str| {
        Failure::new(format!("there is no token {id}: it was used or deleted"))
            .remedy("see tiphys agent token list")
    };

    // All tokens are looked up before the first is deleted, so that a wrong ID deletes none.
    let mut entries = Vec::new();
    for id in ids {
        let entry = found.iter().find_map(|secret| secret.data.as_ref()?.get(id));
        entries.push((id, entry.ok_or_else(|| gone(id))?));
    }

    for (id, entry) in entries {
        if dry_run.dry_run {
            output::say(&format!("would delete token {id}"));
            continue;
        }
        for token in found.iter().flat_map(join_secret::all).filter(|token| token.id == *id) {
            forbid_replacement(site, &token).await?;
        }
        let deleted = join_secret::remove_entry(&secrets, id, entry).await;
        if !deleted.or_fail(format!("cannot delete token {id}"))? {
            return Err(gone(id));
        }
        output::say(&format!("deleted token {id}"));
    }
    Ok(())
}

/// Returns the IDs of an agent's unused join tokens, including expired ones.
pub(super) async fn ids_of(site: &Site, agent: &AgentName) -> Result<Vec<String>, Failure> {
    let found = token_secrets(&site.api()).await?;
    Ok(found
        .iter()
        .flat_map(join_secret::all)
        .filter(|token| token.agent == *agent)
        .map(|token| token.id)
        .collect())
}

async fn token_secrets(secrets: &Api<Secret>) -> Result<Vec<Secret>, Failure> {
    let found = secrets.list(&ListParams::default().labels(&join_secret::selector())).await;
    Ok(found.or_fail("cannot list the Secrets with the tokens")?.items)
}
