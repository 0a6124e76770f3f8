//! The timeline: deployments, failures, outages, pauses, rollouts and confirmed deletions, in order.
//!
//! It has no store of its own. Each answer is derived from the statuses of Applications, the registry of agents, the log of
//! pauses, the records of rollouts and the ConfigMap of held deletions. So all principals give the same one, also after a restart.

mod cache;
mod entries;
mod facts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::{Extension, Json};
use futures::future::try_join_all;
use http::StatusCode;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;
use tiphys_admin::confirmation_history::{self, PastConfirmation};
use tiphys_admin::held_deletion::CONFIG_MAP;
use tiphys_admin::timeline::Timeline;
use tiphys_kube::client::api_message;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::selector::Selector;
use tiphys_model::{AgentName, Object};
use tiphys_rules::pause::{Command, Record};
use tiphys_rules::rollouts::plan::key_of;
use tokio::task::{JoinError, spawn_blocking};

pub(crate) use self::cache::TimelineCache;
use self::entries::{Filter, Source};
use self::facts::Audience;
use super::web::search::group_of;
use crate::delivery::pause::PauseController;
use crate::delivery::rollouts::Rollouts;
use crate::endpoint::access::Credentials;
use crate::endpoint::row::{NUMBER, Parameter, Row, SELECTOR, TEXT};
use crate::endpoint::{FLEET, Parts, Refused};
use crate::fleet::registry::AgentRegistry;
use crate::fleet::sessions::roster::ListedAgent;

/// The number of threads among which the statuses are divided. The first request has to decompress all of them.
const READERS: usize = 4;
/// Time limit for reading the confirmed deletions, so that the rest is shown while the API server hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

const SEARCH: Parameter =
    ("search", TEXT, "Words that all occur in an entry, or in the name of its Application or agent");
const KIND: Parameter =
    ("kind", TEXT, "Only this kind: deployment, failure, outage, pause, rollout or deletion");
const SINCE: Parameter = ("since", TEXT, "Only from this time on, in RFC 3339");
const LIMIT: Parameter = ("limit", NUMBER, "Number of items; 50 if not given, 0 for all");
const OFFSET: Parameter = ("offset", NUMBER, "Number of items to skip");

/// Returns the rows of the fleet's timeline and of one agent's.
pub(super) fn rows() -> Vec<Row> {
    vec![
        Row::get("/api/timeline", FLEET, "The timeline of the fleet, newest first", of_fleet)
            .for_own_agents()
            .takes(&[SEARCH, KIND, SINCE, SELECTOR, LIMIT, OFFSET]),
        Row::get(
            "/api/agents/{agent}/timeline",
            FLEET,
            "The timeline of one cluster, without rollouts",
            of_agent,
        )
        .takes(&[SEARCH, KIND, SINCE, LIMIT, OFFSET]),
    ]
}

#[derive(Debug, Deserialize)]
struct Selection {
    /// A label selector for the cluster Secrets of the agents.
    #[serde(default)]
    selector: String,
}

async fn of_fleet(
    State(parts): State<Parts>,
    Extension(credentials): Extension<Credentials>,
    Query(Selection { selector }): Query<Selection>,
    Query(filter): Query<Filter>,
) -> Result<Json<Timeline>, Refused> {
    let own = credentials.own_agents(&parts, &selector).await?;
    let audience = if own.is_some() { Audience::OneAgent } else { Audience::Fleet };
    let selector = Selector::parse(&own.unwrap_or(selector))
        .map_err(|why| Refused(StatusCode::BAD_REQUEST, why.to_string()))?;
    let agents = select(&parts, |agent| selector.matches(&agent.labels))?;
    let scope = Scope { agents, is_whole_fleet: selector == Selector::default(), audience };
    answer(&parts, &scope, filter).await.map(Json)
}

/// Answers with the timeline of one agent, or 404 if it is unknown.
async fn of_agent(
    State(parts): State<Parts>,
    Path(name): Path<String>,
    Query(filter): Query<Filter>,
) -> Result<Json<Timeline>, Refused> {
    let agents = select(&parts, |agent| agent.listed.name.as_str() == name)?;
    if agents.is_empty() {
        return Err(Refused(StatusCode::NOT_FOUND, format!("there is no agent {name:?}")));
    }
    let scope = Scope { agents, is_whole_fleet: false, audience: Audience::OneAgent };
    answer(&parts, &scope, filter).await.map(Json)
}

/// The agents that a request is about.
struct Scope {
    agents: BTreeMap<AgentName, SelectedAgent>,
    /// True if the request has no selection. Agents that were removed then count, too.
    is_whole_fleet: bool,
    audience: Audience,
}

struct SelectedAgent {
    listed: ListedAgent,
    labels: BTreeMap<String, String>,
}

fn select(
    parts: &Parts,
    is_wanted: impl Fn(&SelectedAgent) -> bool,
) -> Result<BTreeMap<AgentName, SelectedAgent>, Refused> {
    let clusters = &parts.principal.applications.mapping.clusters;
    let mut selected = BTreeMap::new();
    for listed in parts.component::<PauseController>()?.roster() {
        let agent = SelectedAgent { labels: clusters.labels(&listed.name), listed };
        if is_wanted(&agent) {
            selected.insert(agent.listed.name.clone(), agent);
        }
    }
    Ok(selected)
}

/// An Application with the agent on whose cluster it runs.
type Placed = (AgentName, Arc<Object>);

async fn answer(parts: &Parts, scope: &Scope, filter: Filter) -> Result<Timeline, Refused> {
    let applications: Vec<Placed> =
        parts.principal.applications.all().filter(|(agent, _)| scope.has(agent)).collect();
    let cache = parts.component::<TimelineCache>()?;
    let (of_applications, confirmations) =
        tokio::join!(read_applications(&cache, &applications), read_confirmations(parts));

    let mut sources = of_applications.map_err(failed)?;
    let registry = parts.component::<AgentRegistry>()?;
    sources.extend(scope.outages(&registry, &applications));
    let log = parts.component::<PauseController>()?.log();
    sources.push(scope.pauses(&log, &applications));
    sources.extend(scope.rollouts(parts));
    let mut warnings = Vec::new();
    match confirmations {
        Ok(confirmations) => sources.extend(scope.deletions(&confirmations)),
        Err(why) => warnings
            .push(format!("confirmed deletions are not shown: cannot read ConfigMap {CONFIG_MAP}: {why}")),
    }

    let timeline = spawn_blocking(move || filter.list(&sources)).await.map_err(failed)?;
    Ok(Timeline { warnings, ..timeline })
}

fn failed(error: JoinError) -> Refused {
    Refused(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

/// Returns a source for each Application, in their order.
async fn read_applications(
    cache: &Arc<TimelineCache>,
    applications: &[Placed],
) -> Result<Vec<Source>, JoinError> {
    let mut readers = Vec::new();
    for share in applications.chunks(applications.len().div_ceil(READERS).max(1)) {
        let share = share.to_vec();
        let cache = Arc::clone(cache);
        readers.push(spawn_blocking(move || {
            let source = |(agent, application): Placed| Source {
                agents: vec![agent],
                subject: group_of(&application).to_owned(),
                application: application.name().to_owned(),
                facts: cache.facts(&application),
            };
            share.into_iter().map(source).collect::<Vec<Source>>()
        }));
    }
    let shares = try_join_all(readers).await?;
    Ok(shares.into_iter().flatten().collect())
}

/// Returns the past confirmations of deletions, or why they cannot be read.
async fn read_confirmations(parts: &Parts) -> Result<Vec<PastConfirmation>, String> {
    let maps = parts.api::<ConfigMap>();
    match tokio::time::timeout(READ_TIMEOUT, maps.get_opt(CONFIG_MAP)).await {
        Ok(Ok(map)) => Ok(map.as_ref().map(confirmation_history::read).unwrap_or_default()),
        Ok(Err(error)) => Err(api_message(&error)),
        Err(_) => Err("the API server does not answer in time".to_owned()),
    }
}

impl Scope {
    fn has(&self, agent: &AgentName) -> bool {
        self.is_whole_fleet || self.agents.contains_key(agent)
    }

    /// Returns a source for each agent, with its past disconnections and its present outage.
    fn outages(&self, registry: &AgentRegistry, applications: &[Placed]) -> Vec<Source> {
        let marked = self.first_marks(applications);
        let mut sources = Vec::new();
        for (name, SelectedAgent { listed, .. }) in &self.agents {
            let past = registry.past_outages(name);
            let mut found =
                facts::of_disconnections(&past, listed.disconnected_since, registry.may_sleep(name));
            if let (Some(status), Some(since)) = (&listed.status, marked.get(name)) {
                found.extend(facts::of_reported_outage(status, *since));
            }
            sources.push(Source { agents: vec![name.clone()], facts: found.into(), ..Source::default() });
        }
        sources
    }

    /// Returns when the first Application became `Unknown`, for each connected agent that reports an outage of its cluster. No other
    /// time of such an outage is stored.
    fn first_marks(&self, applications: &[Placed]) -> BTreeMap<AgentName, Timestamp> {
        let mut marked = BTreeMap::new();
        for (agent, application) in applications {
            let status = self.agents.get(agent).and_then(|agent| agent.listed.status.as_ref());
            if status.is_some_and(|status| status.cluster_problem.is_some() || status.stall.is_some())
                && let Some(time) = facts::marked_at(application)
            {
                let first = marked.entry(agent.clone()).or_insert(time);
                *first = time.min(*first);
            }
        }
        marked
    }

    /// Returns the commands in the fleet's log that select one of the agents, or exempt one of their Applications.
    fn pauses(&self, log: &[Record], applications: &[Placed]) -> Source {
        let mut keys = BTreeSet::new();
        if !self.is_whole_fleet {
            keys.extend(applications.iter().map(|(_, application)| key_of(application)));
        }
        let is_in_scope = |record: &Record| {
            if record.command == Command::Pass {
                return keys.contains(&record.application);
            }
            Selector::parse(&record.selector)
                .is_ok_and(|selector| self.agents.values().any(|agent| selector.matches(&agent.labels)))
        };
        let records = log.iter().filter(|record| self.is_whole_fleet || is_in_scope(record));
        Source {
            facts: records.map(|record| facts::of_command(record, self.audience)).collect(),
            ..Source::default()
        }
    }

    /// Returns a source for each rollout that has one of the agents in a wave.
    fn rollouts(&self, parts: &Parts) -> Vec<Source> {
        // Summaries and reasons are about all clusters of a rollout.
        if self.audience == Audience::OneAgent {
            return Vec::new();
        }
        let Some(rollouts) = parts.components.get::<Rollouts>() else { return Vec::new() };
        let reports = rollouts.reports();
        let mut sources = Vec::new();
        for report in reports.iter() {
            let mut clusters = report.waves.iter().flat_map(|wave| &wave.clusters);
            if self.is_whole_fleet || clusters.any(|cluster| self.has(&cluster.agent)) {
                let found = report.history.iter().rev().flat_map(facts::of_change).collect();
                sources.push(Source { subject: report.name.clone(), facts: found, ..Source::default() });
            }
        }
        sources
    }

    /// Returns a source for each confirmation that has deleted a copy of one of the agents.
    fn deletions(&self, confirmations: &[PastConfirmation]) -> Vec<Source> {
        let mut sources = Vec::new();
        for confirmation in confirmations {
            let agents: Vec<AgentName> =
                confirmation.agents.iter().filter(|agent| self.has(agent)).cloned().collect();
            if !agents.is_empty() {
                let fact = facts::of_confirmation(confirmation, self.audience);
                sources.push(Source { agents, facts: vec![fact].into(), ..Source::default() });
            }
        }
        sources
    }
}
