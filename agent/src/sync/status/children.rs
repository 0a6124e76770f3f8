//! Shows the problems of an app of apps' children in the status of their parent. This module does no I/O.
//!
//! The children exist only on a managed cluster, and Argo CD keeps their parent `Synced` and `Healthy` whatever becomes of them.
//! So the agent adds a condition to the status that it reports. That has no time and none of the children's messages, which can
//! differ at each comparison: it changes only when the state of a child does.
//!
//! On a cluster without Git access every child has a problem, because the principal renders only its own Applications. The
//! condition does not wait for the child's status there, in which Argo CD hides a failing repo-server for some minutes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use tiphys_kube::informer::Change;
use tiphys_model::argocd::{Application, CHILD_WARNING};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::tracking::Tracking;

/// How many generations are searched for a copy. The limit ends the search among Applications that deploy each other.
const MAX_GENERATIONS: usize = 8;
/// How many children a condition names. The others are only counted.
const MAX_NAMED: usize = 5;
/// The problem of every child on a cluster without Git access.
const NOT_RENDERED: &str = "not rendered";

/// Finds the parents of this cluster's Applications, by the marks with which Argo CD tracks the resources that it deploys.
pub(crate) struct Parents<'a, F> {
    pub(crate) tracking: Tracking,
    /// The namespace of Argo CD, which a tracking mark leaves out.
    pub(crate) namespace: &'a str,
    /// Looks up an Application on this cluster.
    pub(crate) find: F,
}

impl<F: Fn(&ResourceKey) -> Option<Arc<Object>>> Parents<'_, F> {
    /// Returns the copy that has deployed an Application, directly or through others. Returns `None` if there is none, and for
    /// an Application that is a copy itself, because the control plane shows that one.
    pub(crate) fn copy_above(&self, child: &Object) -> Option<Arc<Object>> {
        if child.source_uid().is_some() {
            return None;
        }
        let ancestors = std::iter::successors(self.parent_of(child), |parent| self.parent_of(parent));
        ancestors.take(MAX_GENERATIONS).find(|ancestor| ancestor.source_uid().is_some())
    }

    fn parent_of(&self, child: &Object) -> Option<Arc<Object>> {
        let name = self.tracking.application(&child.metadata)?;
        let (namespace, name) = name.split_once('_').unwrap_or((self.namespace, name));
        (self.find)(&ResourceKey::new(Kind::Application, namespace, name))
    }
}

/// The problems of the Applications on this cluster that are no copies. Those without problems have no entry.
#[derive(Debug)]
pub(crate) struct BrokenChildren {
    problems: BTreeMap<ResourceKey, Vec<String>>,
    is_without_git: bool,
}

impl BrokenChildren {
    pub(crate) fn new(is_without_git: bool) -> Self {
        Self { problems: BTreeMap::new(), is_without_git }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.problems.is_empty()
    }

    /// Records the change of an Application. Returns true if its problems differ from the recorded ones.
    pub(crate) fn record(&mut self, change: &Change) -> bool {
        let key = change.object().key(Kind::Application);
        let problems = match change {
            Change::Applied { new, .. } if new.source_uid().is_none() => {
                self.problems_of(Application::of(new))
            }
            Change::Applied { .. } | Change::Deleted(_) => Vec::new(),
        };
        if problems.is_empty() {
            return self.problems.remove(&key).is_some();
        }
        let former = self.problems.insert(key, problems.clone());
        former != Some(problems)
    }

    fn problems_of(&self, child: Application<'_>) -> Vec<String> {
        if !self.is_without_git {
            return child.problems();
        }
        if child.skips_reconcile() { Vec::new() } else { vec![NOT_RENDERED.to_owned()] }
    }

    /// Returns the condition for each copy that has broken Applications below it, by the UID of that copy. This looks up the
    /// parents of all broken Applications, so a resync calls it once, and not for each copy.
    pub(crate) fn conditions(
        &self,
        parents: &Parents<'_, impl Fn(&ResourceKey) -> Option<Arc<Object>>>,
    ) -> BTreeMap<String, Value> {
        let mut by_copy = BTreeMap::<String, Vec<&ResourceKey>>::new();
        for key in self.problems.keys() {
            if let Some(copy) = (parents.find)(key).and_then(|child| parents.copy_above(&child)) {
                by_copy.entry(copy.uid().to_owned()).or_default().push(key);
            }
        }
        by_copy.into_iter().map(|(uid, children)| (uid, self.condition(&children))).collect()
    }

    /// Returns the condition that names these broken Applications.
    fn condition(&self, children: &[&ResourceKey]) -> Value {
        let mut named = Vec::new();
        for &key in children.iter().take(MAX_NAMED) {
            named.push(format!("{} ({})", key.name, self.problems[key].join(", ")));
        }
        if children.len() > MAX_NAMED {
            named.push(format!("and {} more", children.len() - MAX_NAMED));
        }
        // The names come last, because lists of Applications show only the beginning of a long message.
        let summary = if self.is_without_git {
            "this cluster has no Git access, so create its child Applications at the control plane, as with an ApplicationSet"
        } else {
            "child Applications with problems"
        };
        let message = format!("{summary}: {}", named.join(", "));
        json!({"type": CHILD_WARNING, "message": message})
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::argocd::annotation::{SKIP_RECONCILE, SOURCE_UID, TRACKING_ID};

    use super::*;

    fn application(name: &str, annotations: Value, status: Value) -> Arc<Object> {
        let metadata = json!({"namespace": "argocd", "name": name, "uid": name, "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap())
    }

    fn copy(name: &str) -> Arc<Object> {
        application(name, json!({SOURCE_UID: "original"}), json!({"health": {"status": "Degraded"}}))
    }

    fn child(name: &str, parent: &str, health: &str) -> Arc<Object> {
        let id = format!("{parent}:argoproj.io/Application:argocd/{name}");
        application(name, json!({TRACKING_ID: id}), json!({"health": {"status": health}}))
    }

    fn applied(new: &Arc<Object>) -> Change {
        Change::Applied { old: None, new: Arc::clone(new) }
    }

    /// Returns the children in the condition of the copy `root`, on a cluster that also has the `others`.
    fn reported(others: Vec<Arc<Object>>) -> Option<String> {
        reported_by(BrokenChildren::new(false), others)
    }

    fn reported_by(mut broken: BrokenChildren, mut others: Vec<Arc<Object>>) -> Option<String> {
        let root = copy("root");
        others.push(Arc::clone(&root));
        for application in &others {
            broken.record(&applied(application));
        }
        let find = |key: &ResourceKey| others.iter().find(|it| it.key(Kind::Application) == *key).cloned();
        let parents = Parents { tracking: Tracking::Annotation, namespace: "argocd", find };
        let condition = broken.conditions(&parents).remove(root.uid())?;
        Some(condition["message"].as_str()?.split_once(": ")?.1.to_owned())
    }

    #[test]
    fn condition_names_broken_descendants_of_the_copy() {
        let broken = |name: &str, parent: &str| child(name, parent, "Degraded");
        for (others, expected) in [
            (vec![], None),
            (vec![child("web", "root", "Progressing")], None),
            (
                vec![broken("web", "root"), child("db", "root", "Missing")],
                Some("db (Missing), web (Degraded)"),
            ),
            (vec![broken("web", "argocd_root")], Some("web (Degraded)")),
            (vec![broken("web", "team_root")], None),
            (vec![child("apps", "root", "Healthy"), broken("web", "apps")], Some("web (Degraded)")),
            (vec![copy("other"), broken("web", "other")], None),
            (vec![broken("one", "two"), broken("two", "one")], None),
        ] {
            assert_eq!(reported(others.clone()).as_deref(), expected, "{others:?}");
        }
    }

    #[test]
    fn condition_with_many_children_counts_the_rest() {
        let children = (1..=7).map(|number| child(&format!("c{number}"), "root", "Missing")).collect();
        assert!(reported(children).unwrap().ends_with("c5 (Missing), and 2 more"));
    }

    #[test]
    fn condition_without_git_names_healthy_children_too() {
        let mut skipped = (*child("db", "root", "Degraded")).clone();
        skipped.annotate(SKIP_RECONCILE, "true");
        let others =
            vec![child("web", "root", "Healthy"), Arc::new(skipped), child("own", "nobody", "Healthy")];
        assert_eq!(reported_by(BrokenChildren::new(true), others).as_deref(), Some("web (not rendered)"));
    }

    #[test]
    fn record_reports_only_changes_of_problems() {
        let failing = |message: &str| {
            let conditions = json!([{"type": "ComparisonError", "message": message}]);
            application("web", json!({}), json!({"conditions": conditions}))
        };
        let mut broken = BrokenChildren::new(false);
        for (change, is_news) in [
            (applied(&copy("root")), false),
            (applied(&child("web", "root", "Healthy")), false),
            (applied(&failing("port 40001 is refused")), true),
            (applied(&failing("port 40002 is refused")), false),
            (applied(&child("web", "root", "Degraded")), true),
            (Change::Deleted(child("web", "root", "Degraded")), true),
        ] {
            assert_eq!(broken.record(&change), is_news, "{change:?}");
        }
        assert!(broken.is_empty());
    }
}
