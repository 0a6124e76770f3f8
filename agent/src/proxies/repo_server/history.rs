//! The syncs of an Application that users can roll back to, and the stored answers that have their manifests. This module does no
//! I/O.
//!
//! The principal renders only the sources in the present spec, because the cluster writes the history and could put any path
//! there. So a rollback to other parameters needs the answer that was stored when they were deployed.

use tiphys_manifests::source::{self, Source};
use tiphys_model::argocd::{Revisions, Sources, Status};
use tiphys_proto::manifests::{Commits, Rendered, Stored};

/// How many answers, and how many earlier commits of one answer, are kept although no deployment has them. A sync may have begun
/// at one of them, and the status may not show it yet.
pub(super) const SPARE: usize = 2;

/// An entry of an Application's history, or its last sync, which may still be running.
pub(super) struct Deployment<'a> {
    revisions: Revisions<'a>,
    /// The deployed sources. The list is empty if the status has none that can be read, and only the revisions count then.
    sources: Vec<Source>,
}

impl<'a> Deployment<'a> {
    /// Returns the deployments in a status. Argo CD cuts the history to the Application's `revisionHistoryLimit`.
    pub(super) fn all(status: &'a Status<'_>) -> Vec<Self> {
        let mut all = Vec::new();
        for entry in status.history() {
            all.push(Self::new(entry.revisions(), entry.sources()));
        }
        all.extend(Self::last_sync(status));
        all
    }

    /// Returns the last sync, even if it has failed or is still running.
    pub(super) fn last_sync(status: &'a Status<'_>) -> Option<Self> {
        let result = status.operation_state()?.sync_result()?;
        Some(Self::new(result.revisions(), result.sources()))
    }

    fn new(revisions: Revisions<'a>, sources: Sources<'_>) -> Self {
        let decoded = sources.iter().map(|each| Source::decode(&source::encode(each.json(), "source")?));
        Self { revisions, sources: decoded.collect::<Result<Vec<_>, _>>().unwrap_or_default() }
    }

    /// Returns true if a stored answer has the manifests of this deployment.
    pub(super) fn is_in(&self, stored: &Stored) -> bool {
        let is_same = |(deployed, rendered): (&Source, &Rendered)| {
            Source::decode(&rendered.source).is_ok_and(|source| source.is_same(deployed))
        };
        has_revisions(stored, self.revisions) && self.sources.iter().zip(sources(stored)).all(is_same)
    }
}

pub(super) fn sources(stored: &Stored) -> impl Iterator<Item = &Rendered> {
    stored.answer.iter().flat_map(|answer| &answer.sources)
}

fn latest_commits(stored: &Stored) -> Commits {
    Commits { revisions: sources(stored).map(|rendered| rendered.revision.clone()).collect() }
}

fn is_at(commits: &Commits, revisions: Revisions<'_>) -> bool {
    !commits.revisions.is_empty() && commits.revisions.iter().map(String::as_str).eq(revisions.iter())
}

/// Returns true if an answer has the manifests for exactly these revisions, as its latest commits or as earlier ones.
pub(super) fn has_revisions(stored: &Stored, revisions: Revisions<'_>) -> bool {
    is_at(&latest_commits(stored), revisions)
        || stored.earlier.iter().any(|commits| is_at(commits, revisions))
}

/// Returns true if `newer` makes `stored` obsolete, because it has the same sources at the only commits that `stored` serves.
pub(super) fn is_replaced_by(stored: &Stored, newer: &Stored) -> bool {
    let commits = |stored| sources(stored).map(|rendered| (&rendered.source, &rendered.revision));
    stored.earlier.is_empty() && commits(stored).eq(commits(newer))
}

/// Returns true if two answers differ in nothing but their commits, so that one slot can serve both.
pub(super) fn has_same_manifests(one: &Stored, other: &Stored) -> bool {
    let without_commits = |stored: &Stored| {
        let mut bare = Stored { written: 0, earlier: Vec::new(), ..stored.clone() };
        for rendered in bare.answer.iter_mut().flat_map(|answer| &mut answer.sources) {
            rendered.revision.clear();
        }
        bare
    };
    without_commits(one) == without_commits(other)
}

/// Returns the earlier commits of `next`, which has the same manifests as `former` and takes its slot. They are those of `former`
/// that were deployed, and the [`SPARE`] most recent ones.
pub(super) fn earlier_commits(former: &Stored, next: &Stored, status: &Status<'_>) -> Vec<Commits> {
    let mut candidates = former.earlier.clone();
    let replaced = latest_commits(former);
    let latest = latest_commits(next);
    if replaced == latest {
        return candidates;
    }
    candidates.retain(|commits| *commits != latest);
    candidates.push(replaced);

    let deployments = Deployment::all(status);
    let recent = candidates.split_off(candidates.len().saturating_sub(SPARE));
    candidates.retain(|commits| deployments.iter().any(|deployment| is_at(commits, deployment.revisions)));
    candidates.extend(recent);
    candidates
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};
    use tiphys_model::Object;
    use tiphys_model::argocd::Application;
    use tiphys_proto::manifests::Answer;

    use super::*;

    /// An answer for one source with this path, whose manifests are the same at every revision.
    pub(in crate::proxies::repo_server) fn stored(path: &str, revision: &str) -> Stored {
        let rendered = Rendered {
            source: source::encode(&json!({"path": path, "targetRevision": "main"}), "source").unwrap(),
            named: "main".to_owned(),
            revision: revision.to_owned(),
            ..Rendered::default()
        };
        let answer = Answer { sources: vec![rendered], ..Answer::default() };
        Stored { answer: Some(answer), ..Stored::default() }
    }

    /// An Application whose history has these paths and revisions.
    pub(in crate::proxies::repo_server) fn with_history(entries: &[[&str; 2]]) -> Object {
        let entry = |[path, revision]: &[&str; 2]| json!({"source": {"path": path}, "revision": revision});
        let history: Value = entries.iter().map(entry).collect();
        serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {"history": history}})).unwrap()
    }

    #[test]
    fn deployment_needs_its_source_and_its_revision() {
        let application = with_history(&[["shop", "1"]]);
        let status = Application::of(&application).status();
        let deployments = Deployment::all(&status);
        let answers = [stored("shop", "1"), stored("shop", "2"), stored("bank", "1")];
        assert_eq!(answers.map(|answer| deployments[0].is_in(&answer)), [true, false, false]);
    }

    #[test]
    fn earlier_commits_are_the_deployed_and_the_recent_ones() {
        let application = with_history(&[["shop", "3"]]);
        let status = Application::of(&application).status();
        let mut newest = stored("shop", "0");
        for number in (1..=50).chain([50]) {
            let mut next = stored("shop", &number.to_string());
            assert!(has_same_manifests(&newest, &next));
            next.earlier = earlier_commits(&newest, &next, &status);
            newest = next;
        }
        let earlier: Vec<String> = newest.earlier.iter().map(|commits| commits.revisions.concat()).collect();
        assert_eq!(earlier, ["3", "48", "49"]);
        assert!(Deployment::all(&status)[0].is_in(&newest));
        assert!(!is_replaced_by(&newest, &stored("shop", "50")), "the deployed commit would be lost");
    }

    #[test]
    fn answer_with_another_signature_has_other_manifests() {
        let mut signed = stored("shop", "2");
        signed.answer.as_mut().unwrap().sources[0].verify_result = "gpg: Good signature".to_owned();
        assert!(!has_same_manifests(&stored("shop", "1"), &signed));
    }
}
