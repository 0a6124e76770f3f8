//! Builds the table of agents for `status`, `top` and `agent list`.
//!
//! Each principal gives a [`Report`], through the operator [`api`] or else through its [`metrics`]. The reports are then merged.

mod api;
mod metrics;

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_kube::cluster_secret::{Summary, selection};
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tiphys_model::versions::Versions;
use tiphys_model::{AgentName, Mode};

use super::agent_states::state_word;
use super::client::ApiClient;
use super::site::Site;
use crate::failure::{Failure, OrFail as _};
use crate::output::{self, Table, counted, span};

/// Returns a row for each agent, as `status` shows it, and tells the user about principals that do not answer. If none answers,
/// the list is empty.
pub(crate) async fn rows(site: &Site) -> Vec<Row> {
    let read = async { read_fleet(&ApiClient::of_principals(site).await?, None, &[]).await };
    let (rows, missing) = match read.await {
        Ok((fleet, missing)) => (fleet.agents, missing),
        Err(failure) => (Vec::new(), vec![format!("the agents' states are unknown: {}", failure.what())]),
    };
    for warning in &missing {
        output::say(warning);
    }
    rows
}

/// Returns the row of one agent, as [`rows`] does.
pub(crate) async fn row(site: &Site, agent: &AgentName) -> Option<Row> {
    rows(site).await.into_iter().find(|row| row.agent == agent.as_str())
}

/// Asks the principals for the state of the agents in `only`, or of all agents if it is empty. Also returns warnings about
/// principals whose agents may be missing. If no principal lists its agents, the cluster Secrets of `site` name them; without a
/// `site`, only the agents in the metrics get a row.
///
/// # Errors
/// No principal answers, or the cluster Secrets are needed and cannot be listed.
pub(crate) async fn read_fleet(
    principals: &ApiClient,
    site: Option<&Site>,
    only: &[String],
) -> Result<(Fleet, Vec<String>), Failure> {
    let each = principals.split().await?;
    let mut reports = Vec::new();
    let mut warnings = Vec::new();
    let mut last_failure = Failure::new("there is no principal");
    for outcome in join_all(each.iter().map(|principal| read_report(principal, only))).await {
        match outcome {
            Ok(report) => reports.push(report),
            Err(failure) => {
                warnings.push(format!("{}: its agents may be missing here", failure.what()));
                last_failure = failure;
            }
        }
    }
    if reports.is_empty() {
        return Err(last_failure);
    }

    for pod in &principals.stuck_pods {
        warnings.push(output::visible(&format!("{pod}; {}", pod.remedy())).into_owned());
    }
    if reports.iter().any(|report| report.is_standby) {
        warnings.push(
            "this site is on standby and serves no agents: choose the other one with --context".to_owned(),
        );
    }

    let mut known = known_agents(&reports, site).await?;
    known.retain(|name| is_wanted(name, only));
    Ok((Fleet::of(reports, &known, clock::now()), warnings))
}

/// Reads one principal's report about the agents in `only`. If both sources fail, the error is that of the metrics, which every
/// principal has, followed by that of the API if it differs.
async fn read_report(principal: &ApiClient, only: &[String]) -> Result<Report, Failure> {
    let of_api = match api::ask(principal, only).await {
        Ok(report) => return Ok(report),
        Err(failure) => failure.what(),
    };
    match metrics::scrape(principal, only).await {
        Ok(report) => Ok(report),
        Err(failure) if failure.what() == of_api => Err(failure),
        Err(failure) => Err(failure.and(&Failure::new(format!("its API has failed, too: {of_api}")))),
    }
}

/// Returns the names of the agents that the principals list or, if none has a list, of those with a cluster Secret at `site`.
async fn known_agents(reports: &[Report], site: Option<&Site>) -> Result<BTreeSet<String>, Failure> {
    if let Some(site) = site
        && reports.iter().all(|report| report.listed.is_none())
    {
        let secrets = site.api::<Secret>().list(&selection("")).await;
        let secrets = secrets.or_fail(format!("cannot list Secrets in namespace {}", site.namespace))?;
        return Ok(secrets.iter().map(|secret| Summary::new(secret).name).collect());
    }
    Ok(reports.iter().filter_map(|report| report.listed.clone()).flatten().collect())
}

fn is_wanted(agent: &str, only: &[String]) -> bool {
    only.is_empty() || only.iter().any(|wanted| wanted == agent)
}

/// One principal's view of the wanted agents.
#[derive(Debug, Default)]
struct Report {
    /// A row for each agent that the principal says anything about.
    rows: Vec<Row>,
    /// The names in the principal's list of agents, or `None` if it has given none: a principal of argocd-agent has no such
    /// list, and others may refuse it to the user.
    listed: Option<Vec<String>>,
    /// The number of connected agents at a principal of argocd-agent, which reports no states. It is `None` for other principals.
    connected_without_states: Option<u64>,
    resync_rounds: u64,
    resync_repaired: u64,
    is_standby: bool,
}

/// The state at one moment of all agents, or of the selected ones, merged from the reports of the principals that have
/// answered.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Fleet {
    /// The number of agents that have an open stream to a principal.
    pub(crate) connected: u64,
    /// The sum of the agents' resyncs that the principals have counted since they started.
    pub(crate) resync_rounds: u64,
    /// The number of resources that those resyncs have repaired.
    pub(crate) resync_repaired: u64,
    /// The agents, sorted by name.
    pub(crate) agents: Vec<Row>,
    /// When the principals were asked.
    #[serde(skip)]
    at: Timestamp,
}

/// The state of an agent for which no principal reports one.
const UNKNOWN: &str = "unknown";

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct ApplicationCounts {
    total: u64,
    /// The number of those that `tiphys apps --problems` lists.
    #[serde(default)]
    problems: u64,
}

/// One agent's row in the table of `status`. A field is `None` if no principal has a value for it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub(crate) agent: String,
    /// The agent's state as the principal names it, or [`UNKNOWN`].
    pub(crate) state: String,
    /// Whether the agent has an open stream to a principal.
    connected: bool,
    /// True if the agent is disconnected, and the grace period in the label of its cluster Secret is not over.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    sleeping: bool,
    /// The address of the principal that the agent is connected to. It is `None` if the agent is disconnected, and also if only
    /// one principal runs.
    pub(crate) principal: Option<String>,
    /// Why the agent cannot use its API server or, on a host without Kubernetes, its runner.
    pub(crate) cluster_problem: Option<String>,
    /// Why the agent takes its cluster's application controller for stalled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stall: Option<String>,
    /// True while the control plane's own application controller is responsible for the agent's cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_candidate: bool,
    /// The namespace of a managed agent and its Argo CD, if it has reported that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) argocd_namespace: Option<String>,
    /// True if the agent's chart is known to have installed the cluster's Argo CD.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) argocd_in_chart: bool,
    /// The problems in the setup of the cluster's Argo CD, and its differences from the control plane's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) argocd_problems: Vec<ArgoCdProblem>,
    /// By how many seconds the agent's clock is ahead of the principal's. It is absent if the two agree.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clock_offset_seconds: Option<i64>,
    /// Why the principal refuses the agent, with the remedy, if its state is `refused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<String>,
    /// The versions of the agent, of Argo CD and of Kubernetes, as the agent has last reported them.
    versions: Versions,
    mode: Option<String>,
    connected_seconds: Option<f64>,
    /// Since when the agent is disconnected. It is `None` if it is connected, or if the principal does not know that time.
    pub(crate) disconnected_since: Option<Timestamp>,
    disconnected_seconds: Option<f64>,
    /// The labels that users have given the agent's cluster Secret.
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    applications: Option<ApplicationCounts>,
    /// The number of changes that the agent has not acknowledged yet.
    outbox: Option<u64>,
    /// The age in seconds of the oldest change that the agent has not acknowledged yet.
    oldest_seconds: Option<f64>,
    /// How long the agent took to acknowledge the last change. The principal reports this for five minutes.
    lag_seconds: Option<f64>,
    /// The number of copies on the agent's cluster whose deletion is held until it is confirmed or its cause is fixed.
    held_deletions: Option<u64>,
    /// The agent's newest recent error that needs a person, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
    events_sent: Option<u64>,
    events_received: Option<u64>,
    proxy_requests: Option<u64>,
    /// The seconds until the agent's certificate expires, which are negative if it has expired.
    certificate_seconds: Option<f64>,
    /// True if the agent's certificate should have been renewed by now.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_certificate_due: bool,
}

impl Fleet {
    /// Combines the reports of all principals. The agents in `known` get a row even if no report has one.
    fn of(reports: Vec<Report>, known: &BTreeSet<String>, now: Timestamp) -> Self {
        let has_states = reports.iter().any(|report| report.connected_without_states.is_none());
        let mut connected: u64 = reports.iter().filter_map(|report| report.connected_without_states).sum();
        let resync_rounds = reports.iter().map(|report| report.resync_rounds).sum();
        let resync_repaired = reports.iter().map(|report| report.resync_repaired).sum();

        let mut rows = BTreeMap::<String, Row>::new();
        for mut row in reports.into_iter().flat_map(|report| report.rows) {
            if let Some(earlier) = rows.remove(&row.agent) {
                row = earlier.merge(row);
            }
            rows.insert(row.agent.clone(), row);
        }
        for name in known {
            rows.entry(name.clone()).or_insert_with(|| Row::new(name, UNKNOWN));
        }

        let mut agents: Vec<Row> = rows.into_values().collect();
        if has_states {
            // The counters of a removed agent stay for some seconds, and must not bring its row back.
            agents.retain(|row| {
                row.state != UNKNOWN || row.held_deletions.is_some() || known.contains(&row.agent)
            });
            connected = agents.iter().filter(|row| row.connected).count() as u64;
        }
        Self { connected, resync_rounds, resync_repaired, agents, at: now }
    }

    /// Builds the state of the fleet from one page of metrics for each principal.
    #[cfg(test)]
    pub(crate) fn of_pages(pages: &[&str], known: &[&str], now: Timestamp) -> Self {
        let report = |page: &&str| Report::of_samples(&super::scrape::parse(page), None, now);
        let known = known.iter().map(|name| (*name).to_owned()).collect();
        Self::of(pages.iter().map(report).collect(), &known, now)
    }

    pub(crate) fn row(&self, agent: &str) -> Option<&Row> {
        let index = self.agents.binary_search_by(|row| row.agent.as_str().cmp(agent)).ok()?;
        self.agents.get(index)
    }

    /// Returns the rows of the agents that are new or have another state than in `before`. Agents that are gone follow, with the
    /// state `removed`.
    pub(crate) fn changed_since(&self, before: &Self) -> Vec<Row> {
        let is_changed =
            |row: &&Row| before.row(&row.agent).is_none_or(|known| known.shown_state() != row.shown_state());
        let mut changed: Vec<Row> = self.agents.iter().filter(is_changed).cloned().collect();
        let gone = before.agents.iter().filter(|row| self.row(&row.agent).is_none());
        changed.extend(gone.map(|row| Row::new(&row.agent, "removed")));
        changed
    }

    /// Returns one line with the fleet's totals and the time at which they were read.
    pub(crate) fn headline(&self) -> String {
        let queued = self.agents.iter().filter_map(|row| row.outbox).sum::<u64>();
        let sleeping = match self.agents.iter().filter(|row| row.sleeping).count() {
            0 => String::new(),
            number => format!(", {number} sleeping"),
        };
        format!(
            "{} of {} connected{sleeping}, {} queued, {}, {}, at {}",
            self.connected,
            counted(self.agents.len(), "agent"),
            counted(queued as usize, "change"),
            counted(self.resync_rounds as usize, "resync"),
            counted(self.resync_repaired as usize, "repair"),
            self.at.strftime("%H:%M:%S")
        )
    }

    /// Number of held deletions of all agents.
    pub(crate) fn held_deletions(&self) -> u64 {
        self.agents.iter().filter_map(|row| row.held_deletions).sum()
    }

    /// Returns the rows of the agents that have a problem, and then the others. Both parts are sorted by name.
    pub(crate) fn problems_first(&self) -> Vec<Row> {
        let mut rows = self.agents.clone();
        rows.sort_by_key(|row| !row.has_problem());
        rows
    }

    /// Returns the rows with the worst first: disconnected agents, then those with another state than `connected`, then those
    /// with the most held deletions, then those with the oldest queued changes. Sleeping agents come last.
    pub(crate) fn worst_first(&self) -> Vec<Row> {
        let mut rows = self.agents.clone();
        // The sorts are stable, so the last one has the highest priority.
        rows.sort_by(|one, other| descending(one.oldest_seconds, other.oldest_seconds));
        rows.sort_by_key(|row| Reverse(row.held_deletions.unwrap_or_default()));
        rows.sort_by_key(|row| (row.sleeping, row.connected, row.state == "connected"));
        rows
    }
}

fn descending(one: Option<f64>, other: Option<f64>) -> Ordering {
    other.unwrap_or_default().total_cmp(&one.unwrap_or_default())
}

#[rustfmt::skip]
const HEADER: [&str; 14] = [
    "AGENT", "STATE", "MODE", "FOR", "APPS", "BROKEN", "QUEUE", "HELD", "OLDEST", "LAG",
    "SENT", "RECEIVED", "PROXY", "CERTIFICATE",
];

/// Returns a table with one row for each agent, which ends with the versions. A wide table also shows the principal that each is
/// connected to, and after the versions its labels.
pub(crate) fn table<'a>(rows: impl IntoIterator<Item = &'a Row>, is_wide: bool) -> Table {
    let mut header = HEADER.to_vec();
    if is_wide {
        header.push("PRINCIPAL");
    }
    header.extend(["VERSION", "ARGO CD", "KUBERNETES"]);
    if is_wide {
        header.push("LABELS");
    }
    let mut table = Table::new(&header);
    for row in rows {
        let principal = is_wide.then(|| row.principal.clone().unwrap_or_else(|| "-".to_owned()));
        let versions = row.version_cells().map(str::to_owned);
        let labels = is_wide.then(|| row.label_text());
        table.row(row.cells().into_iter().chain(principal).chain(versions).chain(labels));
    }
    table
}

/// How well a principal knows an agent, judged by its row. Values are compared field by field, and the greater one knows more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Authority {
    /// Only the principal that has the agent's session reports its age. Of two sessions, the younger one has replaced the other.
    session_age: Option<Reverse<u64>>,
    is_connected: bool,
    /// The result of [`rank_of`].
    state: usize,
    /// The changes for a disconnected agent wait at the principal that had its last session.
    outbox: Option<u64>,
    events_sent: Option<u64>,
}

/// Returns a higher number for a more specific state. Principals can disagree, because each reports an agent as `away` if it
/// knows no session of it.
fn rank_of(state: &str) -> usize {
    // The least specific state comes first. Any other state, such as `paused`, outranks these.
    const RANKED: [&str; 4] = [UNKNOWN, "away", "refused", "connected"];
    RANKED.iter().position(|ranked| *ranked == state).unwrap_or(usize::MAX)
}

impl Row {
    fn new(agent: &str, state: &str) -> Self {
        Self { agent: agent.to_owned(), state: state.to_owned(), ..Self::default() }
    }

    /// Returns the agent's mode, or `None` if it has not connected since its principal started.
    pub(crate) fn reported_mode(&self) -> Option<Mode> {
        self.mode.as_deref()?.parse().ok()
    }

    /// Returns the word that tables show for the agent's state. In JSON and metrics, a sleeping agent is `away`.
    pub(crate) fn shown_state(&self) -> &str {
        if self.sleeping { "sleeping" } else { state_word(&self.state) }
    }

    /// Returns the versions of the agent, of Argo CD and of Kubernetes, with a dash for each unknown one.
    pub(crate) fn version_cells(&self) -> [&str; 3] {
        let Versions { agent, argocd, kubernetes } = &self.versions;
        [agent, argocd, kubernetes].map(|version| if version.is_empty() { "-" } else { version.as_str() })
    }

    /// Returns the labels in the form of a selector, which is empty if the cluster has none.
    pub(crate) fn label_text(&self) -> String {
        let labels: Vec<String> = self.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.join(",")
    }

    /// Returns the lines that describe the problems of the cluster's Argo CD, each followed by its remedy.
    pub(crate) fn argocd_problem_lines(&self) -> Vec<String> {
        // The current context is the control plane's, which a pasted command must not change.
        let kubectl = format!("kubectl --context {}", self.agent);
        let mut lines = Vec::new();
        for problem in &self.argocd_problems {
            lines.push(format!("warning: on {}, {}", self.agent, output::visible(&problem.message)));
            lines.extend(problem.remedy(&kubectl).map(|remedy| format!("  {remedy}")));
        }
        let differences = self.argocd_problems.iter().filter(|problem| problem.is_difference());
        let flags: BTreeSet<&str> = differences.map(|difference| self.upgrade_flag(difference)).collect();
        if !flags.is_empty() {
            let flags = String::from_iter(flags);
            lines.push(format!(
                "  review and run on that cluster what this prints: tiphys agent upgrade {}{flags}",
                self.agent
            ));
        }
        lines
    }

    /// Returns the flag that `agent upgrade` needs to end a difference, after a space, or an empty text if it needs none.
    fn upgrade_flag(&self, difference: &ArgoCdProblem) -> &'static str {
        // The other direction could prune workloads, because the cluster may lack a plugin.
        if difference.reason == reason::RENDERING_DIFFERS {
            return " --rendering control-plane";
        }
        if self.argocd_in_chart { "" } else { " --overwrite-settings" }
    }

    /// Returns true if a person should look at the agent. The states that somebody has asked for, such as a pause or a sleep, are
    /// no problem, and one that this release does not know is.
    pub(crate) fn has_problem(&self) -> bool {
        const EXPECTED: [&str; 5] = ["connected", "paused", "held", "advisory", "dormant"];
        let is_expected = self.sleeping || EXPECTED.contains(&self.state.as_str());
        !is_expected
            || self.held_deletions.is_some_and(|held| held > 0)
            || self.warning.is_some()
            || !self.argocd_problems.is_empty()
            || self.is_certificate_due
    }

    /// Combines the rows that two principals have for one agent. The result is the row with the higher [`Authority`], except for
    /// the numbers and the warning, which do not belong to a session.
    fn merge(self, other: Self) -> Self {
        // Any principal can get a request for the agent's cluster, and only that one counts it.
        let proxy_requests = match (self.proxy_requests, other.proxy_requests) {
            (Some(one), Some(other)) => Some(one + other),
            (one, other) => one.or(other),
        };
        // All principals that have not seen the agent since their start count the same stored deletions.
        let held_deletions = self.held_deletions.max(other.held_deletions);
        let warning = self.warning.clone().max(other.warning.clone());
        let best = if other.authority() > self.authority() { other } else { self };
        Self { held_deletions, warning, proxy_requests, ..best }
    }

    fn authority(&self) -> Authority {
        Authority {
            session_age: self.connected_seconds.map(|seconds| Reverse(seconds as u64)),
            is_connected: self.connected,
            state: rank_of(&self.state),
            outbox: self.outbox,
            events_sent: self.events_sent,
        }
    }

    /// Returns the cells of this row in the order of [`HEADER`], with a dash for each missing value.
    fn cells(&self) -> [String; 14] {
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let time = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), span);
        [
            self.agent.clone(),
            self.shown_state().to_owned(),
            self.mode.clone().unwrap_or_else(|| "-".to_owned()),
            time(self.connected_seconds.or(self.disconnected_seconds)),
            number(self.applications.map(|counts| counts.total)),
            number(self.applications.map(|counts| counts.problems)),
            number(self.outbox),
            number(self.held_deletions),
            time(self.oldest_seconds),
            time(self.lag_seconds),
            number(self.events_sent),
            number(self.events_received),
            number(self.proxy_requests),
            time(self.certificate_seconds),
        ]
    }
}

#[cfg(test)]
mod tests;
