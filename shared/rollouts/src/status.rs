//! The status of an Application as a vote on a spec.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{annotation, is_application};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::text::is_treacherous;

use crate::report::Vote;
use crate::spec::{Digest, Revisions, Sources, Spec, text};

/// Argo CD's times have whole seconds. So the health in a status that is not `Synced` may be from before the end of the sync.
const AMBIGUOUS_FOR: SignedDuration = SignedDuration::from_secs(5);
/// Manifests that cannot be rendered are a no after this time. A short outage of Git must not reject a change.
const UNRENDERED_FOR: SignedDuration = SignedDuration::from_mins(5);
/// A sync that is retried without a limit is a no after as many retries as Argo CD makes by default.
const DEFAULT_RETRIES: u64 = 5;
/// Characters of a message.
const MAX_MESSAGE: usize = 300;

/// The parts of a status that decide.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// With the namespace of the destination.
    compared: Option<(Sources, String)>,
    sync: Comparison,
    revisions: Vec<String>,
    health: String,
    last_operation: Option<Operation>,
    has_open_operation: bool,
    reconciled: Option<Timestamp>,
    is_refreshing: bool,
    pub(crate) has_children: bool,
    /// The message of its first condition that is an error.
    error: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Comparison {
    Synced,
    /// It is out of sync only by resources that wait for pruning.
    Unpruned,
    OutOfSync,
    #[default]
    Unknown,
}

#[derive(Clone, Debug)]
struct Operation {
    phase: String,
    started: String,
    finished: Option<Timestamp>,
    sources: Option<Digest>,
    revisions: Vec<String>,
    /// Neither a dry run, nor a person's sync of some resources.
    is_whole: bool,
    is_retried: bool,
    fails_for_ever: bool,
    message: String,
}

/// A vote with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) vote: Vote,
    pub(crate) reason: String,
    /// The vote counts at this age, even without a soak time.
    pub(crate) min_age: SignedDuration,
    /// Argo CD will not try by itself.
    pub(crate) needs_sync: bool,
}

impl Verdict {
    pub(crate) fn new(vote: Vote, reason: impl Into<String>) -> Self {
        Self { vote, reason: reason.into(), min_age: SignedDuration::ZERO, needs_sync: false }
    }
}

impl Status {
    pub fn of(application: &Object) -> Self {
        let status = application.parse_status(&[]).unwrap_or_default();
        let (sync, state) = (&status["sync"], &status["operationState"]);
        let resources = || status["resources"].as_array().into_iter().flatten();
        let mut differing = resources().filter(|it| it["status"] == "OutOfSync").peekable();
        let is_unpruned = differing.peek().is_some() && differing.all(|it| it["requiresPruning"] == true);
        let last_operation = state.is_object().then(|| Operation::of(state));
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let namespace = text(&sync["comparedTo"]["destination"]["namespace"]).to_owned();
        Self {
            compared: Sources::of(&sync["comparedTo"]).map(|sources| (sources, namespace)),
            sync: match text(&sync["status"]) {
                "Synced" => Comparison::Synced,
                "OutOfSync" if is_unpruned => Comparison::Unpruned,
                "OutOfSync" => Comparison::OutOfSync,
                _ => Comparison::Unknown,
            },
            revisions: revisions(sync),
            health: line(text(&status["health"]["status"])),
            last_operation,
            has_open_operation: application.field("operation").is_some(),
            reconciled: text(&status["reconciledAt"]).parse().ok(),
            is_refreshing: application.annotation(annotation::REFRESH).is_some(),
            has_children: resources().any(is_application),
            error: conditions
                .find(|it| text(&it["type"]).ends_with("Error"))
                .map(|it| line(cause(text(&it["message"])))),
        }
    }

    pub(crate) fn is_about(&self, spec: &Spec) -> bool {
        self.compared.as_ref().is_some_and(|(sources, namespace)| {
            spec.has_sources(&sources.digest)
                && sources.targets == spec.targets()
                && namespace == spec.namespace()
        })
    }

    fn is_synced(&self, spec: &Spec) -> bool {
        // Argo CD starts no sync for resources that it may not prune.
        self.sync == Comparison::Synced || (self.sync == Comparison::Unpruned && !spec.prunes())
    }

    /// The last operation, if it deploys what this status is compared to. The scout has run it with the name of the branch.
    fn operation_for(&self, spec: &Spec) -> Option<&Operation> {
        self.last_operation.as_ref().filter(|operation| {
            operation.revisions == self.revisions
                && operation.sources.as_ref().is_none_or(|it| spec.has_sources(it))
        })
    }

    /// The start of the last operation, if that has failed.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.last_operation.as_ref().filter(|it| it.has_failed()).map(|it| it.started.as_str())
    }

    /// `overruled`: the start of a failed operation that is to be tried again.
    pub(crate) fn vote(&self, spec: &Spec, overruled: Option<&str>) -> Verdict {
        let wait = |reason: &str| Verdict::new(Vote::Wait, reason);
        if !self.is_about(spec) {
            return wait(self.error.as_deref().unwrap_or("Argo CD has not seen the change yet"));
        }
        if self.has_open_operation {
            return match self.last_operation.as_ref().filter(|it| !it.has_ended() && !it.message.is_empty()) {
                Some(open) if open.fails_for_ever && self.operation_for(spec).is_some() => {
                    Verdict::new(Vote::No, &open.message)
                }
                Some(open) => wait(&format!("syncing: {}", open.message)),
                None => wait("syncing"),
            };
        }
        if self.sync == Comparison::Unknown {
            let reason = self.error.as_deref().unwrap_or("the sync status is Unknown");
            return Verdict { min_age: UNRENDERED_FOR, ..Verdict::new(Vote::No, reason) };
        }
        let own = self.operation_for(spec);
        if let Some(failed) = self.last_operation.as_ref().filter(|it| it.has_failed()) {
            if own.is_some() && overruled != Some(&failed.started) {
                return Verdict::new(Vote::No, &failed.message);
            }
            // Hooks make nothing out of sync. Without a new sync, any later commit would get past a failed test.
            if own.is_some() || self.is_synced(spec) {
                return Verdict {
                    needs_sync: spec.is_automated(),
                    ..wait("its last sync failed; it needs another")
                };
            }
        }
        if self.last_operation.as_ref().is_some_and(|it| self.reconciled < it.finished) {
            return wait("syncing");
        }
        if !self.is_synced(spec) && own.is_none_or(|it| it.phase != "Succeeded" || !it.is_whole) {
            return wait(if spec.is_automated() {
                "OutOfSync"
            } else {
                "OutOfSync, and without automated sync"
            });
        }
        let min_age = if self.is_synced(spec) { SignedDuration::ZERO } else { AMBIGUOUS_FOR };
        match self.health.as_str() {
            "Healthy" => Verdict { min_age, ..Verdict::new(Vote::Yes, "") },
            "Degraded" => Verdict { min_age, ..Verdict::new(Vote::No, "Degraded") },
            other => wait(other),
        }
    }

    /// The revisions of the branches of `original`, with the time at which Argo CD has looked.
    ///
    /// # Errors
    /// Why they are not known.
    pub(crate) fn resolved(&self, original: &Spec) -> Result<(Revisions, Option<Timestamp>), &str> {
        let is_known = self.is_about(original) && self.sync != Comparison::Unknown && !self.is_refreshing;
        let revisions = original.resolve(&self.revisions).filter(|_| is_known);
        Ok((
            revisions.ok_or_else(|| self.error.as_deref().unwrap_or("Argo CD has not looked yet"))?,
            self.reconciled,
        ))
    }

    /// True if Argo CD has looked, and cannot render the manifests.
    pub(crate) fn is_unrendered(&self) -> bool {
        self.sync == Comparison::Unknown && self.error.is_some() && !self.is_refreshing
    }

    /// True if Argo CD has deployed this spec, or will not try again.
    pub(crate) fn is_done_with(&self, spec: &Spec) -> bool {
        let is_due = spec.is_automated() && self.sync != Comparison::Unknown && !self.is_synced(spec);
        self.is_about(spec) && !self.has_open_operation && (!is_due || self.operation_for(spec).is_some())
    }

    /// A running sync outlives a new spec. Returns its start if it deploys another one, and true if it has failed before.
    pub(crate) fn outdated_sync(&self, spec: &Spec) -> Option<(&str, bool)> {
        let running =
            self.last_operation.as_ref().filter(|it| it.phase == "Running" && self.has_open_operation)?;
        let is_other = self.operation_for(spec).is_none() && !running.revisions.is_empty();
        (self.is_about(spec) && self.sync != Comparison::Unknown && is_other)
            .then_some((&running.started, running.is_retried))
    }

    /// To Argo CD a pin is a new source, so it syncs such an Application once more.
    pub(crate) fn syncs_when_pinned(&self, spec: &Spec) -> bool {
        spec.is_automated() && self.sync == Comparison::OutOfSync
    }

    /// False for a status that came with the manifest of another Application.
    pub(crate) fn is_later_than(&self, created: Timestamp) -> bool {
        self.reconciled.is_some_and(|reconciled| reconciled >= created)
    }
}

impl Operation {
    fn of(state: &Value) -> Self {
        let (asked, retries) = (&state["operation"], state["retryCount"].as_u64().unwrap_or_default());
        let result = [&state["syncResult"], &asked["sync"]];
        // Self-healing syncs only the resources that have drifted.
        let is_selective =
            asked["sync"]["resources"][0].is_object() && asked["initiatedBy"]["automated"] != true;
        Self {
            phase: text(&state["phase"]).to_owned(),
            started: text(&state["startedAt"]).to_owned(),
            finished: text(&state["finishedAt"]).parse().ok(),
            sources: result.iter().find_map(|it| Sources::of(it)).map(|it| it.digest),
            revisions: result.iter().map(|it| revisions(it)).find(|it| !it.is_empty()).unwrap_or_default(),
            is_whole: !is_selective && asked["sync"]["dryRun"] != true,
            is_retried: retries > 0,
            fails_for_ever: retries >= DEFAULT_RETRIES
                && asked["retry"]["limit"].as_i64().is_some_and(i64::is_negative),
            message: line(text(&state["message"])),
        }
    }

    fn has_failed(&self) -> bool {
        self.phase == "Failed" || self.phase == "Error"
    }

    fn has_ended(&self) -> bool {
        self.has_failed() || self.phase == "Succeeded"
    }
}

/// The spec with the sources and exact revisions that the cluster has deployed last, if its status tells.
pub(crate) fn deployed(application: &Object, spec: &Spec) -> Option<Spec> {
    let pin = |sources: &Value, reported: &Value| {
        let spec = spec.with_sources_of(sources)?;
        spec.pinned(&spec.resolve(&revisions(reported))?)
    };
    let sync = application.parse_status(&["sync"]).filter(|sync| sync["status"] == "Synced");
    sync.and_then(|sync| pin(&sync["comparedTo"], &sync)).or_else(|| {
        let history = application.parse_status(&["history"])?;
        let last = history.as_array()?.last()?;
        pin(last, last)
    })
}

fn revisions(holder: &Value) -> Vec<String> {
    match (&holder["revisions"], text(&holder["revision"])) {
        (Value::Array(several), _) if !several.is_empty() => {
            several.iter().map(|it| line(text(it))).collect()
        }
        (_, "") => Vec::new(),
        (_, one) => vec![line(one)],
    }
}

/// Argo CD puts the causes of several gRPC calls before the one that people need.
fn cause(message: &str) -> &str {
    message.rsplit_once(" desc = ").map_or(message, |(_, cause)| cause)
}

/// Text from a cluster or a user, fit for a terminal, and without the passwords in URLs.
pub(crate) fn line(text: &str) -> String {
    let parts = text.split_inclusive("://").enumerate().map(|(index, part)| {
        let authority = part.split(['/', ' ']).next().unwrap_or_default();
        authority.rfind('@').filter(|_| index > 0).map_or(part, |at| &part[at + 1..])
    });
    parts.flat_map(str::chars).map(|c| if is_treacherous(c) { ' ' } else { c }).take(MAX_MESSAGE).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OLD: &str = "1111111111111111111111111111111111111111";
    const NEW: &str = "2222222222222222222222222222222222222222";

    fn source(target: &str) -> Value {
        json!({"repoURL": "https://git.example.com/shop", "path": "web", "targetRevision": target})
    }

    fn spec(target: &str) -> Spec {
        Spec::of(&json!({"source": source(target), "syncPolicy": {"automated": {}}}))
    }

    /// Compared to `NEW`. The last operation ran with the name of the branch.
    fn application(sync: &str, health: &str, phase: &str, synced: &str) -> Object {
        let status = json!({
            "sync": {"status": sync, "revision": NEW, "comparedTo": {"source": source(NEW)}},
            "health": {"status": health}, "reconciledAt": "2026-01-01T00:00:09Z",
            "operationState": {
                "phase": phase, "message": "hook\nfailed", "startedAt": "t0", "finishedAt": "2026-01-01T00:00:09Z",
                "syncResult": {"revision": synced, "source": source("main")},
            },
            "history": [{"revision": OLD, "source": source("main")}],
        });
        serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap()
    }

    fn verdict(application: &Object) -> (Vote, i64, bool) {
        let verdict = Status::of(application).vote(&spec(NEW), None);
        (verdict.vote, verdict.min_age.as_secs(), verdict.needs_sync)
    }

    #[test]
    fn status_counts_only_for_the_spec_it_deployed() {
        for (sync, health, phase, synced, expected) in [
            ("Synced", "Healthy", "Succeeded", NEW, (Vote::Yes, 0, false)),
            ("Synced", "Healthy", "Succeeded", OLD, (Vote::Yes, 0, false)),
            ("OutOfSync", "Healthy", "Succeeded", NEW, (Vote::Yes, 5, false)),
            ("Synced", "Degraded", "Succeeded", NEW, (Vote::No, 0, false)),
            ("Synced", "Healthy", "Failed", NEW, (Vote::No, 0, false)),
            ("OutOfSync", "Healthy", "Error", NEW, (Vote::No, 0, false)),
            ("Unknown", "Healthy", "Succeeded", OLD, (Vote::No, 300, false)),
            ("Synced", "Progressing", "Succeeded", NEW, (Vote::Wait, 0, false)),
            ("OutOfSync", "Healthy", "Succeeded", OLD, (Vote::Wait, 0, false)),
            ("OutOfSync", "Degraded", "Failed", OLD, (Vote::Wait, 0, false)),
            ("Synced", "Healthy", "Failed", OLD, (Vote::Wait, 0, true)),
        ] {
            let application = application(sync, health, phase, synced);
            assert_eq!(verdict(&application), expected, "{sync}, {health}, {phase} at {synced}");
            assert_eq!(Status::of(&application).vote(&spec(OLD), None).vote, Vote::Wait);
        }
    }

    #[test]
    fn health_from_before_the_end_of_the_sync_waits() {
        let mut early = application("OutOfSync", "Healthy", "Succeeded", NEW);
        early.edit_status(|status| status["reconciledAt"] = json!("2026-01-01T00:00:08Z"));
        let mut open = application("Synced", "Healthy", "Succeeded", NEW);
        open.set_field("operation", Some(json!({"sync": {}})));
        assert_eq!([early, open].map(|it| verdict(&it).0), [Vote::Wait; 2]);
    }

    #[test]
    fn dry_run_and_selective_sync_deploy_nothing() {
        let some = json!({"resources": [{"kind": "ConfigMap", "name": "web"}]});
        for (asked, vote) in [
            (json!({"sync": {"dryRun": true}}), Vote::Wait),
            (json!({"sync": some}), Vote::Wait),
            (json!({"sync": some, "initiatedBy": {"automated": true}}), Vote::Yes),
        ] {
            let mut application = application("OutOfSync", "Healthy", "Succeeded", NEW);
            application.edit_status(|status| status["operationState"]["operation"] = asked.clone());
            assert_eq!(verdict(&application).0, vote, "{asked}");
        }
    }

    #[test]
    fn sync_that_is_retried_without_a_limit_becomes_a_no() {
        for (limit, retries, synced, vote) in [
            (-1, 4, NEW, Vote::Wait),
            (-1, 5, NEW, Vote::No),
            (-1, 5, OLD, Vote::Wait),
            (10, 5, NEW, Vote::Wait),
        ] {
            let mut application = application("OutOfSync", "Healthy", "Running", synced);
            application.set_field("operation", Some(json!({"sync": {}})));
            application.edit_status(|status| {
                status["operationState"]["operation"] = json!({"retry": {"limit": limit}});
                status["operationState"]["retryCount"] = json!(retries);
            });
            assert_eq!(verdict(&application).0, vote, "{retries} of {limit} at {synced}");
        }
    }

    #[test]
    fn resource_that_may_not_be_pruned_is_no_obstacle() {
        let mut application = application("OutOfSync", "Healthy", "Succeeded", OLD);
        let resources = json!([{"status": "Synced"}, {"status": "OutOfSync", "requiresPruning": true}]);
        application.edit_status(|status| status["resources"] = resources);
        assert_eq!(verdict(&application), (Vote::Yes, 0, false));
    }

    #[test]
    fn overruled_failure_asks_for_another_sync() {
        let status = Status::of(&application("OutOfSync", "Healthy", "Failed", NEW));
        assert_eq!(status.vote(&spec(NEW), Some("earlier")).reason, "hook failed");
        assert!(status.vote(&spec(NEW), status.failure()).needs_sync);
    }

    #[test]
    fn deployed_revision_is_the_synced_one_or_the_last() {
        let deployed = |sync| deployed(&application(sync, "Healthy", "Succeeded", NEW), &spec("main"));
        assert_eq!(
            ["Synced", "OutOfSync", "Unknown"].map(deployed),
            [NEW, OLD, OLD].map(|it| Some(spec(it)))
        );
        assert_eq!(super::deployed(&Object::default(), &spec("main")), None);
    }

    #[test]
    fn messages_lose_passwords_and_control_characters() {
        let message = "a@b: https://bob:s3cret@git.example.com/x@y\n\u{202e}ssh://git@host failed";
        assert_eq!(line(message), "a@b: https://git.example.com/x@y  ssh://host failed");
    }
}
