//! Tells Kafka of proposals, votes and results. The principal that has written a step does.

use std::collections::BTreeMap;

use tiphys_core::model::AgentName;
use tiphys_rollouts::command;
use tiphys_rollouts::plan::Records;
use tiphys_rollouts::record::{Change, Phase, Proposal, State};
use tiphys_rollouts::report::{Report, Vote};

use super::Rollouts;
use crate::feed::record::{ProposalId, Record, Verdict};

/// The clusters' votes that were published, by the ID of a proposal of a change in progress.
pub(super) type Published = BTreeMap<String, BTreeMap<AgentName, Vote>>;

fn id<'a>(rollout: &'a str, change: &Change, proposal: &'a Proposal) -> ProposalId<'a> {
    ProposalId { id: &proposal.id, rollout, change: change.number, wave: &proposal.wave }
}

impl Rollouts {
    pub(super) fn publish_steps(&self, rollout: &str, old: &State, new: &State) {
        let Some(feed) = &self.feed else { return };
        let reports = self.reports();
        let report = reports.iter().find(|report| report.name == rollout);
        let strength = report.and_then(|report| report.change.as_ref()).map_or(0, |change| change.strength);
        steps(rollout, old, new, strength).iter().for_each(|record| feed.push(record));
    }

    /// `before` is the state in which the vote was cast.
    pub(super) fn publish_vote(&self, rollout: &str, before: &State, vote: &command::Vote) {
        if let (Some(feed), Some(approver), Some(change)) = (&self.feed, &vote.approver, &before.change)
            && let Some(proposal) = change.proposal()
        {
            feed.push(&Record::vote(id(rollout, change, proposal), approver, vote.is_yes, &vote.reason));
        }
    }

    /// Publishes the votes of clusters that have become yes or no. They are derived in each pass, and stored nowhere.
    pub(super) fn publish_votes(&self, records: &Records, reports: &[Report], published: &mut Published) {
        let Some(feed) = &self.feed else { return };
        let mut before = std::mem::take(published);
        for report in reports {
            let change = records.states.get(&report.name).and_then(|state| state.change.as_ref());
            let is_reported =
                |change: &&Change| report.change.as_ref().is_some_and(|it| it.number == change.number);
            let Some(change) = change.filter(|it| it.is_in_progress()).filter(is_reported) else { continue };
            for proposal in &change.proposals {
                let mut known = before.remove(&proposal.id).unwrap_or_default();
                for cluster in
                    report.waves.iter().filter(|it| it.name == proposal.wave).flat_map(|it| &it.clusters)
                {
                    let Some(vote @ (Vote::Yes | Vote::No)) = cluster.vote else { continue };
                    if known.insert(cluster.agent.clone(), vote) != Some(vote) {
                        let of = id(&report.name, change, proposal);
                        feed.push(&Record::vote(
                            of,
                            cluster.agent.as_str(),
                            vote == Vote::Yes,
                            &cluster.reason,
                        ));
                    }
                }
                published.insert(proposal.id.clone(), known);
            }
        }
    }
}

/// Each proposal gets a result, also if its change ends without a decision.
fn steps<'a>(rollout: &'a str, old: &'a State, new: &'a State, strength: usize) -> Vec<Record<'a>> {
    let mut records = Vec::new();
    let before = old.change.as_ref().filter(|old| new.change.as_ref().is_some_and(|new| new.id == old.id));
    if let (None, Some(ended @ Change { phase: Phase::Open, .. })) = (before, &old.change)
        && let Some(open) = ended.proposal()
    {
        let reason = "a newer change has superseded it, or the rollout was released";
        records.push(Record::result(id(rollout, ended, open), Verdict::Rejected, reason));
    }
    let Some(change) = &new.change else { return records };
    for proposal in &change.proposals {
        let of = id(rollout, change, proposal);
        let known = before.and_then(|before| before.proposals.iter().find(|it| it.id == proposal.id));
        if known.is_none() {
            records.push(Record::Proposal { of, revisions: &change.revisions, strength });
        }
        if proposal.is_passed && known.is_none_or(|known| !known.is_passed) {
            let reason = proposal.overridden_by.as_ref().map(|user| format!("{user} has passed it"));
            records.push(Record::result(of, Verdict::Accepted, &reason.unwrap_or_default()));
        }
    }
    if change.is_rejected() && before.is_none_or(|before| !before.is_rejected()) {
        let last = change.proposals.last().map(|last| id(rollout, change, last));
        records.extend(last.map(|of| Record::result(of, Verdict::Rejected, &change.reason)));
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
