//! Filters facts, and merges those that say the same about several clusters into one entry. No I/O.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use tiphys_admin::timeline::{DEFAULT_LIMIT, EntryKind, Timeline, TimelineEntry};
use tiphys_model::AgentName;

/// Equal facts within this time of the first become one entry. Argo CD polls Git every three minutes by default, so a commit
/// reaches all clusters within it.
const MERGE_TIME: SignedDuration = SignedDuration::from_mins(5);
/// The number of agents that an entry names.
const MAX_AGENTS: usize = 50;

/// One thing that has happened to a [`Source`]. Its fields become those of a [`TimelineEntry`].
#[derive(Clone, Debug)]
pub(super) struct Fact {
    pub(super) time: Timestamp,
    pub(super) kind: EntryKind,
    pub(super) is_problem: bool,
    pub(super) message: Box<str>,
    pub(super) detail: Box<str>,
    pub(super) revision: Box<str>,
    pub(super) by: Box<str>,
}

impl Fact {
    pub(super) fn new(time: Timestamp, kind: EntryKind, message: &str) -> Self {
        Self {
            time,
            kind,
            is_problem: kind == EntryKind::Failure,
            message: message.into(),
            detail: Box::default(),
            revision: Box::default(),
            by: Box::default(),
        }
    }
}

/// An Application, an agent, a rollout, a confirmation or the log of pauses, with its facts.
#[derive(Debug, Default)]
pub(super) struct Source {
    pub(super) agents: Vec<AgentName>,
    /// The name under which entries show the source. The Applications of one ApplicationSet share it.
    pub(super) subject: String,
    /// The name of the Application, which is only searched.
    pub(super) application: String,
    pub(super) facts: Arc<[Fact]>,
}

/// The query parameters of a timeline. A filter that is not given matches every fact.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// Words, separated by spaces. Each must occur in a text of the fact or in a name of its source.
    search: String,
    kind: Option<EntryKind>,
    since: Option<Timestamp>,
    /// The size of the page. `None` stands for the default size, and 0 for no limit.
    limit: Option<usize>,
    offset: usize,
}

/// A fact that matches the filter.
#[derive(Clone, Copy)]
struct Event<'a> {
    fact: &'a Fact,
    source: &'a Source,
    /// The position of the source in the list of all sources.
    origin: usize,
}

impl Filter {
    /// Returns the requested page of the entries that the matching facts make.
    pub(super) fn list(&self, sources: &[Source]) -> Timeline {
        let words: Vec<&str> = self.search.split_whitespace().collect();
        let mut events = Vec::new();
        for (origin, source) in sources.iter().enumerate() {
            let facts = source.facts.iter().filter(|fact| self.matches(source, fact, &words));
            events.extend(facts.map(|fact| Event { fact, source, origin }));
        }
        // Facts of the same time keep their order, in which a cause comes before its effect.
        events.sort_by_cached_key(|event| event.fact.time);

        let groups = merge(&events);
        let limit = match self.limit {
            None => DEFAULT_LIMIT,
            Some(0) => usize::MAX,
            Some(limit) => limit,
        };
        let page = groups.iter().rev().skip(self.offset).take(limit);
        Timeline { total: groups.len(), items: page.map(Group::entry).collect(), warnings: Vec::new() }
    }

    fn matches(&self, source: &Source, fact: &Fact, words: &[&str]) -> bool {
        self.kind.is_none_or(|kind| kind == fact.kind)
            && self.since.is_none_or(|since| since <= fact.time)
            && words.iter().all(|word| has_word(source, fact, word))
    }
}

/// Returns true if a word, which must not be empty, occurs in a fact or in a name of its source. The case of ASCII letters does
/// not matter. `AGENT/NAME` stands for all facts of that Application.
fn has_word(source: &Source, fact: &Fact, word: &str) -> bool {
    if let Some((place, name)) = word.split_once('/')
        && name == source.application
        && source.agents.iter().any(|agent| agent.as_str() == place)
    {
        return true;
    }
    let is_in = |text: &str| {
        text.as_bytes().windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
    };
    let texts: [&str; 6] =
        [&source.subject, &source.application, &fact.message, &fact.detail, &fact.revision, &fact.by];
    texts.into_iter().any(is_in) || source.agents.iter().any(|agent| is_in(agent.as_str()))
}

/// The events that become one entry.
struct Group<'a> {
    first: Event<'a>,
    later: Vec<Event<'a>>,
}

/// The parts in which the events of a group agree. Details differ too often, because they name pods and addresses.
#[derive(PartialEq, Eq, Hash)]
struct Likeness<'a> {
    subject: &'a str,
    message: &'a str,
    by: &'a str,
    is_problem: bool,
}

/// A group that further events may join.
struct OpenGroup {
    position: usize,
    began: Timestamp,
    /// The sources that the group has. A source joins only once, so that its own events stay in order.
    origins: HashSet<usize>,
}

/// Divides events, which must be sorted by time, into groups. Those are in the order of their first events.
fn merge<'a>(events: &[Event<'a>]) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    let mut open = HashMap::<Likeness<'a>, OpenGroup>::new();
    let mut cleaned = Timestamp::MIN;
    for &event in events {
        let Event { fact, source, origin } = event;
        let is_recent = |time: Timestamp| fact.time.duration_since(time) <= MERGE_TIME;
        if !is_recent(cleaned) {
            open.retain(|_, group| is_recent(group.began));
            // The empty room that a burst leaves would be scanned again each time.
            open.shrink_to_fit();
            cleaned = fact.time;
        }

        let likeness = Likeness {
            subject: &source.subject,
            message: &fact.message,
            by: &fact.by,
            is_problem: fact.is_problem,
        };
        if let Some(group) = open.get_mut(&likeness)
            && is_recent(group.began)
            && group.origins.insert(origin)
        {
            groups[group.position].later.push(event);
            continue;
        }
        open.insert(
            likeness,
            OpenGroup { position: groups.len(), began: fact.time, origins: HashSet::from([origin]) },
        );
        groups.push(Group { first: event, later: Vec::new() });
    }
    groups
}

impl Group<'_> {
    fn entry(&self) -> TimelineEntry {
        let Event { fact, source, .. } = self.first;
        let later_agents = self.later.iter().flat_map(|event| &event.source.agents);
        let agents: BTreeSet<&AgentName> = source.agents.iter().chain(later_agents).collect();
        TimelineEntry {
            time: fact.time,
            last_time: self.later.last().map_or(fact.time, |event| event.fact.time),
            kind: fact.kind.as_str().to_owned(),
            is_problem: fact.is_problem,
            subject: source.subject.clone(),
            message: fact.message.to_string(),
            detail: fact.detail.to_string(),
            revision: fact.revision.to_string(),
            by: fact.by.to_string(),
            clusters: agents.len(),
            agents: agents.into_iter().take(MAX_AGENTS).cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn source(agent: &str, facts: &[(i64, &str)]) -> Source {
        let facts = facts.iter().map(|(second, message)| Fact::new(at(*second), EntryKind::Outage, message));
        Source { agents: vec![AgentName::new(agent).unwrap()], facts: facts.collect(), ..Source::default() }
    }

    fn lines(filter: &Filter, sources: &[Source]) -> Vec<String> {
        let line = |entry: &TimelineEntry| {
            let agents: Vec<&str> = entry.agents.iter().map(AgentName::as_str).collect();
            format!("{} {} {}", entry.time.as_second(), entry.message, agents.join("+"))
        };
        filter.list(sources).items.iter().map(line).collect()
    }

    #[test]
    fn equal_facts_within_five_minutes_are_one_entry() {
        let sources = [
            source("b", &[(0, "down")]),
            source("a", &[(100, "up"), (300, "down")]),
            source("c", &[(301, "down")]),
        ];
        assert_eq!(lines(&Filter::default(), &sources), ["301 down c", "100 up a", "0 down a+b"]);
        assert_eq!(Filter::default().list(&sources).items[2].last_time, at(300));
    }

    #[test]
    fn repeated_fact_of_one_source_is_not_merged() {
        let sources = [source("a", &[(0, "down"), (10, "up"), (20, "down")])];
        assert_eq!(lines(&Filter::default(), &sources), ["20 down a", "10 up a", "0 down a"]);
    }

    #[test]
    fn large_entry_counts_all_clusters_and_names_some() {
        let sources: Vec<Source> =
            (0..1000).map(|number| source(&format!("a{number}"), &[(0, "down")])).collect();
        let timeline = Filter::default().list(&sources);
        assert_eq!(
            (timeline.total, timeline.items[0].clusters, timeline.items[0].agents.len()),
            (1, 1000, MAX_AGENTS)
        );
    }

    #[test]
    fn filters_and_pages_select_entries() {
        let sources = [source("edge", &[(0, "down"), (10, "up")]), source("far", &[(5, "down")])];
        let search = |text: &str| Filter { search: text.to_owned(), ..Filter::default() };
        let cases = [
            (search("DOWN fa"), vec!["5 down far"]),
            (search("up far"), vec![]),
            (Filter { kind: Some(EntryKind::Pause), ..Filter::default() }, vec![]),
            (Filter { since: Some(at(5)), ..Filter::default() }, vec!["10 up edge", "5 down far"]),
            (Filter { limit: Some(1), ..Filter::default() }, vec!["10 up edge"]),
            (Filter { limit: Some(0), offset: 1, ..Filter::default() }, vec!["0 down edge+far"]),
        ];
        for (filter, expected) in cases {
            assert_eq!(lines(&filter, &sources), expected, "{filter:?}");
        }
    }

    #[test]
    fn agent_and_name_select_one_application() {
        let shop = |agent: &str| Source { application: "shop".to_owned(), ..source(agent, &[(0, "down")]) };
        let filter = Filter { search: "edge/shop".to_owned(), ..Filter::default() };
        assert_eq!(lines(&filter, &[shop("edge"), shop("far")]), ["0 down edge"]);
    }
}
