//! The subcommands of `agent` for operators: they add and remove clusters, and manage Argo CD's cluster Secrets for them.

mod add;
mod address;
mod approve;
mod argocd_manifests;
mod blueprint;
mod cluster_rendering;
mod control_argocd;
mod create;
mod delete;
mod direct_cluster;
mod handover;
mod helm_values;
mod image;
mod move_to;
mod name;
pub(super) mod token;
mod upgrade;
mod values;

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgAction, ArgMatches, Args, FromArgMatches, Subcommand};
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::Map;
use tiphys_core::security::pki::Purpose;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::cluster_secret::{self, Cluster, Summary, awaits_credentials, can_keep_url, entry};
use tiphys_model::AgentName;
use tiphys_model::versions::Versions;
use tiphys_principal::options::DEFAULT_PROXY_ADDRESS;

use self::address::server_url;
use self::create::{Create, create};
use super::Program;
use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::authority::{LEAF_DAYS, authority, issue};
use crate::operator::cluster_secrets::cluster_secret_of;
use crate::operator::keys::KeyOptions;
use crate::operator::selection::{Labels, registered};
use crate::operator::standby::check_role;
use crate::operator::write::{self, IfExists};
use crate::operator::{Consent, DryRun, Site, Targets, status};
use crate::output::{self, Format, Table};

/// The cell of a table for a version that is not known.
const NO_VERSION: &str = "-";

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    Add(add::Add),
    Upgrade(upgrade::Upgrade),
    Values(values::Values),
    Handover(handover::Handover),
    Handback(handover::Handback),
    DropCredentials(handover::DropCredentials),
    /// Register an agent with Argo CD, for `pki issue agent`
    Create(Create),
    /// List the agents with their state and versions
    List {
        /// List only agents whose cluster Secrets match this label selector
        #[arg(long, short, visible_alias = "selector", value_name = "LIST", value_delimiter = ',')]
        label: Vec<String>,
        /// Output format
        #[arg(long, short, value_name = "FORMAT")]
        output: Option<Format>,
    },
    /// Show an agent's cluster entry in Argo CD
    #[command(visible_alias = "show")]
    Inspect {
        /// Name of the agent
        #[arg(value_name = "NAME")]
        name: AgentName,
        /// Output format
        #[arg(long, short, value_name = "FORMAT")]
        output: Option<Format>,
    },
    /// Print Argo CD's certificate, key or CA for an agent
    #[command(visible_alias = "dump-tls")]
    PrintTls {
        /// Name of the agent
        #[arg(value_name = "NAME")]
        name: AgentName,
        /// Which part to print
        #[arg(long = "type", short = 't', value_name = "WHAT", default_value = "cert", ignore_case = true, value_parser = ["cert", "key", "ca"])]
        what: String,
    },
    /// Change an agent's cluster entry in Argo CD
    Reconfigure(Reconfigure),
    /// Move an agent to another principal of the same control plane
    Move {
        /// Name of the agent
        #[arg(value_name = "NAME")]
        name: AgentName,
        /// Name or address of the principal, as `tiphys principals` shows it
        #[arg(long, value_name = "PRINCIPAL")]
        to: String,
    },
    /// Admit a refused agent that was removed, rebuilt or moved
    #[command(
        after_help = "You need get and update on the ConfigMaps tiphys-agents-*, and get on tiphys-clusters. For a removed agent, you also need get and patch on argocd-agent-tls-blocklist."
    )]
    Approve {
        /// Name of the agent
        #[arg(value_name = "NAME")]
        name: AgentName,
        #[command(flatten)]
        consent: Consent,
        #[command(flatten)]
        dry_run: DryRun,
    },
    /// Remove an agent; its Applications and workloads stay
    Delete(delete::Delete),
}

#[derive(Debug, Args)]
struct IssueOptions {
    /// Validity of the issued certificate, in days
    #[arg(long, value_name = "DAYS", default_value_t = LEAF_DAYS, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    key: KeyOptions,
}

#[derive(Debug, Args)]
pub(super) struct Reconfigure {
    /// Name of the agent
    #[arg(value_name = "NAME")]
    name: AgentName,
    /// Address of the principal's resource proxy for Argo CD: HOST:PORT, or a full URL
    #[arg(long, value_name = "ADDRESS")]
    resource_proxy_server: Option<String>,
    /// User name that Argo CD sends to the resource proxy
    #[arg(long, value_name = "TEXT")]
    resource_proxy_username: Option<String>,
    /// Password that Argo CD sends to the resource proxy
    #[arg(long, value_name = "TEXT", env = "ARGOCD_AGENT_RESOURCE_PROXY_PASSWORD", hide_env_values = true)]
    resource_proxy_password: Option<String>,
    /// Issue a new client certificate for Argo CD
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    reissue_client_cert: bool,
    #[command(flatten)]
    issue: IssueOptions,
    #[command(flatten)]
    dry_run: DryRun,
}

/// Returns true if `name` is a subcommand of `agent` for operators. Without one of them, `agent` runs an agent.
pub(super) fn is_verb(name: &str) -> bool {
    name == "token" || Verb::has_subcommand(name)
}

/// Runs the subcommand for operators in `given`, which are the matches of `agent`.
pub(super) async fn run(program: Program, given: &ArgMatches, targets: &Targets) -> Result<(), Failure> {
    if let Some(("token", given)) = given.subcommand() {
        return token::run(given, targets).await;
    }
    let verb = Verb::from_arg_matches(given).map_err(Failure::Usage)?;
    let site = targets.control_plane().await?;
    if matches!(
        verb,
        Verb::Add(_)
            | Verb::Upgrade(_)
            | Verb::Handover(_)
            | Verb::Handback(_)
            | Verb::DropCredentials(_)
            | Verb::Create(_)
            | Verb::Reconfigure(_)
            | Verb::Move { .. }
            | Verb::Approve { .. }
    ) {
        check_role(&site).await?;
    }
    match verb {
        Verb::Add(options) => add::run(&site, targets, options).await,
        Verb::Upgrade(options) => upgrade::run(&site, targets, options).await,
        Verb::Values(options) => values::run(&site, options).await,
        Verb::Handover(options) => handover::hand_over(&site, targets, options).await,
        Verb::Handback(options) => handover::hand_back(&site, targets, options).await,
        Verb::DropCredentials(options) => handover::drop_credentials(&site, options).await,
        Verb::Create(options) => create(&site, options).await,
        Verb::Approve { name, consent, dry_run } => approve::run(&site, &name, consent, dry_run).await,
        Verb::List { label, output } => {
            let selector = list_selector(program, &site, targets, label).await?;
            list(program, &site, &selector, output).await
        }
        Verb::Inspect { name, output } => inspect(&site, &name, program.format(output)).await,
        Verb::PrintTls { name, what } => print_tls(&site, &name, &what.to_ascii_lowercase()).await,
        Verb::Reconfigure(options) => reconfigure(&site, options).await,
        Verb::Move { name, to } => move_to::run(&site, &name, &to).await,
        Verb::Delete(options) => delete::run(&site, options).await,
    }
}

impl IssueOptions {
    /// Issues, with the control plane's CA, the client certificate by which the resource proxy knows which agent Argo CD wants
    /// to reach. It is not the agent's own certificate, and the caller stores it in the cluster Secret.
    async fn credentials(&self, site: &Site, agent: &AgentName) -> Result<TlsCredentials, Failure> {
        let authority = authority(site).await?;
        let mut issued =
            issue(&authority.ca, self.days, &self.key, agent.as_str(), &[], Some(Purpose::Cluster))?;
        if !authority.ca.certificate().is_root() {
            // An intermediate CA could not verify the proxy after its next renewal.
            issued.ca = authority.trusted;
        }
        Ok(issued)
    }

    /// Fails if `--key-algorithm` or `--key-size` is given. Call it only where no key is generated; `because` ends the message.
    fn refuse_key_options(&self, because: &str) -> Result<(), Failure> {
        if self.key.are_given() {
            return Err(Failure::usage(format!("--key-algorithm and --key-size have no effect {because}"))
                .remedy("leave them out"));
        }
        Ok(())
    }
}

/// Combines the `labels` and `--agent` of `agent list` into one label selector, which is empty for all agents. In
/// argocd-agentctl, `--agent` is ignored with a warning.
async fn list_selector(
    program: Program,
    site: &Site,
    targets: &Targets,
    labels: Vec<String>,
) -> Result<String, Failure> {
    let labels = Labels::new(labels.into_iter().filter(|text| !text.is_empty()).collect());
    let mut targets = targets.clone();
    // In argocd-agentctl, --agent names an entry of the local configuration, which scripts pass to every command.
    if program == Program::ArgocdAgentctl && !targets.agents.is_empty() {
        targets.agents.clear();
        output::say("warning: --agent has no effect in `agent list`");
    }
    let selection = labels.and_names(&targets)?;
    selection.check_names(site).await?;
    Ok(selection.selector().unwrap_or_default())
}

/// Prints the registered agents that match `selector`. Without `--output`, argocd-agentctl prints only their names.
async fn list(program: Program, site: &Site, selector: &str, output: Option<Format>) -> Result<(), Failure> {
    let mut summaries = registered(site, selector).await?;
    let is_only_names = output.is_none() && program == Program::ArgocdAgentctl;
    let rows = if is_only_names { Vec::new() } else { status::rows(site).await };
    if selector.is_empty() {
        add_unregistered(&mut summaries, &rows);
    }
    let format = output.unwrap_or(Format::Table);
    if summaries.is_empty() {
        if !format.is_table() {
            return format.print(&summaries, Table::default);
        }
        if !selector.is_empty() {
            return output::finish(&format!("no agent matches {selector}"));
        }
        return output::finish(&format!(
            "no agents are registered in namespace {}: add one with `tiphys agent add`, or check --context",
            site.namespace
        ));
    }
    if is_only_names {
        return summaries.iter().try_for_each(|agent| output::line(&output::visible(&agent.name)));
    }
    print_with_states(&summaries, &rows, format)
}

/// Adds the agents that the principals list, and that have no cluster Secret.
fn add_unregistered(summaries: &mut Vec<Summary>, rows: &[status::Row]) {
    let registered: BTreeSet<String> = summaries.iter().map(|summary| summary.name.clone()).collect();
    let others = rows.iter().filter(|row| !registered.contains(&row.agent));
    summaries.extend(others.map(|row| Summary { name: row.agent.clone(), ..Summary::default() }));
}

/// One agent in the output of `agent list`: the facts of its cluster Secret, and those that the principals report.
#[derive(Serialize)]
struct ListedAgent<'a> {
    #[serde(flatten)]
    secret: &'a Summary,
    /// The word that tables show for the agent's state, such as `disconnected`. It is `unknown` if no principal reports one.
    state: &'a str,
    /// The address of the principal that the agent is connected to, if several principals run.
    principal: Option<&'a str>,
    /// Why the agent is refused, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<&'a str>,
    versions: Versions,
}

impl<'a> ListedAgent<'a> {
    fn new(secret: &'a Summary, row: Option<&'a status::Row>) -> Self {
        let Some(row) = row else {
            return Self {
                secret,
                state: "unknown",
                principal: None,
                refusal: None,
                versions: Versions::default(),
            };
        };
        let known = |cell: &str| if cell == NO_VERSION { String::new() } else { cell.to_owned() };
        let [agent, argocd, kubernetes] = row.version_cells().map(known);
        let versions = Versions { agent, argocd, kubernetes };
        Self {
            secret,
            state: row.shown_state(),
            principal: row.principal.as_deref(),
            refusal: row.refusal.as_deref(),
            versions,
        }
    }

    /// Returns the versions of the agent, of Argo CD and of Kubernetes for a table.
    fn version_cells(&self) -> [&str; 3] {
        let Versions { agent, argocd, kubernetes } = &self.versions;
        [agent, argocd, kubernetes]
            .map(|version| if version.is_empty() { NO_VERSION } else { version.as_str() })
    }
}

/// Prints agents, each with the state and the versions that the principals report for it. If no principal answers, the states are
/// `unknown`, which is no failure.
fn print_with_states(summaries: &[Summary], rows: &[status::Row], format: Format) -> Result<(), Failure> {
    let by_name: BTreeMap<_, _> = rows.iter().map(|row| (row.agent.as_str(), row)).collect();
    let agents: Vec<ListedAgent<'_>> = summaries
        .iter()
        .map(|secret| ListedAgent::new(secret, by_name.get(secret.name.as_str()).copied()))
        .collect();
    print_table(&agents, format)?;
    if !format.is_table() {
        return Ok(());
    }
    for agent in &agents {
        if let Some(refusal) = agent.refusal {
            output::say(&format!("{} is refused: {}", agent.secret.name, output::visible(refusal)));
        }
    }
    Ok(())
}

fn print_table(agents: &[ListedAgent<'_>], format: Format) -> Result<(), Failure> {
    // On a terminal, the URL would leave no room for the state, and people would take the expiry of Argo CD's certificate for
    // that of the agent's. Output for scripts keeps both columns.
    if format == Format::Table && output::is_interactive() {
        let header = ["AGENT", "STATE", "VERSION", "ARGO CD", "KUBERNETES"];
        return format.print_rows(agents, header, |agent| {
            let [version, argocd, kubernetes] = agent.version_cells();
            let secret = agent.secret;
            [secret.name.as_str(), agent.state, version, argocd, kubernetes]
        });
    }
    #[rustfmt::skip]
    let header = [
        "AGENT", "SERVER", "NOT AFTER", "STATE", "PRINCIPAL", "ROLE", "CAPABILITIES", "VERSION", "ARGO CD", "KUBERNETES",
    ];
    format.print_rows(agents, header, |agent| {
        let [version, argocd, kubernetes] = agent.version_cells();
        let secret = agent.secret;
        [
            secret.name.as_str(),
            &secret.server,
            &secret.not_valid_after,
            agent.state,
            agent.principal.unwrap_or_default(),
            &secret.role,
            &secret.capabilities,
            version,
            argocd,
            kubernetes,
        ]
    })
}

/// Returns the agent's cluster Secret, and its parsed content. After a handover, a principal that issues no certificates leaves the
/// Secret without a `config`. It then gets one that lacks only the credentials.
async fn load(site: &Site, agent: &AgentName) -> Result<(Secret, Cluster), Failure> {
    let secret = cluster_secret_of(site, agent).await?;
    let name = secret.name_any();
    if let Some(server) =
        entry(&secret, "server").filter(|it| can_keep_url(it) && awaits_credentials(&secret).is_some())
    {
        let mut cluster = Cluster {
            name: entry(&secret, "name").unwrap_or_default().to_owned(),
            server: cluster_secret::server(DEFAULT_PROXY_ADDRESS, agent),
            config: Map::new(),
        };
        cluster.keep_url(server);
        return Ok((secret, cluster));
    }
    let cluster = Cluster::read(&secret).map_err(|what| {
        Failure::new(format!("Secret {}/{name} {what}", site.namespace))
            .remedy("delete it and create it again with `agent create`")
    })?;
    Ok((secret, cluster))
}

async fn inspect(site: &Site, agent: &AgentName, format: Format) -> Result<(), Failure> {
    let (secret, _) = load(site, agent).await?;
    let summary = Summary::new(&secret);
    format.print(&summary, || {
        Table::of(["AGENT", "SERVER", "NOT BEFORE", "NOT AFTER", "FINGERPRINT"], [&summary], |agent| {
            let Summary { name, server, not_valid_before, not_valid_after, fingerprint, .. } = agent;
            [name, server, not_valid_before, not_valid_after, fingerprint]
        })
    })
}

/// Prints Argo CD's client certificate, its key or the CA from the agent's cluster Secret. `part` is `cert`, `key` or `ca`.
async fn print_tls(site: &Site, agent: &AgentName, part: &str) -> Result<(), Failure> {
    let (_, cluster) = load(site, agent).await?;
    let field = &format!("{part}Data");
    let pem = cluster
        .tls_part(field)
        .or_fail(format!("the cluster Secret of agent {agent} has no {field}"))
        .remedy("issue credentials with `agent reconfigure --reissue-client-cert`")?;
    output::text(&String::from_utf8_lossy(&pem))
}

/// Writes the given settings into the agent's cluster Secret, unless it has them already or this is a dry run. If Argo CD
/// still reaches the cluster directly, URL and certificate must both be replaced, and the Secret's old `config` is dropped.
async fn reconfigure(site: &Site, options: Reconfigure) -> Result<(), Failure> {
    let name = options.name;
    if !options.reissue_client_cert {
        options.issue.refuse_key_options("without --reissue-client-cert")?;
    }
    let (mut secret, mut cluster) = load(site, &name).await?;
    let before = cluster.clone();
    let address = options.resource_proxy_server.filter(|text| !text.is_empty());
    // Argo CD may still reach the cluster directly. The cluster's own credentials must not go to the proxy, nor the
    // proxy's to the cluster, so URL and credentials can only be replaced together.
    if cluster.is_direct(name.as_str()) {
        if address.is_none() || !options.reissue_client_cert {
            return Err(Failure::usage(format!("Argo CD reaches the cluster of agent {name} directly, at {}", cluster.server))
                .remedy(format!("run `tiphys agent handover {name}`, which keeps that URL; or give --resource-proxy-server and --reissue-client-cert, which replace it")));
        }
        cluster.config.clear();
    }
    if let Some(address) = address {
        cluster.set_resource_proxy_url(server_url(&address, &name)?);
    }
    for (field, value) in
        [("username", options.resource_proxy_username), ("password", options.resource_proxy_password)]
    {
        if let Some(value) = value.filter(|text| !text.is_empty()) {
            cluster.set(field, value);
        }
    }
    if options.reissue_client_cert {
        cluster.set_material(&options.issue.credentials(site, &name).await?);
    }
    if cluster == before {
        return output::finish(&format!("agent {name} already has these settings: nothing was changed"));
    }
    cluster.write_to(&mut secret);
    write::all(site, vec![(secret, IfExists::Replace)], options.dry_run).await
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::json;

    use super::*;

    #[test]
    fn listed_agent_has_the_state_of_its_table_in_json() {
        let page = "tiphys_principal_agent_connected{agent_name=\"edge-1\",mode=\"managed\"} 0\n";
        let fleet = status::Fleet::of_pages(&[page], &[], Timestamp::UNIX_EPOCH);
        let secret = Summary { name: "edge-1".to_owned(), ..Summary::new(&Secret::default()) };
        for (row, state) in [(fleet.row("edge-1"), "disconnected"), (None, "unknown")] {
            let listed = json!(ListedAgent::new(&secret, row));
            assert_eq!(listed["name"], "edge-1");
            assert_eq!(listed["state"], state);
            assert_eq!(listed["versions"], json!({}));
        }
    }
}
