//! Turns the records that other Kafka clients write into commands for rollouts, without any I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tiphys_model::text;
use tiphys_rules::rollouts::command::{Command, Vote};
use tiphys_rules::rollouts::record::{Change, Phase, State};

use super::encoding::Topic;

/// The size limit of a record's value, in bytes. A larger record is ignored.
const MAX_VALUE: usize = 64 << 10;
/// Texts from a record are cut off after this many characters, because they go into logs and into the rollout's record.
const MAX_TEXT: usize = 200;
/// The longest name that a Kubernetes object, and so a rollout, can have.
const MAX_NAME: usize = 253;
/// Records carry the time of their producers, whose clocks may be behind by this much.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(10);

/// The state of each rollout, by the rollout's name.
pub(crate) type States = BTreeMap<String, Arc<State>>;

/// A request that another Kafka client makes of a rollout: an approver's vote on a wave, or the retry of a rejected change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Vote {
        proposal: String,
        voter: String,
        is_yes: bool,
        reason: String,
    },
    /// Asks to propose a rejected change again. `sent` is the record's time, which is given only if the record may have
    /// been read before.
    Retry {
        rollout: String,
        change: u64,
        sent: Option<Timestamp>,
    },
}

/// The reason why a record is ignored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Ignored {
    #[error("it is larger than {MAX_VALUE} bytes")]
    TooLarge,
    #[error("it is not JSON like {0}")]
    Unreadable(&'static str),
    #[error("{0:?} is not in --kafka-voters")]
    NoVoter(String),
    #[error("no open wave has its ProposalID")]
    NotOpen,
    #[error("it does not name the current change of a rollout, or that change is not rejected")]
    NotRejected,
    #[error("it was sent before the change was rejected")]
    Outdated,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VoteRecord {
    #[serde(rename = "ProposalID")]
    proposal: String,
    #[serde(rename = "AgentID")]
    voter: String,
    vote: Ballot,
    reason: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Ballot {
    #[serde(alias = "YES", alias = "Yes")]
    Yes,
    #[serde(alias = "NO", alias = "No")]
    No,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RetryRecord {
    rollout: String,
    change: u64,
}

/// Parses a record's value as a JSON object. `example` shows the expected form in the error.
fn parse<T: DeserializeOwned>(value: &[u8], example: &'static str) -> Result<T, Ignored> {
    if value.len() > MAX_VALUE {
        return Err(Ignored::TooLarge);
    }
    // Serde would also take an array for a struct.
    let object = serde_json::from_slice(&text::to_utf8(value)).map(serde_json::Value::Object);
    object.and_then(serde_json::from_value).map_err(|_| Ignored::Unreadable(example))
}

/// Makes a text from a record safe to show: replaces control and other misleading characters, and cuts it off.
fn plain(text: &str) -> String {
    text.chars().map(|c| if text::is_treacherous(c) { ' ' } else { c }).take(MAX_TEXT).collect()
}

fn changes(states: &States) -> impl Iterator<Item = (&String, &Change)> {
    states.iter().filter_map(|(name, state)| Some((name, state.change.as_ref()?)))
}

/// Returns the time of the oldest record in this topic that can still count. Votes count for changes in progress, and
/// retries for rejected ones, so this is the earliest time of such a change, less [`CLOCK_SKEW`].
pub(super) fn relevant_since(topic: Topic, states: &States, now: Timestamp) -> Timestamp {
    let mut earliest = now;
    for (_, change) in changes(states) {
        let awaits_records =
            if topic == Topic::Votes { change.is_in_progress() } else { change.is_rejected() };
        if awaits_records {
            earliest = earliest.min(change.since);
        }
    }
    earliest.saturating_sub(CLOCK_SKEW).unwrap_or(Timestamp::UNIX_EPOCH)
}

impl Request {
    /// Parses a record's value as a vote. Fails unless its author is one of `voters`.
    pub(super) fn vote(value: &[u8], voters: &BTreeSet<String>) -> Result<Self, Ignored> {
        let VoteRecord { proposal, voter, vote, reason } =
            parse(value, r#"{"ProposalID": "…", "AgentID": "qa", "Vote": "yes"}"#)?;
        if !voters.contains(&voter) {
            return Err(Ignored::NoVoter(plain(&voter)));
        }
        let is_yes = matches!(vote, Ballot::Yes);
        let reason = plain(&reason.unwrap_or_default());
        Ok(Self::Vote { proposal: plain(&proposal), voter, is_yes, reason })
    }

    pub(super) fn retry(value: &[u8], sent: Option<Timestamp>) -> Result<Self, Ignored> {
        let RetryRecord { rollout, change } = parse(value, r#"{"Rollout": "shop", "Change": 3}"#)?;
        if rollout.len() > MAX_NAME {
            return Err(Ignored::NotRejected);
        }
        Ok(Self::Retry { rollout, change, sent })
    }

    /// Returns the name of the rollout that this request is for, and the command to give it. Returns `None` if the
    /// request has been carried out already, and an error if it matches no open wave or rejected change in `states`, or is older
    /// than the rejection. The command checks the rollout's state again when it is written.
    pub(super) fn command<'a>(&self, states: &'a States) -> Result<Option<(&'a str, Command)>, Ignored> {
        match self {
            Self::Vote { proposal, voter, is_yes, reason } => {
                vote_command(states, proposal, voter, *is_yes, reason)
            }
            Self::Retry { rollout, change, sent } => retry_command(states, rollout, *change, *sent),
        }
    }
}

/// Finds the rollout that has the proposal with this ID, and returns its name and the command for the vote. Returns
/// `None` if this voter's yes is counted already, or for a no if the change is rejected already, by anybody. Returns an error
/// if the proposal is unknown or no longer open.
fn vote_command<'a>(
    states: &'a States,
    proposal_id: &str,
    voter: &str,
    is_yes: bool,
    reason: &str,
) -> Result<Option<(&'a str, Command)>, Ignored> {
    let found = changes(states).find_map(|(rollout, change)| {
        let proposal = change.proposals.iter().find(|proposal| proposal.id == proposal_id)?;
        Some((rollout, change, proposal))
    });
    let (rollout, change, proposal) = found.ok_or(Ignored::NotOpen)?;

    let is_counted = if is_yes { proposal.approvals.contains_key(voter) } else { change.is_rejected() };
    if is_counted {
        return Ok(None);
    }
    if proposal.is_passed || change.phase != Phase::Open {
        return Err(Ignored::NotOpen);
    }

    let vote = Vote {
        is_yes,
        approver: Some(voter.to_owned()),
        change: None,
        wave: None,
        proposal: Some(proposal_id.to_owned()),
        reason: reason.to_owned(),
    };
    Ok(Some((rollout, Command::Vote(vote))))
}

/// Returns the rollout's name and the command that proposes its rejected change `number` again. Returns `None` if that
/// retry has been requested or begun already, and an error if the change is not the rollout's current, rejected one.
///
/// `sent` is the time of a record that may have been read before. If it is older than the rejection, that is an error, too.
fn retry_command<'a>(
    states: &'a States,
    rollout: &str,
    number: u64,
    sent: Option<Timestamp>,
) -> Result<Option<(&'a str, Command)>, Ignored> {
    let (rollout, state) = states.get_key_value(rollout).ok_or(Ignored::NotRejected)?;
    let change = state.change.as_ref().ok_or(Ignored::NotRejected)?;

    let has_been_retried = change.is_retry && change.number.checked_sub(1) == Some(number);
    if has_been_retried {
        return Ok(None);
    }
    if change.number != number || !change.is_rejected() {
        return Err(Ignored::NotRejected);
    }
    if state.is_proposed {
        return Ok(None);
    }
    if sent.is_some_and(|sent| sent < change.since) {
        return Err(Ignored::Outdated);
    }
    Ok(Some((rollout, Command::Retry { change: number })))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const SINCE: &str = "2026-01-01T12:00:00Z";

    fn states(phase: &str) -> States {
        let proposal = |id, is_passed| json!({"id": id, "wave": id, "since": SINCE, "isPassed": is_passed, "approvals": {"ops": "x"}});
        let change = json!({
            "number": 3, "id": "c", "summary": "", "revisions": {}, "isRetry": false, "phase": phase, "since": SINCE,
            "proposals": [proposal("first", true), proposal("second", false)],
        });
        let state = serde_json::from_value(json!({"mode": "holding", "change": change})).unwrap();
        [("shop".to_owned(), Arc::new(state))].into()
    }

    fn vote(value: &Value) -> Result<Request, Ignored> {
        Request::vote(value.to_string().as_bytes(), &["qa".to_owned(), "ops".to_owned()].into())
    }

    #[test]
    fn vote_counts_once_for_a_voter_in_the_open_wave() {
        let (open, rejected) = (states("open"), states("rejected"));
        let counts = |proposal: &str, voter: &str, states| {
            let request = vote(&json!({"ProposalID": proposal, "AgentID": voter, "Vote": "yes"}))?;
            request.command(states).map(|command| command.is_some())
        };
        assert_eq!(counts("second", "qa", &open), Ok(true));
        assert_eq!(counts("second", "ops", &open), Ok(false));
        assert_eq!(counts("second", "edge-1", &open), Err(Ignored::NoVoter("edge-1".to_owned())));
        for (proposal, states) in [("first", &open), ("other", &open), ("", &open), ("second", &rejected)] {
            assert_eq!(counts(proposal, "qa", states), Err(Ignored::NotOpen), "{proposal}");
        }
    }

    #[test]
    fn unreadable_and_huge_votes_are_ignored() {
        let with = |ballot: Value, reason: String| json!({"ProposalID": "p", "AgentID": "qa", "Vote": ballot, "Reason": reason});
        for bad in [json!(["p", "qa", "yes", ""]), json!({}), json!(null), with(json!(true), String::new())] {
            assert!(matches!(vote(&bad), Err(Ignored::Unreadable(_))), "{bad}");
        }
        assert_eq!(vote(&with(json!("no"), "x".repeat(MAX_VALUE))), Err(Ignored::TooLarge));
        let Ok(Request::Vote { reason, .. }) = vote(&with(json!("NO"), "a\n\u{1b}b".to_owned())) else {
            panic!()
        };
        assert_eq!(reason, "a  b");
    }

    #[test]
    fn retry_needs_the_current_rejected_change() {
        let since: Timestamp = SINCE.parse().unwrap();
        let counts = |change: u64, phase, sent| {
            let request =
                Request::retry(json!({"Rollout": "shop", "Change": change}).to_string().as_bytes(), sent)?;
            request.command(&states(phase)).map(|command| command.is_some())
        };
        assert_eq!(counts(3, "rejected", None), Ok(true));
        assert_eq!(counts(3, "rolledBack", Some(since)), Ok(true));
        assert_eq!(counts(3, "rejected", Some(since - SignedDuration::from_secs(1))), Err(Ignored::Outdated));
        assert_eq!(counts(2, "rejected", None), Err(Ignored::NotRejected));
        assert_eq!(counts(3, "open", None), Err(Ignored::NotRejected));
    }

    #[test]
    fn reading_begins_before_the_oldest_waiting_change() {
        let (since, now): (Timestamp, Timestamp) =
            (SINCE.parse().unwrap(), "2026-02-01T00:00:00Z".parse().unwrap());
        assert_eq!(relevant_since(Topic::Votes, &states("open"), now), since - CLOCK_SKEW);
        assert_eq!(relevant_since(Topic::Votes, &states("rejected"), now), now - CLOCK_SKEW);
        assert_eq!(relevant_since(Topic::Proposals, &states("rejected"), now), since - CLOCK_SKEW);
    }
}
