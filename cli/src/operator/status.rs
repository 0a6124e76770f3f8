//! Builds the table of agents from the principal's metrics, for `status`, `top` and `agent list`.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde::Serialize;
use tiphys_core::process::clock;
use tiphys_kube::cluster_secret::{Summary, selection};

use super::agent_states::{AgentRow, state_word};
use super::client::{ApiClient, Metrics};
use super::scrape::Sample;
use super::selection::AGENTS;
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

/// Asks the principals for the state of the agents in `only`, or of all agents if it is empty. Also returns warnings about
/// principals whose agents may be missing. If no principal lists its agents, the cluster Secrets of `site` name them; without a
/// `site`, only the agents in the metrics get a row.
pub(crate) async fn read_fleet(
    principals: &ApiClient,
    site: Option<&Site>,
    only: &[String],
) -> Result<(Fleet, Vec<String>), Failure> {
    let (metrics, agents) = tokio::join!(principals.metrics(), principals.get::<Vec<AgentRow>>(AGENTS));
    let mut metrics = metrics?;

    // A principal of argocd-agent has no list of agents, and others may refuse it.
    let mut known: Vec<String> = match (&agents, site) {
        (Ok(agents), _) => agents.iter().map(|agent| agent.name.clone()).collect(),
        (Err(_), Some(site)) => {
            let secrets = site.api::<Secret>().list(&selection("")).await;
            let secrets = secrets.or_fail(format!("cannot list Secrets in namespace {}", site.namespace))?;
            secrets.iter().map(|secret| Summary::new(secret).name).collect()
        }
        (Err(_), None) => Vec::new(),
    };

    let is_wanted = |name: &str| only.is_empty() || only.iter().any(|wanted| wanted == name);
    known.retain(|name| is_wanted(name));
    metrics.samples.retain(|sample| sample.label("agent_name").is_none_or(is_wanted));
    let mut fleet = Fleet::of(&metrics.samples, &known, clock::now());
    fleet.add_details(agents.unwrap_or_default());
    Ok((fleet, warnings(principals, &metrics)))
}

/// Returns a line for each principal that has not answered or whose pod is stuck, and one if the site is on standby.
fn warnings(principals: &ApiClient, metrics: &Metrics) -> Vec<String> {
    let mut warnings = Vec::new();
    for error in &metrics.missing {
        warnings.push(format!("{error}: its agents may be missing here"));
    }
    for pod in &principals.stuck_pods {
        warnings.push(output::visible(&format!("{pod}; {}", pod.remedy())).into_owned());
    }
    let is_standby = metrics.samples.iter().any(|sample| {
        sample.name == "argocd_agent_ha_state"
            && sample.label("state") == Some("standby")
            && sample.value > 0.0
    });
    if is_standby {
        warnings.push(
            "this site is on standby and serves no agents: choose the other one with --context".to_owned(),
        );
    }
    warnings
}

/// The state of all agents at one moment.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Fleet {
    /// The number of agents that have an open stream to a principal.
    pub(crate) connected: u64,
    /// The number of resyncs since the principals started.
    pub(crate) resync_rounds: u64,
    /// The number of resources that those resyncs have repaired.
    pub(crate) resync_repaired: u64,
    /// The agents, sorted by name.
    pub(crate) agents: Vec<Row>,
    /// When the metrics were read.
    #[serde(skip)]
    at: Timestamp,
}

/// The state of an agent about which the metrics say nothing.
const UNKNOWN: &str = "unknown";

/// One agent's row in the table of `status`. A field is `None` if the principals have no metric for it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Row {
    pub(crate) agent: String,
    /// The agent's state as the principal names it, or [`UNKNOWN`].
    pub(crate) state: String,
    /// Whether the agent has an open stream to a principal.
    connected: bool,
    /// The address of the principal that the agent is connected to. It is absent if only one principal runs.
    pub(crate) principal: Option<String>,
    /// Why the agent cannot use its API server or, on a host without Kubernetes, its runner.
    pub(crate) cluster_problem: Option<String>,
    /// Why the principal refuses the agent, with the remedy, if its state is `refused`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<String>,
    mode: Option<String>,
    connected_seconds: Option<f64>,
    /// The number of changes that the agent has not acknowledged yet.
    outbox: Option<u64>,
    /// The age of the oldest of those changes.
    oldest_seconds: Option<f64>,
    /// How long the agent took to acknowledge the last change. The principal reports this for five minutes.
    lag_seconds: Option<f64>,
    /// The number of copies on the agent's cluster whose deletion is held until it is confirmed or its cause is fixed.
    held_deletions: Option<u64>,
    events_sent: Option<u64>,
    events_received: Option<u64>,
    proxy_requests: Option<u64>,
    /// The time until the agent's certificate expires.
    certificate_seconds: Option<f64>,
}

impl Fleet {
    /// Builds the state of the fleet from the metrics of all principals. The agents in `known` get a row even if no metric
    /// names them.
    pub(crate) fn of(samples: &[Sample], known: &[String], now: Timestamp) -> Self {
        let mut rows: BTreeMap<&str, Row> =
            known.iter().map(|name| (name.as_str(), Row::new(name, UNKNOWN))).collect();
        for sample in samples {
            let Some(agent) = sample.label("agent_name").filter(|agent| !agent.is_empty()) else { continue };
            let row = rows.entry(agent).or_insert_with(|| Row::new(agent, UNKNOWN));
            row.add_sample(sample, now.as_second() as f64);
        }
        let mut agents: Vec<Row> = rows.into_values().collect();

        // A principal of argocd-agent reports no states of agents, only how many are connected.
        let has_states = samples.iter().any(|sample| sample.name.starts_with("tiphys_"));
        let connected = if has_states {
            // The counters of a removed agent stay for some seconds, and must not bring its row back.
            agents.retain(|row| {
                row.state != UNKNOWN || row.held_deletions.is_some() || known.contains(&row.agent)
            });
            agents.iter().filter(|row| row.connected).count() as u64
        } else {
            sum_of(samples, "argocd_principal_connected_agents")
        };

        Self {
            connected,
            resync_rounds: sum_of(samples, "tiphys_principal_resync_rounds_total"),
            resync_repaired: sum_of(samples, "tiphys_principal_resync_repaired_total"),
            agents,
            at: now,
        }
    }

    /// Adds each agent's principal and problems from the principals' list of agents. An agent that is connected to a principal
    /// whose metrics were not read also gets its state from that list.
    pub(crate) fn add_details(&mut self, agents: Vec<AgentRow>) {
        for agent in agents {
            let Ok(index) = self.agents.binary_search_by(|row| row.agent.cmp(&agent.name)) else { continue };
            let row = &mut self.agents[index];
            row.refusal = agent.refusal;
            row.principal = agent.principal;
            row.cluster_problem = agent.details.cluster_problem;

            if row.state == UNKNOWN && row.principal.is_some() {
                row.state = if row.cluster_problem.is_some() {
                    "unreachable".to_owned()
                } else if agent.pauses.is_empty() {
                    "connected".to_owned()
                } else {
                    agent.state
                };
                row.connected = true;
                self.connected += 1;
            }
        }
    }

    pub(crate) fn row(&self, agent: &str) -> Option<&Row> {
        let index = self.agents.binary_search_by(|row| row.agent.as_str().cmp(agent)).ok()?;
        self.agents.get(index)
    }

    /// Returns the rows of the agents that are new or have another state than in `before`. Agents that are gone follow, with the
    /// state `removed`.
    pub(crate) fn changed_since(&self, before: &Self) -> Vec<Row> {
        let is_changed = |row: &&Row| before.row(&row.agent).is_none_or(|known| known.state != row.state);
        let mut changed: Vec<Row> = self.agents.iter().filter(is_changed).cloned().collect();
        let gone = before.agents.iter().filter(|row| self.row(&row.agent).is_none());
        changed.extend(gone.map(|row| Row::new(&row.agent, "removed")));
        changed
    }

    /// Returns one line with the fleet's totals and the time at which they were read.
    pub(crate) fn headline(&self) -> String {
        let queued = self.agents.iter().filter_map(|row| row.outbox).sum::<u64>();
        format!(
            "{} of {} connected, {} queued, {}, {}, at {}",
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

    /// Returns the rows with the worst first: disconnected agents, then those with another state than `connected`, then those
    /// with the most held deletions, then those with the oldest queued changes.
    pub(crate) fn worst_first(&self) -> Vec<Row> {
        let mut rows = self.agents.clone();
        // The sorts are stable, so the last one has the highest priority.
        rows.sort_by(|one, other| descending(one.oldest_seconds, other.oldest_seconds));
        rows.sort_by_key(|row| Reverse(row.held_deletions.unwrap_or_default()));
        rows.sort_by_key(|row| (row.connected, row.state == "connected"));
        rows
    }
}

/// Returns the sum over all series of a metric.
fn sum_of(samples: &[Sample], metric: &str) -> u64 {
    samples.iter().filter(|sample| sample.name == metric).map(|sample| sample.value).sum::<f64>() as u64
}

fn descending(one: Option<f64>, other: Option<f64>) -> Ordering {
    other.unwrap_or_default().total_cmp(&one.unwrap_or_default())
}

#[rustfmt::skip]
const HEADER: [&str; 12] = [
    "AGENT", "STATE", "MODE", "FOR", "QUEUE", "OLDEST", "LAG", "HELD", "SENT", "RECEIVED", "PROXY", "CERTIFICATE",
];

/// Returns a table with one row for each agent. A wide table also shows the principal that each is connected to.
pub(crate) fn table<'a>(rows: impl IntoIterator<Item = &'a Row>, is_wide: bool) -> Table {
    let mut header = HEADER.to_vec();
    if is_wide {
        header.push("PRINCIPAL");
    }
    let mut table = Table::new(&header);
    for row in rows {
        let principal = is_wide.then(|| row.principal.clone().unwrap_or_else(|| "-".to_owned()));
        table.row(row.cells().into_iter().chain(principal));
    }
    table
}

impl Row {
    fn new(agent: &str, state: &str) -> Self {
        Self { agent: agent.to_owned(), state: state.to_owned(), ..Self::default() }
    }

    /// Takes the state that a principal reports, unless another principal has reported a more specific one. Principals disagree
    /// because each reports an agent as `away` if it knows no session of it.
    fn set_state(&mut self, state: &str) {
        // The least specific state comes first. Any other state, such as `paused`, outranks these.
        const RANKED: [&str; 4] = [UNKNOWN, "away", "refused", "connected"];
        let rank = |state: &str| RANKED.iter().position(|ranked| *ranked == state).unwrap_or(usize::MAX);
        if rank(state) > rank(&self.state) {
            state.clone_into(&mut self.state);
        }
    }

    /// Fills the field that a sample about this agent belongs to. `now` is in seconds since 1970.
    fn add_sample(&mut self, sample: &Sample, now: f64) {
        let value = sample.value;
        let count = value as u64;
        match sample.name.as_str() {
            "tiphys_principal_agent_connected" => {
                self.connected |= value > 0.0;
                self.set_state(if value > 0.0 { "connected" } else { "away" });
                if let Some(mode) = sample.label("mode").filter(|mode| !mode.is_empty()) {
                    self.mode = Some(mode.to_owned());
                }
            }
            "tiphys_principal_agent_state" => self.set_state(sample.label("state").unwrap_or(UNKNOWN)),
            "tiphys_principal_agent_connection_start_timestamp_seconds" => {
                self.connected_seconds = Some((now - value).max(0.0));
            }
            "tiphys_principal_agent_certificate_expiry_timestamp_seconds" => {
                self.certificate_seconds = Some(value - now);
            }
            "tiphys_principal_outbox_entries" => self.outbox = Some(count),
            "tiphys_principal_outbox_oldest_seconds" => self.oldest_seconds = Some(value),
            // This metric has one series for each reason, and the row has their sum.
            "tiphys_principal_held_deletions" => *self.held_deletions.get_or_insert(0) += count,
            "tiphys_principal_agent_last_lag_seconds" => self.lag_seconds = Some(value),
            // argocd-agent uses the names without a prefix.
            "tiphys_principal_agent_events_sent_total" | "principal_events_sent" => {
                self.events_sent = Some(count);
            }
            "tiphys_principal_agent_events_received_total" | "principal_events_received" => {
                self.events_received = Some(count);
            }
            "argocd_principal_resource_proxy_requests_total" => self.proxy_requests = Some(count),
            _ => {}
        }
    }

    /// Returns the cells of this row in the order of [`HEADER`], with a dash for each missing value.
    fn cells(&self) -> [String; 12] {
        let number = |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
        let time = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), span);
        [
            self.agent.clone(),
            state_word(&self.state).to_owned(),
            self.mode.clone().unwrap_or_else(|| "-".to_owned()),
            time(self.connected_seconds),
            number(self.outbox),
            time(self.oldest_seconds),
            time(self.lag_seconds),
            number(self.held_deletions),
            number(self.events_sent),
            number(self.events_received),
            number(self.proxy_requests),
            time(self.certificate_seconds),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::scrape::parse;

    const TEXT: &str = "\
argocd_principal_connected_agents 1
tiphys_principal_agent_connected{agent_name=\"edge-1\",mode=\"managed\"} 1
tiphys_principal_agent_connected{agent_name=\"edge-2\",mode=\"autonomous\"} 0
tiphys_principal_agent_connection_start_timestamp_seconds{agent_name=\"edge-1\"} 1000
tiphys_principal_outbox_entries{agent_name=\"edge-1\"} 3
tiphys_principal_outbox_oldest_seconds{agent_name=\"edge-1\"} 0.25
tiphys_principal_agent_last_lag_seconds{agent_name=\"edge-1\"} 0.5
tiphys_principal_held_deletions{agent_name=\"edge-1\",reason=\"not-served\"} 2
tiphys_principal_held_deletions{agent_name=\"edge-1\",reason=\"too-many\"} 5
tiphys_principal_resync_rounds_total 4
";

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    #[test]
    fn disconnected_agents_are_sorted_first() {
        let fleet = Fleet::of(&parse(TEXT), &["edge-3".to_owned()], at(1090));
        let states: Vec<_> =
            fleet.agents.iter().map(|row| (row.agent.as_str(), row.state.as_str())).collect();
        assert_eq!(states, [("edge-1", "connected"), ("edge-2", "away"), ("edge-3", "unknown")]);
        let cells = fleet.agents[0].cells();
        assert_eq!(cells[..8], ["edge-1", "connected", "managed", "90s", "3", "250ms", "500ms", "7"]);
        assert_eq!(fleet.held_deletions(), 7);
        assert_eq!(fleet.worst_first()[2].agent, "edge-1");
        assert!(fleet.headline().starts_with("1 of 3 agents connected, 3 changes queued, 4 resyncs"));
    }

    #[test]
    fn agents_at_other_principals_are_connected() {
        let known = ["edge-2", "edge-3", "edge-4", "edge-5"].map(str::to_owned);
        let mut fleet = Fleet::of(&parse(TEXT), &known, at(1090));
        let agents = serde_json::json!([
            {"name": "edge-1", "state": "running", "pauses": [], "principal": "10.0.0.1:8005"},
            {"name": "edge-3", "state": "running", "pauses": [], "principal": "10.0.0.2:8005"},
            {"name": "edge-4", "state": "away", "pauses": []},
            {"name": "edge-5", "state": "running", "pauses": [], "principal": "10.0.0.2:8005", "cluster_problem": "refused"},
        ]);
        fleet.add_details(serde_json::from_value(agents).unwrap());
        let states: Vec<_> = fleet.agents.iter().map(|row| row.state.as_str()).collect();
        assert_eq!(states, ["connected", "away", "connected", "unknown", "unreachable"]);
        assert!(fleet.headline().starts_with("3 of 5 agents connected"));
    }

    #[test]
    fn principal_that_has_the_agent_decides_its_state() {
        let page = |state: &str, connected: u8| {
            format!(
                "tiphys_principal_agent_connected{{agent_name=\"a\",mode=\"\"}} {connected}\n\
                 tiphys_principal_agent_state{{agent_name=\"a\",state=\"{state}\"}} 1\n"
            )
        };
        for (state, connected) in [("paused", 1), ("connected", 1), ("dormant", 0)] {
            let (own, other) = (page(state, connected), page("away", 0));
            for pages in [format!("{own}{other}"), format!("{other}{own}")] {
                let fleet = Fleet::of(&parse(&pages), &[], at(0));
                assert_eq!((fleet.agents[0].state.as_str(), fleet.connected), (state, u64::from(connected)));
            }
        }
    }

    #[test]
    fn changes_are_new_states_and_removed_agents() {
        let before = Fleet::of(&parse(TEXT), &["edge-3".to_owned()], at(1090));
        let text =
            format!("{TEXT}tiphys_principal_agent_state{{agent_name=\"edge-1\",state=\"paused\"}} 1\n");
        let text = format!("{text}tiphys_principal_agent_events_sent_total{{agent_name=\"edge-3\"}} 1\n");
        let changed = Fleet::of(&parse(&text), &[], at(1091)).changed_since(&before);
        let states: Vec<_> = changed.iter().map(|row| (row.agent.as_str(), row.state.as_str())).collect();
        assert_eq!(states, [("edge-1", "paused"), ("edge-3", "removed")]);
    }

    #[test]
    fn durations_are_short() {
        let texts: Vec<String> = [-1.0, 0.0042, 1.5, 60.0, 600.0, 7200.0, 400_000.0].map(span).into();
        assert_eq!(texts, ["over", "4ms", "1.5s", "60s", "10m", "2h", "4d"]);
    }
}
