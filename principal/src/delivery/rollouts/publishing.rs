//! Publishes the proposals, votes and results of rollouts to Kafka. Only the principal that has written a step
//! publishes it.

use std::collections::BTreeMap;

use tiphys_model::AgentName;
use tiphys_rules::rollouts::command;
use tiphys_rules::rollouts::plan::Records;
use tiphys_rules::rollouts::record::{Change, Phase, Proposal, State};
use tiphys_rules::rollouts::report::{Report, Vote};

use super::Rollouts;
use crate::feed::{ProposalId, Record, Verdict};

/// The last published vote of each cluster, by the ID of the proposal. It covers only the changes that are in progress.
pub(super) type Published = BTreeMap<String, BTreeMap<AgentName, Vote>>;

fn id<'a>(rollout: &'a str, change: &Change, proposal: &'a Proposal) -> ProposalId<'a> {
    ProposalId { id: &proposal.id, rollout, change: change.number, wave: &proposal.wave }
}

impl Rollouts {
    /// Publishes the proposals and results that lie between two states of a rollout.
    pub(super) fn publish_steps(&self, rollout: &str, old: &State, new: &State) {
        let Some(feed) = &self.feed else { return };
        let reports = self.reports();
        let report = reports.iter().find(|report| report.name == rollout);
        let strength = report.and_then(|report| report.change.as_ref()).map_or(0, |change| change.strength);
        for record in steps(rollout, old, new, strength) {
            feed.push(&record);
        }
    }

    /// Publishes an approver's vote on the open proposal. `before` is the rollout's state in which the vote was cast. A vote
    /// that names no approver, and so overrides the wave, is not published here.
    pub(super) fn publish_vote(&self, rollout: &str, before: &State, vote: &command::Vote) {
        if let (Some(feed), Some(approver), Some(change)) = (&self.feed, &vote.approver, &before.change)
            && let Some(proposal) = change.proposal()
        {
            feed.push(&Record::vote(id(rollout, change, proposal), approver, vote.is_yes, &vote.reason));
        }
    }

    /// Publishes each cluster's vote that has become yes or no since the last pass. The planner derives these votes
    /// anew in each pass and stores them nowhere, so `published` remembers which ones Kafka has.
    pub(super) fn publish_votes(&self, records: &Records, reports: &[Report], published: &mut Published) {
        let Some(feed) = &self.feed else { return };
        // Only the proposals that are still in progress are carried over.
        let mut before = std::mem::take(published);
        for report in reports {
            let Some(change) = change_in_progress(records, report) else { continue };
            for proposal in &change.proposals {
                let mut votes = before.remove(&proposal.id).unwrap_or_default();
                let waves = report.waves.iter().filter(|wave| wave.name == proposal.wave);
                for cluster in waves.flat_map(|wave| &wave.clusters) {
                    let Some(vote @ (Vote::Yes | Vote::No)) = cluster.vote else { continue };
                    let former = votes.insert(cluster.agent.clone(), vote);
                    if former != Some(vote) {
                        let of = id(&report.name, change, proposal);
                        let is_yes = vote == Vote::Yes;
                        feed.push(&Record::vote(of, cluster.agent.as_str(), is_yes, &cluster.reason));
                    }
                }
                published.insert(proposal.id.clone(), votes);
            }
        }
    }
}

/// Returns the recorded change of a report's rollout, if it is in progress and the report is about that same change.
fn change_in_progress<'a>(records: &'a Records, report: &Report) -> Option<&'a Change> {
    let change = records.states.get(&report.name)?.change.as_ref()?;
    let reported = report.change.as_ref()?;
    (change.is_in_progress() && reported.number == change.number).then_some(change)
}

/// Returns the Kafka records for the steps between two states of a rollout: a proposal for each wave that has opened,
/// and a result for each that has passed or was rejected. A proposal whose change ends without a decision gets a
/// rejection, so that consumers see a result for every proposal.
fn steps<'a>(rollout: &'a str, old: &'a State, new: &'a State, strength: usize) -> Vec<Record<'a>> {
    let mut records = Vec::new();
    // `before` is the older state of the present change. It is `None` if the change is a new one, or has ended.
    let before = old.change.as_ref().filter(|old| new.change.as_ref().is_some_and(|new| new.id == old.id));
    if before.is_none()
        && let Some(ended) = &old.change
        && ended.phase == Phase::Open
        && let Some(open) = ended.proposal()
    {
        let reason = "a newer change has superseded it, or the rollout was released";
        records.push(Record::result(id(rollout, ended, open), Verdict::Rejected, reason));
    }
    let Some(change) = &new.change else { return records };
    for proposal in &change.proposals {
        let of = id(rollout, change, proposal);
        let known = before.and_then(|before| before.proposals.iter().find(|known| known.id == proposal.id));
        if known.is_none() {
            let mut revisions = change.revisions.clone();
            revisions.extend(change.exact_revisions.clone());
            records.push(Record::Proposal { of, revisions, summary: &change.summary, strength });
        }
        if proposal.is_passed && known.is_none_or(|known| !known.is_passed) {
            let reason = proposal.overridden_by.as_ref().map(|user| format!("{user} has passed it"));
            records.push(Record::result(of, Verdict::Accepted, &reason.unwrap_or_default()));
        }
    }

    // The proposals of a change that is undone after its acceptance have their results already.
    let is_newly_rejected = change.is_rejected() && before.is_none_or(Change::is_in_progress);
    if is_newly_rejected && let Some(last) = change.proposals.last() {
        records.push(Record::result(id(rollout, change, last), Verdict::Rejected, &change.reason));
    }
    records
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn state(change: &str, phase: &str, passed: &[bool]) -> State {
        let since = "2026-01-01T00:00:00Z";
        let proposal = |(at, is_passed)| json!({"id": format!("{change}{at}"), "wave": "w", "since": since, "isPassed": is_passed});
        let change = json!({
            "number": 1, "id": change, "summary": "", "revisions": {}, "isRetry": false, "phase": phase, "since": since,
            "proposals": passed.iter().enumerate().map(proposal).collect::<Vec<_>>(),
        });
        serde_json::from_value(json!({"mode": "holding", "change": change})).unwrap()
    }

    fn told(old: &State, new: &State) -> Vec<String> {
        let line = |record| {
            let record = json!(record);
            format!(
                "{} {}",
                record["ProposalID"].as_str().unwrap(),
                record["Status"].as_str().unwrap_or("opened")
            )
        };
        steps("shop", old, new, 0).iter().map(line).collect()
    }

    #[test]
    fn proposal_names_branches_and_edited_revisions() {
        let mut opened = state("a", "open", &[false]);
        let change = opened.change.as_mut().unwrap();
        change.summary = "1.2.2 → 1.2.3".to_owned();
        change.revisions.insert("main of values".to_owned(), "4f1c2aa".to_owned());
        change.exact_revisions.insert("1.2.3 of charts web".to_owned(), "1.2.3".to_owned());
        let records = json!(steps("shop", &State::default(), &opened, 0));
        let revisions = json!({"main of values": "4f1c2aa", "1.2.3 of charts web": "1.2.3"});
        assert_eq!(records[0]["Revisions"], revisions);
        assert_eq!(records[0]["Summary"], "1.2.2 → 1.2.3");
    }

    #[test]
    fn each_proposal_gets_one_result() {
        let (first, second) = (state("a", "open", &[false]), state("a", "open", &[true, false]));
        assert_eq!(told(&state("a", "capturing", &[]), &first), ["a0 opened"]);
        assert_eq!(told(&first, &second), ["a0 ACCEPTED", "a1 opened"]);
        assert_eq!(told(&second, &state("a", "accepted", &[true, true])), ["a1 ACCEPTED"]);
        let rejected = state("a", "rejected", &[true, false]);
        assert_eq!(told(&second, &rejected), ["a1 REJECTED"]);
        assert!(told(&rejected, &state("a", "rolledBack", &[true, false])).is_empty());
        assert!(told(&rejected, &state("b", "capturing", &[])).is_empty());
        assert_eq!(told(&second, &state("b", "capturing", &[])), ["a1 REJECTED"]);
        assert_eq!(told(&second, &State::default()), ["a1 REJECTED"]);
    }
}
