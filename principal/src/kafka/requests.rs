//! Turns records of other clients into commands for rollouts. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tiphys_core::text;
use tiphys_rollouts::command::{Command, Vote};
use tiphys_rollouts::record::{Change, Phase, State};

use crate::feed::record::Topic;

/// In bytes.
const MAX_VALUE: usize = 64 << 10;
/// In characters.
const MAX_TEXT: usize = 200;
/// Records carry the time of their producers, whose clocks may be behind by this much.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(10);

/// By the name of the rollout.
pub(crate) type States = BTreeMap<String, Arc<State>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Vote {
        proposal: String,
        voter: String,
        is_yes: bool,
        reason: String,
    },
    /// `sent` is known for a record that may have been read before.
    Retry {
        rollout: String,
        change: u64,
        sent: Option<Timestamp>,
    },
}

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

fn parse<T: DeserializeOwned>(value: &[u8], example: &'static str) -> Result<T, Ignored> {
    if value.len() > MAX_VALUE {
        return Err(Ignored::TooLarge);
    }
    // Serde would also take an array for a struct.
    let object = serde_json::from_slice(&text::to_utf8(value)).map(serde_json::Value::Object);
    object.and_then(serde_json::from_value).map_err(|_| Ignored::Unreadable(example))
}

fn plain(text: &str) -> String {
    text.chars().map(|c| if text::is_treacherous(c) { ' ' } else { c }).take(MAX_TEXT).collect()
}

fn changes(states: &States) -> impl Iterator<Item = (&String, &Change)> {
    states.iter().filter_map(|(name, state)| Some((name, state.change.as_ref()?)))
}

/// The time of the oldest record in this topic that can still count.
pub(super) fn relevant_since(topic: Topic, states: &States, now: Timestamp) -> Timestamp {
    let waits =
        |change: &&Change| if topic == Topic::Votes { change.is_in_progress() } else { change.is_rejected() };
    let times = changes(states).map(|(_, change)| change).filter(waits).map(|change| change.since);
    times.fold(now, Timestamp::min).saturating_sub(CLOCK_SKEW).unwrap_or(Timestamp::UNIX_EPOCH)
}

impl Request {
    pub(super) fn vote(value: &[u8], voters: &BTreeSet<String>) -> Result<Self, Ignored> {
        let VoteRecord { proposal, voter, vote, reason } =
            parse(value, r#"{"ProposalID": "…", "AgentID": "qa", "Vote": "yes"}"#)?;
        if !voters.contains(&voter) {
            return Err(Ignored::NoVoter(plain(&voter)));
        }
        let (is_yes, reason) = (matches!(vote, Ballot::Yes), plain(&reason.unwrap_or_default()));
        Ok(Self::Vote { proposal: plain(&proposal), voter, is_yes, reason })
    }

    pub(super) fn retry(value: &[u8], sent: Option<Timestamp>) -> Result<Self, Ignored> {
        let RetryRecord { rollout, change } = parse(value, r#"{"Rollout": "shop", "Change": 3}"#)?;
        let is_name = rollout.len() <= 253;
        if is_name { Ok(Self::Retry { rollout, change, sent }) } else { Err(Ignored::NotRejected) }
    }

    /// The rollout and its command; `None` if that is done already. The command checks again when it is written.
    pub(super) fn command<'a>(&self, states: &'a States) -> Result<Option<(&'a str, Command)>, Ignored> {
        match self {
            Self::Vote { proposal, voter, is_yes, reason } => {
                let (rollout, change, known) = changes(states)
                    .find_map(|(name, change)| {
                        Some((name, change, change.proposals.iter().find(|it| it.id == *proposal)?))
                    })
                    .ok_or(Ignored::NotOpen)?;
                let is_counted =
                    if *is_yes { known.approvals.contains_key(voter) } else { change.is_rejected() };
                if is_counted {
                    return Ok(None);
                }
                if known.is_passed || change.phase != Phase::Open {
                    return Err(Ignored::NotOpen);
                }
                let (approver, proposal) = (Some(voter.clone()), Some(proposal.clone()));
                let vote = Vote { is_yes: *is_yes, approver, wave: None, proposal, reason: reason.clone() };
                Ok(Some((rollout, Command::Vote(vote))))
            }
            Self::Retry { rollout, change: number, sent } => {
                let (rollout, state) = states.get_key_value(rollout).ok_or(Ignored::NotRejected)?;
                match &state.change {
                    Some(next) if next.is_retry && next.number.checked_sub(1) == Some(*number) => Ok(None),
                    Some(change) if change.number == *number && change.is_rejected() => match sent {
                        _ if state.is_proposed => Ok(None),
                        Some(sent) if *sent < change.since => Err(Ignored::Outdated),
                        Some(_) | None => Ok(Some((rollout, Command::Retry { change: *number }))),
                    },
                    Some(_) | None => Err(Ignored::NotRejected),
                }
            }
        }
    }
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
