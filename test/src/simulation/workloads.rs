//! Workloads that Applications have deployed. They may be removed only if users asked for it.

use std::collections::{BTreeMap, BTreeSet};

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

use super::deletion::{PRE_DELETE, Step, has_hooks};
use super::journal::short;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Workload {
    /// UID of the Application on the cluster that last deployed it.
    uid: String,
    /// UID of that Application's original.
    origin: String,
}

/// All workloads, and the deletions that users asked for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Workloads {
    /// By cluster and name of the Application, as Argo CD tracks them.
    running: BTreeMap<(String, String), Workload>,
    /// UIDs of Applications, originals or copies, that users deleted with their resources.
    cascaded: BTreeSet<String>,
    /// UIDs of Applications that users deleted without resources, or confirmed by hand: their workload may stay.
    touched: BTreeSet<String>,
    /// UIDs of Applications on clusters whose PreDelete hook must run before the workload is removed.
    pending_hooks: BTreeSet<String>,
}

impl Workloads {
    pub(crate) fn of_cluster(&self, cluster: &str) -> BTreeMap<String, Workload> {
        let here = self.running.iter().filter(|((at, _), _)| at == cluster);
        here.map(|((_, name), workload)| (name.clone(), workload.clone())).collect()
    }

    /// Replaces the workloads of a restored cluster with those of its backup.
    pub(crate) fn restore(&mut self, cluster: &str, workloads: BTreeMap<String, Workload>) {
        // Pending hooks are recorded again when Argo CD next deploys.
        for (_, workload) in self.running.extract_if(.., |(at, _), _| at == cluster) {
            self.pending_hooks.remove(&workload.uid);
        }
        self.running
            .extend(workloads.into_iter().map(|(name, workload)| ((cluster.to_owned(), name), workload)));
    }

    /// Records that users deleted an Application. `cascade`: with its resources.
    pub(crate) fn delete(&mut self, object: &Object, cascade: bool) {
        // The agent may have adopted the Application since Argo CD last deployed it.
        for workload in self.running.values_mut().filter(|workload| workload.uid == object.uid()) {
            workload.origin = object.origin_uid().0;
        }
        if cascade {
            self.cascaded.insert(object.uid().to_owned());
        } else {
            self.touched.insert(object.uid().to_owned());
        }
    }

    /// Records that the finalizers of a deletion were removed, for example by users: the workload may stay.
    pub(crate) fn keep(&mut self, uid: &str) {
        self.touched.insert(uid.to_owned());
    }

    /// Records that users confirmed the deletion of a copy with its resources.
    pub(crate) fn confirm(&mut self, origin: &str) {
        self.cascaded.insert(origin.to_owned());
        self.touched.insert(origin.to_owned());
    }

    /// True if users deleted the Application that has this UID with its resources.
    pub(crate) fn is_deleted_with_resources(&self, uid: &str) -> bool {
        self.cascaded.contains(uid)
    }

    /// True if users deleted this Application, or its original, with its resources.
    pub(crate) fn may_be_removed(&self, application: &Object) -> bool {
        self.cascaded.contains(application.uid()) || self.cascaded.contains(&application.origin_uid().0)
    }

    /// True if an Application of this name has deployed something on the cluster.
    pub(crate) fn is_running(&self, cluster: &str, name: &str) -> bool {
        self.running.contains_key(&(cluster.to_owned(), name.to_owned()))
    }

    /// Records that Argo CD deployed an Application, or found it deployed.
    pub(crate) fn deploy(&mut self, cluster: &str, application: &Object) {
        let workload = Workload { uid: application.uid().to_owned(), origin: application.origin_uid().0 };
        self.running.insert((cluster.to_owned(), application.name().to_owned()), workload);
        if runs_hook_first(application) {
            self.pending_hooks.insert(application.uid().to_owned());
        } else if !has_hooks(application) {
            self.pending_hooks.remove(application.uid());
        }
    }

    /// Records that argocd-server wrote the finalizers for a deletion. It replaces the whole list that it read before,
    /// so a finalizer that the controller has added meanwhile is lost, and the hook does not run.
    pub(crate) fn patched(&mut self, application: &Object) {
        if !runs_hook_first(application) {
            self.pending_hooks.remove(application.uid());
        }
    }

    /// Records a deletion step of Argo CD. Returns the violations.
    pub(crate) fn finalize(&mut self, cluster: &str, application: &Object, step: Step) -> Vec<String> {
        let (uid, origin) = (application.uid(), application.origin_uid().0);
        let key = (cluster.to_owned(), application.name().to_owned());
        let mut wrong = Vec::new();
        match step {
            Step::Hook(PRE_DELETE) => {
                self.pending_hooks.remove(uid);
            }
            Step::Workload if self.running.remove(&key).is_some() => {
                let workload = format!("the workload of {} at {cluster} was removed", application.name());
                if self.pending_hooks.contains(uid) {
                    wrong.push(format!("{workload} before its PreDelete hook ran"));
                }
                if !self.may_be_removed(application) {
                    let (uid, origin) = (short(uid), short(&origin));
                    wrong.push(format!(
                        "{workload}, and nobody deleted {uid} (original {origin}) with its resources"
                    ));
                }
            }
            _ => {}
        }
        wrong
    }

    /// Workloads left behind although their Application was deleted with its resources. `there` returns true if a
    /// cluster has an Application of that name.
    pub(crate) fn left_behind(&self, there: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let left = self.running.iter().filter(|((cluster, name), workload)| {
            let touched = self.touched.contains(&workload.uid) || self.touched.contains(&workload.origin);
            self.cascaded.contains(&workload.origin) && !touched && !there(cluster, name)
        });
        left.map(|((cluster, name), workload)| {
            format!(
                "the workload of {name} at {cluster} is left, and {} was deleted with its resources",
                short(&workload.origin)
            )
        })
        .collect()
    }
}

fn runs_hook_first(application: &Object) -> bool {
    application.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == PRE_DELETE)
}
