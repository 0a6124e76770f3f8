//! Decides about a cluster that has followed its branches further than the planner knew when it pinned it.
//!
//! Its agent keeps that deployment, as [`crate::rollout_pin`] describes. The principal does not read Git, so it knows the order of
//! commits only from its own changes. A deployment that none of them has may be newer than all, and stays until a scout has looked
//! again.

use super::members::Held;
use super::{Planner, changes};
use crate::pinning::{Revisions, Spec};
use crate::readiness::deployments;
use crate::rollouts::record::{At, Change, Entry, Phase, State};

/// The change to which a deployment belongs.
#[derive(Clone, Copy)]
struct Place {
    /// It is 0 for a deployment that is older than the history.
    number: u64,
    is_rolled_back: bool,
}

impl Planner<'_> {
    /// Answers each agent that keeps a deployment: the pin replaces that, or the cluster is pinned to it.
    pub(super) fn answer_followers(&mut self, memory: &changes::Memory) {
        let is_capturing = self.state.change.as_ref().is_some_and(|change| memory.is_capturing(change));
        let is_in_progress = self.state.change.as_ref().is_some_and(Change::is_in_progress);
        for cluster in &mut self.clusters {
            let mut has_unknown = false;
            for held in &mut cluster.held {
                let Some(running) = unanswered_deployment(held) else { continue };
                let place = place_of(&running, held, self.state);
                // A cluster can skip a change only when that is in its entries. Its agent keeps the deployment until then.
                if place.is_none() && is_capturing {
                    continue;
                }
                has_unknown |= place.is_none();
                answer(&mut held.entry, running, place, self.state.accepted_number());
            }
            // The change could take the cluster back, and its other Applications must not vote for this one.
            if has_unknown && is_in_progress {
                for held in &mut cluster.held {
                    if let Some(next) = held.entry.next.take() {
                        held.entry.skipped = Some(next);
                    }
                }
            }
        }
    }
}

/// Returns the spec that the agent keeps, unless the entry has taken account of it.
fn unanswered_deployment(held: &Held<'_>) -> Option<Spec> {
    let application = held.application;
    if held.stored.at != At::Pinned || !application.agent_hold.is_ahead {
        return None;
    }
    let entry = &held.entry;
    let running = match application.status.compared_pin(&application.original) {
        Some(running) => running,
        None => deployments::compared(&application.object, entry.pinned()).filter(|it| !it.floats())?,
    };
    let id = running.deployment_id();
    (id != held.stored.pinned().deployment_id() && Some(id) != held.stored.replaces).then_some(running)
}

/// Returns `None` if no change has this deployment, or its manifests.
fn place_of(running: &Spec, held: &Held<'_>, state: &State) -> Option<Place> {
    let entry = &held.entry;
    let is_running = |spec: &Spec| spec.deployment_id() == running.deployment_id();
    let accepted = |number| Some(Place { number, is_rolled_back: false });
    if is_running(entry.newest_accepted()) {
        return accepted(state.accepted_number());
    }
    if is_running(&entry.accepted) {
        return accepted(0);
    }

    let has_accepted_sources =
        [&entry.accepted, entry.newest_accepted()].iter().any(|it| it.sources() == running.sources());
    let followed = held.application.original.resolve(running.targets()).unwrap_or_default();
    let has_commits_of = |number: u64, revisions: &Revisions| {
        let is_of_change = |(branch, revision): (&String, &String)| {
            revisions.get(branch) == Some(revision)
                || state.unchanged.iter().any(|it| it.change == number && it.revision == *revision)
        };
        has_accepted_sources && !followed.is_empty() && followed.iter().all(is_of_change)
    };
    let has_it = |change: &&Change| {
        has_commits_of(change.number, &change.revisions)
            || entry.next_of(change).is_some_and(|next| is_running(&next.spec))
    };
    match state.changes().rfind(has_it) {
        Some(change) => {
            Some(Place { number: change.number, is_rolled_back: change.phase == Phase::RolledBack })
        }
        None if has_commits_of(0, &Revisions::new()) => accepted(0),
        None => None,
    }
}

/// `accepted` is the number of the newest accepted change.
fn answer(entry: &mut Entry, running: Spec, place: Option<Place>, accepted: u64) {
    entry.replaces = Some(running.deployment_id());
    if place.is_none_or(|place| place.number >= accepted) {
        entry.skip_late();
    }
    let has_newest_change = entry.next.as_ref().is_some_and(|next| next.is_given);
    let has_accepted_change = entry.late.is_none() || entry.is_catching_up();
    match place {
        Some(place) if place.is_rolled_back && !has_newest_change => entry.mark_as_rollback(),
        // The pin is at least as new.
        Some(place) if has_newest_change || (has_accepted_change && place.number <= accepted) => {}
        Some(_) | None => entry.stay_at(running),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use serde_json::{Value, json};
    use tiphys_model::AgentName;
    use tiphys_model::argocd::AHEAD_OF_ROLLOUT;

    use super::*;
    use crate::rollout_pin::Purpose;
    use crate::rollouts::plan::Application;
    use crate::rollouts::record::{Next, Unchanged};

    fn commit(digit: u64) -> String {
        digit.to_string().repeat(40)
    }

    fn written(path: &str, target: &str) -> Value {
        json!({"source": {"repoURL": "https://git.example.com/shop.git", "path": path, "targetRevision": target}})
    }

    fn spec(path: &str, digit: u64) -> Spec {
        Spec::of(&written(path, &commit(digit)))
    }

    /// Returns the change with this number, which is also the digit of its commit.
    fn change(number: u64, phase: &str) -> Change {
        let revisions = Spec::of(&written("web", "main")).resolve(&[commit(number)]);
        let change = json!({
            "number": number, "id": number.to_string(), "summary": "", "revisions": revisions, "isRetry": false,
            "phase": phase, "since": Timestamp::UNIX_EPOCH,
        });
        serde_json::from_value(change).unwrap()
    }

    /// Returns an entry that has accepted change 2.
    fn entry() -> Entry {
        Entry::new("shop", spec("web", 2), Timestamp::UNIX_EPOCH)
    }

    fn with_held<T>(stored: &Entry, status: &Value, read: impl FnOnce(&Held<'_>) -> T) -> T {
        let original = json!({"metadata": {}, "spec": written("web", "main"), "status": status});
        let application = &Arc::new(Application::new(Arc::new(serde_json::from_value(original).unwrap())));
        let agent = &AgentName::new("edge-1").unwrap();
        read(&Held { agent, key: "edge-1/web", application, stored, entry: stored.clone() })
    }

    #[test]
    fn kept_deployment_needs_an_answer_until_a_pin_names_it() {
        let replacing = Entry { replaces: Some(spec("web", 3).deployment_id()), ..entry() };
        for (case, stored, condition, path, digit, is_unanswered) in [
            ("kept", entry(), AHEAD_OF_ROLLOUT, "web", 3, true),
            ("kept from before an edit", entry(), AHEAD_OF_ROLLOUT, "old", 3, true),
            ("only an old status", entry(), "Other", "web", 3, false),
            ("a scout again", Entry { at: At::Scout, ..entry() }, AHEAD_OF_ROLLOUT, "web", 3, false),
            ("pinned", entry(), AHEAD_OF_ROLLOUT, "web", 2, false),
            ("replaced", replacing, AHEAD_OF_ROLLOUT, "web", 3, false),
        ] {
            let status = json!({"sync": {"comparedTo": written(path, &commit(digit))}, "conditions": [{"type": condition}]});
            assert_eq!(with_held(&stored, &status, unanswered_deployment).is_some(), is_unanswered, "{case}");
        }
    }

    #[test]
    fn deployment_is_placed_by_its_commit_and_its_sources() {
        let unchanged = [(7, 0), (8, 1)].map(|(digit, change)| Unchanged { revision: commit(digit), change });
        let state = State {
            history: vec![change(1, "accepted"), change(2, "accepted"), change(3, "rolledBack")],
            change: Some(change(4, "open")),
            unchanged: unchanged.to_vec(),
            ..State::default()
        };
        let stored = Entry { next: Some(Next::new(&change(4, "open"), spec("edited", 4))), ..entry() };
        for (path, digit, expected) in [
            ("web", 1, Some((1, false))),
            ("web", 2, Some((2, false))),
            ("web", 3, Some((3, true))),
            ("edited", 4, Some((4, false))),
            ("web", 7, Some((0, false))),
            ("web", 8, Some((1, false))),
            ("web", 9, None),
            ("edited", 1, None),
        ] {
            let place = with_held(&stored, &json!({}), |held| place_of(&spec(path, digit), held, &state));
            assert_eq!(place.map(|it| (it.number, it.is_rolled_back)), expected, "{path} at {digit}");
        }
    }

    #[test]
    fn pin_replaces_only_an_older_or_rolled_back_deployment() {
        use Purpose::{Rollback, Stay, Step};

        let mut with_change = Entry { next: Some(Next::new(&change(4, "open"), spec("web", 4))), ..entry() };
        with_change.give(&change(4, "open"));
        let latecomer = Entry { accepted: spec("web", 0), late: Some(spec("web", 2)), ..entry() };
        for (case, mut entry, number, is_rolled_back, (pin, purpose, is_late)) in [
            ("older", entry(), 1, false, (2, Step, false)),
            ("newer", entry(), 3, false, (3, Stay, false)),
            ("rolled back", entry(), 3, true, (2, Rollback, false)),
            ("older than the open change", with_change.clone(), 3, false, (4, Step, false)),
            ("rolled back before the open change", with_change, 3, true, (4, Step, false)),
            ("still late", latecomer.clone(), 1, false, (1, Stay, true)),
            ("no longer late", latecomer, 2, false, (2, Step, false)),
        ] {
            answer(&mut entry, spec("web", number), Some(Place { number, is_rolled_back }), 2);
            assert_eq!(entry.pinned().targets(), [commit(pin)], "{case}");
            assert_eq!((entry.purpose, entry.late.is_some()), (Some(purpose), is_late), "{case}");
        }
    }
}
